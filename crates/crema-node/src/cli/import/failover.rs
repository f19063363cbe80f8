//! Notices that another server has become the primary. With sentinels the import follows it, and otherwise it fails.

use super::sentinels::Sentinels;
use super::server::Server;
use super::{Done, failed};
use crate::import::client::{Value, field};
use std::sync::Mutex;

/// The role of one primary, whichever server has it.
pub(super) struct Primary<'a> {
    sentinels: Option<&'a Sentinels>,
    server: Mutex<Server>,
    /// Its last `INFO replication`. The lock also keeps two checks apart.
    info: Mutex<Vec<u8>>,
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
        Primary { sentinels, server: server.into(), info: Mutex::default() }
    }

    pub(super) fn server(&self) -> Server {
        self.server.lock().expect("no panic while held").clone()
    }

    /// Servers that do not answer are no error: the link has its own patience.
    pub(super) fn check(&self) -> Done {
        let mut before = self.info.lock().expect("no panic while held");
        let server = self.server();
        if let Some(sentinels) = self.sentinels {
            let present = sentinels.primary(&server).unwrap_or(server);
            *self.server.lock().expect("no panic while held") = present;
            return Ok(());
        }
        let now = replication(&server);
        // Sentinel promotes a replica about ten seconds before it demotes the primary.
        let has_left =
            |replica: &(&str, &str)| !now.iter().flat_map(|now| replicas(now)).any(|other| other == *replica);
        let continues = |info: Vec<u8>| {
            field(&info, "role") == Some("master") && field(&info, "master_replid2") == field(&before, "master_replid")
        };
        let is_promoted = |(host, port)| replication(&server.at(host, port)).is_some_and(continues);
        let is_demoted = now.as_ref().is_some_and(|now| field(now, "role") == Some("slave"));
        if is_demoted || replicas(&before).filter(has_left).any(is_promoted) {
            return Err(failed(format!(
                "a failover has replaced {}. Do not switch the clients. Name the new primary, or a sentinel",
                server.addr
            )));
        }
        now.into_iter().for_each(|now| *before = now);
        Ok(())
    }
}
