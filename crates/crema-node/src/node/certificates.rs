//! The keys and certificates with which this node proves what it is, to other nodes and to clients.

use crate::net::credentials::ClusterSecret;
use crate::net::host_names::ANY_HOST;
use crate::net::tls::ClientTls;
use crate::node::config::NodeConfig;
use crate::observe::expiry::CertificateExpiry;
use crema_core::NodeId;
use crema_gossip::secure::Security;
use crema_gossip::secure::clients::{OwnCertificate, server_from_keys};
use std::time::Duration;

/// Clones share everything that can change.
#[derive(Clone, Debug)]
pub(crate) struct Certificates {
    cluster: String,
    node: NodeId,
    /// Names and addresses under which clients may reach this node.
    pub(crate) hosts: Vec<String>,
    /// Clients see the operator's certificate, and not one from the cluster keys.
    has_own_certificate: bool,
    pub(crate) security: Security,
    pub(crate) tls: ClientTls,
    pub(crate) expiry: CertificateExpiry,
}

impl Certificates {
    pub(crate) fn new(config: &NodeConfig) -> Result<Certificates, String> {
        let certificates = Certificates {
            cluster: config.cluster.clone(),
            node: config.node_id,
            hosts: hosts(config),
            has_own_certificate: config.tls_certificate.is_some(),
            security: Security::new(None),
            tls: ClientTls::new(config.require_tls),
            expiry: CertificateExpiry::default(),
        };
        if let Some(authorities) = config.client_authorities() {
            certificates.tls.set_verifier(authorities.verifier(&authorities.read()?)?);
        }
        config.tls_certificate.as_ref().map_or(Ok(()), |certificate| certificates.show(certificate))?;
        config.secret.as_ref().map_or(Ok(()), |secret| certificates.apply(secret))?;
        Ok(certificates)
    }

    /// Applies to new connections. Connections between nodes that rest on a removed key end.
    pub(crate) fn apply(&self, secret: &ClusterSecret) -> Result<(), String> {
        let credentials = secret.credentials(&self.cluster, self.node).map_err(|e| e.to_string())?;
        if let (ClusterSecret::Keys(ring), false) = (secret, self.has_own_certificate) {
            self.tls.set(server_from_keys(&self.cluster, self.hosts.clone(), ring).map_err(|e| e.to_string())?);
        }
        self.security.replace(credentials);
        self.expiry.set_for_nodes(secret);
        Ok(())
    }

    /// New clients see this certificate.
    pub(crate) fn show(&self, certificate: &OwnCertificate) -> Result<(), String> {
        self.tls.set(certificate.server().map_err(|e| format!("tls_cert_file and tls_key_file: {e}"))?);
        self.expiry.set_for_clients(certificate);
        Ok(())
    }
}

/// DNS names and IP addresses. With `host_aliases`, they can contain `*.DOMAIN`, but never [`ANY_HOST`].
fn hosts(config: &NodeConfig) -> Vec<String> {
    let bound = config.bind.for_redis().chain(config.bind.http).map(|addr| addr.ip());
    let mut hosts: Vec<String> = ["localhost", "127.0.0.1", "::1"].map(str::to_owned).into();
    hosts.extend(config.advertise_host.clone());
    hosts.extend(config.host_aliases.iter().filter(|alias| *alias != ANY_HOST).cloned());
    hosts.push(rustix::system::uname().nodename().to_string_lossy().into_owned());
    hosts.extend(bound.filter(|ip| !ip.is_unspecified()).map(|ip| ip.to_string()));
    hosts.retain(|host| !host.is_empty() && host.is_ascii());
    hosts.sort();
    hosts.dedup();
    hosts
}

/// Reads files again and again, and applies their content when it has changed. After an error, the old one stays.
pub(super) async fn follow_files<T: PartialEq + std::fmt::Debug + Send + 'static>(
    what: &'static str,
    read: impl Fn() -> Result<T, String> + Clone + Send + 'static,
    mut known: Option<T>,
    apply: impl Fn(&T) -> Result<(), String>,
    period: Duration,
) {
    let mut failure = None;
    let mut look = tokio::time::interval(period);
    look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        look.tick().await;
        // A file system that hangs must not block the node.
        let Ok(read) = tokio::task::spawn_blocking(read.clone()).await else { continue };
        let changed = read.and_then(|now| {
            if known.as_ref() == Some(&now) {
                return Ok(());
            }
            apply(&now)?;
            if known.is_some() {
                tracing::info!(?now, "{what} have changed");
            }
            known = Some(now);
            Ok(())
        });
        let error = changed.err();
        // Log an error only once.
        if let Some(error) = error.as_ref().filter(|error| failure.as_ref() != Some(*error)) {
            tracing::error!(%error, "a change of {what} is refused, and the previous ones stay in use");
        }
        failure = error;
    }
}
