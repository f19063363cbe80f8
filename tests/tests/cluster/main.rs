//! Short tests of real clusters, also through failovers. `../process.rs` has the other tests with real processes.

mod blocking;
mod leases;
mod manual;
mod messages;
mod recovery;
mod replay;
mod scripts;
mod surface;
mod voters;

use crema_tests::process::cluster::Cluster;
use crema_tests::process::expectations::*;
use crema_tests::process::load::Load;
use crema_tests::process::ports::{self, Use};
use crema_tests::process::resp::{Client, Value};
use crema_tests::process::{Failure, Keeps, NO_DEADLINE, Scratch, WITH_PARENT, eventually, http, turn, turn_alone};
use rustix::process::Signal;
use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

#[test]
fn commands_work_through_every_gateway() {
    let _turn = turn().unwrap();
    let cluster = Cluster::ready(3, SHARDS).unwrap();
    for node in 1..=3 {
        let mut here = client(&cluster, node);
        let mut there = client(&cluster, node % 3 + 1);
        expect(&mut here, "PING", Value::Simple("PONG".into()));
        // In most of the shards, so nearly every gateway forwards some of them.
        for i in 0..20 {
            expect(&mut here, &format!("SET key:{node}:{i} value-{i}"), Value::ok());
            expect(&mut there, &format!("GET key:{node}:{i}"), Value::bulk(format!("value-{i}")));
        }
        expect(&mut there, "GET absent", Value::Nil);
        expect(&mut here, "INCR shared", Value::Int(node as i64));
        expect(&mut there, "GET shared", Value::bulk(node.to_string()));

        expect(&mut here, &format!("MSET m:{node}:a 1 m:{node}:b 2 m:{node}:c 3"), Value::ok());
        let all = Value::Array(vec![Value::bulk("3"), Value::Nil, Value::bulk("1"), Value::bulk("2")]);
        expect(&mut there, &format!("MGET m:{node}:c absent m:{node}:a m:{node}:b"), all);
        expect(&mut there, &format!("DEL m:{node}:a m:{node}:b absent"), Value::Int(2));
        let rest = Value::Array(vec![Value::Nil, Value::Nil, Value::bulk("3")]);
        expect(&mut here, &format!("MGET m:{node}:a m:{node}:b m:{node}:c"), rest);

        expect(&mut here, &format!("EXPIRE key:{node}:0 100"), Value::Int(1));
        let ttl = there.call(&format!("TTL key:{node}:0")).unwrap();
        assert!(matches!(ttl, Value::Int(90..=100)), "{ttl:?}");
        expect(&mut here, &format!("PEXPIRE key:{node}:1 1"), Value::Int(1));
        eventually("expiry of a key", Duration::from_secs(10), || match there.call(&format!("GET key:{node}:1")) {
            Ok(Value::Nil) => Ok(()),
            other => Err(Failure::new(format!("{other:?}"))),
        })
        .unwrap();
        for other in 1..=3 {
            expect(&mut client(&cluster, other), &format!("EXISTS key:{node}:1"), Value::Int(0));
        }
        let wrong = here.call(&format!("INCR key:{node}:2")).unwrap();
        assert_eq!(wrong, Value::Error("ERR value is not an integer or out of range".into()));
    }

    // Reply i belongs to request i.
    let mut pipelined = client(&cluster, 2);
    let mut bytes = Vec::new();
    for i in 0..200 {
        let (key, value) = (format!("order:{}", i % 7), i.to_string());
        crema_tests::process::resp::encode(&[b"SET", key.as_bytes(), value.as_bytes()], &mut bytes);
        crema_tests::process::resp::encode(&[b"GET", key.as_bytes()], &mut bytes);
    }
    pipelined.send(&bytes).unwrap();
    for i in 0..200 {
        assert_eq!(pipelined.read().unwrap(), Value::ok(), "SET number {i}");
        assert_eq!(pipelined.read().unwrap(), Value::bulk(i.to_string()), "GET number {i}");
    }

    // This port redirects to the same port of the leader.
    let cluster_ports: Vec<SocketAddr> = (1..=3).map(|n| cluster.addr(n, Use::RedisCluster)).collect();
    let mut redirected = 0;
    for i in 0..20 {
        let get = format!("GET key:1:{}", i % 18 + 2);
        let value = Value::bulk(format!("value-{}", i % 18 + 2));
        let first = Client::connect(cluster_ports[0], REPLY).unwrap().call(&get).unwrap();
        let Value::Error(error) = first else {
            assert_eq!(first, value, "{get}");
            continue;
        };
        let target: Vec<&str> = error.split(' ').collect();
        assert!(matches!(target[..], ["MOVED", _, _]), "{get}: {error}");
        let leader: SocketAddr = target[2].parse().expect("MOVED has an address");
        assert!(cluster_ports[1..].contains(&leader), "{get}: {error}");
        expect(&mut Client::connect(leader, REPLY).unwrap(), &get, value);
        redirected += 1;
    }
    assert!(redirected > 0, "one node does not lead all of these keys");

    eventually("an even spread of leaders", Duration::from_secs(20), || {
        let led = cluster.leaders(1)?;
        let counts: Vec<usize> = led.values().map(Vec::len).collect();
        if counts.len() == 3 && counts.iter().all(|n| (4..=7).contains(n)) {
            Ok(())
        } else {
            Err(Failure::new(format!("{led:?}")))
        }
    })
    .unwrap();
}

