//! Writers that remember their acknowledged writes.
//!
//! In each period, a writer sends a SET in every shard and an INCR, then reads all replies. So it measures pauses with
//! an error of one period.

use super::resp::{Client, Value, encode};
use super::{Context, Failure, Result};
use crema_core::slot_of;
use crema_shard::cluster::placement::arcs;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Longer than the request deadline.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_FAILURES_KEPT: usize = 20;
const CHECK_BATCH: usize = 500;

/// A hash tag for each shard.
pub fn tag_per_shard(shards: u32) -> Vec<String> {
    let find = |arc: crema_core::SlotRange| {
        (0u32..).map(|i| i.to_string()).find(|tag| arc.contains(slot_of(0, tag.as_bytes())))
    };
    arcs(shards).into_iter().map(|arc| find(arc).expect("a number exists for every slot")).collect()
}

/// The results of one writer.
#[derive(Clone, Debug)]
pub struct WriterReport {
    /// Its node.
    pub gateway: u64,
    /// Acknowledged keys. Each value is the name.
    pub acknowledged: Vec<String>,
    /// The key of the counter.
    pub counter: String,
    /// Acknowledged INCRs. Each must return the previous number plus one.
    pub increments: u64,
    /// Errors and missing replies.
    pub failed: u64,
    /// The first messages.
    pub failures: Vec<String>,
    /// Longest time between two writes to the same shard.
    pub longest_gap: Duration,
}

/// Running writers.
#[derive(Debug)]
pub struct Load {
    stop: Arc<AtomicBool>,
    batches: Arc<AtomicU64>,
    threads: Vec<JoinHandle<WriterReport>>,
}

impl Load {
    /// Starts a writer at each of `gateways`. Each load of a cluster needs a new `name`.
    pub fn start(
        name: &str,
        gateways: &[(u64, SocketAddr)],
        shards: u32,
        period: Duration,
        most_batches: u64,
    ) -> Result<Load> {
        let stop = Arc::new(AtomicBool::new(false));
        let batches = Arc::new(AtomicU64::new(0));
        let tags = Arc::new(tag_per_shard(shards));
        let mut load = Load { stop, batches, threads: Vec::new() };
        for &(gateway, addr) in gateways {
            let client = Client::connect(addr, REPLY_TIMEOUT).context(format!("writer at {addr}"))?;
            let (stop, batches, tags) = (load.stop.clone(), load.batches.clone(), tags.clone());
            let writer = Writer::new(name, gateway, client, tags);
            let run = move || writer.run(period, most_batches, &stop, &batches);
            load.threads
                .push(std::thread::Builder::new().name(format!("writer-{gateway}")).spawn(run).context("writer")?);
        }
        Ok(load)
    }

    /// Answered batches.
    pub fn batches(&self) -> u64 {
        self.batches.load(Ordering::Relaxed)
    }

    /// Waits for `more` batches.
    pub fn wait_batches(&self, more: u64, within: Duration) -> Result<()> {
        let goal = self.batches() + more;
        super::eventually("progress of the writers", within, || match self.batches() {
            done if done >= goal => Ok(()),
            done => Err(Failure::new(format!("{done} of {goal} batches answered"))),
        })
    }

    /// Returns the reports.
    pub fn finish(mut self) -> Result<Vec<WriterReport>> {
        self.stop.store(true, Ordering::Relaxed);
        let threads = std::mem::take(&mut self.threads);
        threads.into_iter().map(|t| t.join().map_err(|_| Failure::new("a writer panicked"))).collect()
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        // Also stops the writers after a failed test.
        self.stop.store(true, Ordering::Relaxed);
    }
}

struct Writer {
    client: Client,
    name: String,
    tags: Arc<Vec<String>>,
    last: Vec<Option<Instant>>,
    report: WriterReport,
}

impl Writer {
    fn new(name: &str, gateway: u64, client: Client, tags: Arc<Vec<String>>) -> Self {
        let report = WriterReport {
            gateway,
            acknowledged: Vec::new(),
            counter: format!("{name}:{gateway}:counter"),
            increments: 0,
            failed: 0,
            failures: Vec::new(),
            longest_gap: Duration::ZERO,
        };
        Writer { client, name: name.into(), last: vec![None; tags.len()], tags, report }
    }

    fn run(mut self, period: Duration, most_batches: u64, stop: &AtomicBool, batches: &AtomicU64) -> WriterReport {
        let mut due = Instant::now();
        for number in 0..most_batches {
            if stop.load(Ordering::Relaxed) {
                break;
            }
            if let Err(e) = self.batch(number) {
                // The outcome of unanswered writes is unknown.
                self.fail(format!("batch {number}: the connection to gateway {} failed: {e}", self.report.gateway));
                break;
            }
            batches.fetch_add(1, Ordering::Relaxed);
            // A slow batch does not shorten later periods.
            due = (due + period).max(Instant::now());
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
        }
        self.report
    }

