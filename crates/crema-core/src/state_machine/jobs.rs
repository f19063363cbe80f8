//! Gives jobs their requests, and the state for their write sets. See [`crate::script_job`].

use super::StateMachine;
use crate::error::OpError;
use crate::extras::changes::Position;
use crate::extras::commits::TxnId;
use crate::extras::script_clock::ScriptClock;
use crate::extras::uploads::{Upload, Uploads};
use crate::log::codec::OpsRef;
use crate::operation::cross_shard::CrossShard;
use crate::operation::expiry::EntryTime;
use crate::operation::large::Uploaded;
use crate::operation::watch::IfUnchanged;
use crate::script_job::{Base, Job, JobRequest, LockTimes, Opened, Reserve, StopSignal, TxnStart};
use crate::time::LogTime;

impl StateMachine {
    /// Prepares the next entry from requests with scripts. Until the job has ended, no entry may change this state.
    /// `stamp` and `wall_offset` are those of [`crate::EntryBuilder::new`].
    pub fn job(&self, stamp: LogTime, wall_offset: i64, mut requests: Vec<JobRequest>, reserve: Reserve) -> Job {
        let (base, upload) =
            (self.base_without_watches(stamp, wall_offset), upload_of(&self.extras.uploads, &mut requests));
        let mut sessions = self.extras.sessions.forecast(requests.iter().map(|request| request.tag));
        for request in &mut requests {
            match sessions.is_next(request.tag) {
                true => sessions.executed(request.tag, 0),
                // The session answers it, so no client gets this error.
                false => request.refusal = Some(OpError::ScriptsBusy),
            }
        }
        // The watch of another shard counts only in the cross-shard transaction that repeats the request.
        let holds = |watch: IfUnchanged| {
            !self.range.contains(watch.slot) || self.extras.watches.holds(watch.id, watch.keys, base.time.log_time)
        };
        if let Some(first) = requests.first_mut()
            && OpsRef::trusted(CrossShard::inner(&first.ops)).is_ok_and(|ops| !ops.conditions().all(holds))
        {
            first.refusal = Some(OpError::WatchedKeyChanged);
        }
        Job { requests, base, reserve, stop: StopSignal::default(), cross_shard: None, upload }
    }

    /// As [`StateMachine::job`], for the coordinator of a cross-shard transaction. Its entry is a `Decide`. `others` are
    /// already locked.
    pub fn txn_job(
        &self,
        id: TxnId,
        (stamp, wall_offset): (LogTime, i64),
        mut requests: Vec<JobRequest>,
        reserve: Reserve,
        (own_times, others): (LockTimes, Vec<Opened>),
    ) -> Job {
        let upload = upload_of(&self.extras.uploads, &mut requests);
        let sessions = self.extras.sessions.forecast(requests.iter().map(|request| request.tag));
        let broken = self.extras.commits.broken.clone();
        let cross_shard = Some(Box::new(TxnStart { id, sessions, own_times, others, broken }));
        Job { requests, base: self.base(stamp, wall_offset), reserve, stop: StopSignal::default(), cross_shard, upload }
    }

    /// The present state, for a write set of a cross-shard transaction.
    pub fn base(&self, stamp: LogTime, wall_offset: i64) -> Base {
        let mut base = self.base_without_watches(stamp, wall_offset);
        base.extras.watches = self.extras.watches.clone();
        base
    }

    fn base_without_watches(&self, stamp: LogTime, wall_offset: i64) -> Base {
        let time = EntryTime::new(self.log_time.max(stamp), wall_offset);
        let (table, extras) = (self.table().clone(), self.extras.for_write_set());
        Base { table, extras, time, limits: self.limits, position: self.position() }
    }

    /// The time of its last script that has asked for one.
    pub fn script_clock(&self) -> ScriptClock {
        self.extras.script_clock
    }

    /// The last applied entry.
    pub fn position(&self) -> Position {
        Position { epoch: self.epoch, index: self.applied }
    }
}

/// An uploaded request that a job must look at gets a job for itself.
fn upload_of(uploads: &Uploads, requests: &mut Vec<JobRequest>) -> Option<Upload> {
    let uploaded = |request: &JobRequest| Uploaded::of_request(&request.ops).filter(|_| request.is_for_job());
    let position = requests.iter().position(|request| uploaded(request).is_some())?;
    requests.truncate(position.max(1));
    let first = &mut requests[0];
    let upload = uploads.get(uploaded(first)?.id).filter(|upload| upload.is_complete());
    first.refusal = first.refusal.or(upload.is_none().then_some(OpError::Unstaged));
    upload.cloned()
}
