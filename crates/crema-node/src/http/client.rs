//! A small HTTP client for the admin API.

use crate::net::credentials::Secret;
use rustls::pki_types::ServerName;
use rustls::{AlertDescription, CertificateError, ClientConnection, StreamOwned};
use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) const HTTP_TIMEOUT: Duration = Duration::from_secs(10);

/// With several addresses, a node must answer `/livez` in this time.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug)]
pub(crate) struct AdminEndpoint {
    /// One or more addresses, separated by commas.
    pub(crate) addr: String,
    /// Index of the address that answered last. The next request starts there.
    pub(crate) answered: Arc<AtomicUsize>,
    pub(crate) password: Option<Secret>,
    /// For https.
    pub(crate) tls: Option<Arc<rustls::ClientConfig>>,
}

impl AdminEndpoint {
    pub(crate) fn open(addr: impl Into<String>) -> AdminEndpoint {
        AdminEndpoint { addr: addr.into(), answered: Arc::default(), password: None, tls: None }
    }

    /// The address that answered last.
    pub(crate) fn current(&self) -> &str {
        self.addr.split(',').nth(self.answered.load(Ordering::Relaxed)).unwrap_or(&self.addr)
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum HttpError {
    #[error("{0}")]
    Usage(String),
    #[error("{0}")]
    Failed(String),
}

pub(crate) fn is_host_and_port(addr: &str) -> bool {
    addr.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
        && !addr.bytes().any(|b| b.is_ascii_control() || b" /,".contains(&b))
}

pub(crate) fn http_get(endpoint: &AdminEndpoint, path: &str, most_bytes: usize) -> Result<(u16, String), HttpError> {
    http_request(endpoint, path, None, most_bytes, HTTP_TIMEOUT)
}

/// Sends a GET, or a POST with a JSON `body`, to the first address that answers. A POST is sent at most once.
pub(crate) fn http_request(
    endpoint: &AdminEndpoint,
    path: &str,
    body: Option<&str>,
    most_bytes: usize,
    timeout: Duration,
) -> Result<(u16, String), HttpError> {
    let addrs: Vec<&str> = endpoint.addr.split(',').collect();
    if let Some(addr) = addrs.iter().find(|addr| !is_host_and_port(addr)) {
        return Err(HttpError::Usage(format!("{addr:?} is not a valid address: use HOST:PORT")));
    }
    if let [addr] = addrs[..] {
        return request_to(endpoint, addr, path, body, most_bytes, timeout);
    }
    let mut failures = Vec::new();
    let first = endpoint.answered.load(Ordering::Relaxed);
    for (index, addr) in addrs.iter().enumerate().cycle().skip(first).take(addrs.len()) {
        // A paused process accepts connections, too. Only an answer shows that the node runs.
        let probe = request_to(endpoint, addr, "/livez", None, most_bytes, PROBE_TIMEOUT);
        let posts = probe.is_ok() && body.is_some();
        match probe.and_then(|_| request_to(endpoint, addr, path, body, most_bytes, timeout)) {
            Err(HttpError::Failed(why)) if posts => {
                return Err(HttpError::Failed(format!(
                    "{why}. Check whether the change was made before you repeat it"
                )));
            }
            Err(HttpError::Failed(why)) => failures.push(why),
            result => {
                endpoint.answered.store(index, Ordering::Relaxed);
                return result;
            }
        }
    }
    Err(HttpError::Failed(format!("no node answers: {}", failures.join("; "))))
}

/// HTTP/1.0 responses are not chunked and end with the connection.
fn request_to(
    endpoint: &AdminEndpoint,
    addr: &str,
    path: &str,
    body: Option<&str>,
    most_bytes: usize,
    timeout: Duration,
) -> Result<(u16, String), HttpError> {
    let failed = |what: &str, e: &dyn std::fmt::Display| HttpError::Failed(format!("{what} {addr}: {e}"));
    let targets: Vec<_> = addr.to_socket_addrs().map_err(|e| failed("cannot resolve", &e))?.take(8).collect();
    let mut stream = Err(std::io::Error::other("the name has no address"));
    for target in targets {
        stream = TcpStream::connect_timeout(&target, CONNECT_TIMEOUT);
        if stream.is_ok() {
            break;
        }
    }
    let tcp = stream.map_err(|e| failed("cannot connect to", &e))?;
    let mut stream: Box<dyn ReadWrite> = Box::new(Timed { tcp, deadline: Instant::now() + timeout });
    if let Some(config) = &endpoint.tls {
        let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host).trim_matches(['[', ']']);
        let name = ServerName::try_from(host.to_owned());
        let name = name.map_err(|e| HttpError::Usage(format!("{host:?} cannot be used with https://: {e}")))?;
        let session = ClientConnection::new(config.clone(), name).map_err(|e| failed("cannot use TLS with", &e))?;
        stream = Box::new(StreamOwned::new(session, stream));
    }
    let password = endpoint.password.as_ref().map(Secret::expose);
    if password.is_some_and(|p| !p.bytes().all(|b| b.is_ascii_graphic())) {
        return Err(HttpError::Usage(
            "the password has characters that HTTP does not allow: use printable ASCII without spaces".to_owned(),
        ));
    }
    let bearer = password.map_or_else(String::new, |p| format!("Authorization: Bearer {p}\r\n"));
    let head = format!("Host: {addr}\r\nAccept: application/json\r\nConnection: close\r\n{bearer}");
    let request = match body {
        None => format!("GET {path} HTTP/1.0\r\n{head}\r\n"),
        Some(body) => {
            let length = body.len();
            format!(
                "POST {path} HTTP/1.0\r\n{head}Content-Type: application/json\r\nContent-Length: {length}\r\n\r\n{body}"
            )
        }
    };
    let sent = stream.write_all(request.as_bytes()).and_then(|()| stream.flush());
    sent.map_err(|e| failed("cannot send the request to", &explain(e)))?;

    let mut response = Vec::new();
    let mut chunk = [0; 16 * 1024];
    loop {
        match stream.read(&mut chunk) {
            Ok(0) => break,
            Ok(n) => response.extend_from_slice(&chunk[..n]),
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(failed("no complete response from", &explain(e))),
        }
        if response.len() > most_bytes {
            return Err(failed("cannot read the response from", &"it is too long"));
        }
    }
    parse_response(&response).ok_or_else(|| failed("no complete HTTP response from", &"is this a node's HTTP address?"))
}

trait ReadWrite: Read + Write {}

impl<T: Read + Write> ReadWrite for T {}

/// The timeout of a socket applies to each call, so each call gets the remaining time.
struct Timed {
    tcp: TcpStream,
    deadline: Instant,
}

impl Timed {
    fn left(&self) -> io::Result<Option<Duration>> {
        match self.deadline.saturating_duration_since(Instant::now()) {
            Duration::ZERO => Err(io::Error::new(io::ErrorKind::TimedOut, "timed out")),
            left => Ok(Some(left)),
        }
    }
}

impl Read for Timed {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.tcp.set_read_timeout(self.left()?)?;
        self.tcp.read(buf)
    }
}