#[test]
fn a_killed_node_loses_no_write_and_returns_as_a_voter() {
    let _turn = turn().unwrap();
    let mut cluster = Cluster::ready_keeping(Keeps::Memory, 3, SHARDS, &[NO_DEADLINE]).unwrap();
    let victim = cluster.node_with_most_leaders().unwrap();
    let load = Load::start("kill", &survivors(&cluster, victim), SHARDS, PERIOD, MOST_BATCHES).unwrap();
    load.wait_batches(20, REPLY).unwrap();
    cluster.kill(victim).unwrap();
    load.wait_batches(60, REPLY).unwrap();
    let mut reports = load.finish().unwrap();
    expect_nothing_lost(&cluster, &reports);
    let survivor = cluster.running()[0];
    let led = cluster.leaders(survivor).unwrap();
    assert!(!led.contains_key(&victim), "the killed node leads no shard: {led:?}");

    // Its memory is lost, so its replicas are re-created by snapshot transfers.
    let load = Load::start("restart", &survivors(&cluster, victim), SHARDS, PERIOD, MOST_BATCHES).unwrap();
    cluster.restart(victim).unwrap();
    cluster.wait_ready(Duration::from_secs(60)).unwrap();
    expect_voters_everywhere(&cluster, victim);
    load.wait_batches(20, REPLY).unwrap();
    reports.extend(load.finish().unwrap());

    let (status, stdout, stderr) = cluster.client_command("status", victim, &[]).unwrap();
    expect_exit(status, 0, &stderr);
    assert!(stdout.contains(&format!("{SHARDS} shards at 3 of 3 replicas")), "{stdout}");

    expect_nothing_lost(&cluster, &reports);
    let mut gateway = client(&cluster, victim);
    for i in 0..20 {
        expect(&mut gateway, &format!("SET after:{i} {i}"), Value::ok());
        expect(&mut gateway, &format!("GET after:{i}"), Value::bulk(i.to_string()));
    }
    cluster.wait_equal_digests(Duration::from_secs(20)).unwrap();

    eventually("the restarted node leads again", Duration::from_secs(30), || {
        let led = cluster.leaders(victim)?;
        if led.contains_key(&victim) { Ok(()) } else { Err(Failure::new(format!("{led:?}"))) }
    })
    .unwrap();
    expect_nothing_lost(&cluster, &reports);
}

