//! Commands as a client sends them. The replies were compared with those of Redis 7.0.

use super::*;
use crate::command::{Caller, OwnedArgs, Parsed, parse};

fn run(r: &mut Rig, line: &str) -> Reply {
    let owned = OwnedArgs::new(line.split(' ').map(|word| if word == "''" { b"".as_slice() } else { word.as_bytes() }));
    match parse(owned.args(), Caller { db: 3, now: WallTime(T), ..Caller::default() }) {
        Ok(Parsed::One(op)) => r.op(op),
        Ok(Parsed::Each(ops)) => match r.request_at(0, &ops) {
            Reply::Array(replies) => Reply::Array(replies),
            reply => Reply::Array(vec![reply]),
        },
        other => panic!("{line}: {other:?}"),
    }
}

fn script(lines: &[(&str, Reply)]) {
    let mut r = Rig::new();
    for (line, reply) in lines {
        assert_eq!(run(&mut r, line), *reply, "{line}");
    }
}

fn ints(numbers: &[i64]) -> Reply {
    Reply::Array(numbers.iter().map(|n| Reply::Int(*n)).collect())
}

#[test]
fn keys_are_renamed_copied_and_set_together() {
    let no_key = Reply::Error(OpError::NoSuchKey);
    script(&[
        ("set a 1 px 5000", Reply::Ok),
        ("rename a a", Reply::Ok),
        ("renamenx a a", Reply::Int(0)),
        ("rename a b", Reply::Ok),
        ("pttl b", Reply::Int(5000)),
        ("rename a b", no_key.clone()),
        ("renamenx a b", no_key),
        ("copy b c", Reply::Int(1)),
        ("copy b c", Reply::Int(0)),
        ("copy b c replace", Reply::Int(1)),
        ("pttl c", Reply::Int(5000)),
        ("copy a c replace", Reply::Int(0)),
        ("renamenx b c", Reply::Int(0)),
        ("msetnx x 1 c 2", Reply::Int(0)),
        ("get x", Reply::Nil),
        ("msetnx x 1 y 2 x 3", Reply::Int(1)),
        ("mget x y", Reply::Array(vec![bulk(b"3"), bulk(b"2")])),
        ("delex x ifeq 1", Reply::Int(0)),
        ("delex x ifeq 3", Reply::Int(1)),
        ("get x", Reply::Nil),
    ]);
}

#[test]
fn bits_are_read_changed_and_combined() {
    script(&[
        ("setbit a 7 1", Reply::Int(0)),
        ("setbit a 7 1", Reply::Int(1)),
        ("setbit a 17 1", Reply::Int(0)),
        ("strlen a", Reply::Int(3)),
        ("getbit a 17", Reply::Int(1)),
        ("getbit a 1000", Reply::Int(0)),
        ("bitcount a", Reply::Int(2)),
        ("bitcount a 1 -1", Reply::Int(1)),
        ("bitcount a 7 16 bit", Reply::Int(1)),
        ("bitpos a 1", Reply::Int(7)),
        ("bitpos a 1 1", Reply::Int(17)),
        ("bitpos a 0", Reply::Int(0)),
        ("bitpos none 0", Reply::Int(0)),
        ("bitpos none 1", Reply::Int(-1)),
        ("bitop not b a", Reply::Int(3)),
        ("bitcount b", Reply::Int(22)),
        ("bitop xor c a b", Reply::Int(3)),
        ("bitpos c 0", Reply::Int(24)),
        ("bitpos c 0 0 -1", Reply::Int(-1)),
        ("bitop and c none none", Reply::Int(0)),
        ("exists c", Reply::Int(0)),
        ("bitfield f incrby i5 100 1 get u4 0", ints(&[1, 0])),
        ("bitfield f set u8 0 255 incrby u8 0 1", ints(&[0, 0])),
        ("bitfield f overflow sat incrby i4 #1 9", ints(&[7])),
        ("bitfield f overflow fail incrby i4 #1 1", Reply::Array(vec![Reply::Nil])),
        ("bitfield_ro f get i4 4", ints(&[7])),
        ("bitfield short overflow fail incrby u8 #4 256", Reply::Array(vec![Reply::Nil])),
        ("strlen short", Reply::Int(5)),
    ]);
}

#[test]
fn different_elements_are_counted() {
    script(&[
        ("pfadd h a b c a", Reply::Int(1)),
        ("pfadd h a", Reply::Int(0)),
        ("pfcount h", Reply::Int(3)),
        ("pfadd i c d", Reply::Int(1)),
        ("pfcount h i none", Reply::Int(4)),
        ("pfmerge m h i", Reply::Ok),
        ("pfcount m", Reply::Int(4)),
        ("set s text", Reply::Ok),
        ("pfadd s a", Reply::Error(OpError::WrongType)),
        ("pfmerge m s", Reply::Error(OpError::WrongType)),
    ]);
}

/// As their documentation says: <https://redis.io/docs/latest/commands/increx/>.
#[test]
fn numbers_stay_within_their_bounds() {
    let text = |text: &str| bulk(text.as_bytes());
    script(&[
        ("increx n", text("1 1")),
        ("increx n byint 4 ubound 10 ex 5", text("5 4")),
        ("pttl n", Reply::Int(5000)),
        ("increx n byint 6 ubound 10 ex 9", text("5 0")),
        ("pttl n", Reply::Int(5000)),
        ("increx n byint 6 ubound 10 saturate", text("10 5")),
        ("increx n byint -20 lbound 3 saturate", text("3 -7")),
        ("increx n ex 9 enx", text("4 1")),
        ("pttl n", Reply::Int(5000)),
        ("increx n persist", text("5 1")),
        ("pttl n", Reply::Int(-1)),
        ("increx n ex 9 enx", text("6 1")),
        ("pttl n", Reply::Int(9000)),
        ("increx f byfloat 1.5", text("1.5,1.5")),
        ("increx f byfloat 1.5 ubound 2.25 saturate", text("2.25,0.75")),
        ("set m 9223372036854775807", Reply::Ok),
        ("increx m", text("9223372036854775807 0")),
        ("increx m ubound -5 saturate", Reply::Error(OpError::Overflow)),
        ("increx f", Reply::Error(OpError::NotInteger)),
    ]);
}

#[test]
fn values_are_compared() {
    script(&[
        ("set a 1 ifeq 1", Reply::Nil),
        ("set a 1 ifne 1", Reply::Ok),
        ("set a 2 ifne 1", Reply::Nil),
        ("set a 2 ifeq 1 ex 5 get", bulk(b"1")),
        ("pttl a", Reply::Int(5000)),
        ("set a 3 ifeq 1 get", bulk(b"2")),
        ("get a", bulk(b"2")),
        ("set x ohmytext", Reply::Ok),
        ("set y mynewtext", Reply::Ok),
        ("lcs x y", bulk(b"mytext")),
        ("lcs x y len", Reply::Int(6)),
        ("lcs x y idx", bulk(b"6 0 4 7 5 8 2 3 0 1")),
        ("lcs x y idx minmatchlen 3 withmatchlen", bulk(b"6 1 4 7 5 8")),
        ("lcs x none len", Reply::Int(0)),
    ]);
}
