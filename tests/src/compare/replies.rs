//! Replies in RESP2 and RESP3, and which differences are intended.

use std::fmt;
use std::io::{self, BufRead};

const MOST_BYTES: usize = 64 * 1024 * 1024;
const MOST_DEPTH: usize = 8;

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

    fn is_error(&self) -> bool {
        self.head.starts_with(b"-")
    }

    fn number(&self) -> Option<i64> {
        std::str::from_utf8(self.head.strip_prefix(b":")?).ok()?.parse().ok()
    }

    fn sorted(&self) -> Reply {
        let mut elements: Vec<Reply> = self.elements.iter().map(Reply::sorted).collect();
        elements.sort();
        Reply { elements, ..self.clone() }
    }
}

/// Whether the replies to the last of these commands are equal, apart from these intended differences:
///
/// - the order of the keys of `KEYS` and `SCAN`;
/// - the key of `RANDOMKEY`, which looks several times, and so may find a key of a later command in the pipeline;
/// - times that pass between the two servers, up to a second;
/// - the bytes of `DUMP`, which name the version of Redis;
/// - `OBJECT ENCODING` of a string: Redis shows how it was written, and Crema what it contains;
/// - arguments that Redis 7.0 does not check if the key is missing;
/// - errors with other texts: the list below.
pub fn agree(commands: &[Vec<Vec<u8>>], redis: &Reply, crema: &Reply) -> bool {
    let Some((command, before)) = commands.split_last() else { return false };
    let subcommand = command.get(1).map_or(&b""[..], |word| word);
    match command[0].as_slice() {
        _ if redis == crema => true,
        b"eval" if subcommand == super::commands::AS_SCRIPT.as_bytes() => agree(&[command[3..].to_vec()], redis, crema),
        b"keys" | b"scan" => redis.sorted() == crema.sorted(),
        b"randomkey" => !crema.is_error(),
        b"dump" => redis.is_nil() == crema.is_nil() && !crema.is_error(),
        b"exec" => {
            let start = before.iter().rposition(|command| command[0] == b"multi").map_or(0, |at| at + 1);
            let same = |(command, (a, b))| agree(std::slice::from_ref(command), a, b);
            let (theirs, ours) = (&redis.elements, &crema.elements);
            !ours.is_empty()
                && theirs.len() == ours.len()
                && before[start..].iter().zip(theirs.iter().zip(ours)).all(same)
        }
        b"bitcount" | b"bitpos" | b"getex" if crema.is_error() => {
            redis.is_nil() || redis.number().is_some_and(|n| n <= 0)
        }
        b"object" if subcommand == b"encoding" => {
            [redis, crema].iter().all(|reply| matches!(&reply.content[..], b"embstr" | b"int" | b"raw"))
        }
        b"ttl" | b"expiretime" => close(redis, crema, 1),
        b"pttl" | b"pexpiretime" => close(redis, crema, 1000),
        _ => differs(redis, crema),
    }
}

fn close(a: &Reply, b: &Reply, most: i64) -> bool {
    matches!((a.number(), b.number()), (Some(a), Some(b)) if a > 0 && b > 0 && (a - b).abs() <= most)
}

/// Errors that mean the same: the beginning of Redis's text, and of ours.
const OTHER_ERRORS: &[(&str, &str)] = &[
    ("-WRONGTYPE Key is not a valid HyperLogLog", "-WRONGTYPE"),
    // Both the value and the argument are wrong.
    ("-ERR value is not a valid float", "-ERR increment would produce NaN or Infinity"),
];

fn differs(redis: &Reply, crema: &Reply) -> bool {
    let begins = |reply: &Reply, text: &str| reply.head.starts_with(text.as_bytes());
    OTHER_ERRORS.iter().any(|(theirs, ours)| begins(redis, theirs) && begins(crema, ours))
}
