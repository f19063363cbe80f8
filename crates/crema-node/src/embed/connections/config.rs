//! The addresses and the login of a program that is no node.

use crate::error::{CacheError, Result};
use crate::net::credentials::{Secret, read_pem};
use crate::net::tls::system_authorities;
use crema_core::limits::DATABASES;
use crema_gossip::secure::clients::{OwnCertificate, client_showing};
use rustls::ClientConfig;
use std::sync::Arc;
use std::time::Duration;

const DEFAULT_PORT: u16 = 6379;
const MAX_ADDRESSES: usize = 64;

/// How [`connect`](crate::connect) reaches a cluster. An address alone converts into it.
///
/// The address is `redis://[[USER]:PASSWORD@]HOST[:PORT][,HOST[:PORT]…][/DATABASE]`, with `redis_addr` of some or all nodes.
/// If only the last host has a port, it holds for all hosts. Otherwise the default is 6379.
/// `rediss://` uses TLS. In the login, write `%`, `@`, `:` and `/` as `%25`, `%40`, `%3A` and `%2F`.
#[derive(Clone, Debug)]
pub struct RemoteConfig {
    url: Secret,
    login: Option<(String, Secret)>,
    authorities: Option<Vec<u8>>,
    certificate: Option<OwnCertificate>,
    timeout: Option<Duration>,
    has_leader_routing: bool,
}

/// A checked [`RemoteConfig`].
#[derive(Debug)]
pub(super) struct Target {
    /// Hosts and ports.
    pub(super) addrs: Vec<(String, u16)>,
    pub(super) db: u8,
    pub(super) login: Option<(String, Secret)>,
    pub(super) tls: Option<Arc<ClientConfig>>,
    pub(super) timeout: Duration,
    /// Whether the program has set it.
    pub(super) is_timeout_strict: bool,
    pub(super) has_leader_routing: bool,
}

impl RemoteConfig {
    /// [`connect`](crate::connect) checks the address.
    pub fn new(url: impl Into<String>) -> Self {
        RemoteConfig {
            url: Secret::new(url),
            login: None,
            authorities: None,
            certificate: None,
            timeout: None,
            has_leader_routing: true,
        }
    }

    /// Replaces the login in the address. The password of `requirepass` belongs to the user `default`.
    pub fn with_user(mut self, user: impl Into<String>, password: impl Into<String>) -> Self {
        self.login = Some((user.into(), Secret::new(password)));
        self
    }

    /// The certificate authorities for `rediss://`, in PEM, such as the output of `crema ca`. The default is those of this
    /// machine.
    pub fn with_authorities(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.authorities = Some(pem.into());
        self
    }

    /// A client certificate with its private key, both in PEM, for nodes with `tls_ca_cert_file`.
    pub fn with_certificate(mut self, certificate: impl Into<Vec<u8>>, key: impl Into<Vec<u8>>) -> Self {
        self.certificate = Some(OwnCertificate { certificate: certificate.into(), key: key.into() });
        self
    }

    /// How long an operation may take, with the search for a node: 10 ms to a day. A script gets a minute more, and a
    /// blocking command all the time that it waits.
    ///
    /// Without it, the search may take 10 s, and an operation 70 s while its node answers.
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Whether each call goes to the leader of its key, also at an address that the nodes announce. That is the default.
    /// Without it, the given addresses take turns. That is slower, but a node that forwards a write still learns its outcome if
    /// the leader fails.
    pub fn with_leader_routing(mut self, is_on: bool) -> Self {
        self.has_leader_routing = is_on;
        self
    }

    pub(super) fn resolve(self) -> Result<Target> {
        self.target().map_err(CacheError::Invalid)
    }

    /// No error repeats a part of the address, which could be a password.
    fn target(self) -> Result<Target, String> {
        let (scheme, rest) = self.url.typed().split_once("://").unwrap_or_default();
        let has_tls = match &*scheme.to_ascii_lowercase() {
            "redis" if self.authorities.is_some() => return Err("with_authorities needs rediss://".to_owned()),
            "redis" if self.certificate.is_some() => return Err("with_certificate needs rediss://".to_owned()),
            "redis" => false,
            "rediss" => true,
            _ => return Err("the address must begin with redis:// or rediss://".to_owned()),
        };
        let (login, rest) = rest.rsplit_once('@').map_or((None, rest), |(login, rest)| (Some(login), rest));
        let (hosts, path) = rest.split_once('/').unwrap_or((rest, ""));
        let db = if path.is_empty() {
            Some(0)
        } else {
            path.trim_end_matches('/').parse().ok().filter(|db| *db < DATABASES)
        };
        let db = db.ok_or("the address must end with its hosts, or with a database from /0 to /15")?;
        let hosts = hosts.split(',').map(str::trim).filter(|host| !host.is_empty());
        let addrs =
            hosts.map(host_and_port).collect::<Option<Vec<_>>>().filter(|all| (1..=MAX_ADDRESSES).contains(&all.len()));
        let addrs = with_ports(
            addrs.ok_or(format!("the address needs 1 to {MAX_ADDRESSES} hosts, as in redis://a,b:6380,[::1]"))?,
        );
        let (timeout, is_timeout_strict) = (self.timeout.unwrap_or(Duration::from_secs(10)), self.timeout.is_some());
        if !(Duration::from_millis(10)..=Duration::from_secs(86_400)).contains(&timeout) {
            return Err("the timeout must be between 10 ms and a day".to_owned());
        }
        let login = self.login.map(Ok).or(login.map(user_and_password)).transpose()?;
        let tls = has_tls.then(|| trusting(self.authorities, self.certificate.as_ref())).transpose()?;
        Ok(Target { addrs, db, login, tls, timeout, is_timeout_strict, has_leader_routing: self.has_leader_routing })
    }
}

