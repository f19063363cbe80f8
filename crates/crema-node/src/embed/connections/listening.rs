//! A connection on which a node sends without being asked. After a failure, it continues at another node.

use super::command::Command;
use super::connection::Connection;
use super::pool::{Connections, RETRY_AFTER};
use super::request::{Request, checked};
use crate::error::{CacheError, Result};
use std::task::{Context, Poll};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// Beyond that, they wait in the node.
const MAX_ITEMS: usize = 16;

pub(crate) trait Listener: Send + 'static {
    type Item: Send + 'static;

    /// For each new connection. It has one reply, and more follow.
    fn command(&self) -> Command;

    /// Takes a reply that is no error.
    fn take(&mut self, reply: &[u8]) -> Result<Option<Self::Item>>;
}

/// Dropping it closes the connection.
#[derive(Debug)]
pub(crate) struct Listening<T> {
    items: mpsc::Receiver<T>,
    _task: JoinSet<()>,
}

impl<T: Send + 'static> Listening<T> {
    /// Returns when a node has accepted the command.
    pub(crate) async fn start(
        connections: &Connections,
        mut listener: impl Listener<Item = T>,
    ) -> Result<Listening<T>> {
        let place = connections.place(true).await?;
        let first = begin(connections, &mut listener).await?;
        let ((sender, items), mut task, connections) = (mpsc::channel(MAX_ITEMS), JoinSet::new(), connections.clone());
        task.spawn(async move {
            tokio::select! {
                biased;
                () = connections.stopping() => {}
                _ = follow(&connections, listener, first, sender) => {}
            }
            drop(place);
        });
        Ok(Listening { items, _task: task })
    }

    /// `None` after the handle has stopped, or a node has refused for good. Cancel-safe.
    pub(crate) async fn recv(&mut self) -> Option<T> {
        self.items.recv().await
    }

    pub(crate) fn poll_recv(&mut self, cx: &mut Context<'_>) -> Poll<Option<T>> {
        self.items.poll_recv(cx)
    }
}

/// Tries each node once.
async fn begin<L: Listener>(connections: &Connections, listener: &mut L) -> Result<(Connection, Option<L::Item>)> {
    let (request, mut attempts) = (Request::of_own_connection(&listener.command())?, 0);
    loop {
        let connection = connections.open(connections.deadline()).await?;
        let (replies, connection) = connections.exchange(connection, &request, connections.deadline()).await;
        attempts += 1;
        if attempts > connections.nodes() || !replies.allow_another_node() {
            let first = listener.take(&replies.only()?)?;
            return Ok((connection.ok_or(CacheError::Stopped)?, first));
        }
    }
}

async fn follow<L: Listener>(
    connections: &Connections,
    mut listener: L,
    (mut connection, mut item): (Connection, Option<L::Item>),
    items: mpsc::Sender<L::Item>,
) -> Option<()> {
    loop {
        if let Some(item) = item.take() {
            items.send(item).await.ok()?;
        }
        let peer = connection.peer;
        let reply = connections.unless_silent(peer, None, connection.reply()).await.ok();
        if let Some(Ok(next)) = reply.map(|reply| listener.take(&checked(reply)?)) {
            item = next;
            continue;
        }
        connections.failed(peer.address);
        (connection, item) = loop {
            tokio::time::sleep(RETRY_AFTER).await;
            match begin(connections, &mut listener).await {
                Ok(begun) => break begun,
                Err(CacheError::NotApplied { .. } | CacheError::OutcomeUnknown) => {}
                Err(CacheError::Stopped) => return None,
                Err(error) => {
                    tracing::warn!(%error, "a watch or a subscription has ended");
                    return None;
                }
            }
        };
    }
}
