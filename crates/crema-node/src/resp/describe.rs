//! COMMAND and the HELP subcommands, which describe the table of commands.

use crate::resp::command::{
    self, ADMIN, Cmd, DANGEROUS, DELETES, FAST, FLAG_NAMES, MOVABLE_KEYS, PUBSUB, READONLY, Spec, WRITE,
};
use crate::resp::encode::{self, Proto};
use bytes::BytesMut;
use crema_core::command::{self as data, Args, BLOCKING, MoreKeys, OwnedArgs};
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
    let is_data = matches!(spec.cmd, Cmd::Data(_));
    let is_sort = matches!(spec.name, "sort" | "sort_ro");
    let is_type = |group| spec.group == group && spec.cmd != Cmd::Container;
    let of_keys =
        matches!(spec.cmd, Cmd::Data(data::Cmd::Keyspace(_))) || is_data && spec.group == "generic" && !is_sort;
    let all = [
        (of_keys, "keyspace"),
        (spec.has(READONLY), "read"),
        (spec.has(WRITE), "write"),
        (is_type("set") || is_sort, "set"),
        (is_type("sorted-set") || is_sort, "sortedset"),
        (is_type("list") || is_sort, "list"),
        (["hash", "string", "bitmap", "hyperloglog", "geo", "stream"].into_iter().any(is_type), spec.group),
        (spec.has(PUBSUB), "pubsub"),
        (spec.has(ADMIN), "admin"),
        (spec.has(FAST), "fast"),
        (!spec.has(FAST), "slow"),
        (spec.has(BLOCKING), "blocking"),
        (spec.has(ADMIN) || spec.has(DANGEROUS) || is_sort, "dangerous"),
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
    let key_specs = key_specs(spec);
    encode::set(out, proto, key_specs.len());
    key_specs.iter().for_each(|key_spec| key_spec.write(out, proto));
    encode::array(out, spec.subs.len());
    spec.subs.iter().for_each(|sub| details(out, proto, sub));
}

/// Tells a cluster client where some keys of a command are.
struct KeySpec {
    flags: &'static [&'static str],
    begin: Begin,
    find: Find,
}

enum Begin {
    Index(i64),
    /// After this word, which is at this position or later.
    Keyword(&'static str, i64),
    /// The client must ask COMMAND GETKEYS.
    Unknown,
}

enum Find {
    /// `last` is relative to the first key, or negative to count from the end. With `limit` 2, only the first half are keys.
    Range {
        last: i64,
        step: i64,
        limit: i64,
    },
    Counted,
    Unknown,
}

fn key_specs(spec: &Spec) -> Vec<KeySpec> {
    const READS: &[&str] = &["RO", "access"];
    const REPLACES: &[&str] = &["OW", "update"];
    let flags = match (spec.may_write(), spec.has(DELETES)) {
        (false, _) => READS,
        (true, true) => &["RM", "delete"],
        (true, false) => &["RW", "access", "update"],
    };
    let mut all = Vec::new();
    let mut add = |flags, begin, find| all.push(KeySpec { flags, begin, find });
    if spec.first > 0 {
        let last = if spec.last < 0 { spec.last } else { spec.last - spec.first };
        add(
            flags,
            Begin::Index(spec.first.into()),
            Find::Range { last: last.into(), step: spec.step.into(), limit: 0 },
        );
    }
    let least_args = i64::from(spec.arity.unsigned_abs());
    match (spec.more_keys, spec.group) {
        (None, _) => {}
        // After a fixed key, which is the destination, they are the sources.
        (Some(MoreKeys::Counted(at)), _) => {
            add(if spec.first > 0 { READS } else { flags }, Begin::Index(at.into()), Find::Counted)
        }
        (Some(MoreKeys::Found(_)), "stream") => {
            // The shortest command ends with this word, a key and an id.
            add(flags, Begin::Keyword("STREAMS", least_args - 3), Find::Range { last: -1, step: 1, limit: 2 });
        }
        (Some(MoreKeys::Found(_)), "geo") => {
            for word in ["STORE", "STOREDIST"] {
                add(REPLACES, Begin::Keyword(word, least_args), Find::Range { last: 0, step: 1, limit: 0 });
            }
        }
        (Some(MoreKeys::Found(_)), _) => add(flags, Begin::Unknown, Find::Unknown),
    }
    all
}

impl KeySpec {
    fn write(&self, out: &mut BytesMut, proto: Proto) {
        let words =
            |out: &mut BytesMut, words: &[&str]| words.iter().for_each(|word| encode::bulk(out, word.as_bytes()));
        let method = |out: &mut BytesMut, kind, keyword: Option<&str>, numbers: &[(&str, i64)]| {
            encode::map(out, proto, 2);
            words(out, &["type", kind, "spec"]);
            encode::map(out, proto, usize::from(keyword.is_some()) + numbers.len());
            if let Some(keyword) = keyword {
                words(out, &["keyword", keyword]);
            }
            for (name, number) in numbers {
                words(out, &[name]);
                encode::int(out, *number);
            }
        };
        encode::map(out, proto, 3);
        words(out, &["flags"]);
        simple_set(out, proto, self.flags);
        words(out, &["begin_search"]);
        match self.begin {
            Begin::Index(at) => method(out, "index", None, &[("index", at)]),
            Begin::Keyword(word, from) => method(out, "keyword", Some(word), &[("startfrom", from)]),
            Begin::Unknown => method(out, "unknown", None, &[]),
        }
        words(out, &["find_keys"]);
        match self.find {
            Find::Range { last, step, limit } => {
                method(out, "range", None, &[("lastkey", last), ("keystep", step), ("limit", limit)])
            }
            Find::Counted => method(out, "keynum", None, &[("keynumidx", 0), ("firstkey", 1), ("keystep", 1)]),
            Find::Unknown => method(out, "unknown", None, &[]),
        }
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
        2 => command::ROWS.iter().map(|c| c.name).collect(),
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
            command::ROWS.iter().copied().filter(fits).map(|c| c.name).collect()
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
    if spec.first == 0 && !spec.has(MOVABLE_KEYS) {
        return encode::err(out, b"The command has no key arguments");
    }
    if !spec.fits(inner.len()) {
        return encode::err(out, b"Invalid number of arguments specified for command");
    }
    if spec.keys(inner).next().is_none() && matches!(spec.cmd, Cmd::Data(_)) {
        return encode::err(out, b"Invalid arguments specified for command");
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
    use crate::resp::command::COMMANDS;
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

    #[test]
    fn cluster_clients_can_find_movable_keys() {
        // As in Redis 7.0.15.
        for (name, wanted) in [
            ("zunionstore", "+@write +@sortedset +@slow"),
            ("zunionstore", "+RO +access begin_search type index spec index :2 find_keys type keynum"),
            ("lmpop", "index :1 find_keys type keynum"),
            ("xreadgroup", "keyword STREAMS startfrom :4 find_keys type range spec lastkey :-1 keystep :1 limit :2"),
            ("georadius", "keyword STOREDIST startfrom :6"),
        ] {
            let reply = p().local(&format!("command info {name}"));
            let words = reply.lines().filter(|line| !line.starts_with(['$', '*'])).collect::<Vec<_>>().join(" ");
            assert!(words.contains(wanted), "{words}");
        }
    }
}
