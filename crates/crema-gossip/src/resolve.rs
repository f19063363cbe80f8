//! Resolves SRV records, which the system resolver does not support.
//!
//! Nothing is cached, so a change takes effect at the next lookup.

use crate::seed::{SeedAddr, SeedError, check_srv_name};
use domain::base::Rtype;
use domain::base::name::FlattenInto;
use domain::rdata::AllRecordData;
use domain::resolv::StubResolver;
use domain::resolv::stub::conf::{ResolvConf, ResolvOptions, ServerConf, Transport};
use std::cmp::Reverse;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

/// For the targets and the addresses of one name.
pub(crate) const MAX_SRV_ADDRS: usize = 64;
/// Includes the addresses of the targets.
pub(crate) const RESOLVE_LIMIT: Duration = Duration::from_secs(5);
/// For one query. Short enough for a second try.
const QUERY_LIMIT: Duration = Duration::from_secs(2);
const RESOLV_CONF: &str = "/etc/resolv.conf";

type Name = domain::base::Name<Vec<u8>>;
type Srv = domain::rdata::Srv<Name>;
pub(crate) type Record = AllRecordData<Vec<u8>, Name>;

/// Why a lookup failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ResolveError {
    /// Not a valid SRV name.
    #[error(transparent)]
    Name(#[from] SeedError),
    /// The system's DNS configuration is invalid.
    #[error("cannot use the system's DNS configuration; check /etc/resolv.conf: {0}")]
    System(String),
    /// No address was found.
    #[error("{name}: {reason}")]
    Lookup {
        /// The SRV name.
        name: String,
        /// The problem.
        reason: String,
    },
}

/// Resolves a name such as `_crema._tcp.cluster.local`, with or without `srv:`. Returns 1 to 64 addresses, best
/// priority first, within five seconds.
pub async fn resolve_srv(name: &str) -> Result<Vec<SeedAddr>, ResolveError> {
    let name = name.strip_prefix("srv:").unwrap_or(name);
    let addrs = lookup_srv(name, None).await?;
    Ok(addrs.into_iter().map(SeedAddr::from).collect())
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) name: String,
    pub(crate) addrs: Result<Vec<SocketAddr>, String>,
}

async fn lookup_srv(name: &str, server: Option<SocketAddr>) -> Result<Vec<SocketAddr>, ResolveError> {
    let (mut addrs, mut reason) = (Vec::new(), String::new());
    for target in lookup_targets(name, server).await? {
        match target.addrs {
            Ok(found_addrs) => addrs.extend(found_addrs),
            Err(error) => reason = error,
        }
    }
    addrs.truncate(MAX_SRV_ADDRS);
    if addrs.is_empty() { Err(ResolveError::Lookup { name: name.to_owned(), reason }) } else { Ok(addrs) }
}

/// Returns 1 to 64 targets, best priority first, within five seconds. Queries only `server`, if it is set.
pub(crate) async fn lookup_targets(name: &str, server: Option<SocketAddr>) -> Result<Vec<Target>, ResolveError> {
    check_srv_name(name).map_err(|reason| SeedError { seed: crate::keys::shorten(&format!("srv:{name}")), reason })?;
    let failed = |reason: String| ResolveError::Lookup { name: name.to_owned(), reason };
    let late = || format!("no answer within {} s", RESOLVE_LIMIT.as_secs());
    let deadline = Instant::now() + RESOLVE_LIMIT;
    let resolver = Arc::new(resolver(server)?);
    let records = timeout_at(deadline, query_srv(&resolver, name)).await.map_err(|_| failed(late()))?;
    let chosen = choose(records.map_err(failed)?);
    let mut targets: Vec<Target> = chosen
        .iter()
        .map(|srv| Target { name: format!("{}:{}", srv.target(), srv.port()), addrs: Err(late()) })
        .collect();
    let mut lookups = JoinSet::new();
    for (at, srv) in chosen.into_iter().enumerate() {
        let resolver = resolver.clone();
        lookups.spawn(async move {
            let ips = query_ips(&resolver, srv.target()).await;
            (at, ips.map(|ips| ips.into_iter().map(|ip| SocketAddr::new(ip, srv.port())).collect::<Vec<_>>()))
        });
    }
    // If a lookup panics, its target keeps the timeout error.
    while let Ok(Some(lookup)) = timeout_at(deadline, lookups.join_next()).await {
        if let Ok((at, addrs)) = lookup {
            targets[at].addrs = addrs.map(|mut addrs| {
                addrs.sort_unstable();
                addrs.dedup();
                addrs
            });
        }
    }
    if targets.is_empty() { Err(failed("the SRV record has no targets".to_owned())) } else { Ok(targets) }
}

