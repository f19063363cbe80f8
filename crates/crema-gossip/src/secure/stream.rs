//! Connections with or without TLS.

use super::credentials::{Credentials, Proof};
use crema_core::NodeId;
use rustls::{AlertDescription, CertificateError, InvalidMessage};
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

/// rustls reads at most 4 KiB at once, and each read would be a system call. A record has at most 16 KiB, and a head.
const READ_BUFFER_BYTES: usize = 17 * 1024;
const MISSING_TLS: &str = "the other side does not use TLS, so it has no cluster key or is not a node: give all nodes \
                           the same cluster key (cluster_key_file), or check the address";

/// Why there is no secure connection.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ChannelError {
    /// The connection failed.
    #[error("{0}")]
    Io(io::Error),
    /// The two sides do not trust each other.
    #[error("{0}")]
    Untrusted(String),
}

impl ChannelError {
    pub(crate) fn is_missing_tls(&self) -> bool {
        matches!(self, ChannelError::Untrusted(why) if why == MISSING_TLS)
    }
}

/// In TLS 1.3, only the first read shows that the other side has refused a certificate.
impl From<io::Error> for ChannelError {
    fn from(error: io::Error) -> ChannelError {
        use rustls::Error::{AlertReceived, InvalidCertificate};
        let Some(tls) = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) else {
            return ChannelError::Io(error);
        };
        ChannelError::Untrusted(match tls {
            rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => MISSING_TLS.to_owned(),
            InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
                "the other side has another cluster key, certificate authority or cluster name: give all nodes the \
                 same cluster_key_file (or cluster_ca_file) and the same cluster name"
                    .to_owned()
            }
            InvalidCertificate(CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }) => {
                "the other side has the certificate of another node".to_owned()
            }
            rustls::Error::NoCertificatesPresented => "the other side shows no certificate".to_owned(),
            InvalidCertificate(why) => format!("the other side's certificate is invalid: {why:?}"),
            AlertReceived(AlertDescription::UnknownCA | AlertDescription::DecryptError) => {
                "the other side does not trust this node: it has another cluster key or certificate authority"
                    .to_owned()
            }
            AlertReceived(why) => format!("the other side refuses this node's certificate: {why:?}"),
            other => format!("no TLS connection: {other}"),
        })
    }
}

/// The present credentials of a node. Clones share them.
#[derive(Clone, Debug)]
pub struct Security {
    now: Arc<watch::Sender<Option<Arc<Credentials>>>>,
}

impl Security {
    /// Without credentials, all connections are plain TCP.
    pub fn new(credentials: Option<Credentials>) -> Security {
        Security { now: Arc::new(watch::Sender::new(credentials.map(Arc::new))) }
    }

    /// Whether connections use TLS.
    pub fn is_on(&self) -> bool {
        self.now.borrow().is_some()
    }

    /// For new connections. Connections that rest on authorities which are no longer trusted end, see
    /// [`Security::revoked`].
    pub fn replace(&self, credentials: Credentials) {
        self.now.send_replace(Some(Arc::new(credentials)));
    }

    /// Secures a connection to `node`, or to any node of the cluster. The caller sets the time limit.
    pub async fn connect(&self, tcp: TcpStream, node: Option<NodeId>) -> Result<Stream, ChannelError> {
        let credentials = self.now.borrow().clone();
        let Some(credentials) = credentials else { return Ok(Stream::Plain(tcp)) };
        let connector = TlsConnector::from(credentials.dials.clone());
        let tls = connector.connect(credentials.name_of(node), BufReader::with_capacity(READ_BUFFER_BYTES, tcp));
        Stream::secure(tls.await?.into(), credentials)
    }

