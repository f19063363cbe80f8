//! What the load generator sends to each kind of server, and how it reads the answers.
//!
//! | server | SET | GET |
//! |---|---|---|
//! | Redis protocol | `SET` | `GET` |
//! | Redis with `WAIT` | `SET`, and one `WAIT 1 5000` for each batch | `GET` |
//! | etcd | `POST /v3/kv/put`, its JSON gateway | `POST /v3/kv/range` |
//! | NATS JetStream | a message to a key-value bucket, with its acknowledgement | a direct get |

use crate::load::Operation;
use crate::replies::{self, Reply};
use std::io::{self, Write};

/// The bucket of NATS.
pub(crate) const BUCKET: &str = "bench";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Redis,
    /// A write counts when a replica has it.
    RedisWait,
    Etcd,
    Nats,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    /// With the length of a value.
    Value(usize),
    Done,
    /// Done on the primary. Counts with the next `Replicated`.
    Local,
    /// All writes before it are on a replica.
    Replicated,
    /// The writes before it are on no replica yet.
    NotReplicated,
    Wrong(String),
    /// No answer to a request.
    Other,
}

impl Protocol {
    /// The first bytes of a connection.
    pub(crate) fn greeting(self, inbox: u16) -> Vec<u8> {
        match self {
            Protocol::Nats => format!(
                "CONNECT {{\"verbose\":false,\"headers\":true,\"no_responders\":true}}\r\nSUB _INBOX.{inbox} 1\r\n"
            )
            .into_bytes(),
            _ => Vec::new(),
        }
    }

    pub(crate) fn encode(self, into: &mut Vec<u8>, operation: Operation, inbox: u16, key: u32, value: &[u8]) {
        let written = match (self, operation) {
            (Protocol::Redis | Protocol::RedisWait, Operation::Get) => {
                write!(into, "*2\r\n$3\r\nGET\r\n$16\r\nkey:{key:012}\r\n")
            }
            (Protocol::Redis | Protocol::RedisWait, _) => {
                let head = write!(into, "*3\r\n$3\r\nSET\r\n$16\r\nkey:{key:012}\r\n${}\r\n", value.len());
                into.extend_from_slice(value);
                into.extend_from_slice(b"\r\n");
                head
            }
            (Protocol::Etcd, _) => {
                let key = base64(format!("key:{key:012}").as_bytes());
                let (path, body) = match operation {
                    Operation::Get => ("range", format!("{{\"key\":\"{key}\"}}")),
                    _ => ("put", format!("{{\"key\":\"{key}\",\"value\":\"{}\"}}", base64(value))),
                };
                write!(into, "POST /v3/kv/{path} HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n{body}", body.len())
            }
            (Protocol::Nats, Operation::Get) => {
                write!(into, "PUB $JS.API.DIRECT.GET.KV_{BUCKET}.$KV.{BUCKET}.{key:012} _INBOX.{inbox} 0\r\n\r\n")
            }
            (Protocol::Nats, _) => {
                let head = write!(into, "PUB $KV.{BUCKET}.{key:012} _INBOX.{inbox} {}\r\n", value.len());
                into.extend_from_slice(value);
                into.extend_from_slice(b"\r\n");
                head
            }
        };
        debug_assert!(written.is_ok());
    }

    /// Ends a batch of requests.
    pub(crate) fn end_batch(self, into: &mut Vec<u8>, operation: Operation) {
        if self == Protocol::RedisWait && operation != Operation::Get {
            into.extend_from_slice(b"*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$4\r\n5000\r\n");
        }
    }

    /// The first answer and its length. `None` if it is incomplete.
    pub(crate) fn parse(self, bytes: &[u8]) -> io::Result<Option<(Answer, usize)>> {
        match self {
            Protocol::Redis if bytes.first() == Some(&b':') => Ok(line(bytes).map(|(_, len)| (Answer::Done, len))),
            Protocol::Redis if bytes.first() == Some(&b'*') => parse_strings(bytes),
            Protocol::Redis => Ok(replies::parse(bytes)?.map(|(reply, len)| (of_reply(reply), len))),
            Protocol::RedisWait if bytes.first() == Some(&b':') => Ok(line(bytes).map(|(text, len)| match text {
                b":0" => (Answer::NotReplicated, len),
                _ => (Answer::Replicated, len),
            })),
            Protocol::RedisWait => Ok(replies::parse(bytes)?.map(|(reply, len)| match of_reply(reply) {
                Answer::Done => (Answer::Local, len),
                other => (other, len),
            })),
            Protocol::Etcd => parse_http(bytes),
            Protocol::Nats => parse_nats(bytes),
        }
    }
}

fn of_reply(reply: Reply<'_>) -> Answer {
    match reply {
        Reply::Simple(b"OK") => Answer::Done,
        Reply::Simple(text) => Answer::Wrong(format!("+{}", String::from_utf8_lossy(text))),
        Reply::Error(text) => Answer::Wrong(format!("-{}", String::from_utf8_lossy(text))),
        Reply::Bulk(bytes) => Answer::Value(bytes.len()),
        Reply::Nil => Answer::Wrong("no value".into()),
    }
}

/// The first line without its end, and its length with it.
fn line(bytes: &[u8]) -> Option<(&[u8], usize)> {
    let end = bytes.iter().position(|b| *b == b'\n')?;
    Some((bytes[..end].strip_suffix(b"\r").unwrap_or(&bytes[..end]), end + 1))
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_owned())
}

/// A list of strings in RESP2.
fn parse_strings(bytes: &[u8]) -> io::Result<Option<(Answer, usize)>> {
    let Some((head, mut used)) = line(bytes) else { return Ok(None) };
    let count = String::from_utf8_lossy(&head[1..]).parse::<i64>().map_err(|_| invalid("a length is wrong"))?;
    for _ in 0..count {
        let Some((_, len)) = replies::parse(&bytes[used..])? else { return Ok(None) };
        used += len;
    }
    Ok(Some((if count > 0 { Answer::Done } else { Answer::Wrong("an empty list".into()) }, used)))
}

