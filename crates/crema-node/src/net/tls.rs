//! TLS for Redis and HTTP clients.
//!
//! The ports for plain connections also accept TLS. A TLS connection starts with a byte that neither protocol sends
//! first. So there are no extra ports, and the addresses in `CLUSTER SLOTS` suit both kinds of clients.

use crema_gossip::secure::clients::ClientVerifier;
use rustls::ServerConfig;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

/// The type of the first TLS record.
pub(crate) const FIRST_BYTE: u8 = 0x16;
/// The alert `handshake_failure`. Without it, clients would wait for an answer or report an unclear error.
pub(crate) const NO_TLS: &[u8] = &[21, 3, 3, 0, 2, 2, 40];

/// The file with this machine's list of public authorities.
pub(crate) fn system_authorities() -> Option<PathBuf> {
    let usual = ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem"];
    std::env::var_os("SSL_CERT_FILE")
        .map(PathBuf::from)
        .into_iter()
        .chain(usual.map(PathBuf::from))
        .find(|path| path.is_file())
}

/// Whether TLS clients need a certificate, if the node has authorities for them. As `tls-auth-clients` in Redis.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "cli", derive(clap::ValueEnum))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum TlsAuthClients {
    /// Each needs a valid one.
    #[default]
    #[cfg_attr(feature = "cli", value(aliases = ["true", "on", "1"]))]
    Yes,
    /// A client may have none, but not a wrong one.
    Optional,
    /// The node asks for none.
    #[cfg_attr(feature = "cli", value(aliases = ["false", "off", "0"]))]
    No,
}

#[derive(Debug, Default)]
struct Current {
    server: Option<Arc<ServerConfig>>,
    verifier: Option<ClientVerifier>,
}

/// What this node offers to clients. Clones share the certificate, which can change while the node runs.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClientTls {
    current: Arc<Mutex<Current>>,
    /// Plain connections are refused.
    pub(crate) required: bool,
}

impl ClientTls {
    pub(crate) fn new(required: bool) -> ClientTls {
        ClientTls { current: Arc::default(), required }
    }

    /// For new connections.
    pub(crate) fn set(&self, config: Arc<ServerConfig>) {
        let mut current = self.current();
        current.server = Some(current.verifier.as_ref().map(|verifier| verifier.guard(&config)).unwrap_or(config));
    }

    /// For new connections.
    pub(crate) fn set_verifier(&self, verifier: ClientVerifier) {
        let mut current = self.current();
        *current =
            Current { server: current.server.as_ref().map(|server| verifier.guard(server)), verifier: Some(verifier) };
    }

    fn current(&self) -> MutexGuard<'_, Current> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn config(&self) -> Option<Arc<ServerConfig>> {
        self.current().server.clone()
    }

    /// Returns whether the connection uses TLS. The caller sets the time limit. For connections that need not be fast.
    pub(crate) async fn accept(&self, tcp: TcpStream) -> io::Result<(Box<dyn Stream>, bool)> {
        let mut first = [0];
        if tcp.peek(&mut first).await? == 0 || first[0] != FIRST_BYTE {
            return Ok((Box::new(tcp), false));
        }
        let Some(config) = self.config() else {
            let _ = tcp.try_write(NO_TLS);
            return Err(io::Error::other("this node has no certificate for TLS"));
        };
        Ok((Box::new(tokio_rustls::TlsAcceptor::from(config).accept(tcp).await?), true))
    }
}

pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

#[cfg(test)]
pub(crate) mod testing {
    use super::*;
    use crema_gossip::secure::clients::{authorities_pem, client, server_from_keys};
    use crema_gossip::{ClusterKey, KeyRing};
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject;
    use rustls::{ClientConfig, RootCertStore, SupportedProtocolVersion};

    fn ring(key: u8) -> KeyRing {
        KeyRing::new(ClusterKey::new(std::array::from_fn(|i| key + i as u8)))
    }

    /// A server at 127.0.0.1 with a certificate from this key.
    pub(crate) fn server(key: u8, required: bool) -> ClientTls {
        let server = ClientTls::new(required);
        server.set(server_from_keys("test", vec!["127.0.0.1".to_owned()], &ring(key)).unwrap());
        server
    }

    pub(crate) fn trusting(key: u8) -> Arc<ClientConfig> {
        client(authorities_pem("test", &ring(key)).unwrap().as_bytes()).unwrap()
    }

    pub(crate) fn trusting_with(key: u8, version: &'static SupportedProtocolVersion) -> Arc<ClientConfig> {
        let mut roots = RootCertStore::empty();
        let authority = authorities_pem("test", &ring(key)).unwrap();
        roots.add(CertificateDer::from_pem_slice(authority.as_bytes()).unwrap()).unwrap();
        let config = ClientConfig::builder_with_provider(crema_gossip::secure::provider());
        let config = config.with_protocol_versions(&[version]).unwrap();
        Arc::new(config.with_root_certificates(roots).with_no_client_auth())
    }
}
