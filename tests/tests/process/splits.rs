//! `crema shards split` under load, in memory and on disk.

use super::*;

fn split(cluster: &Cluster, words: &[&str]) -> (Option<i32>, String) {
    let addr = cluster.addr(1, Use::Http).to_string();
    let all =
        Vec::from_iter(["shards", "split", "--http-addr", &addr].iter().chain(words).map(|word| word.to_string()));
    let (status, stdout, stderr) =
        crema_tests::process::cluster::run(&words.concat(), cluster.scratch(), &all).unwrap();
    (status.code(), stdout + &stderr)
}

#[test]
fn four_shards_become_sixteen_without_a_failed_request_although_a_node_is_killed() {
    for keeps in [Keeps::Memory, Keeps::Disk] {
        let _turn = crema_tests::process::turn_alone().unwrap();
        let mut cluster = Cluster::ready_keeping(keeps, 3, 4, &[]).unwrap();
        let load = Load::start("split", &survivors(&cluster, 3), 16, PERIOD, MOST_BATCHES).unwrap();
        let mut waiter = client(&cluster, 2);
        waiter.send(b"BLPOP jobs 0\r\n").unwrap();
        for (id, shard) in (4..).zip((0..4).chain(0..8)) {
            load.wait_batches(3, Duration::from_secs(20)).unwrap();
            if id == 10 {
                cluster.kill(3).unwrap();
            }
            let (code, text) = split(&cluster, &[&shard.to_string()]);
            assert!(code == Some(0) && text.ends_with(&format!("to the new shard {id}.\n")), "{text}");
        }
        dialogue(&mut client(&cluster, 1), "RPUSH jobs first -> 1");
        assert_eq!(shown(&waiter.read().unwrap()), "[jobs first]");
        let reports = load.finish().unwrap();
        if keeps == Keeps::Disk {
            cluster.kill_all().unwrap();
        }
        cluster.restart_all().unwrap();
        cluster.wait_ready(Duration::from_secs(60)).unwrap();
        expect_nothing_lost(&cluster, &reports);
        assert!(shown(&client(&cluster, 3).call("CLUSTER SLOTS").unwrap()).contains("[1024 2047 "));
    }
}

#[test]
fn an_impossible_split_says_why() {
    let _turn = turn().unwrap();
    let cluster = Cluster::ready_keeping(Keeps::Memory, 1, 1, &[]).unwrap();
    for (words, code, text) in [
        (&["7"][..], 1, "there is no shard 7"),
        (&["0", "--at", "0"], 1, "one of the slots 1 to 16383"),
        (&["0", "--at", "16383", "--json"], 0, r#""new_shard":1,"first_slot":16383,"last_slot":16383"#),
        (&["1"], 1, "shard 1 has only one slot"),
        (&["0", "--wait"], 0, "the slots 8191 to 16382 to the new shard 2"),
    ] {
        let found = split(&cluster, words);
        assert!(found.0 == Some(code) && found.1.contains(text), "{words:?}: {found:?}");
    }
}