fn parse_http(bytes: &[u8]) -> io::Result<Option<(Answer, usize)>> {
    let Some(head) = bytes.windows(4).position(|w| w == b"\r\n\r\n") else { return Ok(None) };
    let text = std::str::from_utf8(&bytes[..head]).map_err(|_| invalid("a header is not text"))?;
    let length = text.lines().find_map(|line| {
        let (name, value) = line.split_once(':')?;
        if name.eq_ignore_ascii_case("content-length") { value.trim().parse::<usize>().ok() } else { None }
    });
    let length = length.ok_or_else(|| invalid("an answer has no length"))?;
    let Some(body) = bytes.get(head + 4..head + 4 + length) else { return Ok(None) };
    let answer = if !text.starts_with("HTTP/1.1 200") {
        Answer::Wrong(text.lines().next().unwrap_or_default().to_owned())
    } else {
        match body.windows(9).position(|w| w == b"\"value\":\"") {
            None => Answer::Done,
            Some(at) => {
                let encoded = body[at + 9..].iter().take_while(|b| **b != b'"').collect::<Vec<_>>();
                let padding = encoded.iter().filter(|b| ***b == b'=').count();
                Answer::Value(encoded.len() / 4 * 3 - padding)
            }
        }
    };
    Ok(Some((answer, head + 4 + length)))
}

/// `MSG subject sid length` or `HMSG subject sid header-length length`, then the payload.
fn parse_nats(bytes: &[u8]) -> io::Result<Option<(Answer, usize)>> {
    let Some((first, len)) = line(bytes) else { return Ok(None) };
    let text = std::str::from_utf8(first).map_err(|_| invalid("a line is not text"))?;
    let mut words = text.split(' ');
    let kind = words.next().unwrap_or_default();
    let mut sizes = words.filter_map(|word| word.parse::<usize>().ok()).collect::<Vec<_>>();
    let total = match kind {
        "MSG" | "HMSG" => sizes.pop().ok_or_else(|| invalid("a message has no length"))?,
        "-ERR" => return Ok(Some((Answer::Wrong(text.to_owned()), len))),
        _ => return Ok(Some((Answer::Other, len))),
    };
    let Some(payload) = bytes.get(len..len + total) else { return Ok(None) };
    if bytes.len() < len + total + 2 {
        return Ok(None);
    }
    let headers = if kind == "HMSG" { sizes.pop().unwrap_or_default() } else { 0 };
    let answer = match kind {
        "HMSG" if payload.starts_with(b"NATS/1.0\r\n") => Answer::Value(total - headers),
        "MSG" if payload.starts_with(b"{\"stream\"") => Answer::Done,
        _ => Answer::Wrong(String::from_utf8_lossy(&payload[..total.min(200)]).into_owned()),
    };
    Ok(Some((answer, len + total + 2)))
}

fn base64(bytes: &[u8]) -> String {
    const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut text = String::with_capacity(bytes.len().div_ceil(3) * 4);
    for chunk in bytes.chunks(3) {
        let n = chunk.iter().fold(0u32, |n, b| n << 8 | u32::from(*b)) << (8 * (3 - chunk.len()));
        for i in 0..4 {
            let letter = LETTERS[(n >> (18 - 6 * i) & 63) as usize];
            text.push(if i <= chunk.len() { letter as char } else { '=' });
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_resp() {
        let mut bytes = Vec::new();
        Protocol::Redis.encode(&mut bytes, Operation::Set, 0, 7, b"xy");
        Protocol::Redis.encode(&mut bytes, Operation::Get, 0, 7, b"xy");
        let expected =
            "*3\r\n$3\r\nSET\r\n$16\r\nkey:000000000007\r\n$2\r\nxy\r\n*2\r\n$3\r\nGET\r\n$16\r\nkey:000000000007\r\n";
        assert_eq!(String::from_utf8(bytes).unwrap(), expected);
    }

    #[test]
    fn base64_has_its_padding() {
        let pairs = [("", ""), ("f", "Zg=="), ("fo", "Zm8="), ("foo", "Zm9v"), ("foobar", "Zm9vYmFy")];
        pairs.into_iter().for_each(|(text, encoded)| assert_eq!(base64(text.as_bytes()), encoded));
    }

    #[test]
    fn answers_are_found_at_every_cut() {
        let cases = [
            (Protocol::RedisWait, &b"+OK\r\n:1\r\n:0\r\n"[..], 3),
            (Protocol::Redis, b"*2\r\n$1\r\na\r\n$1\r\nb\r\n*0\r\n", 2),
            (Protocol::Etcd, b"HTTP/1.1 200 OK\r\nContent-Length: 24\r\n\r\n{\"kvs\":[{\"value\":\"Zg==\"}]", 1),
            (
                Protocol::Nats,
                b"INFO {}\r\nMSG i 1 14\r\n{\"stream\":\"K\"}\r\nHMSG i 1 12 14\r\nNATS/1.0\r\n\r\nab\r\n",
                3,
            ),
        ];
        for (protocol, stream, count) in cases {
            let (mut at, mut found) = (0, Vec::new());
            while let Some((answer, used)) = protocol.parse(&stream[at..]).unwrap() {
                (0..used).for_each(|cut| assert_eq!(protocol.parse(&stream[at..at + cut]).unwrap(), None, "{cut}"));
                found.push(answer);
                at += used;
            }
            assert_eq!(found.len(), count, "{protocol:?}: {found:?}");
        }
    }
}
