//! `crema status`, `members` and `shards`: query a node and print the result.

use crate::cli::text::{or_dash, plain, say, table, table_text};
use crate::cli::{AskArgs, CliError};
use crate::http::bodies::{MemberBody, ProgramBody, ReplicationLine, ShardBody, StatusBody};
use crate::http::client::{AdminEndpoint, http_get};
use crate::program::describe;
use comfy_table::Cell;

/// Limit for the groups without a leader in `crema status`.
pub(crate) const MAX_DOWN_SHOWN: usize = 10;

/// 16,384 shards with seven replicas need much less.
pub(crate) const MAX_ANSWER_BYTES: usize = 64 * 1024 * 1024;

/// Returns [`CliError::NotReady`] if `status` finds that the node is not ready.
pub fn ask(command: Ask, args: &AskArgs) -> Result<(), CliError> {
    let endpoint = args.at.endpoint()?;
    let text = fetch(&endpoint, command.path())?;
    if args.json {
        say(text.trim_end());
    }
    let unreadable = |e: serde_json::Error| {
        CliError::Failed(format!(
            "{} did not respond like the admin API of this version, check the address: {e}",
            args.at.http_addr
        ))
    };
    let status = || serde_json::from_str::<StatusBody>(&fetch(&endpoint, Ask::Status.path())?).map_err(unreadable);
    let with_note = |table: String, note: Option<String>| match note {
        Some(note) => format!("{table}\n{}", plain(&note)),
        None => table,
    };
    let table = match command {
        Ask::Status => {
            let status: StatusBody = serde_json::from_str(&text).map_err(unreadable)?;
            if !args.json {
                say(show_status(&status));
            }
            // `ready` is also false if a shard has no leader.
            return if status.ready { Ok(()) } else { Err(CliError::NotReady) };
        }
        _ if args.json => return Ok(()),
        Ask::Members => {
            let members = show_members(&serde_json::from_str::<Vec<MemberBody>>(&text).map_err(unreadable)?);
            with_note(members, status()?.upgrade)
        }
        Ask::Shards => {
            let shards = show_shards(&serde_json::from_str::<Vec<ShardBody>>(&text).map_err(unreadable)?);
            with_note(shards, status()?.shard_count_reason)
        }
    };
    say(table);
    Ok(())
}

/// A command that queries a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ask {
    /// `crema status`.
    Status,
    /// `crema members`.
    Members,
    /// `crema shards`.
    Shards,
}

impl Ask {
    fn path(self) -> &'static str {
        match self {
            Ask::Status => "/v1/status",
            Ask::Members => "/v1/members",
            Ask::Shards => "/v1/shards",
        }
    }
}

/// Any status except 200 is an error with the server's reason.
pub(crate) fn fetch(endpoint: &AdminEndpoint, path: &str) -> Result<String, CliError> {
    let (code, body) = http_get(endpoint, path, MAX_ANSWER_BYTES)?;
    if code == 200 {
        return Ok(body);
    }
    let reason = serde_json::from_str::<serde_json::Value>(&body).ok();
    let reason = reason.as_ref().and_then(|v| v["reason"].as_str()).unwrap_or("no reason given");
    Err(CliError::Failed(format!("{} answered {code} to {path}: {reason}", endpoint.current())))
}

pub(crate) fn shards(n: u32) -> String {
    format!("{n} shard{}", if n == 1 { "" } else { "s" })
}