#[test]
fn the_parent_of_a_killed_node_reports_its_end() {
    let _turn = turn().unwrap();
    let mut cluster = Cluster::ready_keeping(Keeps::Disk, 3, SHARDS, &[WITH_PARENT]).unwrap();
    let mut reports = Vec::new();
    // The second kill concerns another process of the same incarnation.
    for round in 0..2 {
        let victim = cluster.node_with_most_leaders().unwrap();
        let load = Load::start(&format!("kill{round}"), &survivors(&cluster, victim), SHARDS, PERIOD, MOST_BATCHES);
        let load = load.unwrap();
        load.wait_batches(20, REPLY).unwrap();
        // A node can be ready before it has dialed all others.
        eventually("both connections of the node", Duration::from_secs(20), || {
            let log = cluster.process(victim).stderr();
            let is_connected = log.matches("link up").count() >= log.matches("link down").count() + 2;
            if is_connected { Ok(()) } else { Err(Failure::new(log)) }
        })
        .unwrap();
        cluster.kill(victim).unwrap();
        let log = |node| std::fs::read_to_string(cluster.scratch().path().join(format!("node-{node}.err"))).unwrap();
        let count = |text| (1..=3).map(|node| log(node).matches(text).count()).sum::<usize>();
        assert_eq!(count("of 2 other nodes know it"), round + 1, "{}", log(victim));
        // The parent does not wait long for their answers.
        eventually("the report at both other nodes", REPLY, || match count("the process of a peer has ended") {
            reports if reports == 2 * (round + 1) => Ok(()),
            reports => Err(Failure::new(format!("{reports} reports"))),
        })
        .unwrap();
        load.wait_batches(60, REPLY).unwrap();
        reports.extend(load.finish().unwrap());
        expect_nothing_lost(&cluster, &reports);
        cluster.restart(victim).unwrap();
        cluster.wait_ready(Duration::from_secs(60)).unwrap();
    }
    let stopped = cluster.terminate(1, Duration::from_secs(20)).unwrap();
    assert_eq!(stopped.code(), Some(0), "the parent passes SIGTERM on");
}

#[track_caller]
fn expect_voters_everywhere(cluster: &Cluster, node: u64) {
    let list = http::get_json(cluster.addr(node, Use::Http), "/v1/shards").unwrap();
    let list = list.as_array().expect("an array");
    assert_eq!(list.len(), SHARDS as usize);
    for shard in list {
        let replicas = shard["replicas"].as_array().expect("replicas");
        let voters = replicas.iter().filter(|r| r["role"] == "voter");
        let voters: Vec<u64> = voters.filter_map(|r| r["node"].as_u64()).collect();
        assert!(replicas.len() == 3 && voters.len() == 3 && voters.contains(&node), "{shard}");
    }
}

#[test]
fn a_stopped_node_fails_no_request() {
    let _turn = turn().unwrap();
    let mut cluster = Cluster::ready_keeping(Keeps::Memory, 3, SHARDS, &[NO_DEADLINE]).unwrap();
    let victim = cluster.node_with_most_leaders().unwrap();
    let load = Load::start("stop", &survivors(&cluster, victim), SHARDS, PERIOD, MOST_BATCHES).unwrap();
    load.wait_batches(20, REPLY).unwrap();
    let status = cluster.terminate(victim, Duration::from_secs(20)).unwrap();
    assert_eq!(status.code(), Some(0), "a planned stop succeeds: {status}");
    load.wait_batches(40, REPLY).unwrap();
    let reports = load.finish().unwrap();
    expect_nothing_lost(&cluster, &reports);
}

#[test]
fn one_node_goes_on_when_the_other_two_stop_and_warns_that_it_has_no_disk() {
    let _turn = turn().unwrap();
    let flags = [NO_DEADLINE, "--stop-grace-ms=50000", "--ephemeral=false"];
    let mut cluster = Cluster::ready_keeping(Keeps::Memory, 3, 2, &flags).unwrap();
    assert!(cluster.process(1).stderr().contains("this node has no data_dir"));
    expect_problem(&cluster, 1, "no-disk");
    dialogue(&mut client(&cluster, 2), "MSET a 1 b 2 -> OK");
    cluster.process(2).signal(Signal::TERM).unwrap();
    assert!(cluster.terminate(3, REPLY).unwrap().success() && cluster.process(2).wait(REPLY).unwrap().success());
    cluster.kill(2).unwrap();
    dialogue(&mut client(&cluster, 1), "INCR a -> 2\nINCR b -> 3");
    cluster.restart_all().unwrap();
    cluster.wait_ready(REPLY).unwrap();
    cluster.kill(1).unwrap();
    dialogue(&mut client(&cluster, 2), "MGET a b -> [2 3]");
}

