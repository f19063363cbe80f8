//! CONFIG GET and SET, with the names that Redis gives to settings.

use crate::observe::SPIKE_THRESHOLD;
use crate::resp::diagnostics::slow_log;
use crate::resp::encode;
use crate::resp::plan::{ClientState, Context};
use bytes::BytesMut;
use crema_core::EvictionPolicy;
use crema_core::command::{Args, parse_i64};
use crema_core::glob::glob_match;
use crema_core::limits::{DATABASES, MAX_VALUE_BYTES};
use std::sync::atomic::Ordering;

fn settings(ctx: &Context<'_>) -> Vec<(&'static str, String)> {
    let front = ctx.front;
    vec![
        ("appendonly", if front.durable { "yes" } else { "no" }.into()),
        ("bind", ctx.local.ip().to_string()),
        ("cluster-enabled", "yes".into()),
        ("databases", DATABASES.to_string()),
        ("hz", "10".into()),
        ("latency-monitor-threshold", SPIKE_THRESHOLD.as_millis().to_string()),
        ("maxclients", front.max_clients.load(Ordering::Relaxed).to_string()),
        ("maxmemory", front.memory.max_memory.to_string()),
        ("maxmemory-clients", front.client_memory.limit().to_string()),
        ("maxmemory-policy", EvictionPolicy::redis_name(front.memory.eviction).into()),
        // Always available, without any cost while no client has subscribed.
        ("notify-keyspace-events", "AKE".into()),
        ("port", ctx.local.port().to_string()),
        ("proto-max-bulk-len", MAX_VALUE_BYTES.to_string()),
        ("replica-read-only", "no".into()),
        ("save", String::new()),
        ("slave-read-only", "no".into()),
        ("slowlog-log-slower-than", front.diagnostics.slow_log.slower_than_us.load(Ordering::Relaxed).to_string()),
        ("slowlog-max-len", front.diagnostics.slow_log.max_len().to_string()),
        ("tcp-keepalive", crate::resp::server::KEEPALIVE.as_secs().to_string()),
        ("timeout", "0".into()),
    ]
}

/// CONFIG GET.
pub(crate) fn get(ctx: &Context<'_>, state: &ClientState, args: Args<'_>, out: &mut BytesMut) {
    let patterns: Vec<Vec<u8>> = args.from(2).map(<[u8]>::to_ascii_lowercase).collect();
    let matches = |name: &str| patterns.iter().any(|p| glob_match(p, name.as_bytes()));
    let found: Vec<_> = settings(ctx).into_iter().filter(|(name, _)| matches(name)).collect();
    encode::map(out, state.proto, found.len());
    for (name, value) in found {
        encode::bulk(out, name.as_bytes());
        encode::bulk(out, value.as_bytes());
    }
}

/// The letters of `notify-keyspace-events`. Notifications are always available, so the setting changes nothing.
const EVENT_CLASSES: &[u8] = b"Ag$lshzxeKEtmdn";

