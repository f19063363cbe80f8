//! Reaches the Redis commands of a cluster through its HTTP port.

use crate::cli::text::plain;
use crate::http::client::AdminEndpoint;
use crate::http::tunnel;
use crate::import::client::{Client, host_of};
use crate::import::cluster::{Cluster, unless_temporary};
use crate::import::input::{length, shown};
use std::io::{self, ErrorKind};
use std::sync::atomic::Ordering::Relaxed;

const MAX_HEADERS: usize = 100;
const MAX_REFUSAL_BYTES: usize = 64 * 1024;

pub(super) fn cluster_at(endpoint: &AdminEndpoint) -> Cluster {
    let (addrs, first) = (endpoint.addr.split(',').map(str::to_owned).collect(), endpoint.answered.load(Relaxed));
    let endpoint = endpoint.clone();
    Cluster::new(addrs, move |addr| open(&endpoint, addr)).further(first)
}

fn open(endpoint: &AdminEndpoint, addr: &str) -> io::Result<Client> {
    let mut client = Client::connect(addr, endpoint.tls.as_ref().map(|tls| (tls, host_of(addr))))?;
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