/// Selects the same targets for any order of the answer.
fn choose(mut targets: Vec<Srv>) -> Vec<Srv> {
    // The root as a target means "no such service" (RFC 2782).
    targets.retain(|srv| !srv.target().is_root() && srv.port() != 0);
    targets.sort_by(|a, b| {
        let rank = |srv: &Srv| (srv.priority(), Reverse(srv.weight()));
        rank(a).cmp(&rank(b)).then_with(|| a.target().cmp(b.target())).then(a.port().cmp(&b.port()))
    });
    targets.truncate(MAX_SRV_ADDRS);
    targets
}

fn resolver(server: Option<SocketAddr>) -> Result<StubResolver, ResolveError> {
    let mut conf = ResolvConf::new();
    if let Some(addr) = server {
        conf.servers.push(ServerConf::new(addr, Transport::UdpTcp));
    } else {
        let text = std::fs::read_to_string(RESOLV_CONF).map_err(|error| ResolveError::System(error.to_string()))?;
        for line in text.lines() {
            // The system resolver ignores invalid lines, too.
            let _ = conf.parse(&mut line.split(['#', ';']).next().unwrap_or_default().as_bytes());
        }
    }
    conf.finalize();
    conf.options.timeout = conf.options.timeout.min(QUERY_LIMIT);
    Ok(StubResolver::from_conf(conf))
}

/// Tries the search domains of the system, too.
async fn query_srv(resolver: &StubResolver, name: &str) -> Result<Vec<Srv>, String> {
    let mut outcome = Err(format!("{name:?} is not a DNS name"));
    for name in search(name, resolver.options()) {
        outcome = query(resolver, &name, Rtype::SRV).await;
        if outcome.is_ok() {
            break;
        }
    }
    let srv = |record| if let Record::Srv(srv) = record { Some(srv) } else { None };
    outcome.map(|records| records.into_iter().filter_map(srv).collect())
}

/// The absolute names that a name can mean, in the order of the system resolver.
fn search(name: &str, options: &ResolvOptions) -> Vec<Name> {
    let mut names = Vec::new();
    if !name.ends_with('.') {
        let suffixes = options.search.as_slice().iter().filter(|suffix| !suffix.is_root());
        names.extend(suffixes.map(|suffix| format!("{name}.{suffix}")));
    }
    let first = name.ends_with('.') || name.matches('.').count() >= options.ndots;
    names.insert(if first { 0 } else { names.len() }, name.to_owned());
    // With a suffix, a name can be too long.
    names.iter().filter_map(|name| name.parse().ok()).collect()
}

/// Returns at least one address.
async fn query_ips(resolver: &StubResolver, name: &Name) -> Result<Vec<IpAddr>, String> {
    let (v4, v6) = tokio::join!(query(resolver, name, Rtype::A), query(resolver, name, Rtype::AAAA));
    let records = match (v4, v6) {
        (Ok(v4), Ok(v6)) => [v4, v6].concat(),
        (v4, v6) => v4.or(v6)?,
    };
    let ip = |record| match record {
        Record::A(a) => Some(a.addr().into()),
        Record::Aaaa(aaaa) => Some(aaaa.addr().into()),
        _ => None,
    };
    Ok(records.into_iter().filter_map(ip).collect())
}

