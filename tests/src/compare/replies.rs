//! Replies in RESP2 and RESP3, and which differences are intended.

use std::fmt;
use std::io::{self, BufRead};

const MOST_BYTES: usize = 64 * 1024 * 1024;
const MOST_DEPTH: usize = 10;
/// Times of the two servers may always differ by this much.
const LEAST_MILLIS_APART: i64 = 1000;

/// A reply as it was sent.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reply {
    /// The first line without its end.
    head: Vec<u8>,
    /// The content of a string.
    content: Vec<u8>,
    elements: Vec<Reply>,
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.head.escape_ascii())?;
        if !self.content.is_empty() {
            write!(f, " {}", self.content.escape_ascii())?;
        }
        let mut elements = self.elements.iter();
        if let Some(first) = elements.next() {
            write!(f, " [{first}")?;
            elements.try_for_each(|element| write!(f, ", {element}"))?;
            write!(f, "]")?;
        }
        Ok(())
    }
}

impl Reply {
    /// Reads one reply.
    pub fn read(from: &mut impl BufRead) -> io::Result<Reply> {
        Self::read_within(from, MOST_DEPTH)
    }

    fn read_within(from: &mut impl BufRead, depth: usize) -> io::Result<Reply> {
        let bad = || io::Error::from(io::ErrorKind::InvalidData);
        let mut head = Vec::new();
        from.read_until(b'\n', &mut head)?;
        head.truncate(head.strip_suffix(b"\r\n").ok_or_else(bad)?.len());
        let number = std::str::from_utf8(head.get(1..).unwrap_or_default()).ok().and_then(|n| n.parse::<i64>().ok());
        let size = number.and_then(|n| usize::try_from(n).ok()).unwrap_or(0);
        let (mut content, mut elements) = (Vec::new(), Vec::new());
        match head.first() {
            Some(b'$' | b'=') if number >= Some(0) && size < MOST_BYTES => {
                content = vec![0; size + 2];
                from.read_exact(&mut content)?;
                content.truncate(size);
            }
            Some(kind @ (b'*' | b'%' | b'~' | b'>')) if depth > 0 => {
                let count = if *kind == b'%' { 2 * size } else { size };
                elements = (0..count).map(|_| Self::read_within(from, depth - 1)).collect::<io::Result<_>>()?;
            }
            Some(b'+' | b'-' | b':' | b',' | b'_' | b'#' | b'$') => {}
            _ => return Err(bad()),
        }
        Ok(Reply { head, content, elements })
    }

    fn is_nil(&self) -> bool {
        matches!(&self.head[..], b"$-1" | b"*-1" | b"_")
    }

    pub(super) fn is_error(&self) -> bool {
        self.head.starts_with(b"-")
    }

    pub(super) fn number(&self) -> Option<i64> {
        std::str::from_utf8(self.head.strip_prefix(b":")?).ok()?.parse().ok()
    }

    /// All strings and numbers in it.
    fn leaves(&self) -> Vec<&Reply> {
        if self.elements.is_empty() { vec![self] } else { self.elements.iter().flat_map(Reply::leaves).collect() }
    }

    /// The leaves in groups of `width`, sorted.
    fn groups(&self, width: usize) -> Vec<Vec<&Reply>> {
        let mut groups: Vec<_> = self.leaves().chunks(width).map(<[_]>::to_vec).collect();
        groups.sort();
        groups
    }

    /// Whether both are lists of one kind and length, and `same` holds at each position.
    fn matches(&self, other: &Reply, same: impl Fn(usize, &Reply, &Reply) -> bool) -> bool {
        let mut pairs = self.elements.iter().zip(&other.elements).enumerate();
        self.head == other.head && self.content == other.content && pairs.all(|(i, (a, b))| same(i, a, b))
    }
}

/// A command and both replies.
#[derive(Debug)]
pub struct Exchange<'a> {
    /// The command.
    pub words: &'a [Vec<u8>],
    /// The reply of Redis.
    pub redis: Reply,
    /// The reply of Crema.
    pub crema: Reply,
    /// The longest time that both servers needed for a batch of commands, since the database was empty.
    pub slowest_millis: i64,
}

impl Exchange<'_> {
    /// How much times in the replies may differ. An idle time depends on two commands.
    fn millis_apart(&self) -> i64 {
        LEAST_MILLIS_APART.max(2 * self.slowest_millis)
    }

    /// A word of the command, also if a script runs it.
    fn word(&self, at: usize) -> &[u8] {
        let is_script = self.words.get(1).is_some_and(|word| word == super::commands::AS_SCRIPT.as_bytes());
        self.words.get(if is_script { at + 3 } else { at }).map_or(&[], |word| word)
    }
}

