//! Commands that use a string as bits, or as a HyperLogLog.

use super::call::{Row, *};
use crate::operation::bits::*;
use crate::operation::hyperloglog::{PfAdd, PfCount, PfMerge};
use crate::syntax::{access::*, *};

const NO_OFFSET: &str = "bit offset is not an integer or out of range";
const NO_BIT: Refused = Refused::new("bit is not an integer or out of range");

#[rustfmt::skip]
pub(super) const ROWS: &[Row] = &[
    row("bitcount", -2, READONLY | READS, "2.6.0", "Count the bits that are set", bitcount),
    row("bitfield", -2, WRITE | DENYOOM | CHANGES | VARIES, "3.2.0", "Read and change integers inside of a value",
        |c| bitfield(c, true)),
    row("bitfield_ro", -2, READONLY | FAST | READS, "6.0.0", "Read integers inside of a value", |c| bitfield(c, false)),
    row("bitop", -4, WRITE | DENYOOM | REPLACES, "2.6.0", "Combine the bits of values", bitop)
        .at(At::only(2)).and(READS, At::from(3)),
    row("bitpos", -3, READONLY | READS, "2.8.7", "Find the first bit that is set, or not set", bitpos),
    row("getbit", 3, READONLY | FAST | READS, "2.2.0", "One bit of a value",
        |c| one(GetBit { key: c.key(1)?, at: offset(c, c.args.get(2), None)? })),
    row("setbit", 4, WRITE | DENYOOM | CHANGES, "2.2.0", "Change one bit of a value", setbit),
    row("pfadd", -2, WRITE | DENYOOM | FAST | INSERTS, "2.8.9", "Add elements to a HyperLogLog",
        |c| one(PfAdd { key: c.key(1)?, elements: List::Args(c.args, 2) })).group("hyperloglog"),
    row("pfcount", -2, READONLY | REFRESHES, "2.8.9", "About how many different elements were added",
        |c| one(PfCount { db: c.caller.db, keys: c.keys_from(1)? })).at(At::from(1)).group("hyperloglog"),
    row("pfmerge", -2, WRITE | DENYOOM | INSERTS | ACCESS, "2.8.9", "Combine HyperLogLogs",
        |c| one(PfMerge { db: c.caller.db, keys: c.keys_from(1)? })).and(READS, At::from(2)).group("hyperloglog"),
];

fn setbit<'a>(call: &Command<'a>) -> Parsing<'a> {
    let (key, at, bit) = (call.key(1)?, offset(call, call.args.get(2), None)?, call.args.get(3));
    if matches!(bit, b"0" | b"1") { one(SetBit { key, at, on: bit == b"1" }) } else { Err(NO_BIT) }
}

fn bitcount<'a>(call: &Command<'a>) -> Parsing<'a> {
    match call.args.len() {
        2 => one(BitCount { key: call.key(1)?, range: None }),
        4 | 5 => one(BitCount { key: call.key(1)?, range: Some(range(call.args, 2)?) }),
        _ => Err(SYNTAX),
    }
}

fn bitpos<'a>(call: &Command<'a>) -> Parsing<'a> {
    let (key, bit) = (call.key(1)?, call.integer(2)?);
    if bit != 0 && bit != 1 {
        return Err("The bit argument must be 1 or 0.".into());
    }
    let range = match call.args.len() {
        3 => BitRange::ALL,
        4 => BitRange { start: call.integer(3)?, end: None, bits: false },
        5 | 6 => range(call.args, 3)?,
        _ => return Err(SYNTAX),
    };
    one(BitPos { key, on: bit == 1, range })
}

/// With the width of an integer, `#n` is the n-th integer of this width.
fn offset(call: &Command<'_>, text: &[u8], width: Option<u8>) -> Result<u64, Refused> {
    let (digits, factor) = match (text, width) {
        ([b'#', digits @ ..], Some(width)) => (digits, u64::from(width)),
        _ => (text, 1),
    };
    let at = parse_i64(digits).and_then(|at| u64::try_from(at).ok()?.checked_mul(factor));
    match at {
        Some(at) if at <= call.max_value_bytes() as u64 * 8 - u64::from(width.unwrap_or(1)) => Ok(at),
        Some(at) if at < MAX_BITS => Err(Refused::limit(NO_OFFSET)),
        _ => Err(NO_OFFSET.into()),
    }
}

