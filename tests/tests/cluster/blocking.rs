//! Blocking commands through different nodes of a cluster.

use super::{NO_DEADLINE, REPLY, client, expect};
use crema_tests::process::cluster::Cluster;
use crema_tests::process::resp::{Client, Value};
use crema_tests::process::{Failure, Keeps, eventually, turn};

fn wait_for_blocked(cluster: &Cluster, node: u64, count: usize) {
    let mut observer = client(cluster, node);
    let reached = || match observer.call("INFO clients").unwrap() {
        Value::Bulk(info) if String::from_utf8_lossy(&info).contains(&format!("blocked_clients:{count}\r")) => Ok(()),
        _ => Err(Failure::new("another number")),
    };
    eventually(&format!("{count} blocked clients at node {node}"), REPLY, reached).unwrap();
}

/// Returns the node's only blocked client, and its id.
fn blocked(cluster: &Cluster, node: u64, commands: &str) -> (Client, i64) {
    let mut waiter = client(cluster, node);
    let Value::Int(id) = waiter.call("CLIENT ID").unwrap() else { panic!("an id") };
    waiter.send(format!("{commands}\r\n").as_bytes()).unwrap();
    wait_for_blocked(cluster, node, 1);
    (waiter, id)
}

fn popped(job: &str) -> Value {
    Value::Array(vec![Value::bulk("q"), Value::bulk(job)])
}

#[test]
fn waiters_are_served_in_order_also_after_disconnects_and_a_failover() {
    let _turn = turn().unwrap();
    let mut cluster = Cluster::ready_keeping(Keeps::Memory, 3, 1, &[NO_DEADLINE]).unwrap();
    let leader = cluster.node_with_most_leaders().unwrap();
    let [near, far] = [leader % 3 + 1, (leader + 1) % 3 + 1];
    let mut producer = client(&cluster, near);

    let waiters = [far, leader, near].map(|node| blocked(&cluster, node, "BLPOP q 0\r\nLLEN q").0);
    expect(&mut producer, "RPUSH q a b c d", Value::Int(4));
    for (mut waiter, job) in waiters.into_iter().zip(["a", "b", "c"]) {
        assert_eq!((waiter.read().unwrap(), waiter.read().unwrap()), (popped(job), Value::Int(1)));
    }
    expect(&mut producer, "BLPOP q 0", popped("d"));

    drop(blocked(&cluster, far, "BLPOP q 0"));
    wait_for_blocked(&cluster, far, 0);
    let (_killed, id) = blocked(&cluster, near, "BLPOP q 0");
    expect(&mut producer, &format!("CLIENT KILL ID {id}"), Value::Int(1));
    wait_for_blocked(&cluster, near, 0);
    expect(&mut producer, "RPUSH q e", Value::Int(1));
    expect(&mut producer, "BLPOP q 0", popped("e"));
    expect(&mut producer, "BLPOP q 0.01", Value::Nil);

    let (mut waiter, id) = blocked(&cluster, near, "BLPOP q 0");
    producer.call("CONFIG RESETSTAT").unwrap();
    producer.send(format!("CLIENT UNBLOCK {id} ERROR\r\nINFO commandstats\r\n").as_bytes()).unwrap();
    assert_eq!(producer.read().unwrap(), Value::Int(1));
    let Value::Bulk(statistics) = producer.read().unwrap() else { panic!("a text") };
    assert!(String::from_utf8_lossy(&statistics).contains("cmdstat_blpop:calls=1,"));
    assert!(matches!(waiter.read().unwrap(), Value::Error(e) if e.starts_with("UNBLOCKED")));

    let waiters = [far, near].map(|node| blocked(&cluster, node, "BLPOP q 0").0);
    cluster.kill(leader).unwrap();
    expect(&mut producer, "RPUSH q f g", Value::Int(2));
    assert_eq!(waiters.map(|mut waiter| waiter.read().unwrap()), [popped("f"), popped("g")]);
}
