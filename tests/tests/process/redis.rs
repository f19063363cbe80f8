//! Replies are those of Redis.

use crema_tests::compare::{Comparison, Redis, compare};
use crema_tests::process::cluster::Cluster;
use crema_tests::process::ports::Use;
use crema_tests::process::resp::{Client, Value};
use crema_tests::process::turn;
use crema_tests::skip::skip;
use std::collections::BTreeMap;
use std::time::Duration;

const COMMANDS: usize = 40_000;
const SEED: u64 = 7;
const KINDS: [&str; 5] = ["list", "hash", "set", "zset", "stream"];

#[test]
fn random_commands_have_the_replies_of_redis() {
    let result = compare_in_database(3, COMMANDS);
    for (kind, of) in result.iter().flat_map(|result| KINDS.map(|kind| (kind, result.coverage[kind]))) {
        assert!(of.hits > of.commands / 2 && of.large > 0, "too few commands find a {kind}: {of:?}");
    }
}

#[test]
fn random_commands_over_several_shards_have_the_replies_of_redis() {
    compare_in_database(0, COMMANDS / 5);
}

/// Fails for a difference. `None` without Redis.
fn compare_in_database(db: u8, commands: usize) -> Option<Comparison> {
    let _turn = turn().unwrap();
    let redis = if Redis::has_expected_version() { Redis::start().unwrap() } else { None };
    let Some(redis) = redis else {
        skip("replies of Redis", "there is no redis-server 7.0 in the PATH");
        return None;
    };
    let cluster = Cluster::ready(3, 4).unwrap();
    let result = compare(redis.addr, cluster.addr(1, Use::Redis), db, SEED, commands).unwrap();
    let first: Vec<_> = result.differences.iter().take(10).map(ToString::to_string).collect();
    assert!(first.is_empty(), "{} differences:\n{}", result.differences.len(), first.join("\n"));
    Some(result)
}

/// The positions of the keys, the categories and the key specifications of each command and subcommand.
fn keys_and_categories(client: &mut Client) -> BTreeMap<String, Vec<Value>> {
    let list = |value| if let Value::Array(items) = value { items } else { panic!("{value:?}") };
    let (mut rows, mut found) = (list(client.call("COMMAND").unwrap()), BTreeMap::new());
    while let Some(row) = rows.pop() {
        let [Value::Bulk(name), _, _, first, last, step, categories, _, specs, subs] = &list(row)[..] else { panic!() };
        let without_notes =
            |spec| list(spec).chunks(2).filter(|pair| pair[0] != Value::bulk("notes")).flatten().cloned().collect();
        let specs = list(specs.clone()).into_iter().map(|spec| Value::Array(without_notes(spec)));
        let facts = [first, last, step, categories].into_iter().cloned().chain(specs);
        found.insert(String::from_utf8(name.clone()).unwrap(), facts.collect());
        rows.extend(list(subs.clone()));
    }
    found
}

/// It works with each version from Redis 7.0 on.
#[test]
fn keys_access_and_categories_are_those_of_redis() {
    let _turn = turn().unwrap();
    let Some(redis) = Redis::start().unwrap() else {
        return skip("COMMAND INFO", "there is no redis-server in the PATH");
    };
    let cluster = Cluster::ready(1, 1).unwrap();
    let theirs = keys_and_categories(&mut Client::connect(redis.addr, Duration::from_secs(30)).unwrap());
    let mut ours = keys_and_categories(&mut super::client(&cluster, 1));
    // HOTKEYS of Redis is another command. Redis has corrected the other two after 7.0.
    let differ: &[&str] = if Redis::has_expected_version() { &["sinterstore", "wait"] } else { &["hotkeys"] };
    ours.retain(|name, _| theirs.contains_key(name) && !differ.contains(&name.as_str()));
    assert!(ours.len() > 270, "only {} commands are compared", ours.len());
    ours.retain(|name, facts| *facts != theirs[name]);
    let differences: Vec<_> = ours.iter().map(|(name, facts)| (name, facts, &theirs[name])).collect();
    assert!(differences.is_empty(), "name, Crema, Redis: {differences:?}");
}