pub(crate) fn show_status(s: &StatusBody) -> String {
    let ready = match &s.reason {
        None if s.ready => "yes".to_owned(),
        None => "no".to_owned(),
        Some(reason) => format!("no: {}", plain(reason)),
    };
    let mut leaders = format!("this node leads {} of {}", s.leaders, shards(s.shards));
    if s.leaderless > 0 {
        leaders.push_str(&format!("; {} without a known leader", s.leaderless));
    }
    let replication = s.replication.iter().map(|line| {
        let ReplicationLine { shards: n, standing, wanted } = *line;
        format!("{} at {standing} of {wanted} replicas", shards(n))
    });
    let replication = replication.collect::<Vec<_>>().join(", ");
    let rows = [
        (
            "cluster",
            format!("{} {}", plain(&s.cluster), s.uuid.as_deref().map_or("(not created or joined yet)".into(), plain)),
        ),
        ("node", format!("{}, incarnation {}", s.node_id, plain(&s.incarnation))),
        ("ready", ready),
        ("leaders", leaders),
        ("replicas", if replication.is_empty() { "-".to_owned() } else { replication }),
        ("meta leader", s.meta_leader.map_or("none known".to_owned(), |n| format!("node {n}"))),
        ("placement epoch", s.epoch.to_string()),
        ("version", plain(&describe(&s.version, s.commit.as_deref()))),
    ];
    let programs = s.programs.iter().enumerate().map(|(i, ProgramBody { version, commit, nodes })| {
        let (noun, ids) = (if nodes.len() == 1 { "node" } else { "nodes" }, nodes.iter().map(u64::to_string));
        let line = format!("{} on {noun} {}", describe(version, commit.as_deref()), Vec::from_iter(ids).join(", "));
        (if i == 0 { "programs" } else { "" }, plain(&line))
    });
    let upgrade = s.upgrade.iter().map(|text| ("upgrade", plain(text)));
    let away: Vec<String> = s.away.iter().map(u64::to_string).collect();
    let away = (!away.is_empty()).then(|| {
        let (nodes, them) = if away.len() == 1 { ("node", "it") } else { ("nodes", "them") };
        let nodes = format!("{nodes} {}", away.join(", "));
        (
            "no answer",
            format!("{nodes}: start {them} again. With the same data, the replicas there get what they missed"),
        )
    });
    let moving = (s.moving > 0).then(|| ("moving", format!("{}; see `crema shards --moves`", shards(s.moving))));
    let notice = s.notice.iter().map(|text| ("notice", plain(text)));
    let more = s.down.len().saturating_sub(MAX_DOWN_SHOWN);
    let down = s.down.iter().take(MAX_DOWN_SHOWN).map(|d| (if d.lost { "LOST" } else { "down" }, plain(&d.reason)));
    let more = (more > 0).then(|| ("", format!("and {more} more groups, see --json")));
    let hint = s.down.iter().any(|d| d.lost).then(|| ("", "`crema recover` shows what can be recovered".to_owned()));
    rows.into_iter()
        .chain(programs)
        .chain(upgrade)
        .chain(away)
        .chain(moving)
        .chain(notice)
        .chain(down)
        .chain(more)
        .chain(hint)
        .map(|(name, value)| format!("{name:<17}{value}"))
        .collect::<Vec<_>>()
        .join("\n")
}

pub(crate) fn show_members(members: &[MemberBody]) -> String {
    let header =
        ["node", "state", "voter", "connected", "raft", "redis", "redis cluster", "http", "version", "metadata"];
    let mut t = table(&header, &[0]);
    for m in members {
        let state = if m.draining { format!("{}, draining", m.state) } else { m.state.clone() };
        let metadata: Vec<_> = m.metadata.iter().map(|(k, v)| format!("{k}={v}")).collect();
        let yes_no = |b| if b { "yes" } else { "no" }.to_owned();
        let cells = [
            m.node_id.to_string(),
            state,
            yes_no(m.voter),
            yes_no(m.connected),
            m.raft_addr.clone(),
            or_dash(m.redis_addr.as_ref()),
            or_dash(m.redis_cluster_addr.as_ref()),
            or_dash(m.http_addr.as_ref()),
            or_dash(m.version.as_ref().map(|version| describe(version, m.commit.as_deref()))),
            metadata.join(" "),
        ];
        t.add_row(cells.iter().map(|text| Cell::new(plain(text))));
    }
    table_text(&t)
}

pub(crate) fn show_shards(shards: &[ShardBody]) -> String {
    let header = ["shard", "slots", "leader", "term", "replicas on", "applied", "digest", "keys", "bytes", "asleep"];
    let mut t = table(&header, &[0, 2, 3, 5, 7, 8]);
    for s in shards {
        let slots = s.first_slot.zip(s.last_slot).map(|(first, last)| format!("{first}-{last}"));
        let replicas: Vec<_> = s
            .replicas
            .iter()
            // Other roles are rare, so only they are shown.
            .map(|r| if r.role == "voter" { r.node.to_string() } else { format!("{} ({})", r.node, r.role) })
            .collect();
        let cells = [
            s.shard.to_string(),
            or_dash(slots),
            if s.lost { "LOST".to_owned() } else { or_dash(s.leader) },
            s.term.to_string(),
            replicas.join(", "),
            or_dash(s.applied),
            or_dash(s.digest.as_ref()),
            or_dash(s.keys),
            or_dash(s.bytes),
            or_dash(s.asleep.map(|a| if a { "yes" } else { "no" })),
        ];
        t.add_row(cells.iter().map(|text| Cell::new(plain(text))));
    }
    table_text(&t)
}