/// CONFIG SET. Settings that cannot change are accepted with their present value, because many programs set them.
pub(crate) fn set(ctx: &Context<'_>, args: Args<'_>, out: &mut BytesMut) {
    if !args.len().is_multiple_of(2) {
        return encode::err(out, b"wrong number of arguments for 'config|set' command");
    }
    let settings = settings(ctx);
    let (mut max_clients, mut slower_than, mut slow_len) = (None, None, None);
    let pairs = || (2..args.len()).step_by(2).map(|i| (args.get(i).to_ascii_lowercase(), args.get(i + 1)));
    for (i, (name, value)) in pairs().enumerate() {
        let shown = String::from_utf8_lossy(&name[..name.len().min(128)]).into_owned();
        let Some((_, present)) = settings.iter().find(|(known, _)| known.as_bytes() == name) else {
            let text = format!("Unknown option or number of arguments for CONFIG SET - '{shown}'");
            return encode::err(out, text.as_bytes());
        };
        let why = match name.as_slice() {
            _ if pairs().take(i).any(|(earlier, _)| earlier == name) => "duplicate parameter",
            b"maxclients" | b"slowlog-log-slower-than" | b"slowlog-max-len" => {
                let (chosen, range) = match name.as_slice() {
                    b"maxclients" => (&mut max_clients, 1..=u32::MAX.into()),
                    b"slowlog-max-len" => (&mut slow_len, 0..=slow_log::MAX_LEN),
                    _ => (&mut slower_than, -1..=i64::MAX),
                };
                *chosen = parse_i64(value);
                match *chosen {
                    Some(n) if range.contains(&n) => continue,
                    Some(_) => &format!("argument must be between {} and {} inclusive", range.start(), range.end()),
                    None => "argument couldn't be parsed into an integer",
                }
            }
            b"notify-keyspace-events" if value.iter().all(|class| EVENT_CLASSES.contains(class)) => continue,
            b"notify-keyspace-events" => "Invalid event class character. Use 'Ag$lshzxeKEtmdn'.",
            _ if value == present.as_bytes() => continue,
            b"latency-monitor-threshold" => "it is fixed: use slowlog-log-slower-than to see shorter delays",
            _ => "it can only be changed in the configuration of the node, followed by a restart",
        };
        let text = format!("CONFIG SET failed (possibly related to argument '{shown}') - {why}");
        return encode::err(out, text.as_bytes());
    }
    if let Some(n) = max_clients {
        ctx.front.max_clients.store(n as usize, Ordering::Relaxed);
    }
    if let Some(micros) = slower_than {
        ctx.front.diagnostics.slow_log.slower_than_us.store(micros, Ordering::Relaxed);
    }
    if let Some(n) = slow_len {
        ctx.front.diagnostics.slow_log.set_max_len(n as usize);
    }
    encode::simple(out, "OK");
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resp::server::ListenerKind;
    use crate::resp::testing::{Planner, three_shards};

    fn p() -> Planner {
        Planner::new(ListenerKind::Proxy, three_shards())
    }

    #[test]
    fn settings_are_found_by_pattern() {
        let mut p = p();
        assert_eq!(p.local("config get databases"), "*2\r\n$9\r\ndatabases\r\n$2\r\n16\r\n");
        let all = p.local("config get *");
        assert!(all.contains("maxmemory-policy") && all.contains("proto-max-bulk-len"));
        assert_eq!(p.local("config get MAXMEMORY* timeout").matches("max").count(), 3);
        assert_eq!(p.local("config get nosuch"), "*0\r\n");
        for name in ["noeviction", "allkeys-lru", "volatile-ttl"] {
            p.front.memory.eviction = EvictionPolicy::by_name(name).unwrap();
            assert!(p.local("config get maxmemory-policy").ends_with(&format!("\r\n{name}\r\n")));
            assert!(p.local("info memory").contains(&format!("maxmemory_policy:{name}\r\n")));
        }
    }

    #[test]
    fn settings_that_cannot_change_accept_their_present_value() {
        let mut p = p();
        // The first six replies are those of Redis 7.0.15.
        let failed = |name: &str| format!("-ERR CONFIG SET failed (possibly related to argument '{name}') - ");
        let replies = [
            ("config set maxclients 100", "+OK\r\n".to_owned()),
            ("config set foo bar", "-ERR Unknown option or number of arguments for CONFIG SET - 'foo'\r\n".to_owned()),
            ("config set maxclients 1 maxclients 2", failed("maxclients") + "duplicate parameter\r\n"),
            ("config set maxclients x", failed("maxclients") + "argument couldn't be parsed into an integer\r\n"),
            ("config set notify-keyspace-events KEA", "+OK\r\n".to_owned()),
            (
                "config set notify-keyspace-events q",
                failed("notify-keyspace-events") + "Invalid event class character. Use 'Ag$lshzxeKEtmdn'.\r\n",
            ),
            ("config set databases 16 timeout 0", "+OK\r\n".to_owned()),
            (
                "config set maxclients 7 databases 1",
                failed("databases")
                    + "it can only be changed in the configuration of the node, followed by a restart\r\n",
            ),
        ];
        for (line, reply) in replies {
            assert_eq!(p.local(line), reply, "{line}");
        }
        assert_eq!(p.local("config get maxclients"), "*2\r\n$10\r\nmaxclients\r\n$3\r\n100\r\n");
    }
}
