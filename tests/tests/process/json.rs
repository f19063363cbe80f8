//! JSON documents in a cluster: several shards, notifications, rights, backups and imports.

use super::import::{ends, import, spawn};
use super::{client, dialogue, shown};
use crema_tests::process::resp::encode;
use crema_tests::process::{Cluster, Keeps, turn};

#[test]
fn documents_work_over_shards_and_return_from_a_backup() {
    let _turn = turn().unwrap();
    let cluster = Cluster::ready(3, 4).unwrap();
    let [mut app, mut subscriber, mut reader] = [1, 2, 3].map(|node| client(&cluster, node));
    dialogue(&mut app, "config set notify-keyspace-events Kd -> OK\nacl setuser reader on >p %R~* +@json -> OK");
    dialogue(&mut subscriber, "subscribe __keyspace@0__:a -> [subscribe");
    dialogue(
        &mut app,
        &format!(
            r#"json.mset a $ {{"n":1}} b $ {{"n":2}} c $ {{"n":3,"v":[{}0]}} -> OK
            json.mset a $.n 9 b $.n 9 d $.n 9 -> ERR new objects
            expire c 1000 -> 1
            json.mset a $.n 4 c $.n 5 a $.n 6 -> OK
            eval return·redis.call('json.numincrby',KEYS[1],'.n',1) 1 b -> 3
            copy c d -> 1
            json.mget d text c b a .n -> [5 nil 5 3 6]
            json.del a -> 1"#,
            "0.5,".repeat(5_000)
        ),
    );
    for event in ["json.mset", "json.mset", "json.del"] {
        assert_eq!(shown(&subscriber.read().unwrap()), format!("[message __keyspace@0__:a {event}]"));
    }
    let deepest = "[".repeat(128) + &"]".repeat(128);
    dialogue(
        &mut app,
        &format!(
            "json.mset b $.n 0 c $.n {deepest} -> ERR recursion\nacl setuser writer on >p ~* +@json -json.del -> OK"
        ),
    );
    dialogue(
        &mut reader,
        "auth writer p -> OK\njson.valkey b json.del -> NOPERM\njson.valkey b .n 0 json.numincrby -> 3",
    );
    dialogue(&mut reader, "auth reader p -> OK\njson.get b -> {\"n\":3}\njson.del b -> NOPERM\nget b -> NOPERM");

    let file = cluster.scratch().path().join("backup.rdb").display().to_string();
    ends(spawn(&cluster, "backup", &[&file]), 0, "");
    import(&cluster, &[&file, "--flush", "--verify"], 0, "3 keys");
    dialogue(&mut app, "json.mget b d $..[5000,'n'] -> [[3] [5,0]]\npersist c -> 1\ntype c -> ReJSON-RL");
}

#[test]
fn an_append_only_file_follows_the_rules_of_its_server() {
    let _turn = turn().unwrap();
    let cluster = Cluster::ready_keeping(Keeps::Memory, 1, 1, &[]).unwrap();
    let file = cluster.scratch().path().join("commands.aof").display().to_string();
    for (field, rules, left) in
        [(&b"\x09redis-ver"[..], "Redis", "nil [true]"), (b"\x0avalkey-ver", "valkey-json", "[] [false]")]
    {
        let mut bytes = [b"REDIS0011\xfa", field, b"\x018\xff", &[0; 8]].concat();
        for line in ["JSON.MSET a $ [1] b $ [true]", "JSON.DEL a $[0]", "JSON.CLEAR b $[0]"] {
            encode(&Vec::from_iter(line.split(' ').map(str::as_bytes)), &mut bytes);
        }
        std::fs::write(&file, bytes).unwrap();
        import(&cluster, &[&file, "--flush"], 0, &format!("rules of {rules}"));
        dialogue(&mut client(&cluster, 1), &format!("json.mget a b . -> [{left}]"));
    }
}
