//! Clients that must find a good node. The handshakes are those in the sources of the libraries.

use crate::{REPLY, client, dialogue, expect, shown};
use crema_tests::process::load::tag_per_shard;
use crema_tests::process::ports::{self, Use};
use crema_tests::process::resp::{Client, Value};
use crema_tests::process::{Cluster, Failure, Keeps, Scratch, eventually, http, turn};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

const SOON: Duration = Duration::from_secs(30);

fn text(value: &Value) -> String {
    match value {
        Value::Bulk(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        Value::Simple(text) | Value::Error(text) => text.clone(),
        other => panic!("no text: {other:?}"),
    }
}

fn list(value: Value) -> Vec<Value> {
    match value {
        Value::Array(items) => items,
        other => panic!("no list: {other:?}"),
    }
}

fn pipeline(client: &mut Client, commands: &[&str]) -> Vec<Value> {
    client.send(commands.iter().map(|command| format!("{command}\r\n")).collect::<String>().as_bytes()).unwrap();
    commands.iter().map(|_| client.read().unwrap()).collect()
}

fn master(sentinel: &mut Client) -> SocketAddr {
    let parts = list(sentinel.call("SENTINEL GET-MASTER-ADDR-BY-NAME shop").unwrap());
    format!("{}:{}", text(&parts[0]), text(&parts[1])).parse().unwrap()
}

fn other_sentinels(sentinel: &mut Client) -> BTreeSet<SocketAddr> {
    let address = |entry: Value| {
        let fields: BTreeMap<_, _> = list(entry).chunks(2).map(|pair| (text(&pair[0]), text(&pair[1]))).collect();
        assert_eq!(fields["flags"], "sentinel");
        format!("{}:{}", fields["ip"], fields["port"]).parse().unwrap()
    };
    list(sentinel.call("SENTINEL SENTINELS shop").unwrap()).into_iter().map(address).collect()
}

#[test]
fn libraries_that_choose_their_mode_see_a_single_server() {
    let _turn = turn().unwrap();
    let cluster = Cluster::ready(3, 4).unwrap();
    // rueidis becomes a plain client if the error contains this word.
    let mut rueidis = client(&cluster, 1);
    pipeline(&mut rueidis, &["CLIENT SETINFO LIB-NAME rueidis", "CLIENT SETINFO LIB-VER 1.0.76"]);
    assert!(matches!(rueidis.call("CLUSTER SLOTS").unwrap(), Value::Error(e) if e.contains("cluster")));
    expect(&mut rueidis, "MGET a b", Value::Array(vec![Value::Nil, Value::Nil]));
    // StackExchange.Redis believes INFO, unless CLUSTER NODES answers.
    let handshake =
        ["CLIENT SETINFO lib-name SE.Redis", "SENTINEL MASTERS", "INFO server", "CLUSTER NODES", "SELECT 3"];
    let replies = pipeline(&mut client(&cluster, 1), &handshake);
    assert!(matches!(&replies[..], [_, Value::Array(_), _, Value::Error(_), ok] if *ok == Value::ok()), "{replies:?}");
    assert!(text(&replies[2]).contains("redis_mode:standalone"));
    // Cluster clients may get the standalone port, too.
    let replies = pipeline(&mut client(&cluster, 1), &["CLIENT SETINFO LIB-NAME redis-py", "INFO", "CLUSTER SLOTS"]);
    assert!(text(&replies[1]).contains("cluster_enabled:1"));
    assert_eq!(list(replies[2].clone()).len(), 4);
    let mut own_port = Client::connect(cluster.addr(1, Use::RedisCluster), REPLY).unwrap();
    let replies = pipeline(&mut own_port, &["CLIENT SETINFO LIB-NAME rueidis", "CLUSTER SLOTS"]);
    assert_eq!(list(replies[1].clone()).len(), 4);
}

#[test]
fn all_sentinels_name_one_master_and_announce_the_next() {
    let _turn = turn().unwrap();
    let spare = ports::reserve().unwrap();
    let port = spare.port(1, Use::Redis);
    let flag = format!("--sentinel-addr=127.0.0.{{node}}:{port}");
    let mut cluster = Cluster::ready_keeping(Keeps::Memory, 3, 4, &[&flag]).unwrap();
    let own_port = |node: u64| SocketAddr::from(([127, 0, 0, node as u8], port));
    let sentinel = |node: u64| Client::connect(own_port(node), REPLY).unwrap();
    // StackExchange.Redis needs this mode, and Redisson at least two sentinels that agree.
    assert!(text(&sentinel(1).call("INFO server").unwrap()).contains("redis_mode:sentinel"));
    eventually("gossip brings the other ports", SOON, || match other_sentinels(&mut sentinel(1)) {
        found if found == [2, 3].map(own_port).into() => Ok(()),
        found => Err(Failure::new(format!("{found:?}"))),
    })
    .unwrap();
    assert_eq!(other_sentinels(&mut client(&cluster, 1)), [2, 3].map(|node| cluster.addr(node, Use::Redis)).into());
    let old = master(&mut sentinel(1));
    assert!((1..=3).all(|node| master(&mut sentinel(node)) == old && master(&mut client(&cluster, node)) == old));

    // Jedis subscribes at every sentinel, and never asks again.
    let victim = (1..=3).find(|node| cluster.addr(*node, Use::Redis) == old).unwrap();
    let others: Vec<u64> = (1..=3).filter(|node| *node != victim).collect();
    let mut listeners = [sentinel(others[0]), client(&cluster, others[1])];
    listeners.iter_mut().for_each(|listener| _ = listener.call("SUBSCRIBE +switch-master").unwrap());
    cluster.kill(victim).unwrap();
    let messages = listeners.map(|mut listener| {
        let mut payloads = std::iter::repeat_with(|| text(&list(listener.read().unwrap())[2]));
        payloads.find(|payload| payload.starts_with("shop ")).unwrap()
    });
    let new = master(&mut sentinel(others[0]));
    let wanted = format!("shop {} {} {} {}", old.ip(), old.port(), new.ip(), new.port());
    assert!(new != old && messages.iter().all(|message| *message == wanted), "{messages:?}");
    expect(&mut Client::connect(new, REPLY).unwrap(), "INCR n", Value::Int(1));

    // A second switch would close the connections of clients again.
    cluster.restart(victim).unwrap();
    cluster.wait_ready(SOON).unwrap();
    cluster.settled_terms(victim).unwrap();
    assert_eq!(master(&mut sentinel(victim)), new);
}

#[test]
fn a_node_without_a_majority_fails_health_checks_and_closes_its_subscribers() {
    let _turn = turn().unwrap();
    let mut cluster = Cluster::ready_keeping(Keeps::Disk, 3, 4, &[]).unwrap();
    let serves = |cluster: &Cluster| http::get(cluster.addr(1, Use::Http), "/servez").unwrap().0 == 200;
    let (mut subscriber, mut check) = (client(&cluster, 1), client(&cluster, 1));
    subscriber.call("SUBSCRIBE news").unwrap();
    assert!(serves(&cluster));
    cluster.kill(2).unwrap();
    cluster.kill(3).unwrap();
    assert!(subscriber.closes());
    assert!(text(&check.call("PING").unwrap()).starts_with("MASTERDOWN ") && !serves(&cluster));
    let info = text(&check.call("INFO replication").unwrap());
    assert!(info.contains("role:slave") && info.contains("master_link_status:down"), "{info}");
    assert_eq!(list(check.call("ROLE").unwrap())[0], Value::bulk("slave"));
    assert!(client(&cluster, 1).call("SENTINEL MASTERS").is_err(), "the client asks the next sentinel");
    cluster.restart(2).unwrap();
    eventually("it serves again", SOON, || match text(&check.call("PING").unwrap()) {
        pong if pong == "PONG" => Ok(()),
        error => Err(Failure::new(error)),
    })
    .unwrap();
    assert!(text(&check.call("INFO replication").unwrap()).contains("role:master") && serves(&cluster));
}

#[test]
fn a_node_that_has_not_joined_is_loading() {
    let _turn = turn().unwrap();
    let mut cluster = Cluster::ready_keeping(Keeps::Memory, 2, 4, &["--request-deadline-ms=200"]).unwrap();
    cluster.kill_all().unwrap();
    cluster.restart(1).unwrap();
    let connect = || Client::connect(cluster.addr(1, Use::Redis), REPLY).map_err(|e| Failure::new(e.to_string()));
    let mut check = eventually("its port", SOON, connect).unwrap();
    assert!(text(&check.call("PING").unwrap()).starts_with("LOADING "));
    let info = text(&check.call("INFO").unwrap());
    assert!(info.contains("\nloading:1") && !info.contains("role:master"), "{info}");
    assert_eq!(http::get(cluster.addr(1, Use::Http), "/servez").unwrap().0, 503);
    let replies = pipeline(&mut check, &["INCR a", "INCR b"]);
    assert!(text(&replies[0]).starts_with("NOTEXECUTED LOADING "), "{replies:?}");
}

/// go-redis sends a whole pipeline again if its first reply starts with `CLUSTERDOWN`.
#[test]
fn a_shard_without_a_leader_makes_no_client_repeat_a_pipeline_or_leave_the_node() {
    let _turn = turn().unwrap();
    let mut cluster = Cluster::ready_keeping(Keeps::Memory, 3, 6, &["--replicas=1"]).unwrap();
    let (led, tags) = (cluster.leaders(1).unwrap(), tag_per_shard(6));
    let [down, up] = [3, 1].map(|node| format!("INCR {{{}}}", tags[led[&node][0] as usize]));
    cluster.kill(3).unwrap();
    eventually("the node knows that the shard is down", SOON, || {
        match http::get(cluster.addr(1, Use::Http), "/readyz")? {
            (503, reason) if reason.contains("shard ") => Ok(()),
            other => Err(Failure::new(format!("{other:?}"))),
        }
    })
    .unwrap();
    let mut here = client(&cluster, 1);
    let replies = pipeline(&mut here, &[&down, &up]);
    assert!(text(&replies[0]).starts_with("NOTEXECUTED CLUSTERDOWN "), "{replies:?}");
    assert!(text(&replies[1]).starts_with("NOTEXECUTED an earlier write"), "{replies:?}");
    expect(&mut here, &up, Value::Int(1));
    assert!(text(&here.call(&down).unwrap()).starts_with("CLUSTERDOWN "), "a single command may be repeated");
    expect(&mut here, "PING", Value::Simple("PONG".into()));
    assert_eq!(http::get(cluster.addr(1, Use::Http), "/servez").unwrap().0, 200);
}

#[test]
fn clients_of_sentinel_keep_their_master_name_and_their_login_but_reach_no_data() {
    let _turn = turn().unwrap();
    let (scratch, spare) = (Scratch::new().unwrap(), ports::reserve().unwrap());
    let (file, addr) = (scratch.path().join("password"), spare.addr(1, Use::Redis));
    std::fs::write(&file, "watch\n").unwrap();
    let with_password = format!("--sentinel-password-file={}", file.display());
    for (flag, login) in [("--sentinel-open", "PING -> PONG"), (&with_password, "PING -> NOAUTH\nAUTH watch -> OK")] {
        let flags = [flag, "--sentinel-masters=old-name", &format!("--sentinel-addr={addr}")];
        let cluster = Cluster::ready_keeping(Keeps::Memory, 1, 1, &flags).unwrap();
        let (mut c, mut s) = (client(&cluster, 1), Client::connect(addr, REPLY).unwrap());
        dialogue(&mut c, "CONFIG SET requirepass data -> OK");
        dialogue(&mut client(&cluster, 1), "SENTINEL MASTERS -> NOAUTH\nAUTH watch -> WRONGPASS");
        dialogue(&mut s, login);
        assert!(shown(&s.call("SENTINEL MASTERS").unwrap()).contains("name old-name"));
        assert_eq!(master(&mut s), cluster.addr(1, Use::Redis));
        dialogue(&mut s, "GET k -> NOPERM\nAUTH guess -> WRONGPASS\nAUTH data -> OK\nGET k -> nil\nRESET -> RESET");
        dialogue(&mut s, &format!("{login}\nPUBLISH a b -> NOPERM\nPSUBSCRIBE * -> [psubscribe"));
        dialogue(&mut c, "PUBLISH orders secret -> 1\nPUBLISH +switch-master news -> 1");
        assert_eq!(shown(&s.read().unwrap()), "[pmessage * +switch-master news]");
        s.send(b"*2\r\n$4\r\nPING\r\n$1000000\r\n").unwrap();
        assert!(shown(&s.read().unwrap()).contains("unauthenticated bulk length"));
    }
}
