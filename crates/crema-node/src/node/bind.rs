//! Binds the node's listeners and determines their advertised addresses.

use crate::node::{NodeConfig, StartError};
use crate::resp::listener::{SocketFile, bind_unix};
use rustix::io::Errno;
use std::io;
use std::net::SocketAddr;
use std::os::unix::net::UnixListener;
use std::time::Duration;
use tokio::net::{TcpListener, TcpSocket};

pub(crate) const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) const BACKLOG: u32 = 1024;

const NOT_PERMITTED: &str = "this process has no permission; ports below 1024 need privileges";
const NOT_SUPPORTED: &str = "this machine cannot listen on such an address; choose another one";

pub(crate) struct Bound {
    pub(super) key: &'static str,
    pub(super) listener: TcpListener,
    pub(super) addr: SocketAddr,
}

pub(crate) fn bind(key: &'static str, addr: SocketAddr) -> Result<Bound, StartError> {
    let try_bind = || {
        let listener = bound_socket(addr)?.listen(BACKLOG)?;
        let addr = listener.local_addr()?;
        Ok(Bound { key, listener, addr })
    };
    try_bind().map_err(|e: io::Error| StartError::Bind { key, addr, reason: reason(&e) })
}

pub(super) fn unix_socket(config: &NodeConfig) -> Result<Option<(UnixListener, SocketFile)>, StartError> {
    let Some(path) = &config.unix_socket else { return Ok(None) };
    bind_unix(path, config.unix_socket_permissions().map_err(StartError::Invalid)?).map(Some).map_err(|error| {
        let text = format!("unix_socket {} cannot be created: {error}", path.display());
        if error.kind() == io::ErrorKind::AddrInUse { StartError::Failed(text) } else { StartError::Invalid(text) }
    })
}

fn bound_socket(addr: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if addr.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    // A restarted node must be able to bind while old connections are in TIME_WAIT.
    socket.set_reuseaddr(true)?;
    socket.bind(addr)?;
    Ok(socket)
}

/// Why `addr` cannot be bound now, if waiting may help. Does not listen, so no peer can connect.
pub(crate) fn obstacle(addr: SocketAddr) -> Option<String> {
    bound_socket(addr).err().map(|error| reason(&error)).filter(|reason| !is_wrong_setting(reason))
}

pub(crate) fn reason(error: &io::Error) -> String {
    match Errno::from_io_error(error) {
        Some(Errno::ADDRINUSE) => "the port is in use by another process".to_owned(),
        Some(Errno::ADDRNOTAVAIL) => "this machine does not have that address".to_owned(),
        Some(Errno::ACCESS | Errno::PERM) => NOT_PERMITTED.to_owned(),
        Some(Errno::INVAL | Errno::AFNOSUPPORT) => NOT_SUPPORTED.to_owned(),
        _ => error.to_string(),
    }
}

/// Whether every start would fail with this [`reason`]. [`StartError::Bind`] is public, and has only the text.
pub(crate) fn is_wrong_setting(reason: &str) -> bool {
    [NOT_PERMITTED, NOT_SUPPORTED].contains(&reason)
}

pub(crate) fn advertised(addr: SocketAddr, host: Option<&str>) -> String {
    match host {
        // Loopback addresses are only reachable on this machine.
        Some(host) if !crate::net::address::is_loopback(addr) => match host.parse::<std::net::IpAddr>() {
            Ok(ip) => SocketAddr::new(ip, addr.port()).to_string(),
            Err(_) => format!("{host}:{}", addr.port()),
        },
        _ => addr.to_string(),
    }
}

/// Gossip messages carry only IP addresses. DNS may know the name later, so an error is no wrong setting.
pub(crate) async fn advertised_ip(addr: SocketAddr, host: Option<&str>) -> Result<SocketAddr, StartError> {
    let address = advertised(addr, host);
    if let Ok(addr) = address.parse() {
        return Ok(addr);
    }
    let fail = |why: String| StartError::Failed(format!("advertise_host: {address} cannot be resolved: {why}"));
    let found = tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host(&address)).await;
    let found = found.map_err(|_| fail("timed out".to_owned()))?.map_err(|e| fail(e.to_string()))?;
    let same_family = found.into_iter().find(|a| a.is_ipv4() == addr.is_ipv4());
    same_family.ok_or_else(|| fail(format!("it has no address of the family of {addr}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_that_no_later_start_can_cure_are_wrong_settings() {
        let errors = [Errno::ADDRINUSE, Errno::ADDRNOTAVAIL, Errno::MFILE, Errno::ACCESS, Errno::AFNOSUPPORT];
        assert_eq!(errors.map(|e| is_wrong_setting(&reason(&e.into()))), [false, false, false, true, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_name_that_cannot_be_resolved_is_no_wrong_setting() {
        // The resolver refuses such a long label without asking a server.
        let error = advertised_ip("0.0.0.0:8001".parse().unwrap(), Some(&"a".repeat(100))).await.unwrap_err();
        assert!(matches!(&error, StartError::Failed(why) if why.contains("cannot be resolved")), "{error:?}");
    }
}