/// Whether the replies are equal, apart from these intended differences:
///
/// - the order of keys, of the members of a set, and of the elements of a collection that is encoded as a hash table;
/// - the last digit of a long floating-point number, if both texts give the same number. `ZSCAN` of
///   Redis has 17 digits for large sorted sets;
/// - the order in which `XREADGROUP … CLAIM` returns entries that were delivered in the same millisecond;
/// - random elements, which must be in the collection, and distinct unless the count is negative;
/// - the key of `RANDOMKEY`, which looks several times, and so may find a key of a later command in the pipeline;
/// - times that pass between the two servers: a second, or more if their replies were measured to be that slow;
/// - in `XINFO`, the size of Redis's radix tree;
/// - the bytes of `DUMP`, which name the version of Redis;
/// - `OBJECT ENCODING` of a string: Redis shows how it was written, and Crema what it contains. Lists and sets are
///   never a `listpack` here;
/// - `GETEX` with a wrong time fails for each key, and in Redis only for a string;
/// - `OBJECT IDLETIME` depends on the moment;
/// - `SORT` takes an empty element for 0, as Redis 7 does. Redis 8 refuses it;
/// - Redis checks the name of a client only up to a zero byte;
/// - Redis refuses its own `DUMP` of some streams;
/// - errors with other texts: the list below.
pub fn agree(before: &[Exchange<'_>], last: &Exchange<'_>) -> bool {
    let (redis, crema, subcommand) = (&last.redis, &last.crema, last.word(1));
    let apart = last.millis_apart();
    let mut encodings = before.iter().rev().take_while(|earlier| earlier.word(0) == b"object");
    let has_table = |reply: &Reply| matches!(&reply.content[..], b"hashtable" | b"skiplist");
    let is_table = encodings.any(|earlier| has_table(&earlier.redis) || has_table(&earlier.crema));
    let same_page = |width| redis.matches(crema, |_, a, b| same_in_any_order(a, b, width));
    match last.word(0) {
        _ if same_numbers(redis, crema) => true,
        b"keys" | b"smembers" | b"sinter" | b"sunion" | b"sdiff" => same_in_any_order(redis, crema, 1),
        b"scan" | b"sscan" => same_page(1),
        b"hkeys" | b"hvals" if is_table => same_in_any_order(redis, crema, 1),
        b"hgetall" if is_table => same_in_any_order(redis, crema, 2),
        b"hscan" if is_table => same_page(2),
        b"zscan" if is_table => redis.matches(crema, |_, a, b| a.content == b.content && scores(a) == scores(b)),
        b"hrandfield" | b"srandmember" | b"zrandmember" | b"spop" => {
            before.last().is_some_and(|all| is_random_choice(last, &all.redis))
        }
        b"randomkey" => !crema.is_error(),
        b"dump" => redis.is_nil() == crema.is_nil() && !crema.is_error(),
        b"exec" => redis.head == crema.head && first_disagreement(&transaction(before, last)).is_none(),
        b"xadd" if last.words.iter().any(|word| word == b"*") => {
            let millis = |id: &Reply| std::str::from_utf8(&id.content).ok()?.split_once('-')?.0.parse::<i64>().ok();
            millis(redis).zip(millis(crema)).is_some_and(|(a, b)| (a - b).abs() <= apart)
        }
        b"xpending" => same_pending(redis, crema, apart),
        b"xinfo" => same_info(redis, crema, apart),
        b"xreadgroup" if last.word(4) == b"claim" => same_claimed(redis, crema, apart),
        b"incrbyfloat" if redis.head.starts_with(b"-WRONGTYPE") => {
            crema.head.starts_with(b"-ERR value is not a valid float")
                || crema.head.starts_with(b"-ERR increment would")
        }
        b"getex" if redis.is_nil() || redis.head.starts_with(b"-WRONGTYPE") => {
            crema.head.starts_with(b"-ERR invalid expire time")
                || crema.head.starts_with(b"-ERR value is not an integer")
        }
        b"sort" | b"sort_ro" if redis.head.starts_with(b"-ERR One or more scores") => {
            let first = before.last().and_then(|earlier| earlier.redis.elements.first());
            first.into_iter().chain(&crema.elements).any(|element| element.head == b"$0") && !crema.is_error()
        }
        b"client" if subcommand == b"setname" && last.word(2).contains(&0) => crema.is_error(),
        b"object" if subcommand == b"idletime" => close(redis, crema, 60),
        b"object" if redis.content == b"listpack" => {
            matches!(&crema.content[..], b"quicklist" | b"hashtable" | b"intset")
        }
        b"object" if subcommand == b"encoding" => {
            [redis, crema].iter().all(|reply| matches!(&reply.content[..], b"embstr" | b"int" | b"raw"))
        }
        b"ttl" | b"expiretime" => close(redis, crema, (apart + 999) / 1000),
        b"pttl" | b"pexpiretime" => close(redis, crema, apart),
        _ => differs(redis, crema),
    }
}

/// The commands that an `EXEC` has run on both servers.
pub(super) fn transaction<'a>(before: &[Exchange<'a>], exec: &Exchange<'a>) -> Vec<Exchange<'a>> {
    let start = before.iter().rposition(|earlier| earlier.words[0] == b"multi").map_or(0, |at| at + 1);
    let replies = exec.redis.elements.iter().cloned().zip(exec.crema.elements.iter().cloned());
    let queued = before[start..].iter().zip(replies);
    queued.map(|(queued, (redis, crema))| Exchange { words: queued.words, redis, crema, ..*exec }).collect()
}

