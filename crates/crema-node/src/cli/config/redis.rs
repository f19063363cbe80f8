//! Converts `redis.conf` into Crema's file.

use crate::byte_size::{ByteSize, MAX_MEMORY};
use crate::setting_names::ENCODINGS;
use std::fmt::Write;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// The names of settings in Redis and in its images, and ours.
pub(super) const SETTINGS: [(&str, &str); 19] = [
    ("aclfile", "acl_file"),
    ("bind", "redis_addr"),
    ("dir", "data_dir"),
    ("loglevel", "log"),
    ("maxclients", "max_clients"),
    ("maxmemory", "max_memory"),
    ("maxmemory-policy", "eviction"),
    ("password", "requirepass_file"),
    ("port", "redis_addr"),
    ("requirepass", "requirepass_file"),
    ("tcp-keepalive", "tcp_keepalive_s"),
    ("timeout", "idle_timeout_s"),
    ("tls-auth-clients", "tls_auth_clients"),
    ("tls-ca-cert-file", "tls_ca_cert_file"),
    ("tls-cert-file", "tls_cert_file"),
    ("tls-key-file", "tls_key_file"),
    ("tls-port", "redis_addr"),
    ("unixsocket", "unix_socket"),
    ("unixsocketperm", "unix_socket_mode"),
];

/// The beginnings of names, and why Crema's file has nothing for them. The first match counts.
#[rustfmt::skip]
const LEFT_OUT: [(&[&str], &str); 20] = [
    (&["sentinel"], "for its clients, set sentinel_addr, sentinel_masters, and sentinel_password_file or sentinel_open"),
    (&["requirepass"], "put the password into a file, and set requirepass_file. Until then, the node has NO PASSWORD"),
    (&["user"], "put these lines into a file, and set acl_file. Until then, these users do not exist"),
    (&["rename-command"], "commands keep their names, so this one is AVAILABLE. Forbid it with an ACL rule such as -flushall"),
    (&["include"], "this file was NOT READ. Convert it, too"),
    (&["loadmodule"], "Crema loads no modules. JSON is built in"),
    (&["tls-ca-"], "put the authorities into tls_ca_cert_file. Without that file, clients need NO CERTIFICATE"),
    (&["tls-auth-"], "a certificate names no user. Clients log in with a password"),
    (&["tls-"], "the ports of clients accept TLS 1.2 and 1.3, and cluster_key_file secures those of nodes"),
    (&["save", "append", "aof-", "auto-aof-", "no-appendfsync", "rdb", "dbfilename", "stop-writes", "dir"],
        "with data_dir, each write is on disk before its reply. Without it, data is only in memory"),
    (&["min-replicas-to-write", "min-slaves-to-write"], "a majority has each write. For planned stops, see min_replicas_to_write"),
    (&["repl", "slave", "master", "min-replicas", "min-slaves", "primary", "cluster-"],
        "each write is replicated. Set initial_members and seeds for a cluster of several nodes"),
    (&["daemonize", "supervised", "pidfile", "logfile", "syslog", "always-show-logo", "set-proc-title", "proc-title"],
        "a node runs in the foreground, and logs to standard error. Use a service manager"),
    (&["protected-mode"], "a node refuses to listen on the network without a password, unless insecure is set"),
    (&["io-threads"], "a node uses all its processors. The setting threads limits them"),
    (&["databases"], "there are always 16 databases"),
    (&["busy-reply-threshold", "lua-time-limit"], "a script is stopped after 4 s by default, and changes nothing. CONFIG SET changes this limit"),
    (&["notify-keyspace-events"], "subscribers get ALL events. To get only these, send this line once with CONFIG SET. The cluster keeps it"),
    (&["slowlog-", "latency-", "acllog-", "tracking-table", "client-output"], "the file has no such setting. Some can be set with CONFIG SET"),
    (&["active", "lazyfree-", "hz", "dynamic-hz", "jemalloc", "oom-score", "disable-thp", "tcp-backlog", "lfu-",
        "maxmemory-", "client-", "locale-", "proto-"], "it tunes a part of Redis that Crema does not have"),
];

pub(super) fn why_left_out(name: &str) -> Option<&'static str> {
    let of_encoding =
        ENCODINGS.iter().any(|(known, _)| *known == name).then_some("Crema chooses the layout of values itself");
    of_encoding
        .or(LEFT_OUT.iter().find(|(starts, _)| starts.iter().any(|start| name.starts_with(start))).map(|(_, why)| *why))
}

