//! The connection to the cluster. It repeats a step after a failure, through any of the addresses.

use super::client::{Client, Pipeline, Value};
use super::input::{length, shown};
use super::{Done, failed};
use crate::cli::text::plain;
use crate::clock;
use crate::http::client::AdminEndpoint;
use crate::http::tunnel;
use std::io::{self, ErrorKind};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// How long a step may fail. A failover takes a second, and a restart of a node longer.
const PATIENCE: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(100);
/// After these errors, the same command can succeed.
const TEMPORARY: [&str; 7] = ["CLUSTERDOWN", "TRYAGAIN", "BUSY ", "LOADING", "MASTERDOWN", "NOTEXECUTED", "UNKNOWN"];
const MAX_HEADERS: usize = 100;
const MAX_REFUSAL_BYTES: usize = 64 * 1024;

pub(super) struct Cluster {
    endpoint: AdminEndpoint,
    /// Index of the address in use.
    position: usize,
    client: Option<Client>,
}

/// An error that makes [`Cluster::attempt`] try again, if the reply is such a one.
pub(super) fn unless_temporary(reply: &Value) -> io::Result<()> {
    match reply {
        Value::Error(text) if TEMPORARY.iter().any(|start| text.starts_with(start)) => {
            Err(io::Error::other(text.clone()))
        }
        _ => Ok(()),
    }
}

impl Cluster {
    /// Connects when it is first used.
    pub(super) fn new(endpoint: &AdminEndpoint) -> Cluster {
        Cluster { endpoint: endpoint.clone(), position: endpoint.answered.load(Relaxed), client: None }
    }

    /// Another connection, to the next of the addresses.
    pub(super) fn further(&self, number: usize) -> Cluster {
        Cluster { position: self.position + number, ..Cluster::new(&self.endpoint) }
    }

    /// A connection that is not used again after a failure, and a [`Cluster`] that begins with the same node.
    pub(super) fn connect(mut self) -> Done<(Client, Cluster)> {
        self.attempt(|_| Ok(()))?;
        let client = self.client.take().expect("the attempt has connected");
        Ok((client, self))
    }

    /// Repeats `step` on new connections until it succeeds. An error of the kind `Unsupported` ends that at once.
    pub(super) fn attempt<T>(&mut self, mut step: impl FnMut(&mut Client) -> io::Result<T>) -> Done<T> {
        let mut first_failure = None;
        loop {
            let addrs = Vec::from_iter(self.endpoint.addr.split(','));
            let addr = addrs[self.position % addrs.len()];
            let client = self.client.take().map_or_else(|| open(&self.endpoint, addr), Ok);
            let error = match client.and_then(|mut client| Ok((step(&mut client)?, client))) {
                Ok((result, client)) => {
                    self.client = Some(client);
                    return Ok(result);
                }
                Err(error) => error,
            };
            if error.kind() == ErrorKind::Unsupported {
                return Err(failed(format!("{addr} has refused: {error}")));
            }
            if clock::mono().since(*first_failure.get_or_insert_with(clock::mono)) > PATIENCE {
                return Err(failed(format!("the cluster has not answered for {PATIENCE:?}. Last, at {addr}: {error}")));
            }
            self.position += 1;
            std::thread::sleep(PAUSE);
        }
    }

    /// For commands that may be executed twice.
    pub(super) fn run(&mut self, pipeline: &Pipeline) -> Done<Vec<Value>> {
        self.attempt(|client| {
            let replies = client.run(&[pipeline])?;
            replies.iter().try_for_each(unless_temporary).map(|()| replies)
        })
    }

    /// The same for one command in a database. `read` gets its reply, unless that is an error.
    pub(super) fn call<T>(&mut self, db: u8, words: &[&[u8]], read: impl FnOnce(Value) -> io::Result<T>) -> Done<T> {
        let mut pipeline = Pipeline::default();
        pipeline.select(db);
        pipeline.push(words);
        let last = self.run(&pipeline)?.into_iter().try_fold(Value::Nil, |_, reply| reply.checked());
        last.and_then(read).map_err(|error| failed(format!("{} has failed in the cluster: {error}", shown(words[0]))))
    }
}

fn open(endpoint: &AdminEndpoint, addr: &str) -> io::Result<Client> {
    let mut client = Client::connect(addr, endpoint.tls.as_ref())?;
    let login = endpoint.authorization().map(|login| format!("Authorization: {login}\r\n")).unwrap_or_default();
    let (path, protocol) = (tunnel::PATH, tunnel::PROTOCOL);
    let upgrade = format!("Connection: upgrade\r\nUpgrade: {protocol}\r\nContent-Length: 0\r\n");
    client.write(format!("POST {path} HTTP/1.1\r\nHost: {addr}\r\n{login}{upgrade}\r\n").as_bytes())?;
    let (status, mut body_len) = (client.input.line()?, 0);
    for _ in 0..MAX_HEADERS {
        let header = client.input.line()?.to_ascii_lowercase();
        match header.strip_prefix(b"content-length:") {
            Some(len) => body_len = length(len.trim_ascii(), MAX_REFUSAL_BYTES)?,
            None if header.is_empty() => break,
            None => {}
        }
    }
    let code = status.split(|byte| *byte == b' ').nth(1).unwrap_or_default();
    if code != b"101" {
        let body: serde_json::Value = serde_json::from_slice(&client.input.bytes(body_len)?).unwrap_or_default();
        let reason = body["reason"].as_str().map_or_else(|| shown(&status), plain);
        return Err(io::Error::new(
            if code.starts_with(b"5") { ErrorKind::Other } else { ErrorKind::Unsupported },
            reason,
        ));
    }
    if endpoint.user.is_some() || endpoint.password.is_some() {
        let password = endpoint.password.as_ref().map_or("", |password| password.typed());
        let reply =
            client.call(&[b"AUTH", endpoint.user.as_deref().unwrap_or("default").as_bytes(), password.as_bytes()])?;
        unless_temporary(&reply)?;
        reply.checked()?;
    }
    Ok(client)
}
