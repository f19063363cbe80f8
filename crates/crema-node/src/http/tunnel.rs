//! `POST /v1/redis` turns an HTTP connection into a Redis connection. So `crema import` needs only one address.
//!
//! ```text
//!   client <--HTTP connection--> relay <--pair of sockets--> an ordinary Redis connection, which still needs AUTH
//! ```

use super::auth::Caller;
use super::{reason_503, refuse};
use crate::resp::listener::Arrivals;
use axum::Extension;
use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use std::io;
use std::net::IpAddr;
use std::os::unix::net as unix;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;

pub(crate) const PATH: &str = "/v1/redis";
/// The value of the header `Upgrade`.
pub(crate) const PROTOCOL: &str = "resp";
/// Each needs two descriptors more than a Redis client.
const MAX_TUNNELS: usize = 16;
/// A client whose machine has vanished must not keep its place. A long command ends before this.
const MAX_SILENCE: Duration = Duration::from_secs(600);
const BUFFER_BYTES: usize = 64 * 1024;

/// Only a node that serves Redis clients has this.
#[derive(Clone, Debug)]
pub(crate) struct Tunnels {
    to_server: mpsc::Sender<(unix::UnixStream, IpAddr)>,
    places: Arc<Semaphore>,
}

impl Tunnels {
    pub(crate) fn new() -> (Tunnels, Arrivals) {
        let (to_server, arrivals) = mpsc::channel(MAX_TUNNELS);
        (Tunnels { to_server, places: Arc::new(Semaphore::new(MAX_TUNNELS)) }, arrivals)
    }

    fn connect(&self, ip: IpAddr) -> io::Result<UnixStream> {
        let (near, far) = UnixStream::pair()?;
        self.to_server.try_send((far.into_std()?, ip)).map_err(|_| io::Error::other("the node is stopping"))?;
        Ok(near)
    }
}

pub(super) async fn open(
    tunnels: Option<Extension<Tunnels>>,
    Extension(caller): Extension<Caller>,
    mut request: Request,
) -> Response {
    let upgrade = [(header::UPGRADE, PROTOCOL), (header::CONNECTION, "upgrade")];
    if request.headers().get(header::UPGRADE).is_none_or(|wanted| wanted != PROTOCOL) {
        let reason = format!("this path needs the header `Upgrade: {PROTOCOL}`. A proxy in between must pass it on");
        return (upgrade, refuse(StatusCode::UPGRADE_REQUIRED, reason)).into_response();
    }
    let Some(Extension(tunnels)) = tunnels else {
        return refuse(StatusCode::CONFLICT, "this node serves no Redis clients: use one with redis_addr".to_owned());
    };
    let Ok(place) = tunnels.places.clone().try_acquire_owned() else {
        return reason_503(format!("{MAX_TUNNELS} such connections are open: retry later"));
    };
    let server = match tunnels.connect(caller.ip) {
        Ok(server) => server,
        Err(error) => return reason_503(format!("cannot open a Redis connection: {error}")),
    };
    let client = hyper::upgrade::on(&mut request);
    tokio::spawn(async move {
        if let Ok(client) = client.await {
            let ((from_client, to_client), (from_server, to_server)) =
                (tokio::io::split(hyper_util::rt::TokioIo::new(client)), server.into_split());
            let commands = async {
                // The server still answers what it has got, and then closes its side.
                let _ = relay(from_client, to_server).await;
                std::future::pending().await
            };
            tokio::select! {
                () = commands => {}
                _ = relay(from_server, to_client) => {}
            }
        }
        drop(place);
    });
    (StatusCode::SWITCHING_PROTOCOLS, upgrade).into_response()
}

async fn relay(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let len = timeout(MAX_SILENCE, from.read(&mut buffer)).await??;
        if len == 0 {
            return timeout(MAX_SILENCE, to.shutdown()).await?;
        }
        timeout(MAX_SILENCE, to.write_all(&buffer[..len])).await??;
        timeout(MAX_SILENCE, to.flush()).await??;
    }
}
