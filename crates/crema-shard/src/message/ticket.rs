//! Where an answer goes.

use crema_core::{NodeId, Process};
use serde::{Deserialize, Serialize};

/// The receiver of an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ticket {
    /// The gateway's node.
    pub origin: NodeId,
    /// The gateway's process. A restarted one does not know earlier requests.
    pub process: Process,
    /// The request's id at the gateway.
    pub id: u64,
}
