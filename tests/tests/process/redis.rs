//! Replies are those of Redis.

use crate::{dialogue, shown, until_reply_has};
use crema_tests::compare::{Comparison, NO_MODEL, Redis, compare};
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
    let Some(redis) = Redis::start_model().unwrap() else {
        skip("replies of Redis", NO_MODEL);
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

#[test]
fn keys_access_and_categories_are_those_of_redis() {
    let _turn = turn().unwrap();
    let Some(redis) = Redis::start_model().unwrap() else {
        return skip("COMMAND INFO", NO_MODEL);
    };
    let cluster = Cluster::ready(1, 1).unwrap();
    let theirs = keys_and_categories(&mut Client::connect(redis.addr, Duration::from_secs(30)).unwrap());
    let mut ours = keys_and_categories(&mut super::client(&cluster, 1));
    // HOTKEYS of Redis is another command.
    ours.retain(|name, _| theirs.contains_key(name) && name != "hotkeys");
    assert!(ours.len() > 270, "only {} commands are compared", ours.len());
    ours.retain(|name, facts| *facts != theirs[name]);
    let differences: Vec<_> = ours.iter().map(|(name, facts)| (name, facts, &theirs[name])).collect();
    assert!(differences.is_empty(), "name, Crema, Redis: {differences:?}");
}

/// The fields of a map of RESP2.
fn fields_of(map: &Value) -> BTreeMap<String, &Value> {
    let Value::Array(items) = map else { panic!("{map:?}") };
    BTreeMap::from_iter(items.chunks(2).map(|pair| (shown(&pair[0]), &pair[1])))
}

/// What redis-cli needs for its help and hints. It shows no name of a group.
fn syntax_of(documented: &Value) -> String {
    let fields = fields_of(documented);
    let own = ["type", "token", "display_text", "key_spec_index", "flags"].map(|name| fields.get(name));
    let own = own.into_iter().filter(|_| fields.get("type") != Some(&&Value::bulk("pure-token")));
    let parts = if let Some(Value::Array(parts)) = fields.get("arguments") { &parts[..] } else { &[] };
    let [word, flags] = ["token", "flags"].map(|name| fields.get(name));
    format!("{word:?} {flags:?} {:?} {:?}", Vec::from_iter(own), Vec::from_iter(parts.iter().map(syntax_of)))
}

fn syntax_of_commands(docs: &Value) -> BTreeMap<String, String> {
    let mut all = BTreeMap::new();
    for (name, documented) in fields_of(docs) {
        all.insert(name, syntax_of(documented));
        all.extend(fields_of(documented).get("subcommands").into_iter().flat_map(|subs| syntax_of_commands(subs)));
    }
    all
}

#[test]
fn replies_that_describe_commands_and_clients_have_the_parts_of_those_of_redis() {
    let _turn = turn().unwrap();
    let Some(redis) = Redis::start_model().unwrap() else {
        return skip("COMMAND DOCS", NO_MODEL);
    };
    let cluster = Cluster::ready(1, 1).unwrap();
    let mut both = [Client::connect(redis.addr, Duration::from_secs(30)).unwrap(), super::client(&cluster, 1)];
    let mut call = |command: &str| both.each_mut().map(|client| client.call(command).unwrap());

    let [theirs, mut ours] = call("COMMAND DOCS").map(|docs| syntax_of_commands(&docs));
    ours.retain(|name, _| theirs.contains_key(name) && name != "hotkeys");
    assert!(ours.len() > 350, "only {} commands are compared", ours.len());
    ours.retain(|name, syntax| *syntax != theirs[name]);
    assert!(ours.is_empty(), "{:?}", ours.keys());

    call("WATCH a b");
    let [theirs, ours] = call("CLIENT INFO").map(|line| shown(&line));
    let names =
        |line: &str| Vec::from_iter(line.split(' ').filter_map(|field| Some(field.split_once('=')?.0.to_owned())));
    assert_eq!(names(&ours), names(&theirs));
    assert!(ours.contains(" watch=2 "), "{ours}");

    let [theirs, ours] = call("FUNCTION STATS");
    assert_eq!(ours, theirs);
}

#[test]
fn the_list_of_clients_names_the_command_that_blocks() {
    let _turn = turn().unwrap();
    let cluster = Cluster::ready(1, 1).unwrap();
    let [mut worker, mut observer] = [(); 2].map(|()| super::client(&cluster, 1));
    worker.call("PING").unwrap();
    worker.send(b"BLPOP jobs 0\r\n").unwrap();
    let line = crema_tests::process::eventually("a blocked client", Duration::from_secs(30), || {
        let all = shown(&observer.call("CLIENT LIST").unwrap());
        all.lines()
            .find(|line| line.contains("flags=b"))
            .map(str::to_owned)
            .ok_or(crema_tests::process::Failure::new(all))
    });
    assert!(line.as_ref().is_ok_and(|line| line.contains(" cmd=blpop ")), "{line:?}");
}

#[test]
fn a_script_in_use_outlasts_generated_ones_and_one_that_does_not_compile_does_not_exist() {
    let _turn = turn().unwrap();
    let cluster = Cluster::ready(1, 2).unwrap();
    let mut client = super::client(&cluster, 1);
    let mut call = |words: &[&str]| shown(&client.words(words).unwrap());
    let sha_of = |source: &str| format!("return redis.sha1hex([[{source}]])");
    let evaluated = call(&["EVAL", &sha_of("redis.set_repl(redis.REPL_NONE) return 1"), "0"]);
    assert_eq!(call(&["EVAL", "redis.set_repl(redis.REPL_NONE) return 1", "1", "a"]), "1");
    let loaded = call(&["SCRIPT", "LOAD", "return 2"]);
    // Together they exceed the bytes of both catalogs twice.
    for number in 0..160 {
        let generated = format!("return {number} --{}", "x".repeat(110_000));
        call(&["SCRIPT", "LOAD", &generated]);
        call(&["EVAL", &format!("{generated}x"), "1", "a"]);
        assert_eq!([&evaluated, &loaded].map(|sha| call(&["EVALSHA", sha, "1", "a"])), ["1", "2"], "after {number}");
    }
    let broken = call(&["EVAL", &sha_of("return ("), "0"]);
    assert!(call(&["EVAL", "return (", "0"]).contains("Error compiling script"));
    assert_eq!(
        client.words(&["SCRIPT", "EXISTS", &broken, &evaluated]).unwrap(),
        Value::Array([0, 1].map(Value::Int).into())
    );
}

#[test]
fn noloop_hides_the_writes_of_a_pipeline_and_keeps_its_reads_tracked() {
    let _turn = turn().unwrap();
    let cluster = Cluster::ready(1, 4).unwrap();
    let [mut writer, mut listener, mut other] = [(); 3].map(|()| super::client(&cluster, 1));
    let id = shown(&listener.call("CLIENT ID").unwrap());
    listener.call("SUBSCRIBE __redis__:invalidate").unwrap();
    dialogue(&mut writer, &format!("CLIENT TRACKING ON REDIRECT {id} NOLOOP -> OK"));
    // A stalled node invalidates all keys.
    crate::eventually("only the write of the other client", crate::REPLY, || {
        writer.send(b"MGET a b c\r\nSET a 1\r\nINCR a\r\nMSET b 1 c 2\r\nGET c\r\n").unwrap();
        (0..5).for_each(|_| _ = writer.read().unwrap());
        dialogue(&mut other, "SET c 3 -> OK");
        listener.send(b"PING\r\n").unwrap();
        let messages = std::iter::repeat_with(|| shown(&listener.read().unwrap()));
        let messages = Vec::from_iter(messages.take_while(|text| !text.contains("pong")));
        let is_right = messages == ["[message __redis__:invalidate [c]]"];
        is_right.then_some(()).ok_or_else(|| crate::Failure::new(messages.join(" ")))
    })
    .unwrap();
}

#[test]
fn a_lifetime_until_a_time_of_day_is_never_reported_as_longer() {
    let _turn = turn().unwrap();
    let cluster = Cluster::ready(1, 4).unwrap();
    let mut client = super::client(&cluster, 1);
    let script = "local t = redis.call('time') local at = t[1] * 1000 + math.floor(t[2] / 1000) + 60000 \
                  redis.call('set', KEYS[1], 1, 'pxat', at) return {redis.call('pttl', KEYS[1]), at}";
    for key in (0..300).map(|number| format!("key{number}")) {
        let before = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as i64;
        let Value::Array(reply) = client.words(&["EVAL", script, "1", &key]).unwrap() else { panic!("no array") };
        let after = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as i64;
        let [Value::Int(left), Value::Int(at)] = reply[..] else { panic!("{reply:?}") };
        assert!((at - after..=at - before).contains(&left), "{left} ms until {at}, between {before} and {after}");
    }
}

#[test]
fn each_node_names_the_running_function() {
    let _turn = turn().unwrap();
    let cluster = Cluster::ready_keeping(crate::Keeps::Memory, 3, 1, &[crate::NO_DEADLINE]).unwrap();
    let mut caller = super::client(&cluster, 1);
    let library = "#!lua name=lib\nredis.register_function('spin', function() while true do end end)";
    assert_eq!(caller.words(&["FUNCTION", "LOAD", library]).unwrap(), Value::bulk("lib"));
    let idle = "[running_script nil engines [LUA [libraries_count 1 functions_count 1]]]";
    for mut observer in (1..=3).map(|node| super::client(&cluster, node)) {
        caller.send(b"FCALL spin 1 key word\r\n").unwrap();
        until_reply_has(&mut observer, "FUNCTION STATS", "[name spin command [FCALL spin 1 key word] duration_ms ");
        until_reply_has(&mut observer, "FUNCTION KILL", "OK");
        assert!(matches!(caller.read().unwrap(), Value::Error(_)));
        until_reply_has(&mut observer, "FUNCTION STATS", idle);
    }
    dialogue(&mut caller, &format!("MULTI -> OK\nFUNCTION STATS -> QUEUED\nEXEC -> [{idle}]"));
}
