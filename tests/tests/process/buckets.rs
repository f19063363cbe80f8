//! Backups in a bucket, and clusters that restore one by themselves.

use super::import::{ends, import, run_all, wait_until};
use super::{REPLY, client, dialogue, noise, until_reply_has};
use crema_tests::process::bucket::{Bucket, NO_SEAWEEDFS, SECRET};
use crema_tests::process::ports::Use;
use crema_tests::process::resp::{Client, Value};
use crema_tests::process::{Cluster, Keeps, NO_DEADLINE, Process, Scratch, http, turn};
use crema_tests::skip::skip;
use std::path::Path;

const MB: i64 = 1 << 20;
/// Each has 1 MiB, so an upload has three parts.
const KEYS: usize = 12;

fn fill(client: &mut Client) {
    let value = noise(MB as usize);
    (0..KEYS).for_each(|i| {
        assert_eq!(client.words(&[&b"SET"[..], format!("k{i}").as_bytes(), &value]).unwrap(), Value::ok())
    });
}

fn assert_filled(client: &mut Client) {
    let value = Value::Bulk(noise(MB as usize));
    assert!((0..KEYS).all(|i| client.call(&format!("GET k{i}")).unwrap() == value));
}

fn shows(cluster: &Cluster, node: u64, path: &str, text: &str) -> bool {
    http::get(cluster.addr(node, Use::Http), path).is_ok_and(|(_, body)| body.contains(text))
}

fn lose_all_data(cluster: &mut Cluster) {
    cluster.kill_all().unwrap();
    cluster.restart_all().unwrap();
}

#[test]
fn uploads_and_downloads_survive_broken_connections_and_a_failed_upload_leaves_nothing() {
    let _turn = turn().unwrap();
    let Some(bucket) = Bucket::start().unwrap() else { return skip("a bucket", NO_SEAWEEDFS) };
    let (cluster, crema) =
        (Cluster::ready_keeping(Keeps::Memory, 1, 2, &[NO_DEADLINE]).unwrap(), bucket.program(SECRET).unwrap());
    let spawn = |program: &Path, line: &str| {
        let args =
            Vec::from_iter(format!("{line} --http-addr={}", cluster.addr(1, Use::Http)).split(' ').map(str::to_owned));
        Process::spawn_program(program, "command", &Scratch::new().unwrap(), &args, None).unwrap()
    };
    let mut c = client(&cluster, 1);
    run_all(&mut c, "SET k0 small");
    ends(spawn(&crema, "backup s3://backups/small.rdb.gz"), 0, "with 1 key");
    ends(spawn(&bucket.program("wrong").unwrap(), "backup s3://backups/a.rdb"), 1, "check AWS_ACCESS_KEY_ID");
    ends(spawn(&crema, "backup s3://backups"), 2, "name an object");
    ends(spawn(&crema, "import s3://backups/absent.rdb"), 1, "there is no such object");

    fill(&mut c);
    bucket.break_after(2 * MB, 7 * MB);
    ends(spawn(&crema, "backup s3://backups/café/a.rdb"), 0, "Wrote 12 MiB with 12 keys");
    assert!(bucket.heal() >= 2);
    run_all(&mut c, "FLUSHALL");
    bucket.break_after(2 * MB, 4 * MB);
    ends(spawn(&crema, "import s3://backups/café/a.rdb"), 0, "Imported 12 keys");
    assert!(bucket.heal() >= 2);
    assert_filled(&mut c);

    bucket.break_after(7 * MB, MB / 8);
    ends(spawn(&crema, "backup s3://backups/failed.rdb"), 1, "cannot write s3://backups/failed.rdb");
    bucket.heal();
    assert_eq!(bucket.names().unwrap(), ["café/a.rdb", "small.rdb.gz"]);
    ends(spawn(&crema, "import s3://backups/small.rdb.gz --flush"), 0, "Imported 1 key");
}

#[test]
fn the_address_of_another_store_is_refused_by_name() {
    let _turn = turn().unwrap();
    for line in [
        "backup gs://b/a.rdb",
        "import gs://b/a.rdb",
        "config check --backup-dir=gs://b",
        "config check --restore-from=gs://b",
    ] {
        let args = Vec::from_iter(line.split(' ').map(str::to_owned));
        ends(Process::spawn("command", &Scratch::new().unwrap(), &args).unwrap(), 2, "does not support gs://");
    }
}

