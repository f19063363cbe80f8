//! The filters of CLIENT LIST and CLIENT KILL, as in Valkey 9. A client must pass all. `NOT-` inverts a filter.

use crate::resp::shared::{ClientInfo, FrontConfig};
use crema_core::MonoTime;
use crema_core::command::{List, parse_i64};
use crema_core::limits::DATABASES;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

const SYNTAX: &[u8] = b"syntax error";
/// All that Redis and Valkey have.
const FLAGS: &[u8] = b"OSMPxbtRBdcuAUreTIiN";
/// Crema has only the first two.
const TYPES: [&str; 6] = ["normal", "pubsub", "master", "primary", "replica", "slave"];
/// Most bytes of an argument in an error.
const SHOWN_BYTES: usize = 128;

type Filter<'a> = Box<dyn Fn(&ClientInfo) -> bool + 'a>;

/// The clients of this node that pass the filters.
pub(super) struct Chosen {
    pub(super) clients: Vec<Arc<ClientInfo>>,
    /// An `ID` filter names a client that this node does not have.
    pub(super) names_others: bool,
}

/// The error has no code. Without SKIPME, only a command that `kills` leaves out its `caller`.
pub(super) fn choose(
    front: &FrontConfig,
    now: MonoTime,
    caller: u64,
    filters: List<'_>,
    kills: bool,
) -> Result<Chosen, Vec<u8>> {
    let (mut chosen, mut skips_own, mut words) = (front.clients(), kills, filters.iter().peekable());
    let mut names_others = false;
    while let Some(word) = words.next() {
        let (word, value) = (word.to_ascii_lowercase(), words.next().ok_or(SYNTAX)?);
        let (name, is_wanted) = word.strip_prefix(b"not-").map_or((&word[..], true), |name| (name, false));
        let filter: Filter<'_> = match (name, is_wanted) {
            (b"skipme", true) => {
                skips_own = value.eq_ignore_ascii_case(b"yes");
                if skips_own || value.eq_ignore_ascii_case(b"no") { continue } else { return Err(SYNTAX.into()) }
            }
            (b"id", _) => {
                let further = std::iter::from_fn(|| words.next_if(|word| parse_i64(word).is_some()));
                let ids = [value].into_iter().chain(further).map(|id| parse_i64(id).filter(|id| *id > 0));
                let error = if kills { "client-id should be greater than 0" } else { "Invalid client ID" };
                let ids: BTreeSet<i64> = ids.collect::<Option<_>>().ok_or(error)?;
                names_others |= is_wanted && ids.iter().any(|id| front.client(*id as u64).is_none());
                Box::new(move |client| ids.contains(&(client.id as i64)))
            }
            (b"maxage" | b"idle", false) => return Err(SYNTAX.into()),
            _ => with_one_value(front, now, name, value)?,
        };
        chosen.retain(|client| filter(client) == is_wanted);
    }
    chosen.retain(|client| client.id != caller || !skips_own);
    Ok(Chosen { clients: chosen, names_others })
}

fn with_one_value<'a>(front: &FrontConfig, now: MonoTime, name: &[u8], value: &'a [u8]) -> Result<Filter<'a>, Vec<u8>> {
    let is = move |text: String| text.as_bytes() == value;
    let error = |before: &str, after: &str| {
        [before.as_bytes(), &value[..value.len().min(SHOWN_BYTES)], after.as_bytes()].concat()
    };
    let seconds = |name: &str| match parse_i64(value) {
        Some(seconds @ 1..) => Ok(seconds as u64),
        Some(_) => Err(format!("{name} should be greater than 0")),
        None => Err(format!("{name} is not an integer or out of range")),
    };
    Ok(match name {
        b"addr" => Box::new(move |client| is(client.peer.to_string())),
        b"laddr" => Box::new(move |client| is(client.local.to_string())),
        b"ip" => Box::new(move |client| is(client.peer.ip().to_string())),
        b"name" => Box::new(move |client| *client.name() == *value),
        b"lib-name" => Box::new(move |client| *client.library().0 == *value),
        b"lib-ver" => Box::new(move |client| *client.library().1 == *value),
        b"user" if front.users.accounts().get(value).is_some() => Box::new(move |client| client.user() == value),
        b"user" => return Err(error("No such user '", "'")),
        b"type" => {
            let kind = TYPES.into_iter().find(|kind| value.eq_ignore_ascii_case(kind.as_bytes()));
            let kind = kind.ok_or_else(|| error("Unknown client type '", "'"))?;
            Box::new(move |client| client.kind() == kind)
        }
        b"flags" if value.iter().all(|flag| FLAGS.contains(flag)) => {
            Box::new(move |client| value.iter().all(|flag| client.flags().as_bytes().contains(flag)))
        }
        b"flags" => return Err(error("Unknown flags found in the provided filter: ", "")),
        // No client of Crema has announced a capability.
        b"capa" if value == b"r" => Box::new(|_| false),
        b"capa" => return Err(error("Unknown capa found in the provided filter: ", "")),
        b"db" => {
            let db = u8::try_from(parse_i64(value).ok_or("DB is not an integer or out of range")?).ok();
            let db = db.filter(|db| *db < DATABASES).ok_or("DB number should be between 0 and 15")?;
            Box::new(move |client| client.db.load(Relaxed) == db)
        }
        b"maxage" => {
            let seconds = seconds("maxage")?;
            Box::new(move |client| now.since(client.since).as_secs() >= seconds)
        }
        b"idle" => {
            let seconds = seconds("idle")?;
            Box::new(move |client| now.since(MonoTime(client.last_active.load(Relaxed))).as_secs() >= seconds)
        }
        _ => return Err(SYNTAX.into()),
    })
}