fn range(args: Args<'_>, from: usize) -> Result<BitRange, Refused> {
    let start = integer(args.get(from))?;
    // BITPOS reports a wrong unit first, and BITCOUNT a wrong end.
    let end = if from == 2 { Ok(integer(args.get(from + 1))?) } else { integer(args.get(from + 1)) };
    let bits = match args.get(from + 2) {
        unit if unit.eq_ignore_ascii_case(b"bit") => true,
        unit if args.len() == from + 2 || unit.eq_ignore_ascii_case(b"byte") => false,
        _ => return Err(SYNTAX),
    };
    Ok(BitRange { start, end: Some(end?), bits })
}

fn bitop<'a>(call: &Command<'a>) -> Parsing<'a> {
    use Combine::*;
    let names = ["AND", "OR", "XOR", "NOT", "DIFF", "DIFF1", "ANDOR", "ONE"];
    let mut all = names.into_iter().zip([And, Or, Xor, Not, Diff, Diff1, AndOr, One]);
    let (name, combine) = all.find(|(name, _)| call.args.get(1).eq_ignore_ascii_case(name.as_bytes())).ok_or(SYNTAX)?;
    if combine == Not && call.args.len() != 4 {
        return Err("BITOP NOT must be called with a single source key.".into());
    }
    if combine.needs_two() && call.args.len() == 4 {
        return Err(format!("BITOP {name} must be called with at least two source keys.").into());
    }
    one(BitOp { db: call.caller.db, combine, keys: call.keys_from(2)? })
}

fn bitfield<'a>(call: &Command<'a>, may_write: bool) -> Parsing<'a> {
    let (key, args) = (call.key(1)?, call.args);
    let (mut ops, mut overflow, mut i, mut writes) = (Vec::new(), Overflow::Wrap, 2, false);
    while i < args.len() {
        let name = args.get(i);
        let is = |word: &[u8]| name.eq_ignore_ascii_case(word);
        if is(b"overflow") && i + 1 < args.len() {
            let modes: [(&[u8], Overflow); 3] =
                [(b"wrap", Overflow::Wrap), (b"sat", Overflow::Saturate), (b"fail", Overflow::Fail)];
            let mode = modes.into_iter().find(|(mode, _)| args.get(i + 1).eq_ignore_ascii_case(mode));
            overflow = mode.ok_or("Invalid OVERFLOW type specified")?.1;
            i += 2;
            continue;
        }
        let reads = is(b"get");
        let length = if reads { 3 } else { 4 };
        if !(reads || is(b"set") || is(b"incrby")) || i + length > args.len() {
            return Err(SYNTAX);
        }
        let (signed, width) = integer_type(args.get(i + 1))?;
        let at = offset(call, args.get(i + 2), Some(width))?;
        let field = Field { signed, width, at };
        if reads {
            ops.push(GetField { key, field }.into());
        } else {
            writes = true;
            let by = integer(args.get(i + 3))?;
            ops.push(SetField { key, field, value: by, adds: is(b"incrby"), overflow }.into());
        }
        i += length;
    }
    if writes && !may_write {
        return Err("BITFIELD_RO only supports the GET subcommand".into());
    }
    Ok(Parsed::Each(ops))
}

fn integer_type(text: &[u8]) -> Result<(bool, u8), Refused> {
    let wrong = "Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.";
    let (signed, most) = match text.first() {
        Some(b'i') => (true, 64),
        Some(b'u') => (false, 63),
        _ => return Err(wrong.into()),
    };
    let width = parse_i64(&text[1..]).filter(|width| (1..=most).contains(width)).ok_or(wrong)?;
    Ok((signed, width as u8))
}