#[test]
fn an_emptied_cluster_serves_only_after_its_newest_backup_is_back_although_the_restoring_node_dies() {
    let _turn = turn().unwrap();
    let Some(bucket) = Bucket::start().unwrap() else { return skip("a bucket", NO_SEAWEEDFS) };
    let flags =
        ["--backup-dir=s3://backups/shop/", "--backup-keep=1", "--restore-backup", "--request-deadline-ms=30000"];
    let mut cluster = Cluster::ready_with(&bucket.program(SECRET).unwrap(), Keeps::Memory, 3, 3, &flags).unwrap();
    let mut c = client(&cluster, 2);
    fill(&mut c);
    run_all(&mut c, "ACL SETUSER app on >p +get ~*\nSAVE");

    // After the check of the file, in the middle of its keys.
    bucket.break_after(19 * MB, 0);
    lose_all_data(&mut cluster);
    wait_until("the download stops", || bucket.has_broken());
    for node in 1..=3 {
        dialogue(&mut client(&cluster, node), "GET k0 -> LOADING\nSET k0 v -> LOADING\nBGSAVE -> ERR");
        assert!(shows(&cluster, node, "/servez", "restore"));
    }
    let restoring = (1..=3).find(|node| !shows(&cluster, *node, "/readyz", "restores a backup")).unwrap();
    cluster.kill(restoring).unwrap();
    bucket.heal();
    cluster.restart(restoring).unwrap();
    cluster.wait_ready(REPLY).unwrap();
    wait_until("the report", || shows(&cluster, 1, "/v1/overview", "has restored 12 keys from crema-2-"));
    let mut c = client(&cluster, 2);
    assert_filled(&mut c);
    dialogue(&mut c, "ACL USERS -> [app default]");

    run_all(&mut c, "FLUSHALL\nSAVE");
    cluster.kill(1).unwrap();
    cluster.restart(1).unwrap();
    cluster.wait_ready(REPLY).unwrap();
    dialogue(&mut c, "DBSIZE -> 0\nSET new v -> OK\nSAVE -> OK");
    let names = Vec::from_iter(bucket.names().unwrap().into_iter().filter(|name| name.ends_with(".rdb")));
    assert!(names.len() == 2 && names.iter().all(|name| !name.contains("empt")), "{names:?}");
}

#[test]
fn a_drill_in_the_same_directory_neither_deletes_nor_replaces_the_backups_of_its_original() {
    let _turn = turn().unwrap();
    let scratch = Scratch::new().unwrap();
    let flags = [&format!("--backup-dir={}", scratch.path().display())[..], "--restore-backup", "--backup-keep=1"];
    let mut original = Cluster::ready_keeping(Keeps::Memory, 1, 1, &flags).unwrap();
    run_all(&mut client(&original, 1), "SET k original\nSAVE");
    let drill = Cluster::ready_keeping(Keeps::Memory, 1, 1, &flags).unwrap();
    dialogue(&mut client(&drill, 1), "GET k -> original\nSET k drill -> OK\nSAVE -> OK\nSAVE -> OK");
    wait_until("the problem of the drill", || shows(&drill, 1, "/v1/overview", "-is-a-copy.txt"));
    assert!(!shows(&original, 1, "/v1/overview", "backup-failed"));

    lose_all_data(&mut original);
    wait_until("the report", || shows(&original, 1, "/v1/overview", "which another cluster has written"));
    dialogue(&mut client(&original, 1), "GET k -> original");
}

