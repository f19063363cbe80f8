//! Commands about the connections of other nodes, and what clients of the cluster port add up.

use super::*;
use std::collections::BTreeSet;

fn named(cluster: &Cluster, node: u64, name: &str) -> (Client, String) {
    let mut conn = client(cluster, node);
    dialogue(&mut conn, &format!("CLIENT SETNAME {name} -> OK"));
    let id = shown(&conn.call("CLIENT ID").unwrap());
    (conn, id)
}

fn cluster_client(cluster: &Cluster, node: u64) -> Client {
    Client::connect(cluster.addr(node, Use::RedisCluster), REPLY).unwrap()
}

fn names(conn: &mut Client, command: &str) -> Vec<String> {
    let list = shown(&conn.call(command).unwrap());
    let names = list.split(' ').filter_map(|field| field.strip_prefix("name=")).filter(|name| !name.is_empty());
    Vec::from_iter(BTreeSet::from_iter(names.map(str::to_owned)))
}

#[test]
fn an_id_names_one_connection_at_all_nodes() {
    let _turn = turn().unwrap();
    let mut cluster = Cluster::ready(3, 3).unwrap();
    let [(mut admin, own), (mut worker, blocked), (mut other, third)] =
        [(1, "admin"), (2, "worker"), (3, "other")].map(|(node, name)| named(&cluster, node, name));
    assert_eq!(BTreeSet::from([&own, &blocked, &third]).len(), 3);
    assert_eq!(names(&mut admin, "CLIENT LIST"), ["admin", "other", "worker"]);
    assert_eq!(names(&mut admin, "CLIENT LIST SKIPME yes NOT-NAME other"), ["worker"]);
    assert_eq!(names(&mut cluster_client(&cluster, 1), "CLIENT LIST"), ["admin"]);
    assert_eq!(names(&mut cluster_client(&cluster, 1), &format!("CLIENT LIST ID {own} {third}")), ["admin", "other"]);

    for (node, count) in [(3, 1), (1, 2)] {
        let (mut victim, id) = named(&cluster, node, "victim");
        let kill = format!("MULTI -> OK\nINCR n -> QUEUED\nCLIENT KILL ID {id} -> QUEUED\nEXEC -> [{count} 1]");
        dialogue(&mut admin, &kill);
        assert!(victim.closes());
    }
    let (mut victim, id) = named(&cluster, 1, "victim");
    dialogue(
        &mut victim,
        &format!("MULTI -> OK\nCLIENT KILL ID {id} SKIPME no -> QUEUED\nINCR n -> QUEUED\nEXEC -> [1 3]"),
    );
    assert!(victim.closes());
    dialogue(&mut admin, "MULTI -> OK\nCLIENT LIST NAME worker -> QUEUED");
    assert_eq!(names(&mut admin, "EXEC"), ["worker"]);

    worker.send(b"BLPOP jobs 0\r\n").unwrap();
    until_reply_has(&mut admin, &format!("CLIENT LIST ID {blocked}"), "flags=b");
    dialogue(&mut admin, &format!("CLIENT UNBLOCK {third} -> 0\nCLIENT UNBLOCK {blocked} ERROR -> 1"));
    assert!(shown(&worker.read().unwrap()).starts_with("UNBLOCKED"));

    admin.send(b"MULTI\r\nCLIENT PAUSE 600000 WRITE\r\nEXEC\r\nPUBLISH news 1\r\n").unwrap();
    assert_eq!([0; 3].map(|_| shown(&admin.read().unwrap())), ["OK", "QUEUED", "[OK]"]);
    worker.send(b"SET paused 1\r\n").unwrap();
    [1, 2]
        .into_iter()
        .for_each(|node| until_reply_has(&mut client(&cluster, node), "INFO clients", "blocked_clients:1"));
    dialogue(&mut other, "GET paused -> nil\nCLIENT UNPAUSE -> OK");
    assert_eq!((worker.read().unwrap(), admin.read().unwrap()), (Value::ok(), Value::Int(0)));

    dialogue(&mut admin, &format!("CLIENT KILL NAME worker -> 0\nCLIENT KILL ID {blocked} -> 1"));
    assert!(worker.closes());
    until_reply_has(&mut admin, &format!("CLIENT TRACKING ON REDIRECT {blocked}"), "does not exist");
    dialogue(&mut other, "ACL SETUSER few on nopass ~few:* +@all -> OK\nAUTH few x -> OK");
    dialogue(&mut admin, &format!("CLIENT TRACKING ON REDIRECT {third} -> ERR The client you want to redirect to has"));

    dialogue(&mut admin, &format!("CLIENT TRACKING ON -> OK\nCLIENT TRACKING ON REDIRECT {blocked} -> ERR"));
    dialogue(&mut admin, "CLIENT GETREDIR -> 0\nCLIENT TRACKING OFF -> OK");

    // A restart reuses no id, and ends the tracking for the lost connection.
    let (_listener, lost) = named(&cluster, 3, "listener");
    dialogue(&mut admin, &format!("CLIENT TRACKING ON REDIRECT {lost} BCAST -> OK"));
    let (mut orphan, id) = named(&cluster, 2, "orphan");
    dialogue(&mut client(&cluster, 3), &format!("CLIENT TRACKING ON REDIRECT {id} -> OK"));
    cluster.kill(3).unwrap();
    assert!(orphan.closes(), "its tracker is lost");
    dialogue(&mut admin, "SET k 1 -> OK");
    cluster.restart(3).unwrap();
    until_reply_has(&mut admin, "CLIENT TRACKINGINFO", "broken_redirect");
    assert!(named(&cluster, 3, "new").1.parse::<u64>().unwrap() > lost.parse().unwrap());
}

