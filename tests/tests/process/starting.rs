//! What a node meets at its start: the limit of open files, occupied ports and locks, and a full disk.

use crate::{REPLY, expect, expect_exit};
use crema_tests::process::ports::{self, Block, Use};
use crema_tests::process::resp::{Client, Value};
use crema_tests::process::{Failure, Process, Scratch, binary, eventually, http, turn};
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, prlimit, setrlimit};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

const SOON: Duration = Duration::from_secs(30);
/// Without this flag, the process that a test starts is the parent of the node.
const NO_PARENT: &str = "--stop-with-stdin";
const REFUSED: &str = "ERR max number of clients reached";

/// Ports and a directory for the nodes of one test.
struct Machine {
    ports: Block,
    scratch: Scratch,
}

impl Machine {
    fn new() -> Machine {
        // For the connections of the tests themselves.
        let maximum = getrlimit(Resource::Nofile).maximum;
        setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
        Machine { ports: ports::reserve().unwrap(), scratch: Scratch::new().unwrap() }
    }

    fn data_dir(&self, node: u64) -> PathBuf {
        self.scratch.path().join(format!("data-{node}"))
    }

    /// `flags` replace those of the same name.
    fn start_args(&self, node: u64, flags: &[&str]) -> Vec<String> {
        let mut args = vec!["start".to_owned(), format!("--node-id={node}"), "--shards=2".to_owned()];
        args.push(format!("--data-dir={}", self.data_dir(node).display()));
        args.extend(PORTS.map(|(name, port)| format!("--{name}-addr={}", self.ports.addr(node, port))));
        args.retain(|arg| !flags.iter().any(|flag| flag.split('=').next() == arg.split('=').next()));
        args.extend(flags.iter().map(|flag| flag.to_string()));
        args
    }

    fn start(&self, name: &str, node: u64, flags: &[&str]) -> Process {
        Process::spawn(name, &self.scratch, &self.start_args(node, flags)).unwrap()
    }

    /// The next change of the node's identity finds no space.
    fn fill_disk(&self, node: u64) {
        std::fs::create_dir_all(self.data_dir(node)).unwrap();
        std::os::unix::fs::symlink("/dev/full", self.data_dir(node).join("identity.tmp")).unwrap();
    }

    /// Runs `crema` under these limits of open files.
    fn spawn_limited(&self, soft: u64, hard: u64, args: Vec<String>) -> Process {
        let script = format!("ulimit -Sn {soft} && ulimit -Hn {hard} && exec \"$0\" \"$@\"");
        let mut all = vec!["-c".to_owned(), script, binary::crema().unwrap().display().to_string()];
        all.extend(args);
        Process::spawn_program(Path::new("sh"), "limited", &self.scratch, &all, None).unwrap()
    }

    fn client(&self, node: u64) -> Client {
        Client::connect(self.ports.addr(node, Use::Redis), REPLY).unwrap()
    }

    /// Connects `count` clients, and returns those that the node has accepted.
    fn fill(&self, node: u64, count: usize) -> Vec<Client> {
        let connect = |_| {
            let mut client = self.client(node);
            match client.call("PING").unwrap() {
                Value::Error(error) => {
                    assert_eq!(error, REFUSED);
                    None
                }
                _ => Some(client),
            }
        };
        (0..count).filter_map(connect).collect()
    }

    fn expect_ready(&self, node: u64) {
        http::wait_ready(self.ports.addr(node, Use::Http), SOON).unwrap();
    }
}

const PORTS: [(&str, Use); 5] = [
    ("redis", Use::Redis),
    ("redis-cluster", Use::RedisCluster),
    ("gossip", Use::Gossip),
    ("raft", Use::Raft),
    ("http", Use::Http),
];

#[track_caller]
fn await_output(process: &Process, text: &str) {
    eventually(text, SOON, || {
        let output = process.stdout() + &process.stderr();
        if output.contains(text) { Ok(()) } else { Err(Failure::new(output)) }
    })
    .unwrap();
}

fn set_soft_limit(process: &Process, soft: u64, hard: u64) {
    let pid = Pid::from_raw(process.pid() as i32);
    prlimit(pid, Resource::Nofile, Rlimit { current: Some(soft), maximum: Some(hard) }).unwrap();
}

fn max_clients(most: &str) -> Value {
    Value::Array(vec![Value::bulk("maxclients"), Value::bulk(most)])
}

/// Writes enough for a new segment of the log, and for checkpoints.
fn write_much(client: &mut Client) {
    let mut state = 1_u64;
    let mut noise = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 56) as u8
    };
    let value: Vec<u8> = (0..1 << 20).map(|_| noise()).collect();
    for _ in 0..20 {
        assert_eq!(client.words(&[&b"SET"[..], &b"key"[..], &value]).unwrap(), Value::ok());
    }
}

