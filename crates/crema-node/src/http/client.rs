//! A small HTTP/1.1 client for the admin API and for traces. Each request has its own connection.

use crate::net::credentials::Secret;
use crate::net::tls::Stream;
use axum::body::Body;
use hyper::{Method, Request, header};
use rustls::pki_types::ServerName;
use rustls::{AlertDescription, CertificateError};
use std::error::Error;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::net::TcpStream;

pub(crate) const HTTP_TIMEOUT: Duration = Duration::from_secs(10);

/// Most addresses of one name that are tried.
const MAX_TARGETS: usize = 8;

/// With several addresses, a node must answer `/livez` in this time.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug)]
pub(crate) struct AdminEndpoint {
    /// One or more addresses, separated by commas.
    pub(crate) addr: String,
    /// Index of the address that answered last. The next request starts there.
    pub(crate) answered: Arc<AtomicUsize>,
    /// `None` for the user `default`.
    pub(crate) user: Option<String>,
    pub(crate) password: Option<Secret>,
    /// For https.
    pub(crate) tls: Option<Arc<rustls::ClientConfig>>,
}

impl AdminEndpoint {
    /// The next request begins with the next address.
    pub(crate) fn use_next(&self) {
        self.answered
            .store((self.answered.load(Ordering::Relaxed) + 1) % self.addr.split(',').count(), Ordering::Relaxed);
    }

    pub(crate) fn open(addr: impl Into<String>) -> AdminEndpoint {
        AdminEndpoint { addr: addr.into(), answered: Arc::default(), user: None, password: None, tls: None }
    }