#[test]
fn on_the_cluster_port_each_node_speaks_for_itself() {
    let _turn = turn().unwrap();
    let mut cluster = Cluster::ready_keeping(Keeps::Disk, 3, 3, &["--cluster-notifications=own"]).unwrap();
    let is_balanced = |cluster: &Cluster| {
        let are_three = |leaders: usize| (leaders == 3).then_some(()).ok_or(Failure::new("a node leads nothing"));
        eventually("three leaders", REPLY, || (1..=3).try_for_each(|node| are_three(cluster.leaders(node)?.len())))
            .unwrap();
    };
    is_balanced(&cluster);
    let mut subscribers = [1, 2, 3].map(|node| cluster_client(&cluster, node));
    subscribers.iter_mut().for_each(|conn| dialogue(conn, "SUBSCRIBE __keyevent@0__:set -> [subscribe"));
    dialogue(&mut cluster_client(&cluster, 1), "PUBSUB NUMSUB __keyevent@0__:set -> [__keyevent@0__:set 1]");
    let mut plain = client(&cluster, 1);
    dialogue(&mut plain, "PUBSUB NUMSUB __keyevent@0__:set -> [__keyevent@0__:set 3]");

    // Each of these keys is in another shard. A second event would come before that of the next round.
    let mut led_by_three = String::new();
    for round in 0..2 {
        dialogue(&mut plain, &format!("MSET {{a}}{round} 1 {{b}}{round} 1 {{c}}{round} 1 -> OK"));
        let keys = subscribers.each_mut().map(|conn| shown(&conn.read().unwrap()));
        let keys = keys.map(|message| message.trim_end_matches(']').rsplit(' ').next().unwrap().to_owned());
        assert_eq!(BTreeSet::from(keys.clone()), ["a", "b", "c"].map(|tag| format!("{{{tag}}}{round}")).into());
        led_by_three = keys[2].clone();
    }

    // A client connects while node 3 is away.
    assert!(cluster.terminate(3, REPLY).unwrap().success());
    let is_here =
        |node: &u64| shown(&cluster_client(&cluster, *node).call(&format!("GET {led_by_three}")).unwrap()) == "1";
    let heir =
        eventually("a new leader", REPLY, || [1, 2].into_iter().find(is_here).ok_or(Failure::new("none"))).unwrap();
    let (mut subscriber, mut scanner) = (cluster_client(&cluster, heir), cluster_client(&cluster, heir));
    dialogue(
        &mut subscriber,
        "SSUBSCRIBE {a} -> [ssubscribe\nSSUBSCRIBE {b} -> [ssubscribe\nSSUBSCRIBE {c} -> [ssubscribe",
    );
    dialogue(&mut scanner, "CLUSTER SLOTS -> [\nDBSIZE -> 4");
    cluster.restart(3).unwrap();
    cluster.wait_ready(REPLY).unwrap();
    is_balanced(&cluster);
    let left = shown(&subscriber.read().unwrap());
    assert!(left.starts_with("[sunsubscribe {"), "{left}");
    for conn in [&mut cluster_client(&cluster, heir), &mut scanner] {
        dialogue(conn, "FLUSHALL -> CLUSTERDOWN a further node\nDBSIZE -> 2");
    }
}