    fn batch(&mut self, number: u64) -> std::io::Result<()> {
        let gateway = self.report.gateway;
        let name = &self.name;
        let keys: Vec<String> = self.tags.iter().map(|tag| format!("{{{tag}}}:{name}:{gateway}:{number}")).collect();
        let mut bytes = Vec::new();
        for key in &keys {
            encode(&[b"SET", key.as_bytes(), key.as_bytes()], &mut bytes);
        }
        encode(&[b"INCR", self.report.counter.as_bytes()], &mut bytes);
        self.client.send(&bytes)?;
        for (shard, key) in keys.into_iter().enumerate() {
            match self.client.read()? {
                reply if reply == Value::ok() => {
                    let now = Instant::now();
                    if let Some(last) = self.last[shard].replace(now) {
                        self.report.longest_gap = self.report.longest_gap.max(now - last);
                    }
                    self.report.acknowledged.push(key);
                }
                other => self.fail(format!("SET {key} at gateway {gateway}: {other:?}")),
            }
        }
        match self.client.read()? {
            Value::Int(n) if u64::try_from(n) == Ok(self.report.increments + 1) => self.report.increments += 1,
            other => self.fail(format!("INCR number {} at gateway {gateway}: {other:?}", self.report.increments + 1)),
        }
        Ok(())
    }

    fn fail(&mut self, what: String) {
        self.report.failed += 1;
        if self.report.failures.len() < MAX_FAILURES_KEPT {
            self.report.failures.push(what);
        }
    }
}

/// Reads every acknowledged key and counter at `addr`.
pub fn check_acknowledged(addr: SocketAddr, reports: &[WriterReport]) -> Result<()> {
    let mut client = Client::connect(addr, REPLY_TIMEOUT).context(format!("reader at {addr}"))?;
    let (mut lost, mut first) = (0u64, None);
    for report in reports {
        for keys in report.acknowledged.chunks(CHECK_BATCH) {
            let mut bytes = Vec::new();
            keys.iter().for_each(|key| encode(&[b"GET", key.as_bytes()], &mut bytes));
            client.send(&bytes).context("reading back")?;
            for key in keys {
                let reply = client.read().context(format!("reading {key} back at {addr}"))?;
                if reply != Value::bulk(key) {
                    lost += 1;
                    first.get_or_insert_with(|| format!("GET {key} at {addr}: {reply:?}"));
                }
            }
        }
        let reply = client.call(&format!("GET {}", report.counter)).context("reading a counter back")?;
        // Without failed requests, the counter must be exact.
        if report.failed == 0 && reply != Value::bulk(report.increments.to_string()) {
            lost += 1;
            first.get_or_insert_with(|| format!("{} is {reply:?} after {} INCRs", report.counter, report.increments));
        }
    }
    match first {
        None => Ok(()),
        Some(first) => {
            Err(Failure::new(format!("{lost} acknowledged writes are lost or wrong, the first one: {first}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONCE: Duration = Duration::from_secs(20);

    /// `tamper` can change the replies.
    fn write_and_check(
        tamper: impl FnMut(&str) -> Option<Option<String>> + Send + 'static,
    ) -> (WriterReport, Result<()>) {
        let addr = super::super::resp::fake::serve(2, tamper);
        let load = Load::start("t", &[(1, addr)], 4, Duration::ZERO, 10).unwrap();
        let ended = |load: &Load| load.threads.iter().all(JoinHandle::is_finished);
        let wait = || {
            if ended(&load) { Ok(()) } else { Err(Failure::new("still writing")) }
        };
        super::super::eventually("the writer's end", ONCE, wait).unwrap();
        let reports = load.finish().unwrap();
        let check = check_acknowledged(addr, &reports);
        (reports.into_iter().next().unwrap(), check)
    }

    #[test]
    fn a_correct_server_passes() {
        let (report, check) = write_and_check(|_| None);
        check.unwrap();
        assert_eq!((report.acknowledged.len(), report.increments, report.failed), (40, 10, 0), "{report:?}");
        assert!(report.longest_gap > Duration::ZERO);
    }

    #[test]
    fn a_lost_write_is_found() {
        // Some SETs are acknowledged but not executed.
        let lose = |line: &str| {
            line.starts_with("SET").then_some(()).filter(|()| line.ends_with(":7")).map(|()| Some("+OK\r\n".into()))
        };
        let (report, check) = write_and_check(lose);
        assert_eq!(report.failed, 0);
        assert!(check.unwrap_err().to_string().starts_with("4 acknowledged writes are lost"));
    }

    #[test]
    fn an_increment_applied_twice_is_found() {
        let (report, _) = write_and_check(|line| line.starts_with("INCR").then(|| Some(":2\r\n".into())));
        assert_eq!((report.failed, report.increments), (10, 0), "every INCR returned a wrong number: {report:?}");
    }

    #[test]
    fn errors_and_closed_connections_are_failures() {
        let (report, check) = write_and_check(|line| line.ends_with(":3").then(|| Some("-CLUSTERDOWN no\r\n".into())));
        assert_eq!((report.failed, report.acknowledged.len()), (4, 36), "{report:?}");
        check.unwrap();
        let mut closed = false;
        let close = move |line: &str| (line.ends_with(":5") && !std::mem::replace(&mut closed, true)).then_some(None);
        let (report, check) = write_and_check(close);
        assert_eq!((report.failed, report.acknowledged.len()), (1, 20), "{report:?}");
        check.unwrap();
    }

    #[test]
    fn every_shard_has_a_tag_in_its_slots() {
        for shards in [1, 16, 1000] {
            let tags = tag_per_shard(shards);
            assert_eq!(tags.len(), shards as usize);
            for (arc, tag) in arcs(shards).into_iter().zip(&tags) {
                assert!(arc.contains(slot_of(0, format!("{{{tag}}}:1:0").as_bytes())));
            }
        }
    }
}