    /// Secures an accepted connection. The caller sets the time limit, and calls [`Stream::is_from`] when the other side
    /// has told its id.
    pub async fn accept(&self, tcp: TcpStream) -> Result<Stream, ChannelError> {
        let credentials = self.now.borrow().clone();
        let Some(credentials) = credentials else { return Ok(Stream::Plain(tcp)) };
        let acceptor = TlsAcceptor::from(credentials.accepts.clone());
        let tls = acceptor.accept(BufReader::with_capacity(READ_BUFFER_BYTES, tcp)).await;
        let stream = Stream::secure(tls?.into(), credentials)?;
        // The authority may have issued other certificates, too.
        if !stream.proofs().names(None) {
            return Err(ChannelError::Untrusted("the other side's certificate does not name this cluster".to_owned()));
        }
        Ok(stream)
    }

    /// Returns when an authority on which one of the connections rests is no longer trusted.
    pub async fn revoked(&self, proofs: &[Proofs]) {
        let mut now = self.now.subscribe();
        let revoked = |now: &Option<Arc<Credentials>>| {
            let mut proofs = proofs.iter().filter_map(|p| p.0.as_ref());
            now.as_ref().is_some_and(|now| proofs.any(|(proof, _)| !now.trusts(proof)))
        };
        if now.wait_for(revoked).await.is_err() {
            std::future::pending().await
        }
    }
}

/// What a connection rests on.
#[derive(Clone, Debug)]
pub struct Proofs(Option<(Proof, Arc<Credentials>)>);

impl Proofs {
    /// Whether the other side's certificate is that of `node`. Always true without TLS.
    pub fn is_from(&self, node: NodeId) -> bool {
        self.names(Some(node))
    }

    fn names(&self, node: Option<NodeId>) -> bool {
        let Some((proof, credentials)) = &self.0 else { return true };
        proof.peer.first().is_some_and(|certificate| credentials.names(certificate, node))
    }
}

/// A connection between two nodes.
#[derive(Debug)]
pub enum Stream {
    /// Without encryption.
    Plain(TcpStream),
    /// TLS 1.3. Both sides have shown certificates of this cluster.
    Tls(Box<Secure>),
}

/// The TLS session, and what it rests on.
#[derive(Debug)]
pub struct Secure {
    tls: TlsStream<BufReader<TcpStream>>,
    proofs: Proofs,
}

impl Stream {
    fn secure(tls: TlsStream<BufReader<TcpStream>>, credentials: Arc<Credentials>) -> Result<Stream, ChannelError> {
        let at = credentials.now().map_err(|e| ChannelError::Untrusted(e.to_string()))?;
        let peer = tls.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        let proof = Proof { own: credentials.chain.clone(), peer, at };
        Ok(Stream::Tls(Box::new(Secure { tls, proofs: Proofs(Some((proof, credentials))) })))
    }

    fn tcp(&self) -> &TcpStream {
        match self {
            Stream::Plain(tcp) => tcp,
            Stream::Tls(secure) => secure.tls.get_ref().0.get_ref(),
        }
    }

    /// The other side's address.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.tcp().peer_addr()
    }

    /// See [`Proofs::is_from`].
    pub fn is_from(&self, node: NodeId) -> bool {
        self.proofs().is_from(node)
    }

    /// What the connection rests on.
    pub fn proofs(&self) -> Proofs {
        match self {
            Stream::Plain(_) => Proofs(None),
            Stream::Tls(secure) => secure.proofs.clone(),
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Plain(tcp) => Pin::new(tcp).poll_read(cx, buf),
            Stream::Tls(secure) => Pin::new(&mut secure.tls).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Stream::Plain(tcp) => Pin::new(tcp).poll_write(cx, buf),
            Stream::Tls(secure) => Pin::new(&mut secure.tls).poll_write(cx, buf),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Stream::Plain(tcp) => Pin::new(tcp).poll_write_vectored(cx, bufs),
            Stream::Tls(secure) => Pin::new(&mut secure.tls).poll_write_vectored(cx, bufs),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Plain(tcp) => Pin::new(tcp).poll_flush(cx),
            Stream::Tls(secure) => Pin::new(&mut secure.tls).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Plain(tcp) => Pin::new(tcp).poll_shutdown(cx),
            Stream::Tls(secure) => Pin::new(&mut secure.tls).poll_shutdown(cx),
        }
    }
}
