//! Helpers for tests. Set `CREMA_SEED` to repeat a run with the same random numbers.

mod time;

pub(crate) use time::{PATIENCE, eventually, in_time, pace_clock};

use crate::config::GossipConfig;
use crate::resolve::Record;
use crate::rng::SplitMix;
use crate::seed::SeedAddr;
use crate::service::Gossip;
use crate::view::MemberState;
use crema_core::{Incarnation, NodeId};
use domain::base::iana::Rcode;
use domain::base::{Message, MessageBuilder, Rtype};
use domain::rdata::{A, Aaaa, Srv};
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, SocketAddr};
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::net::UdpSocket;
use tokio::task::JoinHandle;

pub(crate) struct Rng(SplitMix);

impl Rng {
    pub(crate) fn from_clock() -> Rng {
        let given = std::env::var("CREMA_SEED").ok().and_then(|s| s.parse().ok());
        let seed =
            given.unwrap_or_else(|| SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |d| d.as_nanos() as u64));
        eprintln!("repeat with CREMA_SEED={seed}");
        Rng(SplitMix::new(seed))
    }
}

impl Deref for Rng {
    type Target = SplitMix;
    fn deref(&self) -> &SplitMix {
        &self.0
    }
}

impl DerefMut for Rng {
    fn deref_mut(&mut self) -> &mut SplitMix {
        &mut self.0
    }
}

/// Set `CREMA_FUZZ` to send more invalid datagrams.
pub(crate) fn fuzz_count() -> u32 {
    std::env::var("CREMA_FUZZ").ok().and_then(|s| s.parse().ok()).unwrap_or(20_000)
}

/// Tests reuse ports, so each needs its own cluster name.
fn cluster() -> String {
    let mut hasher = DefaultHasher::new();
    std::thread::current().name().hash(&mut hasher);
    format!("test-{}-{:x}", std::process::id(), hasher.finish())
}

pub(crate) fn config(node: u64, seeds: &[SocketAddr]) -> GossipConfig {
    let bind = "127.0.0.1:0".parse().unwrap();
    let raft_addr = format!("127.0.0.1:{}", 9000 + node);
    let mut config = GossipConfig::new(NodeId(node), Incarnation(node.into()), raft_addr, cluster(), bind);
    config.seeds = seeds.iter().copied().map(SeedAddr::from).collect();
    config.interval = Duration::from_millis(50);
    config.initial_interval = Duration::from_millis(50);
    config
}

pub(crate) async fn start(node: u64, seeds: &[SocketAddr]) -> Gossip {
    Gossip::start(config(node, seeds)).await.unwrap()
}

pub(crate) fn state(gossip: &Gossip, node: u64) -> Option<MemberState> {
    gossip.members().iter().find(|m| m.meta.node_id == NodeId(node)).map(|m| m.state)
}

pub(crate) async fn all_see(all: &[&Gossip], nodes: &[u64]) {
    eventually("all see each other alive", || {
        all.iter().all(|g| nodes.iter().all(|n| state(g, *n) == Some(MemberState::Alive)))
    })
    .await;
}

/// Captures the log of this thread until the guard is dropped.
#[derive(Clone, Default)]
pub(crate) struct Logs {
    lines: Arc<Mutex<Vec<(tracing::Level, String)>>>,
}

impl Logs {
    pub(crate) fn start() -> (Logs, tracing::subscriber::DefaultGuard) {
        let logs = Logs::default();
        let guard = tracing::subscriber::set_default(logs.clone());
        (logs, guard)
    }

    /// Removes all lines, and returns those with at least this level.
    pub(crate) fn take(&self, level: tracing::Level) -> Vec<String> {
        let lines = std::mem::take(&mut *self.lines.lock().expect("no panic while held"));
        lines.into_iter().filter(|(l, _)| *l <= level).map(|(_, line)| line).collect()
    }
}

