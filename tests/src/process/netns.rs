//! A private network for tests. Each node has a network namespace. A bridge in another namespace, the hub, connects
//! them.
//!
//! A thread enters a namespace and stays there, and so do its new threads and processes. This needs Linux, root, `ip`,
//! and `iptables` for cuts or `tc` for bandwidth. [`available`] and [`slow_links_available`] return what is missing.

use super::ports::Use;
use super::{Context, Failure, Result, eventually};
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// Most nodes in a network.
pub const MAX_NODES: u64 = 9;
/// For `ip`, `iptables` and `tc`, which take milliseconds.
const TOOL: Duration = Duration::from_secs(20);
const SUBNET: [u8; 3] = [10, 77, 0];
const HUB: u8 = 254;

/// Bytes that a link sends at once: at least the kernel's largest packet.
const LINK_BURST: &str = "64kb";
/// Packets that wait longer are dropped, like in a switch.
const LINK_QUEUE: &str = "50ms";

/// The packets that a cut drops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    /// TCP connections fail in both directions without acknowledgements.
    All,
    /// Packets between raft ports.
    Raft,
    /// The sender's messages. It still receives and acknowledges others.
    Frames,
    /// Gossip.
    Gossip,
}

#[derive(Debug)]
struct Namespace {
    name: String,
}

impl Namespace {
    fn new(name: String) -> Result<Namespace> {
        tool("ip", &["netns", "add", &name])?;
        let space = Namespace { name };
        space.ip(&["link", "set", "lo", "up"])?;
        Ok(space)
    }

    fn ip(&self, args: &[&str]) -> Result<()> {
        tool("ip", &[&["-n", &self.name], args].concat())
    }

