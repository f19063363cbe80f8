//! With more nodes than replicas, a node lacks some shards, and one shard can fail alone.

use super::client;
use crema_tests::process::load::tag_per_shard;
use crema_tests::process::ports::Use;
use crema_tests::process::resp::Value;
use crema_tests::process::{Cluster, Failure, Keeps, eventually, http, turn};
use std::time::Duration;

const SHARDS: u32 = 8;
const SOON: Duration = Duration::from_secs(20);

/// Also returns the nodes of each shard, its leader first.
fn settled() -> (Cluster, Vec<Vec<u64>>) {
    let cluster = Cluster::ready_keeping(Keeps::Disk, 5, SHARDS, &[]).unwrap();
    (1..=5).for_each(|node| _ = cluster.settled_terms(node).unwrap());
    let list = http::get_json(cluster.addr(1, Use::Http), "/v1/shards").unwrap();
    let nodes =
        |shard: &serde_json::Value| Vec::from_iter((0..3).map(|i| shard["replicas"][i]["node"].as_u64().unwrap()));
    (cluster, list.as_array().unwrap().iter().map(nodes).collect())
}

#[test]
fn a_node_without_a_replica_finds_a_new_leader_through_gossip() {
    let _turn = turn().unwrap();
    let (mut cluster, shards) = settled();
    let (leader, outsider) = (shards[0][0], (1..=5).find(|node| !shards[0].contains(node)).unwrap());
    let routes = |cluster: &Cluster| {
        let (_, page) = http::get(cluster.addr(outsider, Use::Http), "/metrics").unwrap();
        let count =
            |source| page.lines().find_map(|line| line.strip_prefix(&format!("crema_routes_from_{source}_total ")));
        ["gossip", "redirects"].map(|source| count(source).unwrap().parse::<u64>().unwrap())
    };
    let [gossip, redirects] = routes(&cluster);
    cluster.kill(leader).unwrap();
    eventually("another leader", SOON, || match cluster.leaders(outsider)?.contains_key(&leader) {
        true => Err(Failure::new("the dead node leads")),
        false => Ok(()),
    })
    .unwrap();
    // The leadership returns from a live node, so the outsider has no reason to ask.
    cluster.restart(leader).unwrap();
    cluster.settled_terms(outsider).unwrap();
    assert_eq!(client(&cluster, outsider).words(&["SET", &tag_per_shard(SHARDS)[0], "v"]).unwrap(), Value::ok());
    eventually("a route from gossip", SOON, || match routes(&cluster) {
        [more, same] if more > gossip && same == redirects => Ok(()),
        counts => Err(Failure::new(format!("{counts:?} after {:?}", [gossip, redirects]))),
    })
    .unwrap();
}

#[test]
fn healthy_shards_serve_after_pipelines_have_lost_their_coordinator() {
    let _turn = turn().unwrap();
    let ((mut cluster, shards), tags) = (settled(), tag_per_shard(SHARDS));
    let victims = [shards[0][0], shards[0][1]];
    let node = (1..=5).find(|node| !victims.contains(node)).unwrap();
    for round in 0..3 {
        let (under_way, has_begun) = std::sync::mpsc::channel();
        let writers = Vec::from_iter((0..4).map(|writer| {
            let keys = Vec::from_iter(tags.iter().map(|tag| format!("{{{tag}}}{round}:{writer}")));
            let (mut c, under_way) = (client(&cluster, node), under_way.clone());
            std::thread::spawn(move || {
                let fails = |value: &u64| {
                    _ = under_way.send(*value);
                    c.send(String::from_iter(keys.iter().map(|key| format!("SET {key} {value}\r\n"))).as_bytes())
                        .unwrap();
                    keys.iter().filter(|_| c.read().unwrap() != Value::ok()).count() > 0
                };
                ((0..100_000).find(fails).unwrap(), keys)
            })
        }));
        drop(under_way);
        has_begun.iter().find(|value| *value == 20).unwrap();
        victims.into_iter().for_each(|victim| cluster.kill(victim).unwrap());
        let written = Vec::from_iter(writers.into_iter().map(|writer| writer.join().unwrap()));
        let mut c = client(&cluster, node);
        for (tag, _) in tags.iter().zip(&shards).filter(|(_, nodes)| !victims.iter().all(|one| nodes.contains(one))) {
            assert_eq!(c.words(&["SET", tag, "free"]).unwrap(), Value::ok(), "round {round}");
            assert_eq!(c.words(&["GET", tag]).unwrap(), Value::bulk("free"));
        }
        victims.into_iter().for_each(|victim| cluster.restart(victim).unwrap());
        cluster.wait_ready(super::REPLY).unwrap();
        cluster.settled_terms(node).unwrap();
        for (failed, keys) in written {
            let mut get = |key: &String| match c.words(&["GET", key]).unwrap() {
                Value::Bulk(value) => Ok(String::from_utf8(value).unwrap().parse::<u64>().unwrap()),
                other => Err(Failure::new(format!("{other:?}"))),
            };
            let values: Vec<u64> = eventually("all keys", SOON, || keys.iter().map(&mut get).collect()).unwrap();
            assert!(
                values.is_sorted_by(|a, b| a >= b) && values.iter().all(|value| value + 1 >= failed),
                "{values:?} of {failed}"
            );
        }
    }
}
