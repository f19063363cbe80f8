//! The entry of the standby in its cluster's table, as one program changes it.

use crate::cli::HttpArgs;
use crate::cli::import::tunnel;
use crate::import::client::{Pipeline, Value};
use crate::import::cluster::Cluster;
use crate::import::{Done, failed};
use crema_shard::message::standby::{Stage, Standby};

pub(super) struct Table {
    cluster: Cluster,
    /// As this program has last seen it.
    pub(super) entry: Option<Standby>,
}

impl Table {
    pub(super) fn at(at: &HttpArgs) -> Done<Table> {
        Ok(Table { cluster: tunnel::cluster_at(&at.endpoint()?), entry: None })
    }

    pub(super) fn read(&mut self) -> Done<Option<Standby>> {
        self.entry = Standby::parse(&self.cluster.call(0, &[b"STANDBY", b"GET"], Value::text)?);
        Ok(self.entry)
    }

    /// Returns `false` if another program has changed the entry.
    fn replace(&mut self, next: Standby) -> Done<bool> {
        let [old, new] = [self.entry, Some(next)].map(|entry| entry.map(|it| it.to_string()).unwrap_or_default());
        match self.cluster.run(&Pipeline::of(&[b"STANDBY", b"SET", old.as_bytes(), new.as_bytes()]))?.pop() {
            Some(Value::Error(why)) if why.starts_with("CHANGED") => return Ok(false),
            Some(Value::Error(why)) => return Err(failed(format!("the cluster has refused to be a standby: {why}"))),
            _ => self.entry = Some(next),
        }
        Ok(true)
    }

    /// Makes this program the only one that can write. Returns `false` if the entry has changed since it was read.
    pub(super) fn take_over(&mut self, stage: Stage) -> Done<bool> {
        let (writer, current_ms) = self.entry.map_or((0, 0), |entry| (entry.writer, entry.current_ms));
        // Two programs must not write the same entry, because a repeated change counts as a success.
        let step = getrandom::u32().map_err(|error| failed(format!("cannot get a random number: {error}")))?;
        self.replace(Standby { stage, writer: writer + 1 + u64::from(step), current_ms })
    }

    /// After [`Table::take_over`].
    pub(super) fn set(&mut self, stage: Stage, current_ms: u64) -> Done {
        match self.entry.map(|entry| self.replace(Standby { stage, current_ms, ..entry })).transpose()? {
            Some(true) => Ok(()),
            _ => Err(failed("another program has changed the standby")),
        }
    }

    /// Its connections can read at each stage. After [`Table::take_over`], they can write.
    pub(super) fn writer(&self) -> Cluster {
        let writer = self.entry.map_or(0, |entry| entry.writer).to_string();
        self.cluster.greeted(Pipeline::of(&[b"STANDBY", b"WRITE", writer.as_bytes()]))
    }
}