    /// Panics continue in the caller.
    fn within<T: Send>(&self, f: impl FnOnce() -> T + Send) -> Result<T> {
        let path = format!("/var/run/netns/{}", self.name);
        let file = File::open(&path).context(&path)?;
        std::thread::scope(|scope| {
            let entered = move || enter(&file).map(|()| f());
            let thread =
                std::thread::Builder::new().name(self.name.clone()).spawn_scoped(scope, entered).context("a thread")?;
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        // Also removes its interfaces, rules and cables.
        if let Err(e) = tool("ip", &["netns", "del", &self.name]) {
            eprintln!("could not remove the network namespace {0}: {e}; remove it with: ip netns del {0}", self.name);
        }
    }
}

#[cfg(target_os = "linux")]
fn enter(namespace: &File) -> Result<()> {
    use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
    use std::os::fd::AsFd;
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
        .context("entering a network namespace")
}

#[cfg(not(target_os = "linux"))]
fn enter(_: &File) -> Result<()> {
    Err(Failure::new("network namespaces need Linux"))
}

/// Drop the processes in it first.
#[derive(Debug)]
pub struct Network {
    // Dropped first, so that the bridge does not forward packets of the remaining nodes.
    hub: Namespace,
    nodes: Vec<Namespace>,
}

impl Network {
    /// Creates a network for nodes 1 to `count`.
    pub fn new(count: u64) -> Result<Network> {
        assert!((1..=MAX_NODES).contains(&count), "1 to {MAX_NODES} nodes");
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let prefix = format!("crema-{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
        let mut net = Network { hub: Namespace::new(format!("{prefix}-hub"))?, nodes: Vec::new() };
        net.hub.ip(&["link", "add", "bridge", "type", "bridge"])?;
        net.hub.ip(&["addr", "add", &cidr(HUB), "dev", "bridge"])?;
        net.hub.ip(&["link", "set", "bridge", "up"])?;
        for node in 1..=count {
            let space = Namespace::new(format!("{prefix}-n{node}"))?;
            let port = format!("port{node}");
            net.hub.ip(&["link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns", &space.name])?;
            net.hub.ip(&["link", "set", &port, "master", "bridge", "up"])?;
            space.ip(&["addr", "add", &cidr(node as u8), "dev", "eth0"])?;
            space.ip(&["link", "set", "eth0", "up"])?;
            net.nodes.push(space);
        }
        Ok(net)
    }

    /// The address of `node` for `purpose`.
    pub fn addr(&self, node: u64, purpose: Use) -> SocketAddr {
        assert!((1..=self.nodes.len() as u64).contains(&node), "there is no node {node}");
        let port = match purpose {
            Use::Redis => 6379,
            Use::RedisCluster => 7379,
            Use::Gossip => 8001,
            Use::Raft => 9001,
            Use::Http => 8080,
        };
        SocketAddr::from((ip(node as u8), port))
    }

    /// Runs `f` in a thread of the hub, which reaches every node despite cuts.
    pub fn within<T: Send>(&self, f: impl FnOnce() -> T + Send) -> Result<T> {
        self.hub.within(f)
    }

    /// Runs `f` in a thread of the node's namespace.
    pub fn within_node<T: Send>(&self, node: u64, f: impl FnOnce() -> T + Send) -> Result<T> {
        self.node(node).within(f)
    }

    /// Drops packets from `from` to `to`.
    pub fn cut(&self, from: u64, to: u64, traffic: Traffic) -> Result<()> {
        let source = ip(from as u8).to_string();
        let port = |purpose| self.addr(from, purpose).port().to_string();
        let (raft, gossip) = (port(Use::Raft), port(Use::Gossip));
        let rules: &[&[&str]] = match traffic {
            Traffic::All => &[&[]],
            Traffic::Raft => &[&["-p", "tcp", "--dport", &raft], &["-p", "tcp", "--sport", &raft]],
            Traffic::Frames => &[&["-p", "tcp", "--dport", &raft]],
            Traffic::Gossip => &[&["-p", "tcp", "--dport", &gossip], &["-p", "tcp", "--sport", &gossip]],
        };
        for rule in rules {
            // At the receiver, because a sender would get an error, which a real network does not return.
            self.iptables(to, &[&["-A", "INPUT", "-s", &source], *rule, &["-j", "DROP"]].concat())?;
        }
        Ok(())
    }

    /// Cuts both directions.
    pub fn isolate(&self, node: u64, traffic: Traffic) -> Result<()> {
        self.cut_outgoing(node, traffic)?;
        self.cut_incoming(node, traffic)
    }

    /// Drops packets from `node` to all other nodes.
    pub fn cut_outgoing(&self, node: u64, traffic: Traffic) -> Result<()> {
        self.others(node).try_for_each(|other| self.cut(node, other, traffic))
    }

    /// Drops packets from all other nodes to `node`.
    pub fn cut_incoming(&self, node: u64, traffic: Traffic) -> Result<()> {
        self.others(node).try_for_each(|other| self.cut(other, node, traffic))
    }

    /// Removes all cuts.
    pub fn heal(&self) -> Result<()> {
        (1..=self.nodes.len() as u64).try_for_each(|node| self.iptables(node, &["-F", "INPUT"]))
    }

    /// Limits the link of every node in each direction. Clients in a node's own namespace do not use it.
    pub fn limit_links(&self, mbit: u32) -> Result<()> {
        let rate = format!("{mbit}mbit");
        let limit = |space: &Namespace, device: &str| {
            let place = ["-n", &space.name, "qdisc", "replace", "dev", device, "root"];
            let bucket = ["tbf", "rate", &rate, "burst", LINK_BURST, "latency", LINK_QUEUE];
            tool("tc", &[&place[..], &bucket].concat())
        };
        for (node, space) in (1..).zip(&self.nodes) {
            limit(space, "eth0")?;
            limit(&self.hub, &format!("port{node}"))?;
        }
        Ok(())
    }

    fn others(&self, node: u64) -> impl Iterator<Item = u64> + use<> {
        (1..=self.nodes.len() as u64).filter(move |n| *n != node)
    }

    fn node(&self, node: u64) -> &Namespace {
        &self.nodes[usize::try_from(node - 1).expect("a small number")]
    }

    fn iptables(&self, node: u64, args: &[&str]) -> Result<()> {
        // All calls of iptables on a machine share one lock.
        self.within_node(node, || tool("iptables", &[&["-w", "10"], args].concat()))?
    }
}

fn ip(last: u8) -> Ipv4Addr {
    let [a, b, c] = SUBNET;
    Ipv4Addr::new(a, b, c, last)
}

fn cidr(last: u8) -> String {
    format!("{}/24", ip(last))
}

/// Tries cuts on this machine.
pub fn available() -> Result<()> {
    let net = Network::new(2)?;
    net.isolate(1, Traffic::Raft)?;
    net.cut(1, 2, Traffic::Gossip)?;
    net.cut(1, 2, Traffic::All)?;
    net.heal()?;
    net.within(|| ())
}

/// Tries slow links on this machine.
pub fn slow_links_available() -> Result<()> {
    let net = Network::new(1)?;
    net.limit_links(100)?;
    net.within(|| ())
}

pub(super) fn tool(name: &str, args: &[&str]) -> Result<()> {
    let what = format!("{name} {}", args.join(" "));
    let mut command = Command::new(name);
    command.args(args).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().context(&what)?;
    let ended =
        eventually(&what, TOOL, || child.try_wait().context(&what)?.ok_or_else(|| Failure::new("still running")));
    if ended.is_err() {
        let _ = child.kill();
    }
    let output = child.wait_with_output().context(&what)?;
    match ended? {
        status if status.success() => Ok(()),
        status => Err(Failure::new(format!("{what}: {status}: {}", String::from_utf8_lossy(&output.stderr).trim()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::skip::skip;
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::time::Instant;

    const SHORT: Duration = Duration::from_millis(300);
    const LONG: Duration = Duration::from_secs(20);

    fn echo(net: &Network, node: u64, purpose: Use) {
        let addr = net.addr(node, purpose);
        let listener = net.within_node(node, || TcpListener::bind(addr)).unwrap().unwrap();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let (mut stream, mut byte) = (stream.unwrap(), [0]);
                let _ = stream.read_exact(&mut byte).and_then(|()| stream.write_all(&byte));
            }
        });
    }

    fn ask(addr: SocketAddr, within: Duration) -> std::io::Result<()> {
        let mut stream = TcpStream::connect_timeout(&addr, within)?;
        stream.set_read_timeout(Some(within))?;
        stream.write_all(&[7])?;
        stream.read_exact(&mut [0])
    }

    #[test]
    fn a_cut_affects_only_its_direction_and_ports_until_it_is_removed() {
        if let Err(reason) = available() {
            return skip("cuts of links", reason);
        }
        let net = Network::new(3).unwrap();
        for node in 1..=3 {
            echo(&net, node, Use::Raft);
            echo(&net, node, Use::Http);
            echo(&net, node, Use::Gossip);
        }
        let from_to = |from, to, purpose, within| net.within_node(from, || ask(net.addr(to, purpose), within)).unwrap();
        from_to(1, 2, Use::Raft, LONG).unwrap();
        net.within(|| ask(net.addr(3, Use::Raft), LONG)).unwrap().unwrap();

        net.cut(1, 2, Traffic::Frames).unwrap();
        from_to(1, 2, Use::Raft, SHORT).unwrap_err();
        from_to(2, 1, Use::Raft, LONG).unwrap();
        from_to(1, 2, Use::Http, LONG).unwrap();
        from_to(1, 3, Use::Raft, LONG).unwrap();
        net.heal().unwrap();
        from_to(1, 2, Use::Raft, LONG).unwrap();

        net.cut(1, 2, Traffic::Raft).unwrap();
        from_to(2, 1, Use::Raft, SHORT).expect_err("the answers are lost");
        from_to(2, 1, Use::Http, LONG).unwrap();
        net.heal().unwrap();

        net.cut(1, 2, Traffic::Gossip).unwrap();
        from_to(1, 2, Use::Gossip, SHORT).unwrap_err();
        from_to(2, 1, Use::Gossip, SHORT).expect_err("the answers are lost");
        from_to(1, 2, Use::Raft, LONG).unwrap();
        net.heal().unwrap();
        from_to(1, 2, Use::Gossip, LONG).unwrap();

        net.isolate(1, Traffic::All).unwrap();
        from_to(3, 1, Use::Http, SHORT).unwrap_err();
        from_to(1, 3, Use::Http, SHORT).unwrap_err();
        from_to(2, 3, Use::Http, LONG).unwrap();
        net.within(|| ask(net.addr(1, Use::Http), LONG)).unwrap().expect("the hub reaches every node");
    }

    #[test]
    fn a_link_limit_applies_to_both_directions() {
        if let Err(reason) = slow_links_available() {
            return skip("slow links", reason);
        }
        const BYTES: usize = 1_000_000;
        let net = Network::new(1).unwrap();
        net.limit_links(20).unwrap();
        let addr = net.addr(1, Use::Raft);
        let listener = net.within_node(1, || TcpListener::bind(addr)).unwrap().unwrap();
        let hub = net.within(|| TcpStream::connect_timeout(&addr, LONG)).unwrap().unwrap();
        let (node, _) = listener.accept().unwrap();
        for (mut sender, mut receiver) in [(&hub, &node), (&node, &hub)] {
            receiver.set_read_timeout(Some(LONG)).unwrap();
            let start = Instant::now();
            std::thread::scope(|scope| {
                scope.spawn(move || sender.write_all(&vec![0; BYTES]).unwrap());
                receiver.read_exact(&mut vec![0; BYTES]).unwrap();
            });
            // It takes 0.4 s at this rate, and a little less because of the burst.
            assert!(start.elapsed() > Duration::from_millis(300), "{:?}", start.elapsed());
        }
    }

    #[test]
    fn a_missing_or_failing_tool_returns_an_error_with_its_name() {
        assert!(tool("no-such-program", &["x"]).unwrap_err().to_string().starts_with("no-such-program x: "));
        assert!(tool("false", &[]).unwrap_err().to_string().starts_with("false : exit status: 1"));
    }
}