#[test]
fn a_node_answers_bad_input_and_keeps_running() {
    let _turn = turn().unwrap();
    let mut cluster = Cluster::ready(3, SHARDS).unwrap();
    let mut good = client(&cluster, 1);
    expect(&mut good, "SET before 1", Value::ok());

    let too_long = format!("*1\r\n${}\r\n", u64::MAX);
    let broken: [&[u8]; 6] = [
        b"*9999999999\r\n",
        b"*1\r\n$-5\r\n",
        b"*1\r\n:5\r\n",
        b"*x\r\n",
        b"*2\r\n$3\r\nGET\r\n$999999999999\r\n",
        too_long.as_bytes(),
    ];
    for bytes in broken {
        let mut bad = client(&cluster, 1);
        bad.send(bytes).unwrap();
        let text = String::from_utf8_lossy(bytes);
        match bad.read() {
            Ok(Value::Error(e)) => assert!(e.starts_with("ERR Protocol error"), "{text:?}: {e}"),
            other => panic!("{text:?}: {other:?}"),
        }
        assert!(bad.closes(), "{text:?}: the connection closes");
    }
    let mut wrong = client(&cluster, 1);
    for command in ["NOSUCHCOMMAND a b", "GET", "SET k", "SET k v EX nine", "INCRBY k x", "SELECT 99"] {
        let reply = wrong.call(command).unwrap();
        assert!(matches!(&reply, Value::Error(e) if e.starts_with("ERR ")), "{command}: {reply:?}");
    }
    let huge_key = "k".repeat(70_000);
    let reply = wrong.call(&format!("SET {huge_key} v")).unwrap();
    assert!(matches!(reply, Value::Error(_)), "a key over the limit: {reply:?}");
    expect(&mut wrong, "PING", Value::Simple("PONG".into()));

    // The server may close the connection before all bytes are sent.
    let noise: Vec<u8> = noise(64 * 1024);
    for purpose in [Use::Raft, Use::Http, Use::Redis, Use::RedisCluster] {
        for bytes in [&noise[..], b"GET / HTTP/1.1\r\n\r\n", &[0xff; 4096], &[0; 4096]] {
            let mut stream = TcpStream::connect_timeout(&cluster.addr(1, purpose), REPLY).unwrap();
            stream.set_write_timeout(Some(REPLY)).unwrap();
            let _ = stream.write_all(bytes);
        }
    }
    let gossip = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    for chunk in noise.chunks(1_000) {
        gossip.send_to(chunk, cluster.addr(1, Use::Gossip)).unwrap();
    }
    gossip.send_to(&[], cluster.addr(1, Use::Gossip)).unwrap();

    expect(&mut good, "GET before", Value::bulk("1"));
    for node in 1..=3 {
        let mut here = client(&cluster, node);
        for i in 0..10 {
            expect(&mut here, &format!("SET after:{node}:{i} x"), Value::ok());
        }
        assert_eq!(cluster.process(node).ended().unwrap(), None, "node {node} runs");
        assert_eq!(http::get(cluster.addr(node, Use::Http), "/livez").unwrap().0, 200);
        assert!(!cluster.process(node).stderr().contains("panicked"), "no panic at node {node}");
    }
    cluster.wait_ready(Duration::from_secs(10)).unwrap();
}

