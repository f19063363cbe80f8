//! COMMAND and the HELP subcommands, which describe the table of commands.

use crate::resp::command::{
    self, ADMIN, COMMANDS, COUNTED_KEYS, Cmd, DANGEROUS, DELETES, FAST, FLAG_NAMES, PUBSUB, READONLY, Spec, WRITE,
};
use crate::resp::encode::{self, Proto};
use bytes::BytesMut;
use crema_core::command::{self as data, Args, OwnedArgs};
use crema_core::glob::glob_match;

/// Finds a command, or a subcommand `container|name`.
pub(crate) fn find(name: &[u8]) -> Option<&'static Spec> {
    match name.iter().position(|b| *b == b'|') {
        None => command::lookup(name),
        Some(bar) => {
            let subs = command::lookup(&name[..bar])?.subs;
            subs.iter().find(|s| s.name.as_bytes().eq_ignore_ascii_case(name))
        }
    }
}

fn simple_set(out: &mut BytesMut, proto: Proto, items: &[&str]) {
    encode::set(out, proto, items.len());
    items.iter().for_each(|i| encode::simple(out, i));
}

/// Without the leading `@`.
fn categories(spec: &Spec) -> Vec<&'static str> {
    let (of_keys, of_type) = match spec.cmd {
        Cmd::Data(data::Cmd::Keys(_) | data::Cmd::Keyspace(_)) => (true, false),
        Cmd::Data(_) => (false, true),
        _ => (false, false),
    };
    let all = [
        (of_keys, "keyspace"),
        (spec.has(READONLY), "read"),
        (spec.has(WRITE), "write"),
        (of_type, spec.group),
        (spec.has(PUBSUB), "pubsub"),
        (spec.has(ADMIN), "admin"),
        (spec.has(FAST), "fast"),
        (!spec.has(FAST), "slow"),
        (spec.has(ADMIN) || spec.has(DANGEROUS), "dangerous"),
        (spec.group == "connection", "connection"),
        (spec.group == "transactions", "transaction"),
        (spec.group == "scripting", "scripting"),
    ];
    all.into_iter().filter(|(fits, _)| *fits).map(|(_, name)| name).collect()
}

pub(crate) fn details(out: &mut BytesMut, proto: Proto, spec: &Spec) {
    encode::array(out, 10);
    encode::bulk(out, spec.name.as_bytes());
    encode::int(out, i64::from(spec.arity));
    let flags: Vec<&str> = FLAG_NAMES.iter().filter(|(flag, _)| spec.has(*flag)).map(|(_, name)| *name).collect();
    simple_set(out, proto, &flags);
    encode::int(out, i64::from(spec.first));
    encode::int(out, i64::from(spec.last));
    encode::int(out, i64::from(spec.step));
    let categories = categories(spec);
    encode::set(out, proto, categories.len());
    categories.iter().for_each(|name| encode::simple(out, &format!("@{name}")));
    encode::set(out, proto, spec.tips.len());
    spec.tips.iter().for_each(|tip| encode::bulk(out, tip.as_bytes()));
    match spec.first {
        0 if !spec.has(COUNTED_KEYS) => encode::set(out, proto, 0),
        _ => {
            encode::set(out, proto, 1);
            key_spec(out, proto, spec);
        }
    }
    encode::array(out, spec.subs.len());
    spec.subs.iter().for_each(|sub| details(out, proto, sub));
}

fn key_spec(out: &mut BytesMut, proto: Proto, spec: &Spec) {
    let key = |out: &mut BytesMut, name: &str| encode::bulk(out, name.as_bytes());
    encode::map(out, proto, 3);
    key(out, "flags");
    let counted = spec.has(COUNTED_KEYS);
    match (spec.has(WRITE) || counted && !spec.has(READONLY), spec.has(DELETES)) {
        (false, _) => simple_set(out, proto, &["RO", "access"]),
        (true, true) => simple_set(out, proto, &["RM", "delete"]),
        (true, false) => simple_set(out, proto, &["RW", "access", "update"]),
    }
    key(out, "begin_search");
    encode::map(out, proto, 2);
    key(out, "type");
    key(out, "index");
    key(out, "spec");
    encode::map(out, proto, 1);
    key(out, "index");
    encode::int(out, if counted { 2 } else { spec.first.into() });
    key(out, "find_keys");
    encode::map(out, proto, 2);
    key(out, "type");
    // Relative to the first key, or negative to count from the end.
    let last = if spec.last < 0 { spec.last } else { spec.last - spec.first };
    let (kind, fields) = match counted {
        true => ("keynum", [("keynumidx", 0), ("firstkey", 1), ("keystep", 1)]),
        false => ("range", [("lastkey", last), ("keystep", spec.step), ("limit", 0)]),
    };
    key(out, kind);
    key(out, "spec");
    encode::map(out, proto, fields.len());
    for (name, number) in fields {
        key(out, name);
        encode::int(out, number.into());
    }
}

