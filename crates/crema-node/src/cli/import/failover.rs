//! Notices that another server has become the primary. With sentinels the import follows it, and otherwise it fails.

use super::sentinels::Sentinels;
use super::server::Server;
use super::{Done, failed};
use crate::import::client::{Value, field};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Mutex;

/// The role of one primary, whichever server has it.
pub(super) struct Primary<'a> {
    sentinels: Option<&'a Sentinels>,
    server: Mutex<Server>,
    /// The lock also keeps two checks apart.
    seen: Mutex<Seen>,
}

#[derive(Default)]
struct Seen {
    /// The first `run_id` at each address. It changes when the server restarts.
    runs: BTreeMap<String, Option<String>>,
    /// Host and port of each replica so far, and the last id of the primary's history.
    replicas: BTreeSet<(String, String)>,
    history: Option<String>,
}

fn run_of(server: &Server) -> io::Result<Option<String>> {
    Ok(field(&server.probe(&[b"INFO", b"server"])?.text()?, "run_id").map(str::to_owned))
}

fn replication(server: &Server) -> Option<Vec<u8>> {
    server.probe(&[b"INFO", b"replication"]).and_then(Value::text).ok()
}

/// Host and port, from lines such as `slave0:ip=10.0.0.2,port=6379,…`. The import itself has port 0.
fn replicas(info: &[u8]) -> impl Iterator<Item = (&str, &str)> {
    (0..).map_while(|number| field(info, &format!("slave{number}"))).filter_map(|line| {
        let value = |name| line.split(',').find_map(|pair| pair.strip_prefix(name));
        value("ip=").zip(value("port=").filter(|port| *port != "0"))
    })
}

impl<'a> Primary<'a> {
    pub(super) fn new(server: Server, sentinels: Option<&'a Sentinels>) -> Primary<'a> {
        Primary { sentinels, server: server.into(), seen: Mutex::default() }
    }

    pub(super) fn server(&self) -> Server {
        self.server.lock().expect("no panic while held").clone()
    }

    /// Whether the present server has restarted since it became the primary.
    pub(super) fn has_restarted(&self) -> Done<bool> {
        let server = self.server();
        let run = run_of(&server).map_err(|error| server.failure(error))?;
        Ok(self.seen.lock().expect("no panic while held").runs.get(&server.addr) != Some(&run))
    }

    /// Servers that do not answer are no error: the link has its own patience.
    pub(super) fn check(&self) -> Done {
        self.look(false)
    }

    /// Before the switch, the sentinels must answer.
    pub(super) fn confirm(&self) -> Done {
        self.look(true)
    }

    fn look(&self, needs_answer: bool) -> Done {
        let (mut seen, known) = (self.seen.lock().expect("no panic while held"), self.server());
        let server = match self.sentinels.map(|sentinels| sentinels.primary(&known)) {
            Some(Ok(present)) => present,
            Some(Err(error)) if needs_answer => return Err(known.failure(error)),
            None if seen.is_replaced(&known) => {
                let advice = "Do not switch the clients. Name the new primary, or a sentinel";
                return Err(failed(format!("a failover has replaced {}. {advice}", known.addr)));
            }
            _ => known,
        };
        if !seen.runs.contains_key(&server.addr) {
            seen.runs.extend(run_of(&server).map(|run| (server.addr.clone(), run)));
        }
        *self.server.lock().expect("no panic while held") = server;
        Ok(())
    }
}

impl Seen {
    /// Sentinel promotes a replica about ten seconds before it demotes the primary. So it asks the absent replicas, too.
    fn is_replaced(&mut self, server: &Server) -> bool {
        let info = replication(server).unwrap_or_default();
        let present = BTreeSet::from_iter(replicas(&info).map(|(host, port)| (host.to_owned(), port.to_owned())));
        self.replicas.extend(present.iter().cloned());
        self.history = field(&info, "master_replid").map(str::to_owned).or(self.history.take());
        let continues = |info: Vec<u8>| {
            field(&info, "role") == Some("master") && field(&info, "master_replid2") == self.history.as_deref()
        };
        field(&info, "role") == Some("slave")
            || self
                .replicas
                .difference(&present)
                .filter_map(|(host, port)| replication(&server.at(host, port)))
                .any(continues)
    }
}
