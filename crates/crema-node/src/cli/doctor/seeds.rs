//! Connects to the seeds as the node would. It sends no gossip, so the cluster gets no new member.

use super::check::Check;
use crate::node::config::NodeConfig;
use crema_core::NodeId;
use crema_gossip::secure::{ChannelError, OpeningError, Security, Versions, read_opening, write_opening};
use crema_gossip::{SeedAddr, resolve_srv};
use serde::Deserialize;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::{TcpStream, lookup_host};

const TIMEOUT: Duration = Duration::from_secs(3);
/// Most addresses of one seed.
const MAX_ADDRESSES: usize = 8;
/// The opening is that of `crema-gossip/src/transport.rs`. A test sends it to a real node.
const VERSIONS: Versions = Versions { lowest: 1, highest: 1 };

#[derive(Deserialize)]
enum Answer {
    Welcome,
    Refused(String),
}

pub(super) async fn in_time<T, E: From<io::Error>>(work: impl Future<Output = Result<T, E>>) -> Result<T, E> {
    tokio::time::timeout(TIMEOUT, work).await.unwrap_or_else(|_| Err(io::Error::from(io::ErrorKind::TimedOut).into()))
}

pub(super) async fn advertised(host: Option<&str>) -> Option<Check> {
    let host = host?;
    let error = in_time(lookup_host((host, 0))).await.err()?;
    let what = format!("advertise_host {host} cannot be resolved: {error}.");
    Some(Check::failed("address", what, "Set it to the name or IP address at which other nodes reach this machine."))
}

pub(super) async fn checks(node: &NodeConfig, security: &Security) -> Vec<Check> {
    let others = node.seeds.iter().filter(|seed| Some(*seed) != node.bind.gossip.map(SeedAddr::Ip).as_ref());
    let lookups: Vec<_> = others.map(|seed| (seed, tokio::spawn(in_time(resolve(seed.clone()))))).collect();
    if lookups.is_empty() {
        return vec![Check::skipped("seeds", "The settings name no other node.")];
    }
    let (mut checks, mut greetings) = (Vec::new(), Vec::new());
    for (seed, lookup) in lookups {
        match lookup.await.unwrap_or_else(|e| Err(e.into())) {
            Ok(addrs) => greetings.extend(addrs.into_iter().take(MAX_ADDRESSES).map(|addr| {
                let name = if addr == *seed { seed.to_string() } else { format!("{seed} ({addr})") };
                (name, tokio::spawn(in_time(greet(addr, node.cluster.clone(), node.node_id, security.clone()))))
            })),
            Err(error) => {
                let what = format!("{seed} cannot be resolved: {error}.");
                checks.push(Check::warning("seeds", what, "Correct the name in seeds, or its DNS record."));
            }
        }
    }
    let mut accepted = false;
    for (name, greeting) in greetings {
        checks.push(match greeting.await.unwrap_or_else(|e| Err(ChannelError::Io(e.into()))) {
            Ok(()) => {
                accepted = true;
                let key = if security.is_on() { " and the key" } else { "" };
                Check::ok("seeds", format!("{name} accepts the cluster name{key} of this node."))
            }
            Err(ChannelError::Untrusted(why)) => {
                let action = "Check that this is the gossip_addr of a node of your cluster.";
                Check::failed("seeds", format!("{name} refuses this node: {why}."), action)
            }
            Err(error) => {
                let action = "Check that its node runs, that this is its gossip_addr, and that no firewall blocks it.";
                Check::warning("seeds", format!("{name} does not answer: {error}."), action)
            }
        });
    }
    // One of the initial members starts first, but a node that joins needs a seed.
    let stranded = !accepted && !node.initial_members.contains(&node.node_id);
    checks.into_iter().map(|check| check.failed_if(stranded)).collect()
}

async fn resolve(seed: SeedAddr) -> io::Result<Vec<SeedAddr>> {
    match seed {
        SeedAddr::Srv(name) => resolve_srv(&name).await.map_err(io::Error::other),
        other => Ok(lookup_host(other.to_string()).await?.map(SeedAddr::Ip).collect()),
    }
}

async fn greet(seed: SeedAddr, cluster: String, node: NodeId, security: Security) -> Result<(), ChannelError> {
    let tcp = TcpStream::connect(seed.to_string()).await?;
    // With the node's real port, the seed could take this connection for that of the running node.
    let hello = (cluster, node, SocketAddr::new(tcp.local_addr()?.ip(), 0));
    let mut stream = security.connect(tcp, None).await?;
    write_opening(&mut stream, VERSIONS, &postcard::to_stdvec(&hello).map_err(io::Error::other)?).await?;
    let refusal = match read_opening(&mut stream).await {
        Ok((_, body)) => match postcard::from_bytes(&body) {
            Ok(Answer::Welcome) => return Ok(()),
            Ok(Answer::Refused(why)) => why,
            Err(_) => "this port is not for gossip".to_owned(),
        },
        Err(OpeningError::Io(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
            return Err(io::Error::other("it closes the connection").into());
        }
        Err(OpeningError::Io(error)) => return Err(error.into()),
        Err(other) => other.to_string(),
    };
    Err(ChannelError::Untrusted(refusal))
}