#[test]
fn a_drill_reads_the_backups_of_its_original_and_writes_its_own_elsewhere() {
    let _turn = turn().unwrap();
    let [theirs, own] = [(); 2].map(|()| Scratch::new().unwrap());
    let flag = |name: &str, dir: &Scratch| format!("--{name}={}", dir.path().display());
    let files = |dir: &Scratch| std::fs::read_dir(dir.path()).unwrap().count();
    let original = Cluster::ready_keeping(Keeps::Memory, 1, 1, &[&flag("backup-dir", &theirs)]).unwrap();
    run_all(&mut client(&original, 1), "SET k original\nSAVE");
    let flags = [&flag("restore-from", &theirs)[..], &flag("backup-dir", &own), "--restore-backup"];
    let mut drill = Cluster::ready_keeping(Keeps::Memory, 1, 1, &flags).unwrap();
    dialogue(&mut client(&drill, 1), "GET k -> original\nSET k drill -> OK\nSAVE -> OK");
    // Each has a backup, and its second name.
    assert_eq!([&theirs, &own].map(files), [2, 2]);

    std::fs::read_dir(theirs.path()).unwrap().for_each(|file| std::fs::remove_file(file.unwrap().path()).unwrap());
    lose_all_data(&mut drill);
    wait_until("the reason", || shows(&drill, 1, "/readyz", "check restore_from"));
}

#[test]
fn deleted_keys_and_users_stay_deleted_after_a_restore() {
    let _turn = turn().unwrap();
    let scratch = Scratch::new().unwrap();
    let users = scratch.path().join("users.acl");
    std::fs::write(&users, "user of-file on >p\n").unwrap();
    let [dir, users] =
        [format!("--backup-dir={}", scratch.path().display()), format!("--acl-file={}", users.display())];
    let mut cluster = Cluster::ready_keeping(Keeps::Memory, 1, 1, &[&dir, &users, "--restore-backup"]).unwrap();
    let mut restart_after = |commands: &str, expected: &str| {
        run_all(&mut client(&cluster, 1), commands);
        lose_all_data(&mut cluster);
        cluster.wait_ready(REPLY).unwrap();
        dialogue(&mut client(&cluster, 1), expected);
    };
    let without = "DBSIZE -> 0\nACL USERS -> [default]";
    restart_after("SET k v\nACL SETUSER app on >p\nSAVE\nDEL k\nACL DELUSER app of-file\nSAVE", without);
    restart_after("SET k v\nACL SETUSER app on >p\nSAVE", "DBSIZE -> 1\nACL USERS -> [app default]");
    restart_after("DEL k\nACL DELUSER app\nSAVE", without);
}

#[test]
fn the_newest_backup_returns_although_each_node_has_a_directory_of_its_own() {
    let _turn = turn().unwrap();
    let scratch = Scratch::new().unwrap();
    (1..=3).for_each(|node| std::fs::create_dir(scratch.path().join(node.to_string())).unwrap());
    let flags = [&format!("--backup-dir={}/{{node}}", scratch.path().display())[..], "--restore-backup", NO_DEADLINE];
    let mut cluster = Cluster::ready_keeping(Keeps::Memory, 3, 1, &flags).unwrap();
    std::fs::remove_dir(scratch.path().join("1")).unwrap();
    for node in [2, 3] {
        run_all(&mut client(&cluster, node), &format!("SET k of-{node}\nSAVE"));
        lose_all_data(&mut cluster);
        cluster.wait_ready(REPLY).unwrap();
        dialogue(&mut client(&cluster, 1), &format!("GET k -> of-{node}"));
    }
}

#[test]
fn a_damaged_backup_keeps_clients_waiting_after_a_recovery_until_it_is_gone() {
    let _turn = turn().unwrap();
    let scratch = Scratch::new().unwrap();
    let flags = [&format!("--backup-dir={}", scratch.path().display())[..], "--restore-backup"];
    let mut cluster = Cluster::ready_keeping(Keeps::Identity, 1, 1, &flags).unwrap();
    run_all(&mut client(&cluster, 1), "SET k v\nSAVE");
    let files = std::fs::read_dir(scratch.path()).unwrap().map(|file| file.unwrap().path());
    let damaged = files.filter(|file| file.extension().is_some()).max().unwrap();
    std::fs::rename(&damaged, scratch.path().join("crema-9-20000101-000000.rdb")).unwrap();
    std::fs::write(&damaged, "REDIS0010").unwrap();
    lose_all_data(&mut cluster);
    wait_until("the recovery", || {
        cluster.client_command("recover", 1, &["--accept-data-loss"]).unwrap();
        shows(&cluster, 1, "/readyz", ".rdb: the file is cut off")
    });
    let mut c = client(&cluster, 1);
    dialogue(&mut c, "PING -> LOADING\nMULTI -> OK\nSET k w -> LOADING");
    std::fs::remove_file(damaged).unwrap();
    until_reply_has(&mut client(&cluster, 1), "STRLEN k", "1");
    dialogue(&mut c, "EXEC -> EXECABORT\nGET k -> v");
}

