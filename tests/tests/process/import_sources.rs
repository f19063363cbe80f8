//! `crema import` from a Redis as teams run it: with TLS, few rights, sentinels, and any commands.

use super::import::{ends, import, run_all, spawn_import, start_redis, wait_for_line, wait_until};
use super::{REPLY, client, dialogue, expect, noise, shown, until_reply_has};
use crema_tests::compare::Redis;
use crema_tests::compare::commands::{Command, Commands};
use crema_tests::process::ports::{self, Use};
use crema_tests::process::resp::{Client, Value};
use crema_tests::process::{Cluster, Keeps, NO_DEADLINE, http, turn};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustix::process::Signal;
use std::path::Path;

fn one_node(flags: &[&str]) -> (Cluster, Client) {
    let cluster = Cluster::ready_keeping(Keeps::Memory, 1, 4, flags).unwrap();
    let client = client(&cluster, 1);
    (cluster, client)
}

/// Writes NAME.crt and NAME.key. Without an issuer, it is an authority, as from `openssl req -x509`.
fn certify(dir: &Path, name: &str, hosts: &[&str], issuer: Option<&Issuer<'_, KeyPair>>) -> Issuer<'static, KeyPair> {
    let mut params = CertificateParams::new(Vec::from_iter(hosts.iter().map(|host| host.to_string()))).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = if issuer.is_some() { IsCa::ExplicitNoCa } else { IsCa::Ca(BasicConstraints::Unconstrained) };
    let key = KeyPair::generate().unwrap();
    let certificate = issuer.map_or_else(|| params.self_signed(&key), |issuer| params.signed_by(&key, issuer)).unwrap();
    std::fs::write(dir.join(format!("{name}.crt")), certificate.pem()).unwrap();
    std::fs::write(dir.join(format!("{name}.key")), key.serialize_pem()).unwrap();
    Issuer::new(params, key)
}

#[test]
fn each_usual_certificate_works_and_each_error_names_its_flag() {
    let _turn = turn().unwrap();
    let Some((redis, mut r)) = start_redis(&["--cluster-enabled", "yes", "--cluster-announce-ip", "127.0.0.1"]) else {
        return;
    };
    let ((cluster, _), block, dir) = (one_node(&[]), ports::reserve().unwrap(), redis.dir());
    let (authority, port) = (certify(dir, "ca", &[], None), block.port(1, Use::Redis));
    certify(dir, "self", &[], None);
    for (name, hosts) in [("nameless", &[][..]), ("local", &["localhost"]), ("far", &["cache.example"])] {
        certify(dir, name, hosts, Some(&authority));
    }
    run_all(&mut r, "CLUSTER ADDSLOTSRANGE 0 16383");
    until_reply_has(&mut r, "SET k v", "OK");
    for (certificate, flags, code, text) in [
        ("local", "ca-file=/ca.crt", 1, "pass --source-cert-file and --source-key-file"),
        ("local", "ca-file=/ca.crt cert-file=/self.crt key-file=/far.key", 2, "is of another certificate"),
        // The cluster announces its IP address.
        ("local", "ca-file=/ca.crt LOGIN", 0, "Imported 1 key"),
        ("nameless", "ca-file=/ca.crt LOGIN", 0, "Imported 1 key"),
        ("nameless", "ca-file=/self.crt LOGIN", 1, "with --source-ca-file"),
        ("nameless", "ca-file=/ca.crt server-name=a LOGIN", 1, "without --source-server-name"),
        ("far", "ca-file=/ca.crt LOGIN", 1, "as --source-server-name"),
        ("far", "ca-file=/ca.crt server-name=cache.example LOGIN", 0, "Imported 1 key"),
        ("self", "ca-file=/ca.crt LOGIN", 1, "its own certificate, with --source-ca-file"),
        ("self", "ca-file=/self.crt LOGIN", 0, "Imported 1 key"),
        ("self", "insecure LOGIN", 0, "Imported 1 key"),
    ] {
        let files = format!("tls-cert-file {certificate}.crt tls-key-file {certificate}.key tls-ca-cert-file ca.crt");
        run_all(&mut r, &format!("CONFIG SET {files} tls-port {port} cluster-announce-tls-port {port}"));
        let flags = flags.replace("LOGIN", "cert-file=/nameless.crt key-file=/nameless.key");
        let flags =
            flags.split(' ').map(|flag| format!("--source-{flag}").replace('/', &format!("{}/", dir.display())));
        let args = Vec::from_iter(flags.chain([format!("rediss://localhost:{port}"), "--replace".into()]));
        import(&cluster, &Vec::from_iter(args.iter().map(String::as_str)), code, text);
    }
}

#[test]
fn a_user_that_only_reads_gets_the_keys_and_an_operator_also_the_users() {
    let _turn = turn().unwrap();
    let Some((redis, mut r)) = start_redis(&[]) else { return };
    let (cluster, mut c) = one_node(&[]);
    run_all(&mut r, "SET k v\nACL SETUSER reader on >p ~* +@read +@connection +info (~own:* +set)");
    run_all(&mut r, "ACL SETUSER anyone on nopass ~* +@all");
    let (as_reader, as_default) = (format!("redis://reader:p@{}", redis.addr), format!("redis://{}", redis.addr));
    import(&cluster, &[&as_reader], 0, "warning: the functions of");
    dialogue(&mut c, "GET k -> v");
    import(&cluster, &[&as_reader, "--users"], 1, "--users +acl|list");
    import(&cluster, &[&as_default], 0, "2 users beside default, which --users imports");
    dialogue(&mut c, "ACL USERS -> [default]");
    import(&cluster, &[&as_default, "--users"], 0, "\"anyone\" is left out: it has no password");
    dialogue(&mut c, "ACL USERS -> [default reader]\nAUTH reader p -> OK\nSET k w -> NOPERM\nSET own:1 w -> OK");
}

#[test]
fn random_commands_arrive_by_following_and_from_an_append_only_file() {
    // Each round uses the same keys.
    const KEEP: &str = "for _, key in ipairs(redis.call('keys', '*')) do \
        if key:sub(1, 5) ~= 'kept:' then redis.call('rename', key, 'kept:' .. ARGV[1] .. ':' .. key) end end";
    let _turn = turn().unwrap();
    let flags = ["--appendonly", "yes", "--auto-aof-rewrite-percentage", "0", "--hz", "500"];
    // The replica is the model, because Redis 8.8 does not pass on each approximate trim with DELREF.
    let Some([(redis, mut r), (replica, _)]) = with_replica(&flags) else { return };
    let ((cluster, mut c), source) = (one_node(&[NO_DEADLINE]), format!("redis://{}", redis.addr));
    let mut follow = spawn_import(&cluster, &[&source, "--follow"]);
    wait_for_line(&follow, "To switch", 1);
    let seed = std::env::var("CREMA_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut random = Commands::new(seed, std::time::UNIX_EPOCH.elapsed().unwrap().as_secs());
    for round in 0..100 {
        let mut writer = Client::connect(redis.addr, REPLY).unwrap();
        for Command { words, .. } in random.round() {
            let has = |word: &[u8]| words.iter().any(|own| own.starts_with(word));
            // If all its writes overflow, BITFIELD creates a key in Redis 8.8, but not in its replicas.
            let is_not_replicated = has(b"bitfield") && has(b"fail");
            if !is_not_replicated && (round < 10 || !has(b"flush")) {
                writer.words(&words).unwrap();
            }
        }
        assert_eq!(r.words(&["EVAL", KEEP, "0", &round.to_string()]).unwrap(), Value::Nil);
    }
    (0..300).for_each(|_| drop(run_all(&mut r, "XADD trimmed MAXLEN ~ 10 LIMIT 100 * a 1")));
    run_all(&mut r, "XTRIM trimmed MINID ~ 9999999999999 LIMIT 100\nSET last v");
    assert_eq!(r.call("WAIT 2 50000").unwrap(), Value::Int(2), "{}", follow.stderr());
    dialogue(&mut c, "GET last -> v");
    follow.signal(Signal::INT).unwrap();
    ends(follow, 0, "Switch now:");
    let mut assert_same_keys = || {
        import(&cluster, &[&format!("redis://{}", replica.addr)], 0, "Imported 0 keys.");
        wait_until("no further key", || c.call("DBSIZE").unwrap() == r.call("DBSIZE").unwrap());
    };
    assert_same_keys();
    import(&cluster, &[redis.dir().join("appendonlydir").to_str().unwrap(), "--flush"], 0, "Repeated");
    assert_same_keys();
}

#[test]
fn commands_arrive_that_are_too_much_for_one_transaction() {
    let _turn = turn().unwrap();
    let Some((redis, mut r)) = start_redis(&["--appendonly", "yes"]) else { return };
    let (cluster, mut c) = one_node(&["--max-memory=64mb", NO_DEADLINE]);
    r.words(&[&b"SET"[..], b"a", &noise(1 << 20)]).unwrap();
    (0..30).for_each(|_| drop(run_all(&mut r, "BITOP NOT b a\nSELECT 2\nINCR count\nSELECT 0")));
    import(&cluster, &[redis.dir().join("appendonlydir").to_str().unwrap()], 0, "Repeated 61 commands");
    expect(&mut c, "BITCOUNT b", r.call("BITCOUNT b").unwrap());
    dialogue(&mut c, "SELECT 2 -> OK\nGET count -> 30");
    assert!(shown(&c.call("INFO errorstats").unwrap()).contains("errorstat_"), "the whole batch was refused");
}

fn with_replica(flags: &[&str]) -> Option<[(Redis, Client); 2]> {
    let (primary, mut p) = start_redis(flags)?;
    let (replica, r) = start_redis(&["--replicaof", "127.0.0.1", &primary.addr.port().to_string()])?;
    until_reply_has(&mut p, "INFO replication", "state=online");
    Some([(primary, p), (replica, r)])
}

#[test]
fn following_goes_on_after_a_failover_of_sentinel() {
    let _turn = turn().unwrap();
    let Some([(primary, mut p), (replica, mut r)]) = with_replica(&[]) else { return };
    let ((sentinel, mut s), (cluster, mut c)) = (start_redis(&["--sentinel"]).unwrap(), one_node(&[]));
    for server in [&mut p, &mut r] {
        run_all(server, "ACL SETUSER mover on >p +info +psync +replconf");
    }
    run_all(&mut s, &format!("SENTINEL MONITOR shop 127.0.0.1 {} 1", primary.addr.port()));
    let source = format!("redis://mover:p@{}", sentinel.addr);
    import(&cluster, &[&source, "--source-master=other"], 2, "has the masters [\"shop\"]");
    let mut follow = spawn_import(&cluster, &[&source, "--follow"]);
    wait_for_line(&follow, "To switch", 1);
    dialogue(&mut p, "INCR count -> 1\nWAIT 2 50000 -> 2");
    until_reply_has(&mut s, "SENTINEL FAILOVER shop", "OK");
    // Sentinel disconnects the clients of the replica.
    wait_until("the promotion", || r.call("PING").is_err());
    let mut r = Client::connect(replica.addr, REPLY).unwrap();
    // Redis loses this write. The cluster must not keep it.
    p.call("SET lost v").unwrap();
    dialogue(&mut r, "INCR count -> 2");
    until_reply_has(&mut c, "GET count", "2");
    follow.signal(Signal::INT).unwrap();
    ends(follow, 0, "Switch now:");
    dialogue(&mut c, "KEYS * -> [count]");
}

#[test]
fn without_a_sentinel_a_failover_ends_the_import_and_its_pause_is_a_problem() {
    let _turn = turn().unwrap();
    let (cluster, mut c) = one_node(&[]);
    let has_problem = || http::get(cluster.addr(1, Use::Http), "/v1/overview").unwrap().1.contains("expiry-paused");
    for is_killed in [false, true] {
        let Some([(primary, _), (_replica, mut r)]) = with_replica(&[]) else { return };
        let follow = spawn_import(&cluster, &[&format!("redis://{}", primary.addr), "--follow", "--flush"]);
        wait_for_line(&follow, "To switch", 1);
        assert!(!has_problem());
        let _running = (!is_killed).then_some(primary);
        run_all(&mut r, "REPLICAOF NO ONE");
        ends(follow, 1, "Do not switch the clients");
    }
    // What is left of the pause after a minute.
    run_all(&mut c, "PAUSEEXPIRY 540000");
    wait_until("the problem", has_problem);
    import(&cluster, &["--finish"], 0, "Keys expire again");
    wait_until("its end", || !has_problem());
}

#[test]
fn arrays_are_named_and_left_out_only_with_a_flag() {
    let _turn = turn().unwrap();
    let Some((redis, mut r)) = start_redis(&["--appendonly", "yes", "--appendfsync", "always"]) else { return };
    let (cluster, mut c) = one_node(&[]);
    run_all(&mut r, &format!("ARSET mixed 5000000000 short 7 1.5 {}\nARINSERT ring x\nSET k v", "long".repeat(30)));
    for source in [format!("redis://{}", redis.addr), redis.dir().join("appendonlydir").display().to_string()] {
        import(&cluster, &[&source, "--flush"], 1, "Does not fit: arrays (2, first ");
        import(&cluster, &[&source, "--flush", "--partial"], 0, "Imported");
        dialogue(&mut c, "KEYS * -> [k]");
    }
}

#[test]
fn a_producer_s_retry_adds_no_entry_after_an_import_of_a_rewritten_append_only_file() {
    let _turn = turn().unwrap();
    let flags = ["--appendonly", "yes", "--appendfsync", "always", "--aof-use-rdb-preamble", "no"];
    let Some((redis, mut r)) = start_redis(&flags) else { return };
    let (cluster, mut c) = one_node(&[]);
    run_all(&mut r, "XADD s * f 0\nXCFGSET s IDMP-DURATION 86400");
    let before = r.call("XADD s IDMP p before * f 1").unwrap();
    run_all(&mut r, "BGREWRITEAOF");
    until_reply_has(&mut r, "INFO persistence", "aof_rewrite_in_progress:0");
    let after = r.call("XADD s IDMP p after * f 2").unwrap();
    run_all(&mut r, "XADD empty IDMP p trimmed MAXLEN 0 * f 3");
    let dir = redis.dir().join("appendonlydir");
    assert!(std::fs::read_to_string(dir.join("appendonly.aof.2.base.aof")).unwrap().contains("XIDMPRECORD"));

    import(&cluster, &[dir.to_str().unwrap()], 0, "Repeated");
    expect(&mut c, "XADD s IDMP p before * f 1", before);
    expect(&mut c, "XADD s IDMP p after * f 2", after);
    dialogue(&mut c, "XLEN s -> 3\nEXISTS empty -> 1");
}

#[test]
fn a_file_without_a_checksum_is_imported_with_a_warning() {
    let _turn = turn().unwrap();
    let (cluster, mut c) = one_node(&[]);
    let file = cluster.scratch().path().join("zeroed.rdb");
    std::fs::write(&file, [&b"REDIS0011\0\x01k\x01v\xff"[..], &[0; 512]].concat()).unwrap();
    import(&cluster, &[file.to_str().unwrap()], 0, "zeroed.rdb has no checksum");
    dialogue(&mut c, "GET k -> v");
}

#[test]
fn each_kind_of_source_warns_that_the_names_of_idmpauto_are_lost() {
    const WARNING: &str = "warning: the source seems to use `XADD … IDMPAUTO`";
    let _turn = turn().unwrap();
    let Some((redis, mut r)) = start_redis(&["--appendonly", "yes", "--appendfsync", "always"]) else { return };
    let (cluster, mut c) = one_node(&[]);
    let (server, dir) = (format!("redis://{}", redis.addr), redis.dir().join("appendonlydir"));
    let mut follow = spawn_import(&cluster, &[&server, "--follow"]);
    wait_for_line(&follow, "To switch", 1);
    run_all(&mut r, "XADD s * f 0\nXCFGSET s IDMP-DURATION 86400\nXADD s IDMPAUTO p * f 1");
    wait_for_line(&follow, WARNING, 1);
    follow.signal(Signal::INT).unwrap();
    ends(follow, 0, "Switch now:");
    dialogue(&mut c, "XLEN s -> 2");

    import(&cluster, &[&server, "--flush"], 0, WARNING);
    import(&cluster, &[&server, "--flush", "--scan"], 0, WARNING);
    import(&cluster, &[dir.to_str().unwrap(), "--flush"], 0, WARNING);
}