#[test]
fn a_node_raises_its_soft_limit_of_open_files() {
    let _turn = turn().unwrap();
    let machine = Machine::new();
    let node = machine.spawn_limited(1024, 4096, machine.start_args(1, &["--max-clients=2000"]));
    machine.expect_ready(1);
    assert_eq!(machine.fill(1, 1100).len(), 1100);
    assert!(!node.stderr().contains("open files"), "{}", node.stderr());
}

#[test]
fn under_a_low_hard_limit_connections_leave_descriptors_for_the_disk() {
    let _turn = turn().unwrap();
    let machine = Machine::new();
    let mut node =
        machine.spawn_limited(1024, 1024, machine.start_args(1, &[NO_PARENT, "--checkpoint-log-bytes=16mb"]));
    machine.expect_ready(1);
    await_output(&node, "only 576 clients, not 10000, because the limit of open files is 1024: raise it to 12240");
    let mut clients = machine.fill(1, 1100);
    assert_eq!(clients.len(), 576);
    let raised = clients[0].call("CONFIG SET maxclients 2000").unwrap();
    assert!(matches!(&raised, Value::Error(e) if e.ends_with("try with 576")), "{raised:?}");
    node.signal(Signal::HUP).unwrap();
    await_output(&node, "the configuration was reloaded");
    expect(&mut clients[0], "CONFIG GET maxclients", max_clients("576"));

    // From many addresses, because the ports also have a limit for each host.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap();
    let silent = |port, host| -> TcpStream {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, host], 0).into()).unwrap();
        runtime.block_on(async { socket.connect(machine.ports.addr(1, port)).await?.into_std() }).unwrap()
    };
    let ports = [Use::Raft, Use::Gossip, Use::Http];
    let _silent: Vec<_> = (0..300_u16).flat_map(|i| ports.map(|port| silent(port, 2 + (i % 16) as u8))).collect();
    // The listener has then taken all earlier connections.
    machine.expect_ready(1);
    let open = std::fs::read_dir(format!("/proc/{}/fd", node.pid())).unwrap().count();
    assert!(open < 850, "{open} open files");

    write_much(&mut clients[0]);
    eventually("a checkpoint after the writes", SOON, || {
        let files = std::fs::read_dir(machine.data_dir(1).join("checkpoints")).unwrap().flatten();
        let is_large = |file: &std::fs::DirEntry| file.metadata().is_ok_and(|file| file.len() > 1 << 20);
        let mut large = files.filter(is_large).map(|file| file.path());
        large.find(|path| path.extension().is_some_and(|e| e == "ckpt")).ok_or_else(|| Failure::new("none"))
    })
    .unwrap();
    machine.expect_ready(1);
    assert!(!node.stderr().contains("Too many open files"), "{}", node.stderr());
}

#[test]
fn the_nodes_of_dev_share_the_limit_of_open_files() {
    let _turn = turn().unwrap();
    let machine = Machine::new();
    let mut args = vec!["dev".to_owned(), "--shards=2".to_owned()];
    args.extend(PORTS.map(|(name, port)| format!("--{name}-port={}", machine.ports.port(1, port))));
    let dev = machine.spawn_limited(256, 1024, args);
    await_output(&dev, "ready: 3 nodes");
    await_output(&dev, "each node accepts 85 clients");
    let mut clients = [1, 2, 3].map(|node| machine.fill(node, 400));
    for (node, clients) in (1..).zip(&mut clients) {
        assert_eq!(clients.len(), 85);
        expect(&mut clients[0], "SET k v", Value::ok());
        machine.expect_ready(node);
    }
}

#[test]
fn the_disk_waits_for_a_free_descriptor() {
    let _turn = turn().unwrap();
    let machine = Machine::new();
    let mut node =
        machine.spawn_limited(1024, 1024, machine.start_args(1, &[NO_PARENT, "--checkpoint-log-bytes=16mb"]));
    machine.expect_ready(1);
    let mut client = machine.fill(1, 1).remove(0);
    set_soft_limit(&node, 3, 1024);
    std::thread::scope(|scope| {
        scope.spawn(|| write_much(&mut client));
        await_output(&node, "the disk waits for a free file descriptor");
        set_soft_limit(&node, 1024, 1024);
    });
    machine.expect_ready(1);
    node.signal(Signal::TERM).unwrap();
    expect_exit(node.wait(SOON).unwrap(), 0, &node.stderr());
}

#[track_caller]
fn expect_end(process: &mut Process, code: i32, text: &str) {
    let (status, log) = (process.wait(SOON).unwrap(), process.stderr());
    expect_exit(status, code, &log);
    assert!(log.lines().any(|line| line.contains("crema: ") && line.contains(text)), "{log}");
}

