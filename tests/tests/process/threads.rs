//! Nodes with several threads.

use super::NO_DEADLINE;
use crema_tests::process::cluster::Cluster;
use crema_tests::process::ports::Use;
use crema_tests::process::resp::{Client, Value, encode};
use crema_tests::process::{Failure, Keeps, eventually, http, turn_alone};
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(60);

/// Sends pipelines of `INCR`, each with a `GET` at its end.
fn count(client: &mut Client, key: &str, pipelines: std::ops::Range<i64>) {
    for first in pipelines.map(|pipeline| pipeline * 50) {
        let mut bytes = Vec::new();
        ["INCR"; 50].iter().chain(&["GET"]).for_each(|name| encode(&[name.as_bytes(), key.as_bytes()], &mut bytes));
        client.send(&bytes).unwrap();
        (1..=50).for_each(|n| assert_eq!(client.read().unwrap(), Value::Int(first + n)));
        assert_eq!(client.read().unwrap(), Value::bulk((first + 50).to_string()));
    }
}

#[test]
fn apply_threads_count_each_write_once_through_a_kill_and_the_overview_shows_them() {
    let _turn = turn_alone().unwrap();
    let mut cluster = Cluster::ready_keeping(Keeps::Memory, 3, 6, &["--threads=4", NO_DEADLINE]).unwrap();
    let addrs = [1, 2].map(|node| cluster.addr(node, Use::Redis));
    let (halfway, has_begun) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        for (number, halfway) in std::iter::repeat_n(halfway, 12).enumerate() {
            scope.spawn(move || {
                let (mut client, key) = (Client::connect(addrs[number % 2], PATIENCE).unwrap(), format!("n{number}"));
                count(&mut client, &key, 0..20);
                halfway.send(()).unwrap();
                count(&mut client, &key, 20..60);
            });
        }
        has_begun.recv().unwrap();
        cluster.kill(3).unwrap();
    });
    cluster.restart(3).unwrap();
    cluster.wait_equal_digests(PATIENCE).unwrap();
    eventually("the threads of another node", PATIENCE, || {
        let (_, text) = http::get(cluster.addr(1, Use::Http), "/v1/overview")?;
        let threads = &serde_json::from_str::<serde_json::Value>(&text).unwrap()["nodes"][1]["threads"];
        match ["apply_percent", "client_percent"].map(|kind| threads[kind].as_array().map(Vec::len)) {
            [Some(1..=4), Some(4)] => Ok(()),
            _ => Err(Failure::new(threads.to_string())),
        }
    })
    .unwrap();
}
