//! The entry of the standby in its cluster's table, as one program changes it.

use super::LOOK;
use crate::cli::HttpArgs;
use crate::cli::import::tunnel;
use crate::cli::text::say;
use crate::clock;
use crate::import::client::{Pipeline, Value};
use crate::import::cluster::Cluster;
use crate::import::input::invalid;
use crate::import::{Done, failed};
use crema_core::NodeId;
use crema_core::shard_state::waiters::LEASE_MS;
use crema_shard::message::standby::{Stage, Standby};
use crema_shard::operator::name_nodes;
use std::time::Duration;

const HAS_CHANGED: &str = "another program has changed the standby";
/// After this time, [`Table::quiesce`] names the nodes that it waits for. Until then, healthy nodes can still have the
/// waiters of one that is down.
const SILENT_WAIT: Duration = Duration::from_millis(LEASE_MS * 3 / 2);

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
            _ => Err(failed(HAS_CHANGED)),
        }
    }

    /// Returns when no earlier write or waiter of a client can take effect any more. The stage must be `Loads`.
    pub(super) fn quiesce(&mut self) -> Done {
        let (mut silent_since, own) = (Some(clock::mono()), self.entry);
        loop {
            let nodes = self.cluster.call(0, &[b"STANDBY", b"QUIESCE"], node_ids)?;
            if nodes.is_empty() {
                return Ok(());
            }
            if self.read()? != own {
                return Err(failed(HAS_CHANGED));
            }
            if silent_since.take_if(|since| clock::mono().since(*since) >= SILENT_WAIT).is_some() {
                say(format!(
                    "The first copy waits for {}, which can still have writes of clients. See `crema status`. Start \
                     each node that is down, or remove it with `crema voters remove`.",
                    name_nodes(nodes.into_iter())
                ));
            }
            std::thread::sleep(LOOK);
        }
    }

    /// Its connections can read at each stage. After [`Table::take_over`], they can write.
    pub(super) fn writer(&self) -> Cluster {
        let writer = self.entry.map_or(0, |entry| entry.writer).to_string();
        self.cluster.greeted(Pipeline::of(&[b"STANDBY", b"WRITE", writer.as_bytes()]))
    }
}

fn node_ids(reply: Value) -> std::io::Result<Vec<NodeId>> {
    let id = |node| if let Value::Int(id) = node { Some(NodeId(id as u64)) } else { None };
    let ids = if let Value::Array(nodes) = reply { nodes.into_iter().map(id).collect() } else { None };
    ids.ok_or_else(|| invalid("the reply is no list of nodes"))
}