#[test]
fn a_start_with_wrong_settings_ends_with_code_2_and_one_sentence() {
    let _turn = turn().unwrap();
    let scratch = Scratch::new().unwrap();
    let block = ports::reserve().unwrap();
    let base: Vec<String> = [
        ("node-id", "1".to_string()),
        ("initial-members", "1".to_string()),
        ("seeds", block.addr(1, Use::Gossip).to_string()),
        ("shards", "4".to_string()),
        ("gossip-addr", block.addr(1, Use::Gossip).to_string()),
        ("raft-addr", block.addr(1, Use::Raft).to_string()),
        ("redis-addr", block.addr(1, Use::Redis).to_string()),
        ("redis-cluster-addr", block.addr(1, Use::RedisCluster).to_string()),
        ("http-addr", block.addr(1, Use::Http).to_string()),
        ("advertise-host", "127.0.0.1".to_string()),
    ]
    .into_iter()
    .map(|(flag, value)| format!("--{flag}={value}"))
    .collect();
    // A wrong flag, and a word that the error must contain.
    let open = format!("--redis-addr=0.0.0.0:{}", block.port(1, Use::Redis));
    let open_raft = format!("--raft-addr=0.0.0.0:{}", block.port(1, Use::Raft));
    let cases = [
        ("--no-such-flag=1".to_string(), "--no-such-flag"),
        ("--node-id=zero".into(), "node-id"),
        ("--node-id=0".into(), "node"),
        ("--shards=0".into(), "shards"),
        ("--redis-addr=nowhere".into(), "redis-addr"),
        ("--config=/no/such/file.toml".into(), "/no/such/file.toml"),
        (open, "insecure"),
        (open_raft, "insecure"),
    ];
    for (number, (flag, word)) in cases.into_iter().enumerate() {
        let name = flag.split('=').next().unwrap_or_default().to_string();
        let mut args = vec!["start".to_string()];
        args.extend(base.iter().filter(|a| !a.starts_with(&format!("{name}="))).cloned());
        args.push(flag.clone());
        bad_start(&format!("case-{number}"), &scratch, &args, word);
    }
}

#[test]
fn a_second_node_with_the_same_id_ends_with_an_error() {
    // With NO_DEADLINE, a stall during the life of the second process would pass.
    let _turn = turn_alone().unwrap();
    let mut cluster = Cluster::ready(3, SHARDS).unwrap();
    let mut first = client(&cluster, 1);
    expect(&mut first, "SET mine 1", Value::ok());
    // The second process must not disturb them.
    let slow = Duration::from_millis(60);
    let load = Load::start("duplicate", &survivors(&cluster, 0), SHARDS, slow, MOST_BATCHES).unwrap();
    let own = ports::reserve().unwrap();
    let mut second = cluster.start_duplicate(1, &own).unwrap();
    let status = second.wait(Duration::from_secs(40)).unwrap();
    expect_exit(status, 2, &second.stderr());
    let text = second.stderr();
    assert!(text.contains("node id 1"), "the error has the id: {text}");

    load.wait_batches(30, REPLY).unwrap();
    let reports = load.finish().unwrap();
    expect_nothing_lost(&cluster, &reports);
    expect(&mut first, "GET mine", Value::bulk("1"));
    cluster.wait_ready(Duration::from_secs(20)).unwrap();
}

#[test]
fn dev_reports_ready_and_stops_without_error() {
    let _turn = turn().unwrap();
    let scratch = Scratch::new().unwrap();
    let block = ports::reserve().unwrap();
    let mut dev = ready_dev(&scratch, &block, &[]);
    for node in 1..=3 {
        let mut here = Client::connect(block.addr(node, Use::Redis), REPLY).unwrap();
        expect(&mut here, &format!("SET at:{node} x"), Value::ok());
        expect(&mut here, &format!("GET at:{node}"), Value::bulk("x"));
        assert_eq!(http::get(block.addr(node, Use::Http), "/readyz").unwrap().0, 200, "node {node}");
    }
    dev.signal(Signal::TERM).unwrap();
    let status = dev.wait(Duration::from_secs(30)).unwrap();
    expect_exit(status, 0, &dev.stderr());
}

#[test]
fn dev_on_disk_keeps_its_data_after_a_kill() {
    let _turn = turn().unwrap();
    let scratch = Scratch::new().unwrap();
    let block = ports::reserve().unwrap();
    let data = format!("--data-dir={}", scratch.path().join("data").display());
    for start in 0..3 {
        let mut dev = ready_dev(&scratch, &block, &[&data]);
        for node in 1..=3 {
            let mut here = Client::connect(block.addr(node, Use::Redis), REPLY).unwrap();
            for key in 0..start * 20 {
                expect(&mut here, &format!("GET key:{key}"), Value::bulk(key.to_string()));
            }
        }
        let mut here = Client::connect(block.addr(start % 3 + 1, Use::Redis), REPLY).unwrap();
        for key in start * 20..(start + 1) * 20 {
            expect(&mut here, &format!("SET key:{key} {key}"), Value::ok());
        }
        dev.kill().unwrap();
    }
}