impl Write for Timed {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.tcp.set_write_timeout(self.left()?)?;
        self.tcp.write(buf)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn explain(error: io::Error) -> String {
    use rustls::Error::{AlertReceived, InvalidCertificate, InvalidMessage};
    let Some(tls) = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) else {
        // The timeout of a socket.
        return if error.kind() == io::ErrorKind::WouldBlock { "timed out".to_owned() } else { error.to_string() };
    };
    match tls {
        InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
            "its certificate is not from an authority in --ca-file: `crema ca` prints the authority of the cluster key"
                .to_owned()
        }
        InvalidCertificate(why) => format!("its certificate is not valid: {why}"),
        AlertReceived(AlertDescription::HandshakeFailure) | InvalidMessage(_) => {
            "it does not offer TLS: use HOST:PORT without https://, or give the node cluster keys or a certificate"
                .to_owned()
        }
        other => other.to_string(),
    }
}

/// `None` if the response is incomplete or not HTTP.
pub(crate) fn parse_response(response: &[u8]) -> Option<(u16, String)> {
    let split = response.windows(4).position(|w| w == b"\r\n\r\n")?;
    let head = std::str::from_utf8(&response[..split]).ok()?;
    let body = &response[split + 4..];
    let mut lines = head.split("\r\n");
    let mut status_line = lines.next()?.split(' ');
    if !status_line.next()?.starts_with("HTTP/1.") {
        return None;
    }
    let code = status_line.next()?.parse().ok()?;
    for line in lines {
        let (name, value) = line.split_once(':')?;
        if name.eq_ignore_ascii_case("content-length") && value.trim().parse::<usize>().ok()? > body.len() {
            return None;
        }
    }
    Some((code, String::from_utf8_lossy(body).into_owned()))
}
