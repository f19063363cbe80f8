//! Messages, notifications and invalidations between the nodes of a cluster.

use super::{ALL_INVALIDATED, client, expect, shown};
use crema_tests::process::cluster::Cluster;
use crema_tests::process::resp::{Client, Value};
use crema_tests::process::{Keeps, NO_DEADLINE, turn, turn_alone};

fn array(items: &[&str]) -> Value {
    Value::Array(items.iter().map(Value::bulk).collect())
}

#[track_caller]
fn hear(client: &mut Client, message: Value) {
    assert_eq!(client.read().expect("a message"), message);
}

fn subscribe(client: &mut Client, command: &str, name: &str) {
    let reply = Value::Array(vec![Value::bulk(command), Value::bulk(name), Value::Int(1)]);
    expect(client, &format!("{command} {name}"), reply);
}

#[test]
fn clients_of_all_nodes_hear_of_messages_and_changes() {
    let _turn = turn().unwrap();
    let mut cluster = Cluster::ready(3, 4).unwrap();
    let (mut writer, mut reader) = (client(&cluster, 2), client(&cluster, 3));

    let mut news = client(&cluster, 1);
    subscribe(&mut news, "subscribe", "news");
    expect(&mut writer, "PUBLISH news hello", Value::Int(1));
    hear(&mut news, array(&["message", "news", "hello"]));

    let mut expired = client(&cluster, 1);
    subscribe(&mut expired, "psubscribe", "__keyevent@*__:expired");
    for key in ["a", "b", "c", "d"] {
        expect(&mut writer, &format!("SET {key} 1 PX 20"), Value::ok());
        let event = "__keyevent@0__:expired";
        hear(&mut expired, array(&["pmessage", "__keyevent@*__:expired", event, key]));
    }

    // RESP2 clients get the invalidations of a connection through another one.
    let mut invalidated = client(&cluster, 3);
    let Value::Int(id) = invalidated.call("CLIENT ID").unwrap() else { panic!("an id") };
    subscribe(&mut invalidated, "subscribe", "__redis__:invalidate");
    expect(&mut reader, &format!("CLIENT TRACKING ON REDIRECT {id}"), Value::ok());
    let mut named = 0;
    for round in 1..=100 {
        let old = if round == 1 { Value::Nil } else { Value::bulk((round - 1).to_string()) };
        expect(&mut reader, "GET k", old);
        expect(&mut writer, &format!("SET k {round}"), Value::ok());
        match &*shown(&invalidated.read().expect("an invalidation")) {
            // The simulator checks that a leader transfer does not cause this.
            ALL_INVALIDATED => {}
            "[message __redis__:invalidate [k]]" => named += 1,
            other => panic!("{other}"),
        }
        if named == 20 {
            break;
        }
    }
    assert_eq!(named, 20);

    // A publisher does not wait for a dead node for long.
    subscribe(&mut client(&cluster, 2), "subscribe", "news");
    cluster.kill(2).unwrap();
    expect(&mut reader, "PUBLISH news again", Value::Int(1));
    hear(&mut news, array(&["message", "news", "again"]));
}

#[test]
fn a_subscriber_gets_all_notifications_of_a_large_command() {
    const KEYS: usize = 60_000;
    let _turn = turn_alone().unwrap();
    let cluster = Cluster::ready_keeping(Keeps::Memory, 3, 1, &[NO_DEADLINE]).unwrap();
    let (keys, mut writer) = (Vec::from_iter((0..KEYS).map(|i| format!("session:{i}"))), client(&cluster, 1));
    expect(&mut writer, &format!("MSET {} 1", keys.join(" 1 ")), Value::ok());
    let mut subscribers = [1, 2, 3].map(|node| client(&cluster, node));
    subscribers.iter_mut().for_each(|subscriber| subscribe(subscriber, "subscribe", "__keyevent@0__:del"));
    expect(&mut writer, &format!("DEL {}", keys.join(" ")), Value::Int(KEYS as i64));
    for subscriber in &mut subscribers {
        keys.iter().for_each(|key| hear(subscriber, array(&["message", "__keyevent@0__:del", key])));
    }
}

#[test]
fn the_choice_of_notifications_holds_at_all_nodes() {
    let _turn = turn().unwrap();
    let cluster = Cluster::ready(3, 3).unwrap();
    let (mut admin, mut subscriber) = (client(&cluster, 1), client(&cluster, 2));
    super::dialogue(&mut admin, "CONFIG SET notify-keyspace-events KEm -> ERR CONFIG SET failed");
    expect(&mut admin, "CONFIG SET notify-keyspace-events Kg", Value::ok());
    expect(&mut subscriber, "CONFIG GET notify-keyspace-events", array(&["notify-keyspace-events", "gK"]));
    subscribe(&mut subscriber, "psubscribe", "*");
    expect(&mut admin, "SET k 1", Value::ok());
    expect(&mut admin, "DEL k", Value::Int(1));
    hear(&mut subscriber, array(&["pmessage", "*", "__keyspace@0__:k", "del"]));
}

#[test]
fn each_of_many_messages_of_a_script_counts_its_subscribers() {
    let _turn = turn().unwrap();
    let cluster = Cluster::ready_keeping(Keeps::Memory, 3, 1, &[NO_DEADLINE]).unwrap();
    let mut subscribers = [1, 2, 3].map(|node| client(&cluster, node));
    subscribers.iter_mut().for_each(|subscriber| subscribe(subscriber, "psubscribe", "user:*"));
    let mut single = client(&cluster, 2);
    subscribe(&mut single, "subscribe", "user:1000");
    let script = "local n = 0 for i = 1, 1500 do n = n + redis.call('publish', 'user:' .. i, 'hi') end return n";
    assert_eq!(client(&cluster, 1).words(&["EVAL", script, "0"]).unwrap(), Value::Int(4_501));
}
