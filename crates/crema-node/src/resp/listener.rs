//! Where Redis clients connect: a TCP port, a unix socket, or through HTTP.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net as unix;
use std::path::{Path, PathBuf};
use tokio::net::{TcpListener, TcpStream, UnixListener};

/// Stands for both ends of a unix socket, which have no address.
pub(super) const NO_ADDRESS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// For each client that comes through HTTP: one end of a pair of sockets, and the client's address.
pub(crate) type Arrivals = tokio::sync::mpsc::Receiver<(unix::UnixStream, std::net::IpAddr)>;

#[derive(Debug)]
pub(crate) enum Listener {
    Tcp(TcpListener),
    Unix { listener: UnixListener, _file: SocketFile },
    Tunnels(Arrivals),
}

pub(super) struct Accepted {
    /// Reads, writes and shutdowns are the same system calls for a unix socket.
    pub stream: TcpStream,
    pub peer: SocketAddr,
    pub local: SocketAddr,
    pub is_tcp: bool,
}

impl From<TcpListener> for Listener {
    fn from(listener: TcpListener) -> Listener {
        Listener::Tcp(listener)
    }
}

impl Listener {
    /// Registers the socket with the present runtime.
    pub(crate) fn of_unix((listener, file): (unix::UnixListener, SocketFile)) -> io::Result<Listener> {
        Ok(Listener::Unix { listener: UnixListener::from_std(listener)?, _file: file })
    }

    /// Cancel-safe.
    pub(super) async fn accept(&mut self) -> io::Result<Accepted> {
        match self {
            Listener::Tcp(listener) => {
                let (stream, peer) = listener.accept().await?;
                // The client has already gone.
                let local = stream.local_addr().map_err(|_| io::ErrorKind::ConnectionAborted)?;
                Ok(Accepted { stream, peer, local, is_tcp: true })
            }
            Listener::Unix { listener, .. } => {
                let stream = TcpStream::from_std(OwnedFd::from(listener.accept().await?.0.into_std()?).into())?;
                Ok(Accepted { stream, peer: NO_ADDRESS, local: NO_ADDRESS, is_tcp: false })
            }
            Listener::Tunnels(arrivals) => {
                let Some((stream, ip)) = arrivals.recv().await else { return std::future::pending().await };
                let stream = TcpStream::from_std(OwnedFd::from(stream).into())?;
                Ok(Accepted { stream, peer: SocketAddr::new(ip, 0), local: NO_ADDRESS, is_tcp: false })
            }
        }
    }
}

/// Dropping it removes the file.
#[derive(Debug)]
pub(crate) struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        // The next start removes it otherwise.
        let _ = std::fs::remove_file(&self.0);
    }
}

/// Replaces a socket on which no process listens, but no other file.
pub(crate) fn bind_unix(path: &Path, mode: u32) -> io::Result<(unix::UnixListener, SocketFile)> {
    if let Ok(file) = std::fs::symlink_metadata(path) {
        match unix::UnixStream::connect(path) {
            _ if !file.file_type().is_socket() => {
                return Err(io::Error::new(io::ErrorKind::InvalidInput, "a file has this name: choose another one"));
            }
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => std::fs::remove_file(path)?,
            Err(error) => return Err(error),
            Ok(_) => return Err(io::Error::new(io::ErrorKind::AddrInUse, "another process listens there")),
        }
    }
    let (listener, file) = (unix::UnixListener::bind(path)?, SocketFile(path.to_owned()));
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))?;
    listener.set_nonblocking(true)?;
    Ok((listener, file))
}