/// Returns at least one record.
async fn query(resolver: &StubResolver, name: &Name, rtype: Rtype) -> Result<Vec<Record>, String> {
    let mut answer = resolver.query((name, rtype)).await;
    if answer.is_err() {
        // The network can lose a query or its answer.
        answer = resolver.query((name, rtype)).await;
    }
    let answer = answer.map_err(|error| format!("no answer for {name}: {error}"))?;
    let invalid = |error| format!("invalid answer for {name}: {error}");
    let mut found = Vec::new();
    for record in answer.answer().map_err(invalid)?.into_records::<AllRecordData<_, _>>() {
        // Aliases come with the records of the name that they mean.
        let record = record.map_err(invalid)?;
        if record.rtype() == rtype {
            found.push(record.into_data().flatten_into());
        }
    }
    let rcode = answer.header().rcode();
    if found.is_empty() { Err(format!("no records found for {name} {rtype}: {rcode}")) } else { Ok(found) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeDns, pace_clock};

    const NAME: &str = "_crema._tcp.example";

    fn addrs(texts: &[&str]) -> Vec<SocketAddr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn resolves_targets_to_addresses_with_the_best_priority_first() {
        pace_clock();
        let dns = FakeDns::start().await;
        let server = Some(dns.addr);
        dns.srv(
            NAME,
            &[(20, 8002, "two.example."), (10, 8001, "one.example."), (30, 8003, "gone.example."), (5, 1, ".")],
        );
        dns.host("one.example", &["10.0.0.1".parse().unwrap(), "fd00::1".parse().unwrap()]);
        dns.host("two.example", &["10.0.0.2".parse().unwrap()]);
        let expected = addrs(&["10.0.0.1:8001", "[fd00::1]:8001", "10.0.0.2:8002"]);
        assert_eq!(lookup_srv(NAME, server).await.unwrap(), expected);
        dns.srv(NAME, &[(1, 9000, "two.example.")]);
        assert_eq!(lookup_srv(NAME, server).await.unwrap(), addrs(&["10.0.0.2:9000"]));
        dns.host("two.example", &["10.0.0.3".parse().unwrap()]);
        assert_eq!(lookup_srv(NAME, server).await.unwrap(), addrs(&["10.0.0.3:9000"]));
    }

    #[test]
    fn selects_the_same_targets_for_any_order_of_the_answer() {
        let name = |text: &str| text.parse::<Name>().unwrap();
        let mut all: Vec<Srv> = (0..2 * MAX_SRV_ADDRS as u16)
            .map(|i| Srv::new(10, i % 2, 8001, name(&format!("h{i:03}.example."))))
            .collect();
        all.push(Srv::new(20, 9, 8001, name("late.example.")));
        all.push(Srv::new(5, 0, 8001, name("first.example.")));
        all.extend([Srv::new(1, 0, 8001, Name::root_vec()), Srv::new(1, 0, 0, name("portless.example."))]);
        let chosen = choose(all.clone());
        let mut rng = crate::testing::Rng::from_clock();
        for _ in 0..20 {
            rng.keep_random(&mut all, usize::MAX);
            assert_eq!(choose(all.clone()), chosen);
        }
        let names: Vec<String> = chosen.iter().map(|srv| srv.target().to_string()).collect();
        let heavy = (0..MAX_SRV_ADDRS - 1).map(|i| format!("h{:03}.example", 2 * i + 1));
        assert_eq!(names, std::iter::once("first.example".to_owned()).chain(heavy).collect::<Vec<_>>());
    }

    #[test]
    fn a_short_name_is_tried_with_the_search_domains_first() {
        let mut conf = ResolvConf::new();
        conf.parse(&mut "search a.local local\noptions ndots:3".as_bytes()).unwrap();
        let names = |name| search(name, &conf.options).iter().map(Name::to_string).collect::<Vec<_>>();
        assert_eq!(names("_c._tcp.x"), ["_c._tcp.x.a.local", "_c._tcp.x.local", "_c._tcp.x"]);
        assert_eq!(names("_c._tcp.x.y"), ["_c._tcp.x.y", "_c._tcp.x.y.a.local", "_c._tcp.x.y.local"]);
        assert_eq!(names("_c._tcp.x."), ["_c._tcp.x"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_lookup_leaves_no_tasks() {
        pace_clock();
        let dns = FakeDns::start().await;
        dns.srv(NAME, &[(1, 9000, "one.example.")]);
        dns.host("one.example", &["10.0.0.1".parse().unwrap()]);
        let tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
        let before = tasks();
        lookup_srv(NAME, Some(dns.addr)).await.unwrap();
        crate::testing::eventually("the tasks of the lookup end", || tasks() == before).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_name_without_addresses_is_an_error() {
        pace_clock();
        let dns = FakeDns::start().await;
        let server = Some(dns.addr);
        assert!(matches!(lookup_srv(NAME, server).await, Err(ResolveError::Lookup { .. })));
        dns.srv(NAME, &[(1, 9000, "gone.example.")]);
        assert!(matches!(lookup_srv(NAME, server).await, Err(ResolveError::Lookup { .. })));
        dns.set_failing(true);
        let message = lookup_srv(NAME, server).await.unwrap_err().to_string();
        assert!(message.contains(NAME), "{message}");
        assert!(matches!(resolve_srv("srv:crema").await, Err(ResolveError::Name(_))));
        assert!(matches!(resolve_srv("crema.example").await, Err(ResolveError::Name(_))));
    }
}
