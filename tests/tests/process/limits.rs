//! Ordinary clients at the limits of a node. They lose nothing, and do not hang.

use super::{REPLY, client, expect};
use crema_tests::process::cluster::Cluster;
use crema_tests::process::ports::Use;
use crema_tests::process::resp::{Client, Value, encode};
use crema_tests::process::{Failure, Keeps, eventually, turn};

fn one_node(flags: &[&str]) -> (Cluster, Client) {
    let cluster = Cluster::ready_keeping(Keeps::Memory, 1, 4, flags).unwrap();
    let mut client = client(&cluster, 1);
    expect(&mut client, "SELECT 1", Value::ok());
    (cluster, client)
}

/// Writes all commands before it reads, as redis-py does.
fn pipeline(client: &mut Client, commands: impl IntoIterator<Item = impl AsRef<str>>) -> Vec<Value> {
    let (mut bytes, mut count) = (Vec::new(), 0);
    for line in commands {
        encode(&line.as_ref().split(' ').map(str::as_bytes).collect::<Vec<_>>(), &mut bytes);
        count += 1;
    }
    client.send(&bytes).unwrap();
    (0..count).map(|_| client.read().unwrap()).collect()
}

fn transaction(client: &mut Client, commands: &[&str]) -> Value {
    pipeline(client, [&["MULTI"], commands, &["EXEC"]].concat()).pop().unwrap()
}

#[track_caller]
fn expect_error(reply: Value, parts: &[&str]) {
    let Value::Error(text) = reply else { panic!("no error, but {:.200}", format!("{reply:?}")) };
    assert!(parts.iter().all(|part| text.contains(part)), "{text}");
}

fn items(value: Value) -> Vec<Value> {
    let Value::Array(items) = value else { panic!("{value:?}") };
    items
}

#[test]
fn a_full_node_moves_no_money_and_lets_workers_empty_it() {
    let _turn = turn().unwrap();
    let (_cluster, mut c) = one_node(&["--max-memory=16mb"]);
    expect(&mut c, "SET from 100", Value::ok());
    expect(&mut c, "RPUSH jobs 0 1 2 3 4 5 6 7 8 9", Value::Int(10));
    let mut keys = 0..;
    for bytes in [100_000, 1_000, 1] {
        let value = "v".repeat(bytes);
        while c.call(&format!("SET {} {value}", keys.next().unwrap())).unwrap() == Value::ok() {}
    }
    let transfer = ["DECRBY from 10", "SETRANGE receipt 100000 x", "INCRBY to 10"];
    expect_error(transaction(&mut c, &transfer), &["EXECABORT", "OOM"]);
    expect(&mut c, "MGET from to", Value::Array(vec![Value::bulk("100"), Value::Nil]));
    let take = "EVAL return(redis.call('zadd','taken',1,redis.call('lpop','jobs')..('.'):rep(1000))) 0";
    assert_eq!(pipeline(&mut c, [take; 10]), vec![Value::Int(1); 10]);
    expect_error(c.call("EVAL return(redis.call('setrange','more',100000,'x')) 0").unwrap(), &["OOM"]);
}

#[test]
fn large_jobs_are_taken_completely_or_stay() {
    let _turn = turn().unwrap();
    let (_cluster, mut c) = one_node(&[]);
    let job = "j".repeat(200_000);
    expect(&mut c, "XGROUP CREATE s g 0 MKSTREAM", Value::ok());
    pipeline(&mut c, (0..100).flat_map(|_| [format!("RPUSH q {job}"), format!("XADD s * job {job}")]));
    let taken = items(transaction(&mut c, &["LRANGE q 0 98", "LTRIM q 99 -1"])).remove(0);
    assert!(items(taken) == vec![Value::bulk(&job); 99]);
    expect(&mut c, "LLEN q", Value::Int(1));

    let (mut read, mut claimed, mut cursor) = (0, 0, Value::bulk("0"));
    while let Value::Array(mut streams) = c.call("XREADGROUP GROUP g a COUNT 100 STREAMS s >").unwrap() {
        read += items(items(streams.remove(0)).remove(1)).len();
    }
    while let Value::Bulk(from) = &cursor
        && from != b"0-0"
    {
        let mut reply = items(c.call(&format!("XAUTOCLAIM s g b 0 {}", String::from_utf8_lossy(from))).unwrap());
        claimed += items(reply.remove(1)).len();
        cursor = reply.remove(0);
    }
    assert_eq!((read, claimed), (100, 100));
}

