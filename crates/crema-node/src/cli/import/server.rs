//! A running Redis or Valkey as the source: its address, and the primaries of its cluster.

use super::{Done, ImportArgs, failed};
use crate::cli::CliError;
use crate::cli::text::plain;
use crate::http::client::is_host_and_port;
use crate::import::client::{Client, field};
use crate::net::credentials::{read_password, read_pem};
use rustls::ClientConfig;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const DEFAULT_PORT: u16 = 6379;

#[derive(Clone)]
pub(super) struct Server {
    /// `HOST:PORT`.
    pub(super) addr: String,
    user: Option<Vec<u8>>,
    password: Option<Vec<u8>>,
    tls: Option<Arc<ClientConfig>>,
}

/// The servers that have all data together.
pub(super) struct Primaries {
    pub(super) servers: Vec<Server>,
    /// For a Redis Cluster: which primary has which slots.
    pub(super) slots: Option<Vec<String>>,
}

/// Whether the source is a server, and whether it uses TLS.
fn scheme(source: &str) -> Option<(bool, &str)> {
    let (scheme, rest) = source.trim().split_once("://")?;
    let position =
        ["redis", "rediss", "valkey", "valkeys"].iter().position(|known| scheme.eq_ignore_ascii_case(known))?;
    Some((position % 2 == 1, rest))
}

pub(super) fn is_address(source: &Path) -> bool {
    source.to_str().and_then(scheme).is_some()
}

impl Server {
    /// `redis://[[USER]:PASSWORD@]HOST[:PORT][/0]`. No message repeats it, because of the password.
    pub(super) fn parse(source: &str, args: &ImportArgs) -> Done<Server> {
        let wrong = |why: &str| CliError::Usage(format!("the address of the source {why}"));
        let (uses_tls, rest) = scheme(source).ok_or_else(|| wrong("must start with redis:// or rediss://"))?;
        let (login, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
        if !["", "0"].contains(&path) {
            return Err(wrong("must end with the port: an import takes all databases"));
        }
        let has_port = host.contains(':') && !host.ends_with(']');
        let addr = if has_port { host.to_owned() } else { format!("{host}:{DEFAULT_PORT}") };
        if !is_host_and_port(&addr) {
            return Err(wrong("must look like redis://HOST:PORT or redis://USER:PASSWORD@HOST:PORT"));
        }
        // As in redis-cli, a single word is the password.
        let (user, password) = login.split_once(':').unwrap_or(("", login));
        let decoded = |text: &str| (!text.is_empty()).then(|| percent_encoding::percent_decode_str(text).collect());
        let (user, password) = match &args.source_password_file {
            None => (decoded(user), decoded(password)),
            Some(path) => {
                let user = if login.contains(':') { user } else { login };
                (decoded(user), Some(read_password(path).map_err(CliError::Usage)?.typed().into()))
            }
        };
        let tls = uses_tls.then(|| tls(args.source_ca_file.clone())).transpose()?;
        Ok(Server { addr, user, password, tls })
    }

    pub(super) fn connect(&self) -> io::Result<Client> {
        let mut client = Client::connect(&self.addr, self.tls.as_ref())?;
        if let Some(password) = &self.password {
            client.log_in(self.user.as_deref(), password)?;
        }
        Ok(client)
    }

    pub(super) fn failure(&self, error: io::Error) -> CliError {
        let advice = match error.to_string() {
            text if text.starts_with("NOAUTH") => " Use redis://USER:PASSWORD@HOST:PORT, or --source-password-file",
            text if text.contains("UnknownIssuer") => ". Name its authority with --source-ca-file",
            _ if self.tls.is_none() && error.kind() == io::ErrorKind::ConnectionReset => ". For TLS, use rediss://",
            _ => "",
        };
        failed(format!("cannot import from {}: {error}{advice}", self.addr))
    }

    pub(super) fn info(&self, section: &str) -> Done<Vec<u8>> {
        let info = self.connect().and_then(|mut client| client.call(&[b"INFO", section.as_bytes()])?.text());
        info.map_err(|error| self.failure(error))
    }

    pub(super) fn primaries(&self) -> Done<Primaries> {
        let info = self.info("server")?;
        match field(&info, "redis_mode").or(field(&info, "server_mode")) {
            _ if field(&info, "crema_version").is_some() => Err(CliError::Usage(format!(
                "{} is a node of Crema: make a file with `crema backup`, and import that",
                self.addr
            ))),
            Some("sentinel") => Err(CliError::Usage(format!("{} is a sentinel: name its primary", self.addr))),
            Some("cluster") => {
                let nodes = self.connect().and_then(|mut client| client.call(&[b"CLUSTER", b"NODES"])?.text());
                self.of_cluster(&plain_lines(&nodes.map_err(|error| self.failure(error))?))
            }
            _ => Ok(Primaries { servers: vec![self.clone()], slots: None }),
        }
    }

    /// A line is `ID IP:PORT@BUS[,NAME] FLAGS PRIMARY PING PONG EPOCH LINK SLOTS…`.
    fn of_cluster(&self, nodes: &[String]) -> Done<Primaries> {
        let (mut servers, mut layout) = (Vec::new(), Vec::new());
        for line in nodes {
            let [id, place, _, _, _, _, _, _, slots @ ..] = &Vec::from_iter(line.split(' '))[..] else { continue };
            if slots.iter().any(|slot| slot.starts_with('[')) {
                return Err(failed(format!("slots are moving at {place}: import when they have moved")));
            }
            let (ip, port) = place.split('@').next().and_then(|addr| addr.rsplit_once(':')).unwrap_or_default();
            let name = place.split(',').nth(1).filter(|name| !name.is_empty() && !name.contains('='));
            let addr = match name.unwrap_or(ip) {
                "" => self.addr.clone(),
                host if host.contains(':') => format!("[{host}]:{port}"),
                host => format!("{host}:{port}"),
            };
            if !slots.is_empty() {
                servers.push(Server { addr, ..self.clone() });
                layout.push(format!("{id} {}", slots.join(" ")));
            }
        }
        if servers.is_empty() {
            return Err(failed(format!("the cluster of {} has no primary with slots", self.addr)));
        }
        layout.sort();
        Ok(Primaries { servers, slots: Some(layout) })
    }
}

impl Primaries {
    /// A key that moves between two primaries could be in the data of both, or of none.
    pub(super) fn check_unchanged(&self) -> Done {
        for server in self.servers.iter().filter(|_| self.slots.is_some()) {
            if server.primaries()?.slots != self.slots {
                return Err(failed(
                    "slots or primaries of the Redis Cluster have changed during the import: repeat it",
                ));
            }
        }
        Ok(())
    }
}

fn plain_lines(text: &[u8]) -> Vec<String> {
    String::from_utf8_lossy(text).lines().map(plain).collect()
}

fn tls(given: Option<PathBuf>) -> Done<Arc<ClientConfig>> {
    let path = given.or_else(crate::net::tls::system_authorities);
    let path = path.ok_or_else(|| CliError::Usage("rediss:// needs --source-ca-file on this machine".to_owned()))?;
    let authorities = read_pem("--source-ca-file", &path).map_err(CliError::Usage)?;
    let config = crema_gossip::secure::clients::client(&authorities);
    config.map_err(|error| CliError::Usage(format!("--source-ca-file: {}: {error}", path.display())))
}