    /// The value of this header.
    pub(crate) fn authorization(&self) -> Option<String> {
        match (&self.user, self.password.as_ref().map(Secret::typed)) {
            (None, None) => None,
            // Earlier releases know only this form.
            (None, Some(password)) if password.bytes().all(|b| b == b' ' || b.is_ascii_graphic()) => {
                Some(format!("Bearer {password}"))
            }
            (user, password) => {
                let both = format!("{}:{}", user.as_deref().unwrap_or("default"), password.unwrap_or_default());
                Some(format!("Basic {}", base64::Engine::encode(&base64::engine::general_purpose::STANDARD, both)))
            }
        }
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
        return block_on(send(endpoint, addr, path, body, most_bytes, timeout));
    }
    let mut failures = Vec::new();
    let first = endpoint.answered.load(Ordering::Relaxed);
    for (index, addr) in addrs.iter().enumerate().cycle().skip(first).take(addrs.len()) {
        // A paused process accepts connections, too. Only an answer shows that the node runs.
        let probe = block_on(send(endpoint, addr, "/livez", None, most_bytes, PROBE_TIMEOUT));
        let posts = probe.is_ok() && body.is_some();
        match probe.and_then(|_| block_on(send(endpoint, addr, path, body, most_bytes, timeout))) {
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

/// The caller's thread may belong to a runtime, so the request gets a thread of its own.
fn block_on<T: Send>(request: impl Future<Output = Result<T, HttpError>> + Send) -> Result<T, HttpError> {
    let cannot_start = |e| HttpError::Failed(format!("cannot start a request: {e}"));
    let run = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(cannot_start)?;
        // A stall must not end the request of a test.
        #[cfg(test)]
        runtime.block_on(async {
            tokio::time::pause();
            crate::testing::pace_clock();
        });
        runtime.block_on(request)
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, run).map_err(cannot_start)?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Sends one request to `addr`, and returns status and body. `timeout` starts when the connection is open.
pub(crate) async fn send(
    endpoint: &AdminEndpoint,
    addr: &str,
    path: &str,
    body: Option<&str>,
    most_bytes: usize,
    timeout: Duration,
) -> Result<(u16, String), HttpError> {
    let tcp = connect(addr).await?;
    let request = request(endpoint, addr, path, body)?;
    let response = async {
        let stream = secure(endpoint, addr, tcp).await?;
        exchange(stream, request, most_bytes).await.map_err(|e| failed("no complete HTTP response from", addr, e))
    };
    let late = |_| Err(failed("no complete response from", addr, "timed out"));
    tokio::time::timeout(timeout, response).await.unwrap_or_else(late)
}

fn failed(what: &str, addr: &str, why: impl std::fmt::Display) -> HttpError {
    HttpError::Failed(format!("{what} {addr}: {why}"))
}

async fn connect(addr: &str) -> Result<TcpStream, HttpError> {
    let targets = tokio::net::lookup_host(addr).await.map_err(|e| failed("cannot resolve", addr, e))?;
    let mut why = "the name has no address".to_owned();
    for target in targets.take(MAX_TARGETS) {
        why = match tokio::time::timeout(crate::net::CONNECT_TIMEOUT, TcpStream::connect(target)).await {
            Ok(Ok(tcp)) => return Ok(tcp),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "connection timed out".to_owned(),
        };
    }
    Err(failed("cannot connect to", addr, why))
}

async fn secure(endpoint: &AdminEndpoint, addr: &str, tcp: TcpStream) -> Result<Box<dyn Stream>, HttpError> {
    let Some(config) = &endpoint.tls else { return Ok(Box::new(tcp)) };
    let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host).trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned());
    let name = name.map_err(|e| HttpError::Usage(format!("{host:?} cannot be used with https://: {e}")))?;
    let stream = tokio_rustls::TlsConnector::from(config.clone()).connect(name, tcp).await;
    Ok(Box::new(stream.map_err(|e| failed("cannot use TLS with", addr, explain(&e)))?))
}

fn request(endpoint: &AdminEndpoint, addr: &str, path: &str, body: Option<&str>) -> Result<Request<String>, HttpError> {
    let mut request = Request::get(path)
        .header(header::HOST, addr)
        .header(header::ACCEPT, "application/json")
        .header(header::CONNECTION, "close");
    if let Some(login) = endpoint.authorization() {
        request = request.header(header::AUTHORIZATION, login);
    }
    if body.is_some() {
        request = request.method(Method::POST).header(header::CONTENT_TYPE, "application/json");
    }
    let request = request.body(body.unwrap_or_default().to_owned());
    request.map_err(|e| HttpError::Usage(format!("{addr:?} and {path:?} are not valid in HTTP: {e}")))
}

async fn exchange(
    stream: Box<dyn Stream>,
    request: Request<String>,
    most_bytes: usize,
) -> Result<(u16, String), String> {
    let mut client = hyper::client::conn::http1::Builder::new();
    let handshake = client.title_case_headers(true).handshake(hyper_util::rt::TokioIo::new(stream));
    let (mut sender, connection) = handshake.await.map_err(|e| cause(&e))?;
    let response = async {
        let response = sender.send_request(request).await.map_err(|e| match e.is_parse() {
            true => "is this a node's HTTP address?".to_owned(),
            false => cause(&e),
        })?;
        let status = response.status().as_u16();
        let body = axum::body::to_bytes(Body::new(response.into_body()), most_bytes).await.map_err(|e| cause(&e))?;
        Ok((status, String::from_utf8_lossy(&body).into_owned()))
    };
    let transfer = async {
        // The response reports the errors of the connection.
        let _ = connection.await;
        std::future::pending().await
    };
    tokio::select! {
        response = response => response,
        never = transfer => never,
    }
}

/// The outer errors of hyper only name the step that has failed.
fn cause(error: &(dyn Error + 'static)) -> String {
    error.source().map_or_else(|| error.downcast_ref().map_or_else(|| error.to_string(), explain), cause)
}

fn explain(error: &io::Error) -> String {
    use rustls::Error::{AlertReceived, InvalidCertificate, InvalidMessage};
    let Some(tls) = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) else {
        return error.to_string();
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
        AlertReceived(
            AlertDescription::CertificateRequired | AlertDescription::UnknownCA | AlertDescription::BadCertificate,
        ) => "it demands a client certificate from its tls_ca_cert_file: pass one with --cert-file and --cert-key-file"
            .to_owned(),
        other => other.to_string(),
    }
}