impl From<&str> for RemoteConfig {
    fn from(url: &str) -> Self {
        RemoteConfig::new(url)
    }
}

impl From<&String> for RemoteConfig {
    fn from(url: &String) -> Self {
        RemoteConfig::new(url)
    }
}

impl From<String> for RemoteConfig {
    fn from(url: String) -> Self {
        RemoteConfig::new(url)
    }
}

fn with_ports(addrs: Vec<(String, Option<u16>)>) -> Vec<(String, u16)> {
    // In `a,a:6380`, the ports must differ.
    let shared = addrs.split_last().and_then(|((last, port), others)| {
        port.filter(|_| others.iter().all(|(host, port)| port.is_none() && host != last))
    });
    addrs.into_iter().map(|(host, port)| (host, port.or(shared).unwrap_or(DEFAULT_PORT))).collect()
}

fn host_and_port(text: &str) -> Option<(String, Option<u16>)> {
    let (host, port) = match text.strip_prefix('[') {
        Some(rest) => rest.split_once(']').filter(|(ip, _)| ip.parse::<std::net::Ipv6Addr>().is_ok())?,
        None => Some(text.split_at(text.find(':').unwrap_or(text.len()))).filter(|(host, _)| {
            !host.is_empty() && host.bytes().all(|b| b.is_ascii_alphanumeric() || b".-_".contains(&b))
        })?,
    };
    let port =
        if port.is_empty() { None } else { Some(port.strip_prefix(':')?.parse().ok().filter(|port| *port > 0)?) };
    Some((host.to_owned(), port))
}

/// As for `redis-cli`, one word is the password.
fn user_and_password(login: &str) -> Result<(String, Secret), String> {
    let (user, password) = login.split_once(':').unwrap_or(("", login));
    let [user, password] = [user, password].map(|text| {
        let text = percent_encoding::percent_decode_str(text).decode_utf8();
        text.map(String::from).map_err(|_| "the login in the address is not UTF-8".to_owned())
    });
    Ok((Some(user?).filter(|user| !user.is_empty()).unwrap_or("default".to_owned()), Secret::new(password?)))
}

fn trusting(authorities: Option<Vec<u8>>, own: Option<&OwnCertificate>) -> Result<Arc<ClientConfig>, String> {
    let of_system =
        || read_pem("authorities", &system_authorities().ok_or("rediss:// needs with_authorities on this machine")?);
    let authorities = authorities.map_or_else(of_system, Ok)?;
    let what = if own.is_some() {
        "the certificate authorities or the client certificate"
    } else {
        "the certificate authorities"
    };
    client_showing(&authorities, own).map_err(|error| format!("{what}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_work_as_people_type_them() {
        let read = |url: &str| {
            let Target { addrs, login, .. } = RemoteConfig::new(url).target()?;
            Ok::<_, String>(format!(
                "{addrs:?} {:?}",
                login.map(|(user, password)| (user, password.expose().to_owned()))
            ))
        };
        assert_eq!(read(" REDIS://a, b:1,[::1]:2,/0\n").unwrap(), r#"[("a", 6379), ("b", 1), ("::1", 2)] None"#);
        assert_eq!(read("redis://app:p%40s@s:/@a/").unwrap(), r#"[("a", 6379)] Some(("app", "p@s@s:/"))"#);
        assert_eq!(read("redis://a,b,c:6380/15").unwrap(), r#"[("a", 6380), ("b", 6380), ("c", 6380)] None"#);
        assert_eq!(read("redis://a,a:6380").unwrap(), r#"[("a", 6379), ("a", 6380)] None"#);
        for only_password in ["redis://:secret@a", "redis://secret@a"] {
            assert_eq!(read(only_password).unwrap(), r#"[("a", 6379)] Some(("default", "secret"))"#);
        }
        for wrong in
            ["a:6379", "http://a", "redis://", "redis://a:secret", "redis://a:0", "redis://:secret@a/16", "redis://::1"]
        {
            assert!(!read(wrong).unwrap_err().contains("secret"), "{wrong}");
        }
        assert!(!format!("{:?}", RemoteConfig::new("redis://:secret@a")).contains("secret"));
    }
}
