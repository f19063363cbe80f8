//! A leader writes the finalised cluster version into its log, before its next entry.
//!
//! Nodes learn of a finalisation at different times. Only the log can name one entry from which on all replicas follow
//! the new rules. A shard without writes needs no entry, and can sleep on.

use super::{Machine, Replica};
use crate::effect::Effects;
use crema_core::{LogVersion, Now, Term, encode_use_version};

#[derive(Default)]
pub(super) struct Versions {
    pub(super) finalised: LogVersion,
    /// The entry of an earlier term may be lost.
    proposed: Option<(Term, LogVersion)>,
}

impl Versions {
    pub(super) fn forget_proposal(&mut self) {
        self.proposed = None;
    }
}

impl Replica {
    /// Sets the version that the node's table names.
    pub fn set_cluster_version(&mut self, finalised: u32) {
        self.versions.finalised = LogVersion::for_cluster(finalised);
        self.published().inspect(|published| published.set_version(finalised));
    }

    pub(super) fn propose_version(&mut self, now: Now, out: &mut Effects) {
        let Machine::Data(machine) = &self.machine else { return };
        let version = self.versions.finalised;
        let proposal = Some((self.term(), version));
        // The effects of a script must be applied under the version with which it ran.
        if machine.version() >= version || self.versions.proposed == proposal || self.scripts.has_job() {
            return;
        }
        let last = self.last_index();
        self.propose_entries(vec![(encode_use_version(self.stamp(now), version), Vec::new())], now, out);
        if self.last_index() > last {
            self.versions.proposed = proposal;
        }
    }
}
