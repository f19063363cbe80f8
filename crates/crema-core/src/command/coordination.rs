//! Commands for locks and rate limits. Redis has none of them. With them, clients share those of the Rust API.

use super::call::{Row, *};
use crate::operation::Op;
use crate::operation::lock::{Acquire, Release, Throttle};
use crate::operation::watch::Require;
use crate::syntax::{access::*, *};

const FLAGS: u32 = WRITE | FAST | NOSCRIPT | CHANGES;
const OWNER: &str = "an owner has 1 to 64 printable ASCII characters without spaces";

#[rustfmt::skip]
pub(super) const ROWS: &[Row] = &[
    row("lockacquire", 5, FLAGS | DENYOOM, "7.4.0", "Take or extend a hold of a lock, and get its fencing token", acquire),
    row("lockrelease", 3, FLAGS, "7.4.0", "End a hold of a lock",
        |c| checked(Release { key: c.key(1)?, owner: owner(c)? }, OWNER)),
    row("require", -3, READONLY | FAST | NOSCRIPT | READS, "7.4.0", "Let a transaction depend on a key", require),
    row("throttle", 5, FLAGS | DENYOOM, "7.4.0", "Take from a rate limit", throttle),
];

/// `LOCKACQUIRE key owner holders milliseconds`.
fn acquire<'a>(call: &Command<'a>) -> Parsing<'a> {
    let (key, owner) = (call.key(1)?, owner(call)?);
    checked(Release { key, owner }, OWNER)?;
    checked(
        Acquire { key, owner, most: positive(call, 3)?, for_ms: positive(call, 4)? },
        "a lock has 1 to 1024 holders",
    )
}

/// `REQUIRE key XX | NX | IFEQ value`.
fn require<'a>(call: &Command<'a>) -> Parsing<'a> {
    let is = |word: &str| call.args.get(2).eq_ignore_ascii_case(word.as_bytes());
    let (exists, value) = match call.args.len() {
        3 if is("xx") || is("nx") => (is("xx"), None),
        4 if is("ifeq") => (true, Some(call.value(3)?)),
        _ => return Err("syntax error".into()),
    };
    one(Require { key: call.key(1)?, exists, value })
}

/// `THROTTLE key burst microseconds count`.
fn throttle<'a>(call: &Command<'a>) -> Parsing<'a> {
    let (burst, interval_us, take) = (positive(call, 2)?, positive(call, 3)?, positive(call, 4)?);
    let error = "the count must not exceed the burst, and a whole burst must return within 365 days";
    checked(Throttle { key: call.key(1)?, burst, interval_us, take }, error)
}

fn owner<'a>(call: &Command<'a>) -> Result<&'a str, Refused> {
    str::from_utf8(call.args.get(2)).map_err(|_| OWNER.into())
}

fn positive<N: TryFrom<i64>>(call: &Command<'_>, i: usize) -> Result<N, Refused> {
    let number = Some(call.integer(i)?).filter(|number| *number > 0);
    number.and_then(|number| number.try_into().ok()).ok_or_else(|| "value is out of range, must be positive".into())
}

fn checked<'a>(op: impl Into<Op<'a>>, error: &'static str) -> Parsing<'a> {
    let op = op.into();
    op.check().map_or_else(|_| Err(error.into()), |_| one(op))
}