/// The position of the first replies that do not [`agree`].
pub(super) fn first_disagreement(all: &[Exchange<'_>]) -> Option<usize> {
    // Redis 8.8 refuses its own DUMP of some streams without entries. The servers then have different data.
    let is_refused =
        |last: &Exchange<'_>| last.redis.head.starts_with(b"-ERR Bad data format script") && last.crema.head == b"+OK";
    (0..all.iter().position(is_refused).unwrap_or(all.len())).find(|at| !agree(&all[..*at], &all[*at]))
}

/// Equal, but for the last digit of floating-point numbers with 16 or 17 digits.
fn same_numbers(a: &Reply, b: &Reply) -> bool {
    let number = |reply: &Reply| {
        let text = std::str::from_utf8(reply.head.strip_prefix(b",").unwrap_or(&reply.content)).ok()?;
        let is_long = text.bytes().take_while(|byte| *byte != b'e').filter(u8::is_ascii_digit).count() >= 15;
        let is_float =
            |number: &f64| text.contains('.') || number.abs() > 1e19 || number.abs() > 4e18 && text.ends_with("00");
        text.parse::<f64>().ok().filter(is_float).zip(Some(is_long))
    };
    // Redis does not always find the shortest text.
    let is_same_number =
        a.head[0] == b.head[0] && matches!((number(a), number(b)), (Some((x, true)), Some((y, _))) if x == y);
    a == b || is_same_number || a.matches(b, |_, a, b| same_numbers(a, b))
}

/// For one stream. Each entry has its ID, its fields, its idle time and its deliveries.
fn same_claimed(redis: &Reply, crema: &Reply, apart: i64) -> bool {
    let entries = |reply: &Reply| {
        let pair = reply.elements.first().filter(|_| reply.head[0] == b'*').unwrap_or(reply);
        let mut entries = pair.elements.get(1).map(|entries| entries.elements.clone()).unwrap_or_default();
        entries.sort();
        entries
    };
    let same = |a: &Reply, b: &Reply| a.matches(b, |i, a, b| a == b || i == 2 && close(a, b, apart));
    let (theirs, ours) = (entries(redis), entries(crema));
    redis.head == crema.head && theirs.len() == ours.len() && theirs.iter().zip(&ours).all(|(a, b)| same(a, b))
}

fn same_in_any_order(a: &Reply, b: &Reply, width: usize) -> bool {
    a.head == b.head && a.groups(width) == b.groups(width)
}

/// The members of a page with the values of their scores, sorted.
fn scores(page: &Reply) -> Vec<(&Reply, Option<u64>)> {
    let value = |score: &Reply| Some(std::str::from_utf8(&score.content).ok()?.parse::<f64>().ok()?.to_bits());
    page.groups(2).into_iter().map(|pair| (pair[0], pair.get(1).and_then(|score| value(score)))).collect()
}

fn is_random_choice(exchange: &Exchange<'_>, all: &Reply) -> bool {
    let Exchange { redis, crema, .. } = exchange;
    let width = if exchange.word(3).starts_with(b"with") { 2 } else { 1 };
    let (all, chosen) = (all.groups(width), crema.groups(width));
    let same_shape = match exchange.word(2) {
        b"" => redis.head[0] == crema.head[0],
        _ => redis.matches(crema, |_, a, b| a.elements.len() == b.elements.len()),
    };
    same_shape
        && chosen.iter().all(|one| {
            let found = all.binary_search_by_key(&one[0], |known| known[0]);
            found.is_ok_and(|at| all[at].len() == one.len() && all[at].iter().zip(one).all(|(a, b)| same_numbers(a, b)))
        })
        && (exchange.word(2).starts_with(b"-") || chosen.is_sorted_by(|a, b| a < b))
}

/// Each pending entry of a stream ends with a time and the number of its deliveries.
fn same_pending(redis: &Reply, crema: &Reply, apart: i64) -> bool {
    redis.matches(crema, |_, theirs, ours| {
        theirs.matches(ours, |i, a, b| a == b || i + 2 == theirs.elements.len() && close(a, b, apart))
    })
}

fn same_info(redis: &Reply, crema: &Reply, apart: i64) -> bool {
    redis.matches(crema, |i, a, b| match i.checked_sub(1).map(|name| &redis.elements[name].content[..]) {
        Some(b"idle" | b"seen-time" | b"inactive" | b"active-time") => a == b || close(a, b, apart),
        Some(b"radix-tree-keys" | b"radix-tree-nodes") => b.number().is_some(),
        Some(b"pending") => same_pending(a, b, apart),
        _ => same_info(a, b, apart),
    })
}

fn close(a: &Reply, b: &Reply, most: i64) -> bool {
    matches!((a.number(), b.number()), (Some(a), Some(b)) if a >= 0 && b >= 0 && (a - b).abs() <= most)
}

/// Errors that mean the same: the beginning of Redis's text, and of ours.
const OTHER_ERRORS: &[(&str, &str)] = &[
    ("-WRONGTYPE Key is not a valid HyperLogLog", "-WRONGTYPE"),
    ("-ERR value cannot be Infinity", "-ERR value is not a valid float"),
    ("-ERR applied increment would overflow", "-ERR increment or decrement would overflow"),
    // Both the value and the argument are wrong.
    ("-ERR value is not a valid float", "-ERR increment would produce NaN or Infinity"),
    ("-ERR The specified keys must contain string values", "-ERR If you want both the length and indexes"),
];

fn differs(redis: &Reply, crema: &Reply) -> bool {
    let begins = |reply: &Reply, text: &str| reply.head.starts_with(text.as_bytes());
    OTHER_ERRORS.iter().any(|(theirs, ours)| begins(redis, theirs) && begins(crema, ours))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The text has blanks in place of line ends.
    fn reply(text: &str) -> Reply {
        Reply::read(&mut format!("{text} ").replace(' ', "\r\n").as_bytes()).unwrap()
    }

    /// Both servers have given the same reply to the first command.
    fn agrees((first, both): (&str, &str), second: &str, redis: &str, crema: &str) -> bool {
        let [first, second] = [first, second].map(|line| line.split(' ').map(Vec::from).collect::<Vec<_>>());
        let before = Exchange { words: &first, redis: reply(both), crema: reply(both), slowest_millis: 0 };
        agree(&[before], &Exchange { words: &second, redis: reply(redis), crema: reply(crema), slowest_millis: 0 })
    }

    #[test]
    fn times_differ_by_more_than_a_second_only_after_slow_replies() {
        let words = ["pttl", "k"].map(Vec::from);
        let with = |crema, slowest_millis| {
            agree(&[], &Exchange { words: &words, redis: reply(":5000"), crema: reply(crema), slowest_millis })
        };
        assert!(with(":4000", 20) && !with(":3999", 20));
        assert!(with(":2400", 1300) && !with(":2399", 1300));
    }

    #[test]
    fn a_hash_has_another_order_only_as_a_hash_table() {
        let with = |encoding, crema| agrees(("object encoding k", encoding), "hgetall k", "*4 +a +1 +b +2", crema);
        assert!(with("$9 hashtable", "*4 +b +2 +a +1"));
        assert!(!with("$9 hashtable", "*4 +b +1 +a +2"));
        assert!(!with("$8 listpack", "*4 +b +2 +a +1"));
    }

    #[test]
    fn a_set_has_the_same_members_in_any_order() {
        let with = |crema| agrees(("scard k", ":2"), "smembers k", "*2 +a +b", crema);
        assert!(with("*2 +b +a") && !with("*2 +a +a") && !with("*1 +a") && !with("~2 +a +b"));
    }

    #[test]
    fn random_elements_must_exist_and_be_distinct() {
        let with = |command, crema| agrees(("smembers k", "*3 +a +b +c"), command, "*2 +a +b", crema);
        assert!(with("srandmember k 2", "*2 +c +a") && with("srandmember k -2", "*2 +c +c"));
        for wrong in ["*2 +c +c", "*2 +a +d", "*1 +a", "~2 +a +b"] {
            assert!(!with("srandmember k 2", wrong), "{wrong}");
        }
    }
}