#[test]
fn a_backup_of_an_earlier_release_is_restored_unless_it_was_made_during_an_import() {
    let _turn = turn().unwrap();
    let scratch = Scratch::new().unwrap();
    let flags = [&format!("--backup-dir={}", scratch.path().display())[..], "--restore-backup"];
    let mut cluster = Cluster::ready_keeping(Keeps::Memory, 1, 1, &flags).unwrap();
    // One string, and no checksum.
    let write = |name: &str, key: &str| {
        let bytes = [&b"REDIS0010\0"[..], &[key.len() as u8], key.as_bytes(), b"\x01v\xff", &[0; 8]].concat();
        std::fs::write(scratch.path().join(name), bytes).unwrap();
    };
    write("crema-1-20000101-000000-kept.rdb", "k");
    write("crema-1-20000101-010000.rdb", "crema:import");
    lose_all_data(&mut cluster);
    wait_until("the reason", || shows(&cluster, 1, "/readyz", "it was made during an import"));
    std::fs::remove_file(scratch.path().join("crema-1-20000101-010000.rdb")).unwrap();
    cluster.wait_ready(REPLY).unwrap();
    dialogue(&mut client(&cluster, 1), "GET k -> v\nDBSIZE -> 1");
}

#[test]
fn settings_return_with_an_automatic_restore_and_an_import_names_them() {
    let _turn = turn().unwrap();
    let scratch = Scratch::new().unwrap();
    let flags = [&format!("--backup-dir={}", scratch.path().display())[..], "--restore-backup", "--max-memory=200mb"];
    let mut cluster = Cluster::ready_keeping(Keeps::Memory, 1, 1, &flags).unwrap();
    let settings = "CONFIG SET maxmemory-policy allkeys-lru lua-time-limit 7000 maxmemory 900gb";
    run_all(&mut client(&cluster, 1), &format!("SET k v\n{settings}\nSAVE"));
    lose_all_data(&mut cluster);
    wait_until("the report", || shows(&cluster, 1, "/v1/overview", "has left out maxmemory"));
    let expected = "CONFIG GET maxmemory-policy -> [maxmemory-policy allkeys-lru]
        CONFIG GET lua-time-limit -> [lua-time-limit 7000]
        CONFIG GET maxmemory -> [maxmemory 209715200]";
    dialogue(&mut client(&cluster, 1), expected);
    let file = scratch.path().join("crema-1-latest").display().to_string();
    import(&cluster, &[&file, "--check"], 0, "maxmemory-policy allkeys-lru");
}

#[test]
fn a_backup_that_does_not_fit_is_not_restored_in_part() {
    let _turn = turn().unwrap();
    let scratch = Scratch::new().unwrap();
    let dir = format!("--backup-dir={}", scratch.path().display());
    let flags = [&dir, "--restore-backup", "--max-memory=16mb", "--eviction=allkeys-lru"];
    let mut small = Cluster::ready_keeping(Keeps::Memory, 1, 1, &flags).unwrap();
    // While it runs, it would mark the backup of the younger cluster as a copy.
    small.kill_all().unwrap();
    let large = Cluster::ready_keeping(Keeps::Memory, 1, 1, &[&dir, NO_DEADLINE]).unwrap();
    let writes = String::from_iter((0..40).map(|i| format!("SETRANGE k{i} 500000 x\n")));
    run_all(&mut client(&large, 1), &format!("{writes}SAVE"));
    small.restart_all().unwrap();
    wait_until("the reason", || shows(&small, 1, "/readyz", "and has 12 MiB: raise max_memory"));
    run_all(&mut client(&small, 1), "CONFIG SET maxmemory 256mb");
    until_reply_has(&mut client(&small, 1), "DBSIZE", "40");
}
