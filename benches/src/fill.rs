//! A state machine that is written through log entries.

use crema_core::command::{Caller, OwnedArgs, Parsed, parse};
use crema_core::{
    Applied, EntryBuilder, Epoch, Incarnation, LogIndex, LogTime, LogVersion, Outcome, Progress, Reply, Seq, SessionId,
    SessionTag, ShardInit, SlotRange, StateMachine, WallTime, encode_open_session, encode_ops, encode_use_version,
};
use crema_tests::process::{Context, Failure, Result};
use std::time::{Duration, Instant};

const NOW: LogTime = LogTime(1_000_000);

pub(crate) struct Machine {
    pub(crate) m: StateMachine,
    session: SessionId,
    seq: u64,
    entry: EntryBuilder,
}

impl Machine {
    pub(crate) fn new() -> Self {
        let init =
            ShardInit { range: SlotRange::ALL, epoch: Epoch(1), secret: 0x5EED, log_time: NOW, applied: LogIndex(0) };
        let mut m = StateMachine::new(init);
        m.apply(LogIndex(1), &encode_open_session(NOW, Incarnation(1))).expect("an entry that opens a session");
        m.apply(LogIndex(2), &encode_use_version(NOW, LogVersion::NEWEST)).expect("a known version");
        Machine { m, session: SessionId(1), seq: 0, entry: EntryBuilder::new(NOW, 0) }
    }

    /// Applies a command on one key as an entry of its own, and returns the time for this. Its name is in lower case.
    pub(crate) fn run(&mut self, line: &str) -> Result<Duration> {
        let (applied, time) = self.measure(&OwnedArgs::new(line.split(' ').map(str::as_bytes)))?;
        match &applied.outcomes[..] {
            [Outcome::Reply(Reply::Int(_) | Reply::Ok | Reply::Array(_))] => Ok(time),
            [Outcome::Reply(Reply::Encoded(reply))] if !reply.starts_with(b"-") => Ok(time),
            other => Err(Failure::new(format!("{line:.100}: {other:?}"))),
        }
    }

    /// Like [`Machine::run`], but an error in the reply is no failure.
    pub(crate) fn measure(&mut self, args: &OwnedArgs) -> Result<(Applied, Duration)> {
        let ops = match parse(args.args(), Caller { now: WallTime(NOW.0), ..Caller::default() }) {
            Ok(Parsed::One(op)) => vec![op],
            Ok(Parsed::Each(ops)) => ops,
            other => return Err(Failure::new(format!("not a command on keys: {other:?}"))),
        };
        self.push(&encode_ops(&ops).context("encoding a command")?);
        let entry = std::mem::replace(&mut self.entry, EntryBuilder::new(NOW, 0)).finish();
        let start = Instant::now();
        // `apply` would copy the entry, which a node does not.
        let mut progress = self.m.begin(LogIndex(self.m.applied().0 + 1), &entry);
        loop {
            match progress.context("applying an entry")? {
                Progress::Applied(applied) => return Ok((applied, start.elapsed())),
                Progress::Waits(_) => progress = self.m.resume(),
            }
        }
    }

    fn push(&mut self, ops: &[u8]) {
        self.seq += 1;
        self.entry.push(SessionTag { session: self.session, seq: Seq(self.seq), low: Seq(self.seq - 1) }, ops);
    }

    /// Like [`Machine::run`]. It also frees what the commands have removed.
    pub(crate) fn run_all(&mut self, lines: impl Iterator<Item = String>) -> Result<Duration> {
        lines.map(|line| self.run(&line).inspect(|_| drop(self.m.take_garbage()))).sum()
    }
}