/// Data gets three quarters of `max_memory`, and some kinds of it take up to half as much again as in Redis.
const MEMORY_FACTOR: u64 = 2;

/// The systemd unit creates its parent.
const PACKAGE_DIR: &str = "/var/lib/crema/data";

struct Line {
    number: usize,
    /// In lower case.
    name: String,
    values: Vec<String>,
}

struct Conf(Vec<Line>);

impl Conf {
    fn last(&self, name: &str) -> Option<&Line> {
        self.0.iter().rfind(|line| line.name == name)
    }

    fn value(&self, name: &str) -> Option<&str> {
        self.last(name)?.values.first().map(String::as_str)
    }

    /// Without any line about it, Redis saves snapshots.
    fn keeps_data(&self) -> bool {
        self.value("appendonly").is_some_and(|on| on.eq_ignore_ascii_case("yes")) || self.value("save") != Some("")
    }

    fn port(&self, name: &str) -> Option<u16> {
        self.value(name)?.parse().ok().filter(|port| *port != 0)
    }

    fn address(&self) -> SocketAddr {
        let ips = self.last("bind").into_iter().flat_map(|line| &line.values).filter_map(|ip| ip_of(ip));
        let ip = ips.min_by_key(IpAddr::is_loopback).unwrap_or(Ipv4Addr::LOCALHOST.into());
        let plain = if self.value("port").is_some() { self.port("port") } else { Some(6379) };
        SocketAddr::new(ip, plain.or(self.port("tls-port")).unwrap_or(6379))
    }

    /// Our setting for a line, with its value in TOML. The error says why there is none.
    fn convert(&self, line: &Line) -> Result<(&'static str, String), String> {
        let (name, value) = (line.name.as_str(), line.values.first().map_or("", String::as_str));
        let left_out = || why_left_out(name).unwrap_or("Crema has no such setting").to_owned();
        let ours = SETTINGS
            .iter()
            .find(|(theirs, ours)| *theirs == name && *ours != "requirepass_file")
            .ok_or_else(left_out)?
            .1;
        let text = match (name, value) {
            _ if self.last(name).is_some_and(|last| last.number != line.number) => {
                return Err("a later line replaces it".into());
            }
            ("dir", _) if !self.keeps_data() => return Err(left_out()),
            // Only the user of Redis's package may write there.
            ("dir", _) if value.starts_with("/var/lib/redis") || value.starts_with("/var/lib/valkey") => {
                PACKAGE_DIR.into()
            }
            // Redis's own files are there.
            ("dir", _) => std::path::Path::new(value).join("crema").display().to_string(),
            ("port" | "tls-port", _) if value.parse::<u16>().is_err() => return Err("it is not a port".into()),
            ("port", "0") if self.port("tls-port").is_none() => {
                return Err("Crema always listens on TCP: set a password, unless all local users may connect".into());
            }
            ("bind" | "port" | "tls-port", _) => self.address().to_string(),
            ("maxmemory", _) if value.parse().is_ok_and(|ByteSize(bytes)| bytes == 0) => {
                return Err("there is no limit by default".into());
            }
            ("maxmemory", _) => {
                let ByteSize(bytes) = value.parse().map_err(|_| "it is not a size")?;
                ByteSize(bytes.saturating_mul(MEMORY_FACTOR).clamp(*MAX_MEMORY.start(), *MAX_MEMORY.end())).to_string()
            }
            ("loglevel", _) => match value.to_ascii_lowercase().as_str() {
                "debug" | "verbose" => "debug",
                "warning" => "warn",
                "nothing" => "error",
                _ => "info",
            }
            .to_owned(),
            ("unixsocketperm", "0") | (_, "") => return Err("it is not set".into()),
            ("maxclients" | "timeout" | "tcp-keepalive", _) if value.parse::<u64>().is_ok() => {
                return Ok((ours, value.into()));
            }
            _ => value.to_owned(),
        };
        Ok((ours, serde_json::Value::from(text).to_string()))
    }

