//! Mistakes of operators, and a cluster without a majority.

use crate::{NO_DEADLINE, REPLY, client, expect, expect_exit};
use crema_tests::process::ports::Use;
use crema_tests::process::resp::{Client, Value};
use crema_tests::process::{Cluster, Failure, Keeps, Scratch, cluster, eventually, http, turn};
use rustix::process::Signal;
use std::time::Duration;

const SOON: Duration = Duration::from_secs(30);

fn voters(cluster: &Cluster, args: &[&str]) -> (i32, String) {
    let addr = cluster.addr(1, Use::Http).to_string();
    let args: Vec<String> =
        ["voters"].iter().chain(args).chain(&["--http-addr", &addr]).map(|a| a.to_string()).collect();
    let (status, out, err) = cluster::run(&args.join("").replace('/', ""), cluster.scratch(), &args).unwrap();
    (status.code().unwrap(), format!("{out}{err}"))
}

fn voter_ids(cluster: &Cluster) -> Vec<u64> {
    let list = http::get_json(cluster.addr(1, Use::Http), "/v1/voters").unwrap();
    list.as_array().expect("a list").iter().map(|v| v["node_id"].as_u64().expect("an id")).collect()
}

#[test]
fn a_change_of_voters_applies_completely_or_not_at_all() {
    let _turn = turn().unwrap();
    let cluster = Cluster::ready(3, 4).unwrap();
    for (args, why) in [
        (&["remove", "2", "3", "1"][..], "voter"),
        (&["remove", "1", "2", "3", "--yes"], "voter"),
        (&["remove", "3"], "--yes"),
        (&["remove", "3", "9", "--yes"], "node 9"),
        (&["add", "2", "9"], "node 9"),
    ] {
        let (code, text) = voters(&cluster, args);
        assert!(code == 1 && text.contains(why), "{args:?}: {code}: {text}");
        assert_eq!(voter_ids(&cluster), [1, 2, 3], "{args:?}");
    }
    let (code, text) = voters(&cluster, &["remove", "3", "--yes"]);
    assert!(code == 0 && text.contains("2 nodes"), "{code}: {text}");
    assert_eq!(voter_ids(&cluster), [1, 2], "the contacted node shows the change at once");
}

/// The deadline is ten minutes, so a command can only end because the node rejects it.
#[test]
fn without_a_majority_commands_end_long_before_their_deadline() {
    let _turn = turn().unwrap();
    let flags = [NO_DEADLINE, "--metadata=zone=a,rack=b"];
    let mut cluster = Cluster::ready_keeping(Keeps::Disk, 3, 4, &flags).unwrap();
    let members = http::get_json(cluster.addr(1, Use::Http), "/v1/members").unwrap();
    assert_eq!(members[0]["metadata"], serde_json::json!({"zone": "a", "rack": "b"}));
    expect(&mut client(&cluster, 1), "SET k v", Value::ok());
    let (status, out, _) = cluster.client_command("status", 1, &[]).unwrap();
    expect_exit(status, 0, &out);
    cluster.kill(2).unwrap();
    cluster.kill(3).unwrap();
    eventually("status reports a problem", SOON, || {
        let (status, out, err) = cluster.client_command("status", 1, &[])?;
        if status.code() == Some(3) { Ok(()) } else { Err(Failure::new(format!("{status}: {out}{err}"))) }
    })
    .unwrap();
    let (status, out, _) = cluster.client_command("status", 1, &["--json"]).unwrap();
    expect_exit(status, 3, &out);
    assert_eq!(serde_json::from_str::<serde_json::Value>(&out).expect("nothing but JSON")["ready"], false);
    let down = |reply: &Value| matches!(reply, Value::Error(e) if e.starts_with("CLUSTERDOWN"));
    for port in [Use::Redis, Use::RedisCluster] {
        for command in ["GET k", "SET k w", "INCR n", "DEL a"] {
            let mut here = Client::connect(cluster.addr(1, port), REPLY).unwrap();
            let reply = here.call(command).unwrap();
            assert!(down(&reply), "{command}: {reply:?}");
        }
    }
    cluster.restart(2).unwrap();
    eventually("it works again", SOON, || {
        match client(&cluster, 1).call("GET k").map_err(|e| Failure::new(e.to_string()))? {
            reply if reply == Value::bulk("v") => Ok(()),
            other => Err(Failure::new(format!("{other:?}"))),
        }
    })
    .unwrap();
}

#[test]
fn a_hangup_reloads_settings_and_never_stops_the_node() {
    let _turn = turn().unwrap();
    let files = Scratch::new().unwrap();
    let file = files.path().join("crema.toml");
    let write = |text: &str| std::fs::write(&file, text).unwrap();
    write("max_clients = 100\n");
    let config = format!("--config={}", file.display());
    let mut cluster = Cluster::ready_keeping(Keeps::Memory, 1, 4, &[&config]).unwrap();
    let mut here = client(&cluster, 1);
    let most = |n: &str| Value::Array(vec![Value::bulk("maxclients"), Value::bulk(n)]);
    expect(&mut here, "CONFIG GET maxclients", most("100"));
    let mut hang_up = |text: &str, expected: &str| {
        let before = cluster.process(1).stderr().len();
        write(text);
        cluster.process(1).signal(Signal::HUP).unwrap();
        eventually(expected, SOON, || {
            let log = cluster.process(1).stderr();
            if log[before..].contains(expected) { Ok(()) } else { Err(Failure::new(log)) }
        })
        .unwrap();
    };
    hang_up("max_clients = 7\nstop_grace_ms = 1\n", "restart this node to apply changes of stop_grace_ms");
    expect(&mut here, "CONFIG GET maxclients", most("7"));
    hang_up("max_clients = \n", "not reloaded");
    hang_up("max_clients = 0\n", "max_clients must be between");
    expect(&mut here, "CONFIG GET maxclients", most("7"));
    hang_up("max_clients = 8\nlog = \"debug\"\n", "to \"debug\"), max_clients (7 to 8)");
    expect(&mut here, "SET k v", Value::ok());
}