pub(crate) fn docs(out: &mut BytesMut, proto: Proto, spec: &Spec) {
    encode::bulk(out, spec.name.as_bytes());
    encode::map(out, proto, 3 + usize::from(!spec.subs.is_empty()));
    for (key, value) in [("summary", spec.summary), ("since", spec.since), ("group", spec.group)] {
        encode::bulk(out, key.as_bytes());
        encode::bulk(out, value.as_bytes());
    }
    if !spec.subs.is_empty() {
        encode::bulk(out, b"subcommands");
        encode::map(out, proto, spec.subs.len());
        spec.subs.iter().for_each(|sub| docs(out, proto, sub));
    }
}

/// COMMAND LIST.
pub(crate) fn list(args: Args<'_>, out: &mut BytesMut) {
    let (filter, kind, value) = (args.get(2), args.get(3), args.get(4).to_ascii_lowercase());
    let names: Vec<&str> = match args.len() {
        2 => COMMANDS.iter().map(|c| c.name).collect(),
        5 if filter.eq_ignore_ascii_case(b"filterby") => {
            let fits = |c: &&Spec| match kind.to_ascii_lowercase().as_slice() {
                b"pattern" => glob_match(&value, c.name.as_bytes()),
                b"aclcat" => categories(c).iter().any(|cat| cat.as_bytes() == value),
                // Crema has no modules.
                _ => false,
            };
            if ![b"pattern".as_slice(), b"aclcat", b"module"].iter().any(|k| kind.eq_ignore_ascii_case(k)) {
                return encode::err(out, b"syntax error");
            }
            COMMANDS.iter().filter(fits).map(|c| c.name).collect()
        }
        _ => return encode::err(out, b"syntax error"),
    };
    encode::array(out, names.len());
    names.iter().for_each(|n| encode::bulk(out, n.as_bytes()));
}

/// COMMAND GETKEYS.
pub(crate) fn getkeys(args: Args<'_>, out: &mut BytesMut) {
    let inner = OwnedArgs::new(args.from(2));
    let inner = inner.args();
    let Some(mut spec) = command::lookup(inner.get(0)) else { return encode::err(out, b"Invalid command specified") };
    if !spec.subs.is_empty() {
        let sub = spec.subs.iter().find(|s| s.short_name().as_bytes().eq_ignore_ascii_case(inner.get(1)));
        spec = sub.unwrap_or(spec);
    }
    if spec.first == 0 && !spec.has(COUNTED_KEYS) {
        return encode::err(out, b"The command has no key arguments");
    }
    if !spec.fits(inner.len()) {
        return encode::err(out, b"Invalid number of arguments specified for command");
    }
    encode::array(out, spec.keys(inner).count());
    spec.keys(inner).for_each(|key| encode::bulk(out, key));
}

pub(crate) fn help(out: &mut BytesMut, container: &str) {
    let subs = command::lookup(container.as_bytes()).map_or(&[][..], |c| c.subs);
    encode::array(out, 1 + 2 * subs.len());
    encode::simple(out, &format!("{container} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"));
    for sub in subs {
        encode::simple(out, &sub.short_name().to_ascii_uppercase());
        encode::simple(out, &format!("    {}.", sub.summary));
    }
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
    fn commands_describe_themselves() {
        let mut p = p();
        // As in Redis 7.0.15, except for the order of sets.
        let get = p.local("command info GET nosuch");
        let wanted = "*2\r\n*10\r\n$3\r\nget\r\n:2\r\n*2\r\n+readonly\r\n+fast\r\n:1\r\n:1\r\n:1\r\n\
            *3\r\n+@read\r\n+@string\r\n+@fast\r\n*0\r\n*1\r\n*6\r\n$5\r\nflags\r\n*2\r\n+RO\r\n+access\r\n\
            $12\r\nbegin_search\r\n*4\r\n$4\r\ntype\r\n$5\r\nindex\r\n$4\r\nspec\r\n*2\r\n$5\r\nindex\r\n:1\r\n\
            $9\r\nfind_keys\r\n*4\r\n$4\r\ntype\r\n$5\r\nrange\r\n$4\r\nspec\r\n*6\r\n$7\r\nlastkey\r\n:0\r\n\
            $7\r\nkeystep\r\n:1\r\n$5\r\nlimit\r\n:0\r\n*0\r\n$-1\r\n";
        assert_eq!(get, wanted);
        let dbsize = p.local("command info dbsize");
        let tips = "*2\r\n$25\r\nrequest_policy:all_shards\r\n$23\r\nresponse_policy:agg_sum\r\n";
        assert!(dbsize.contains(tips), "{dbsize}");
        let mset = p.local("command info mset");
        assert!(mset.contains("$7\r\nlastkey\r\n:-1\r\n$7\r\nkeystep\r\n:2\r\n"));
        assert_eq!(p.local("command count"), format!(":{}\r\n", COMMANDS.len()));
        assert!(p.local("command").starts_with(&format!("*{}\r\n*10\r\n", COMMANDS.len())));
        assert_eq!(p.local("command info"), p.local("command"));
        let docs = p.local("command docs get client|id");
        assert!(docs.starts_with("*4\r\n$3\r\nget\r\n*6\r\n$7\r\nsummary\r\n") && docs.contains("client|id"), "{docs}");
        assert!(p.local("sentinel help").starts_with(&format!("*{}\r\n+SENTINEL <subcommand>", 1 + 2 * 7)));
    }
}