#[test]
fn a_node_starts_at_once_after_its_parent_was_killed() {
    let _turn = turn().unwrap();
    let machine = Machine::new();
    let mut parent = machine.start("first", 1, &[]);
    await_output(&parent, "ready: node 1");
    expect(&mut machine.client(1), "SET k v", Value::ok());
    let children = std::fs::read_to_string(format!("/proc/{0}/task/{0}/children", parent.pid())).unwrap();
    // Like a child with much memory, this one ends long after its parent.
    let paused = Paused::new(Pid::from_raw(children.trim().parse().unwrap()).unwrap());
    parent.kill().unwrap();
    let second = machine.start("second", 1, &[]);
    await_output(&second, "waiting up to 5s for gossip_addr");
    drop(paused);
    await_output(&second, "ready: node 1");
    expect(&mut machine.client(1), "GET k", Value::bulk("v"));
}

/// The process continues on drop.
struct Paused(Pid);

impl Paused {
    fn new(pid: Pid) -> Paused {
        kill_process(pid, Signal::STOP).unwrap();
        // Until then, a thread can still notice the end of the parent.
        eventually("all threads are stopped", SOON, || {
            let mut threads = std::fs::read_dir(format!("/proc/{}/task", pid.as_raw_nonzero())).unwrap().flatten();
            let status = |thread: std::fs::DirEntry| std::fs::read_to_string(thread.path().join("status"));
            let are_stopped = threads.all(|thread| status(thread).is_ok_and(|text| text.contains("State:\tT")));
            if are_stopped { Ok(()) } else { Err(Failure::new("a thread runs")) }
        })
        .unwrap();
        Paused(pid)
    }
}

impl Drop for Paused {
    fn drop(&mut self) {
        let _ = kill_process(self.0, Signal::CONT);
    }
}

#[test]
fn a_start_waits_for_the_lock_of_an_earlier_process() {
    let _turn = turn().unwrap();
    let machine = Machine::new();
    let mut first = machine.start("first", 1, &[NO_PARENT]);
    await_output(&first, "ready: node 1");
    let other_ports = PORTS.map(|(name, port)| format!("--{name}-addr={}", machine.ports.addr(2, port)));
    let flags = other_ports.each_ref().map(String::as_str);
    let mut stopped = machine.start("stopped", 1, &flags);
    await_output(&stopped, "waiting up to 5s for the directory");
    stopped.signal(Signal::TERM).unwrap();
    expect_exit(stopped.wait(SOON).unwrap(), 0, &stopped.stderr());

    let same_directory = machine.start("same-directory", 1, &flags);
    await_output(&same_directory, "waiting up to 5s for the directory");
    first.kill().unwrap();
    await_output(&same_directory, "ready: node 1");
}

#[test]
fn copy_of_without_a_copy_warns() {
    let _turn = turn().unwrap();
    let machine = Machine::new();
    let node = machine.start("empty", 1, &["--cluster=staging", "--copy-of=crema"]);
    await_output(&node, "data_dir has no copy");
}

#[test]
fn only_a_wrong_setting_exits_with_2() {
    let _turn = turn().unwrap();
    let machine = Machine::new();
    let occupied = TcpListener::bind(machine.ports.addr(1, Use::Redis)).unwrap();
    let in_use = format!("{} cannot be bound: the port is in use", occupied.local_addr().unwrap());
    machine.fill_disk(3);
    // All at once, because some of them wait.
    let cases = [
        (machine.start("port", 1, &[]), 1, in_use.as_str()),
        // An address for documentation, which no machine has.
        (machine.start("address", 2, &["--raft-addr=192.0.2.1:9001", "--insecure"]), 1, "does not have that address"),
        (machine.start("full", 3, &[]), 1, "No space left"),
        (machine.start("file", 4, &["--data-dir=/dev/null"]), 2, "it is not a directory"),
    ];
    for (mut process, code, text) in cases {
        expect_end(&mut process, code, text);
    }
}

#[test]
fn a_node_whose_disk_is_full_when_it_joins_stores_its_cluster_later() {
    let _turn = turn().unwrap();
    let machine = Machine::new();
    let seeds = format!("--seeds={}", machine.ports.addr(1, Use::Gossip));
    let flags = [NO_PARENT, "--initial-members=1,2", "--replicas=2", &seeds];
    let mut first = machine.start("first", 1, &flags);
    await_output(&first, "http_addr is open");
    machine.fill_disk(1);
    let _second = machine.start("second", 2, &flags);
    await_output(&first, "waits for room");
    let (file, link) = (machine.data_dir(1).join("identity"), machine.data_dir(1).join("identity.tmp"));
    let before = std::fs::read(&file).unwrap();
    std::fs::remove_file(link).unwrap();
    let has_changed = || if std::fs::read(&file).unwrap() == before { Err(Failure::new("unchanged")) } else { Ok(()) };
    eventually("a new identity", SOON, has_changed).unwrap();
    http::wait_ready(machine.ports.addr(1, Use::Http), SOON).unwrap();
    assert_eq!(first.ended().unwrap(), None);
}
