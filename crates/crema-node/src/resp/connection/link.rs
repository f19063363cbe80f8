//! What a connection gets from its listener.

use crate::driver::client::{Client, OpenConn};
use crate::resp::shared::{ClientInfo, FrontConfig, ListenerKind};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

#[derive(Debug)]
pub struct Link {
    pub conn: OpenConn,
    pub client: Client,
    pub front: Arc<FrontConfig>,
    pub kind: ListenerKind,
    pub info: Arc<ClientInfo>,
    /// Set when the listener shuts down. An empty delivery to the outbox wakes the connection.
    pub draining: Arc<AtomicBool>,
}
