//! Asks Redis Sentinel for the present primary.

use super::Done;
use super::server::Server;
use crate::cli::CliError;
use crate::cli::text::plain;
use crate::import::client::Value;
use crate::import::input::invalid;
use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

pub(super) struct Sentinels {
    /// The given one, and the others that have answered at the start. It may share a machine with the primary.
    all: Vec<Server>,
    master: String,
    newest_epoch: AtomicU64,
}

impl Sentinels {
    pub(super) fn find(given: &Server, master: Option<&str>) -> Done<Sentinels> {
        let masters = given.call(&[b"SENTINEL", b"MASTERS"]).and_then(rows).map_err(|error| given.failure(error))?;
        let names = Vec::from_iter(masters.iter().filter_map(|row| Some(row.get("name")?.as_str())));
        let master = match (master, &names[..]) {
            (Some(name), _) if names.contains(&name) => name,
            (None, [only]) => only,
            _ => {
                let addr = &given.addr;
                return Err(CliError::Usage(format!("{addr} has the masters {names:?}: pass one as --source-master")));
            }
        };
        let others = given.call(&[b"SENTINEL", b"SENTINELS", master.as_bytes()]).and_then(rows).unwrap_or_default();
        let others = others.iter().filter_map(|row| Some(given.at(row.get("ip")?, row.get("port")?)));
        let all = [given.clone()].into_iter().chain(others.filter(|other| other.probe(&[b"PING"]).is_ok())).collect();
        Ok(Sentinels { all, master: master.to_owned(), newest_epoch: 0.into() })
    }

    /// With the login of `like`. A sentinel that is cut off still names the old one, so the newest epoch decides.
    /// A failover needs a majority, so half of them must answer.
    pub(super) fn primary(&self, like: &Server) -> io::Result<Server> {
        let ask = |sentinel: &Server| {
            let about = |what: &[u8]| sentinel.probe(&[b"SENTINEL", what, self.master.as_bytes()]);
            let epoch = row(about(b"MASTER")?)?.get("config-epoch").and_then(|epoch| epoch.parse().ok()).unwrap_or(0);
            match &words(about(b"GET-MASTER-ADDR-BY-NAME")?)?[..] {
                [host, port] => Ok((epoch, like.at(host, port))),
                _ => Err(invalid("a reply is no address")),
            }
        };
        let answers: Vec<(u64, Server)> = self.all.iter().flat_map(ask).collect();
        let are_enough = 2 * answers.len() >= self.all.len();
        match answers.into_iter().rev().max_by_key(|(epoch, _)| *epoch) {
            Some((epoch, primary)) if are_enough && self.newest_epoch.fetch_max(epoch, SeqCst) <= epoch => Ok(primary),
            _ => Err(io::Error::other("too few sentinels say which server is the primary")),
        }
    }
}

fn words(reply: Value) -> io::Result<Vec<String>> {
    reply.array()?.into_iter().map(|word| Ok(plain(&String::from_utf8_lossy(&word.text()?)))).collect()
}

fn row(reply: Value) -> io::Result<BTreeMap<String, String>> {
    Ok(words(reply)?.as_chunks().0.iter().cloned().map(|[name, value]| (name, value)).collect())
}

fn rows(reply: Value) -> io::Result<Vec<BTreeMap<String, String>>> {
    reply.array()?.into_iter().map(row).collect()
}