    fn notes(&self) -> Vec<String> {
        let (address, tls_port) = (self.address(), self.port("tls-port"));
        let notes = [
(self.last("tls-ca-cert-file").is_some(), "tls_ca_cert_file also holds for https://, as for the live page and Prometheus.".into()),
            (
                !address.ip().is_loopback(),
                "redis_addr is open to the network, so the node needs a password and advertise_host.".into(),
            ),
            (
                self.last("bind").is_none(),
                "Redis listens on all addresses by default, and Crema only on 127.0.0.1: see redis_addr.".into(),
            ),
            (
                self.last("bind").is_some_and(|line| line.values.len() > 1),
                format!("A node has one redis_addr: {address}."),
            ),
            (
                tls_port.is_some_and(|port| port != address.port()),
                format!("Clients with TLS use port {}, too.", address.port()),
            ),
            (
                self.last("maxmemory").is_some_and(|line| self.convert(line).is_ok()),
                "max_memory is twice maxmemory, so that the same data fits. It limits the whole process, with logs and\n\
                 # clients: data gets three quarters of it. Some values also take more memory than in Redis."
                    .into(),
            ),
            (
                self.keeps_data() && self.last("dir").is_none(),
                "Redis saves its data to disk. Set data_dir for that.".into(),
            ),
            (
                self.keeps_data(),
                "The node starts EMPTY: it does not read dump.rdb or append-only files. Bring them with `crema import`.\n\
                 # The user of the node must be allowed to write to data_dir."
                    .into(),
            ),
        ];
        notes.into_iter().filter_map(|(holds, note)| holds.then_some(note)).collect()
    }
}

fn ip_of(text: &str) -> Option<IpAddr> {
    match text.trim_start_matches('-') {
        "*" => Some(Ipv4Addr::UNSPECIFIED.into()),
        "::*" => Some(std::net::Ipv6Addr::UNSPECIFIED.into()),
        "localhost" => Some(Ipv4Addr::LOCALHOST.into()),
        ip => ip.parse().ok(),
    }
}

/// Splits a line as Redis does. `None` if a quote is not closed.
fn words(line: &str) -> Option<Vec<String>> {
    let (mut words, mut chars) = (Vec::new(), line.chars().peekable());
    while let Some(first) = chars.find(|c| !c.is_whitespace()) {
        let mut word = String::new();
        if let '"' | '\'' = first {
            loop {
                match chars.next()? {
                    '\\' if first == '"' || chars.peek() == Some(&first) => word.push(chars.next()?),
                    quote if quote == first => break,
                    other => word.push(other),
                }
            }
        } else {
            word.extend([first].into_iter().chain(chars.by_ref().take_while(|c| !c.is_whitespace())));
        }
        words.push(word);
    }
    Some(words)
}

/// Returns Crema's file. Its comments explain each line that it leaves out, but repeat no value: that may be a secret.
pub(in crate::cli) fn convert(text: &str) -> Result<String, String> {
    let mut conf = Conf(Vec::new());
    for (line, number) in
        text.lines().map(str::trim).zip(1..).filter(|(line, _)| !line.is_empty() && !line.starts_with('#'))
    {
        let mut values = words(line).ok_or_else(|| format!("line {number}: a quote is not closed"))?;
        let name = values.remove(0).to_ascii_lowercase();
        if values.is_empty()
            || values[0] == "="
            || !name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b))
        {
            return Err(format!("line {number} is not a name and a value, as in redis.conf"));
        }
        conf.0.push(Line { number, name, values });
    }
    let (mut settings, mut comments) = (Vec::new(), String::new());
    for line in &conf.0 {
        match conf.convert(line) {
            Ok(setting) if settings.contains(&setting) => {}
            Ok(setting) => settings.push(setting),
            Err(why) => {
                writeln!(comments, "# Line {}, {}: {why}.", line.number, line.name).expect("a string takes all")
            }
        }
    }
    if conf.value("port") == Some("0") && conf.port("tls-port").is_some() {
        settings.push(("require_tls", "true".into()));
    }
    // Clients find the single server that they have used so far.
    settings.extend([("redis_mode", r#""standalone""#.into()), ("cluster_notifications", r#""own""#.into())]);
    let settings: String = settings.iter().map(|(name, value)| format!("{name} = {value}\n")).collect();
    let notes: String = conf.notes().iter().map(|note| format!("# {note}\n")).collect();
    let comments = if comments.is_empty() { comments } else { format!("# Left out:\n{comments}") };
    let parts = ["# Check this file with: crema config check --config FILE\n".to_owned(), settings, notes, comments];
    Ok(Vec::from_iter(parts.into_iter().filter(|part| !part.is_empty())).join("\n"))
}