#[test]
fn an_evicting_node_refuses_only_what_can_never_fit_and_evicts_nothing_for_it() {
    let _turn = turn().unwrap();
    let (_cluster, mut c) = one_node(&["--max-memory=16mb", "--eviction=allkeys-lru"]);
    // Data gets 12 MB. That can fall to 6 MB while the process is large.
    // One of these strings fits in both cases, and four in neither.
    let writes = ["b", "c", "d", "e"].map(|key| format!("SETBIT {key} 30000000 1"));
    let writes = writes.each_ref().map(String::as_str);
    expect(&mut c, "SETBIT a 30000000 1", Value::Int(0));
    expect(&mut c, "SET small 1", Value::ok());
    expect_error(transaction(&mut c, &writes), &["OOM"]);
    expect(&mut c, "EXISTS a small", Value::Int(2));
    expect(&mut c, "SELECT 2", Value::ok());
    for write in writes {
        expect(&mut c, write, Value::Int(0));
    }
}

#[test]
fn a_long_pipeline_is_served_within_the_memory_of_clients_and_closed_beyond_it() {
    let _turn = turn().unwrap();
    // Clients get about 25 MB: for 12 MB of commands, but 42 MB of replies.
    let (mut cluster, mut c) = one_node(&["--max-memory=48mb"]);
    let (key, value) = ("k".repeat(40), "v".repeat(200));
    expect(&mut c, &format!("SET {key} {value}"), Value::ok());
    let replies = pipeline(&mut c, vec![format!("GET {key}"); 200_000]);
    assert!(replies.iter().all(|reply| *reply == Value::bulk(&value)));

    let mut endless = Client::connect(cluster.addr(1, Use::Redis), REPLY).unwrap();
    let pings = format!("ECHO {value}\r\n").repeat(5_000);
    let error = (0..1_000).find_map(|_| endless.send(pings.as_bytes()).err()).expect("the node closes it");
    assert_ne!(error.kind(), std::io::ErrorKind::WouldBlock, "it hangs");
    let is_logged = || match cluster.process(1).stderr().contains("clients need more memory") {
        true => Ok(()),
        false => Err(Failure::new("it is not")),
    };
    eventually("the reason is logged", REPLY, is_logged).unwrap();
    expect(&mut c, "PING", Value::Simple("PONG".into()));
}

#[test]
fn many_prefixes_and_many_changes_of_a_large_string_are_served() {
    let _turn = turn().unwrap();
    let (_cluster, mut c) = one_node(&[]);
    expect(&mut c, "SETBIT b 60000000 1", Value::Int(0));
    let bits: Vec<_> = (0..1_500).map(|i| format!("SETBIT b {} 1", i * 40_000)).collect();
    let replies = transaction(&mut c, &bits.iter().map(String::as_str).collect::<Vec<_>>());
    assert_eq!(replies, Value::Array(vec![Value::Int(0); 1_500]));
    expect(&mut c, "BITCOUNT b", Value::Int(1_501));
    let replies = pipeline(&mut c, (0..10_240).map(|i| format!("CLIENT TRACKING on BCAST PREFIX {i}:")));
    assert!(replies.iter().all(|reply| *reply == Value::ok()), "{:?}", replies.last());
}

#[test]
fn workers_at_healthy_nodes_lose_no_job_when_the_leader_dies() {
    const JOBS: usize = 1_500;
    let _turn = turn().unwrap();
    let mut cluster = Cluster::ready(3, 1).unwrap();
    let leader = cluster.node_with_most_leaders().unwrap();
    let healthy = [leader % 3 + 1, (leader + 1) % 3 + 1];
    let mut c = client(&cluster, healthy[0]);
    let job = "j".repeat(10_000);
    pipeline(&mut c, vec![format!("RPUSH q {job}"); JOBS]);
    let work = |mut worker: Client| {
        let replies = std::iter::repeat_with(move || worker.call("LPOP q").unwrap());
        replies.take_while(|reply| *reply != Value::Nil).filter(|reply| matches!(reply, Value::Bulk(_))).count()
    };
    let workers: Vec<_> = (0..25).map(|i| client(&cluster, healthy[i % 2])).collect();
    let workers: Vec<_> = workers.into_iter().map(|worker| std::thread::spawn(move || work(worker))).collect();
    while matches!(c.call("LLEN q").unwrap(), Value::Int(left) if left as usize > JOBS * 3 / 4) {}
    cluster.kill(leader).unwrap();
    assert_eq!(workers.into_iter().map(|worker| worker.join().unwrap()).sum::<usize>(), JOBS);
}