impl tracing::Subscriber for Logs {
    fn enabled(&self, metadata: &tracing::Metadata<'_>) -> bool {
        metadata.target().starts_with("crema_gossip")
    }
    fn new_span(&self, _: &tracing::span::Attributes<'_>) -> tracing::span::Id {
        tracing::span::Id::from_u64(1)
    }
    fn record(&self, _: &tracing::span::Id, _: &tracing::span::Record<'_>) {}
    fn record_follows_from(&self, _: &tracing::span::Id, _: &tracing::span::Id) {}
    fn event(&self, event: &tracing::Event<'_>) {
        let level = *event.metadata().level();
        let mut line = level.to_string();
        event.record(&mut |field: &tracing::field::Field, value: &dyn std::fmt::Debug| {
            line.push_str(&format!(" {field}={value:?}"));
        });
        self.lines.lock().expect("no panic while held").push((level, line));
    }
    fn enter(&self, _: &tracing::span::Id) {}
    fn exit(&self, _: &tracing::span::Id) {}
}

/// A DNS server on loopback with fixed answers.
pub(crate) struct FakeDns {
    pub(crate) addr: SocketAddr,
    answers: Arc<Mutex<Answers>>,
    task: JoinHandle<()>,
}

#[derive(Default)]
struct Answers {
    records: HashMap<(String, Rtype), Vec<Record>>,
    failing: bool,
    queries: u64,
}

impl FakeDns {
    pub(crate) async fn start() -> FakeDns {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let addr = socket.local_addr().unwrap();
        let answers = Arc::new(Mutex::new(Answers::default()));
        let from = answers.clone();
        let task = tokio::spawn(async move {
            let mut buffer = [0; 1_500];
            loop {
                let (len, peer) = socket.recv_from(&mut buffer).await.unwrap();
                let Ok(query) = Message::from_slice(&buffer[..len]) else { continue };
                let Ok(question) = query.sole_question() else { continue };
                let reply = {
                    let mut answers = from.lock().unwrap();
                    answers.queries += 1;
                    let rcode = if answers.failing { Rcode::SERVFAIL } else { Rcode::NOERROR };
                    let mut reply = MessageBuilder::new_vec().start_answer(query, rcode).unwrap();
                    let key = (question.qname().to_string().to_lowercase(), question.qtype());
                    for data in answers.records.get(&key).filter(|_| !answers.failing).into_iter().flatten() {
                        reply.push((question.qname(), 300, data.clone())).unwrap();
                    }
                    reply.finish()
                };
                socket.send_to(&reply, peer).await.unwrap();
            }
        });
        FakeDns { addr, answers, task }
    }

    pub(crate) fn srv(&self, name: &str, targets: &[(u16, u16, &str)]) {
        let targets =
            targets.iter().map(|(priority, port, host)| Srv::new(*priority, 0, *port, host.parse().unwrap()).into());
        self.answers.lock().unwrap().records.insert((name.to_owned(), Rtype::SRV), targets.collect());
    }

    pub(crate) fn host(&self, name: &str, ips: &[IpAddr]) {
        let mut answers = self.answers.lock().unwrap();
        let (mut v4, mut v6) = (Vec::new(), Vec::new());
        for ip in ips {
            match ip {
                IpAddr::V4(ip) => v4.push(A::new(*ip).into()),
                IpAddr::V6(ip) => v6.push(Aaaa::new(*ip).into()),
            }
        }
        answers.records.insert((name.to_owned(), Rtype::A), v4);
        answers.records.insert((name.to_owned(), Rtype::AAAA), v6);
    }

    pub(crate) fn set_failing(&self, failing: bool) {
        self.answers.lock().unwrap().failing = failing;
    }

    pub(crate) fn queries(&self) -> u64 {
        self.answers.lock().unwrap().queries
    }
}

impl Drop for FakeDns {
    fn drop(&mut self) {
        self.task.abort();
    }
}
