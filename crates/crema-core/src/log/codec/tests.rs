use super::*;
use crate::command::List;
use crate::glob::MAX_PATTERN_BYTES;
use crate::ids::{Epoch, Seq, SessionId};
use crate::key::KeyRef;
use crate::limits::*;
use crate::operation::search_index::{AskIndex, IndexCall, PinIndex};
use crate::operation::{
    bits::*, change_feed::*, compare::*, dump::*, expiry::*, hyperloglog::*, inspect::*, keys::*, keyspace::*, lock::*,
    number::*, rename::*, script, string::*, watch,
};
use crate::reply::tests::outcomes;
use crate::reply::{decode_outcome, encode_outcome};
use crate::shard_state::changes::Position;
use crate::shard_state::watches::WatchId;
use crate::slot::slot_of;
use crate::time::WallTime;
use proptest::prelude::*;

pub(crate) fn key(bytes: &[u8]) -> KeyRef<'_> {
    KeyRef::new(0, bytes).expect("a short key")
}

pub(crate) fn tag(session: u64, seq: u64, low: u64) -> SessionTag {
    SessionTag { session: SessionId(session), seq: Seq(seq), low: Seq(low) }
}

const WATCH: WatchId = WatchId { process: u64::MAX, number: 300 };
const POSITION: Position = Position { epoch: Epoch(4), index: LogIndex(1 << 40) };
const RANGE: BitRange = BitRange { start: -5, end: Some(i64::MAX), bits: true };
const FIELD: Field = Field { signed: true, width: 64, at: 300 };

fn all_ops() -> Vec<Op<'static>> {
    let key = KeyRef::new(15, b"{tag}key").expect("a short key");
    vec![
        Op::Get(Get { key }),
        Op::Set(Set { key, value: &[7; 300], cond: SetCond::IfPresent, expire: SetExpire::After(1 << 40), get: true }),
        Op::Set(Set {
            key,
            value: b"",
            cond: SetCond::IfAbsent,
            expire: SetExpire::At(WallTime(u64::MAX)),
            get: false,
        }),
        Op::GetEx(GetEx { key, expire: SetExpire::Keep }),
        Op::GetDel(GetDel { key }),
        Op::Del(Del { key }),
        Op::Exists(Exists { key }),
        Op::IncrBy(IncrBy { key, by: i64::MIN }),
        Op::IncrByFloat(IncrByFloat { key, by: f64Bits::from(-1.5) }),
        Op::Append(Append { key, value: &[9; 200] }),
        Op::Strlen(Strlen { key }),
        Op::Expire(Expire { key, at: ExpireAt::At(-1), cond: ExpireCond::IfLess }),
        Op::Expire(Expire { key, at: ExpireAt::After(i64::MAX), cond: ExpireCond::IfGreater }),
        Op::Persist(Persist { key }),
        Op::Pttl(Pttl { key }),
        Op::Type(Type { key }),
        Op::GetChanged(crate::operation::string::GetChanged::unless_equal(key, b"v")),
        Op::IdleTime(crate::operation::inspect::IdleTime { key }),
        Op::Touch(crate::operation::inspect::Touch { key }),
        Op::KeyLocks(crate::operation::key_locks::KeyLocks { slot: key.slot, growth: 300, read: &[7; 16] }),
        Op::SetFences(crate::operation::fences::SetFences { slot: key.slot, process: 300, list: &[1, 3, 1, 0, 9] }),
        Op::DbSize(DbSize { db: 3 }),
        Op::PinIndex(PinIndex { db: 3, name: b"i", id: u128::MAX }),
        Op::AskIndex(AskIndex {
            call: IndexCall {
                db: 3,
                style: crate::operation::search_style::Style::Resp3,
                command: IndexCall::ALL_KEYS,
                allowed: IndexCall::ALL_KEYS,
            },
            round: &[0, 0],
        }),
        Op::AllKeys(crate::operation::keyspace::AllKeys {
            db: 3,
            pattern: b"k*",
            visible: List::Bytes(b"\x01\0\0\0*"),
        }),
        Op::Scan(Scan { db: 1, cursor: u64::MAX, count: 10, pattern: Some(b"*") }),
        Op::Scan(Scan { db: 1, cursor: 0, count: MAX_SCAN_COUNT, pattern: None }),
        Op::Flush(Flush { db: None }),
        Op::Flush(Flush { db: Some(15) }),
        Op::CompareAndSet(CompareAndSet {
            key,
            expected: Some(&[3; 200]),
            value: &[4; 300],
            expire: SetExpire::After(1 << 40),
        }),
        Op::CompareAndSet(CompareAndSet { key, expected: Some(b""), value: b"", expire: SetExpire::Keep }),
        Op::CompareAndSet(CompareAndSet {
            key,
            expected: None,
            value: b"v",
            expire: SetExpire::At(WallTime(u64::MAX)),
        }),
        Op::SetRange(SetRange { key, at: 1 << 20, value: &[5; 200] }),
        Op::GetRange(GetRange { key, start: -5, end: i64::MAX }),
        Op::Acquire(Acquire { key, owner: "1.a", most: 3, for_ms: 1 << 40 }),
        Op::Release(Release { key, owner: "1.a" }),
        Op::Throttle(Throttle { key, burst: 3, interval_us: 300, take: 2 }),
        Op::Watch(Watch { slot: Slot(300), for_ms: 300 }),
        Op::Changes(Changes { slot: Slot(300), db: 3, prefix: &[b'k'; 200], after: POSITION }),
        Op::Track(Track { slot: Slot(300), tracker: u64::MAX, for_ms: 300 }),
        Op::AddFloat(AddFloat { key, by: b"-1.5e300" }),
        Op::IncrEx(IncrEx {
            key,
            by: b"0.5",
            float: true,
            lower: Some(b"-5"),
            upper: None,
            saturates: true,
            expire: SetExpire::After(1 << 40),
            only_without_expiry: true,
        }),
        Op::SetIf(SetIf { key, other: &[3; 200], equal: false, value: b"v", expire: SetExpire::Keep, get: true }),
        Op::Lcs(Lcs { a: key, b: key, wants: Wants::Ranges { least: 1 << 40, with_len: true } }),
        Op::WatchKey(watch::WatchKey { key, id: WATCH }),
        Op::IfUnchanged(watch::IfUnchanged { slot: Slot(300), id: WATCH, keys: 2 }),
        Op::AndUnchanged(watch::AndUnchanged(watch::IfUnchanged { slot: Slot(300), id: WATCH, keys: 2 })),
        Op::Unwatch(watch::Unwatch { slot: Slot(300), id: WATCH }),
        Op::RunScript(script::RunScript {
            slot: Some(Slot(300)),
            db: 1,
            sender: script::Sender::new(true, b""),
            version: 5,
            command: List::Bytes(b"\x04\0\0\0ping"),
        }),
        Op::ScriptEffects(script::ScriptEffects { slot: Slot(300), writes: &[16, 0], reply: b"+OK\r\n" }),
        Op::Refuse(script::Refuse { slot: Slot(300), error: crate::OpError::ScriptKilled }),
        Op::SetAuthor(crate::operation::change_feed::SetAuthor {
            slot: Slot(300),
            author: crate::shard_state::author::Author::Write {
                coordinator: Some(crate::ShardId(3)),
                session: crate::SessionId(300),
                seq: crate::Seq(301),
            },
        }),
        Op::CountFunctions(script::CountFunctions { slot: Slot(300), resp3: true }),
        Op::UseTime(script::UseTime { slot: Slot(300), time: Default::default() }),
        Op::Message(crate::operation::message::Message { slot: Slot(300), request: b"news" }),
        Op::HasScript(script::HasScript { slot: Slot(300), sha: [7; 20] }),
        Op::ChangeCatalog(script::ChangeCatalog(crate::shard_state::script_catalog::CatalogChange::AddScript {
            sha: [7; 20],
            source: b"return",
            loaded: true,
        })),
        Op::Events(Events { slot: Slot(300), after: POSITION, tracker: 0 }),
        Op::Rename(Rename { from: key, to: key, mode: RenameMode::Replace }),
        Op::Copy(CopyKey { from: key, to: key, replace: true }),
        Op::ExpireTime(ExpireTime { key }),
        Op::Inspect(Inspect { key, what: Property::Bytes }),
        Op::GetBit(GetBit { key, at: 300 }),
        Op::SetBit(SetBit { key, at: 300, on: true }),
        Op::BitCount(BitCount { key, range: Some(RANGE) }),
        Op::BitPos(BitPos { key, on: true, range: RANGE }),
        Op::BitOp(BitOp { db: 15, combine: Combine::Xor, keys: List::Bytes(b"\x01\0\0\0k\x02\0\0\0kk") }),
        Op::GetField(GetField { key, field: FIELD }),
        Op::SetField(SetField { key, field: FIELD, value: i64::MIN, adds: true, overflow: Overflow::Fail }),
        Op::SetAll(crate::operation::string::SetAll { db: 15, pairs: List::Bytes(b"\x01\0\0\0k\x02\0\0\0vv") }),
        Op::SetAbsent(SetAbsent { db: 15, pairs: List::Bytes(b"\x01\0\0\0k\x02\0\0\0vv") }),
        Op::PfAdd(PfAdd { key, elements: List::Bytes(b"\0\0\0\0") }),
        Op::PfCount(PfCount { db: 15, keys: List::Bytes(b"\x01\0\0\0k") }),
        Op::PfMerge(PfMerge { db: 15, keys: List::Bytes(b"\x01\0\0\0k") }),
        Op::Dump(Dump { key }),
        Op::Restore(Restore { key, payload: &[0; 300], expire: SetExpire::After(1 << 40), replace: true }),
    ]
}

const LIMITS: MemoryLimits = MemoryLimits { max_bytes: 1 << 40, policy: LimitPolicy::Refuse };

fn victims(count: u64) -> Vec<Victim> {
    (0..count).map(|i| Victim { slot: Slot((SLOT_COUNT - 1) - i as u16), hash: u64::MAX - i }).collect()
}

fn batch() -> Bytes {
    let mut b = EntryBuilder::new(LogTime(1_700_000_000_000), -12_345);
    assert!(b.is_empty());
    b.push(tag(5, 1, 0), &encode_ops(&all_ops()[..4]).unwrap());
    b.push(tag(u64::MAX, 300, 299), &encode_ops(&[Op::Del(Del { key: key(b"k") })]).unwrap());
    assert_eq!(b.len(), 2);
    let size = b.size();
    let bytes = b.finish();
    assert_eq!(bytes.len(), size);
    bytes
}

fn entries() -> Vec<Bytes> {
    vec![
        batch(),
        encode_open_session(LogTime(300), Incarnation(u128::MAX / 3)),
        encode_advance(LogTime(300)),
        encode_check_digest(LogTime(300), LogIndex(1024), u64::MAX),
        EntryBuilder::new(LogTime(0), i64::MIN).finish(),
        encode_set_limits(LogTime(300), LIMITS),
        encode_use_version(LogTime(300), LogVersion::NEWEST),
    ]
}

#[test]
fn operations_come_back() {
    let ops = all_ops();
    let bytes = encode_ops(&ops).unwrap();
    let parsed = OpsRef::parse(&bytes).unwrap();
    assert_eq!(parsed.iter().collect::<Vec<_>>(), ops);
    assert_eq!((parsed.len(), parsed.is_empty(), parsed.is_write()), (ops.len(), false, true));
    let reads = encode_ops(&[Op::Get(Get { key: key(b"a") }), Op::DbSize(DbSize { db: 0 })]).unwrap();
    assert!(!OpsRef::parse(&reads).unwrap().is_write());
}

#[test]
fn payloads_are_borrowed() {
    let bytes = encode_ops(&[Op::Append(Append { key: key(b"k"), value: b"value" })]).unwrap();
    let Some(Op::Append(Append { value, .. })) = OpsRef::parse(&bytes).unwrap().iter().next() else {
        panic!("an append")
    };
    assert!(bytes.as_ptr_range().contains(&value.as_ptr()));
}

#[test]
fn entries_come_back() {
    let entries = entries();
    let view = decode_entry(&entries[0]).unwrap();
    assert_eq!((view.stamp, view.wall_offset), (LogTime(1_700_000_000_000), -12_345));
    let EntryBody::Batch(requests) = view.body else { panic!("a batch") };
    let found: Vec<_> = requests.iter().map(|r| (r.tag, r.ops.iter().collect::<Vec<_>>())).collect();
    assert_eq!(requests.len(), 2);
    assert_eq!(
        found,
        [(tag(5, 1, 0), all_ops()[..4].to_vec()), (tag(u64::MAX, 300, 299), vec![Op::Del(Del { key: key(b"k") })])]
    );
    let EntryBody::OpenSession { gateway } = decode_entry(&entries[1]).unwrap().body else { panic!("a session") };
    assert_eq!(gateway, Incarnation(u128::MAX / 3));
    assert!(matches!(
        decode_entry(&entries[2]),
        Ok(EntryView { stamp: LogTime(300), wall_offset: 0, body: EntryBody::Advance })
    ));
    let EntryBody::CheckDigest { index, digest } = decode_entry(&entries[3]).unwrap().body else { panic!("a check") };
    assert_eq!((index, digest), (LogIndex(1024), u64::MAX));
    assert!(matches!(decode_entry(&entries[4]).unwrap().body, EntryBody::Batch(r) if r.is_empty()));
    assert!(matches!(decode_entry(&entries[5]).unwrap().body, EntryBody::SetLimits(LIMITS)));
    for (count, flag) in [(0, true), (1, false), (MAX_VICTIMS as u64, true)] {
        let entry = encode_remove(LogTime(300), &victims(count), flag).unwrap();
        let EntryBody::Remove { victims: found, expired_only } = decode_entry(&entry).unwrap().body else {
            panic!("victims")
        };
        assert_eq!((found.len() as u64, found.is_empty(), expired_only), (count, count == 0, flag));
        assert_eq!(found.iter().collect::<Vec<_>>(), victims(count));
    }
    let most = MAX_VICTIMS as u64 + 1;
    assert_eq!(encode_remove(LogTime(300), &victims(most), true).unwrap_err(), CodecError::TooLarge);
    let foreign = [Victim { slot: Slot(SLOT_COUNT), hash: 0 }];
    assert_eq!(encode_remove(LogTime(300), &foreign, true).unwrap_err(), CodecError::Malformed);
}

#[test]
fn an_entry_that_is_cut_or_continued_is_refused() {
    for entry in entries() {
        for end in 0..entry.len() {
            assert!(decode_entry(&entry[..end]).is_err(), "cut to {end} of {}", entry.len());
        }
        assert!(decode_entry(&[&entry[..], &[0]].concat()).is_err());
    }
    let entry = encode_remove(LogTime(300), &victims(3), true).unwrap();
    let head = entry.len() - 3 * VICTIM_BYTES;
    for end in 0..entry.len() {
        let whole = end >= head && (end - head).is_multiple_of(VICTIM_BYTES);
        assert_eq!(decode_entry(&entry[..end]).is_ok(), whole, "cut to {end} of {}", entry.len());
    }
}

#[test]
fn other_versions_and_kinds_are_refused() {
    let mut entry = encode_advance(LogTime(1)).to_vec();
    entry[0] = 2;
    assert_eq!(decode_entry(&entry).unwrap_err(), CodecError::UnknownVersion(2));
    entry[0] = ENTRY_VERSION;
    *entry.last_mut().unwrap() = 9;
    assert_eq!(decode_entry(&entry).unwrap_err(), CodecError::Malformed);
}

#[test]
fn both_sides_refuse_impossible_operations() {
    let k = key(b"k");
    let set = |value, expire| Op::Set(Set { key: k, value, cond: SetCond::Always, expire, get: false });
    let scan = |db, count, pattern| Op::Scan(Scan { db, cursor: 0, count, pattern });
    let cas = |expected, value, expire| Op::CompareAndSet(CompareAndSet { key: k, expected, value, expire });
    let long_key = vec![b'k'; MAX_KEY_BYTES + 1];
    let long_value = vec![0; MAX_VALUE_BYTES + 1];
    let long_pattern = vec![b'*'; MAX_PATTERN_BYTES + 1];
    use CodecError::{Malformed, TooLarge};
    for (op, why) in [
        (Op::Get(Get { key: KeyRef { slot: Slot(k.slot.0 ^ 1), ..k } }), Malformed),
        (Op::Get(Get { key: KeyRef { db: DATABASES, ..k } }), Malformed),
        (Op::Get(Get { key: KeyRef { slot: slot_of(0, &long_key), db: 0, bytes: &long_key } }), TooLarge),
        (set(b"", SetExpire::After(0)), Malformed),
        (Op::GetEx(GetEx { key: k, expire: SetExpire::After(0) }), Malformed),
        (cas(None, b"", SetExpire::After(0)), Malformed),
        (Op::IncrByFloat(IncrByFloat { key: k, by: f64::NAN.into() }), Malformed),
        (Op::IncrByFloat(IncrByFloat { key: k, by: f64::INFINITY.into() }), Malformed),
        (Op::DbSize(DbSize { db: DATABASES }), Malformed),
        (Op::Flush(Flush { db: Some(DATABASES) }), Malformed),
        (scan(DATABASES, 1, None), Malformed),
        (scan(0, 0, None), Malformed),
        (scan(0, MAX_SCAN_COUNT + 1, None), TooLarge),
        (scan(0, 1, Some(&long_pattern[..])), TooLarge),
    ] {
        assert_eq!(encode_ops(&[op]).unwrap_err(), why, "{op:?}");
        assert_eq!(OpsRef::parse(&block_of(&[op], 0)).unwrap_err(), why, "{op:?}");
        let mut b = entry_head(LogTime(1), 0, KIND_BATCH);
        b.extend_from_slice(&1u32.to_le_bytes());
        put(&mut b, &tag(1, 1, 0));
        put_bytes(&mut b, &block_of(&[op], 0));
        assert_eq!(decode_entry(&b).unwrap_err(), why, "{op:?}");
    }
    for op in [
        set(&long_value, SetExpire::Clear),
        Op::Append(Append { key: k, value: &long_value }),
        cas(None, &long_value, SetExpire::Keep),
        cas(Some(&long_value[..]), b"", SetExpire::Keep),
    ] {
        assert_eq!(encode_ops(&[op]).map(drop), Err(TooLarge));
    }
    let mut many = Vec::new();
    put(&mut many, &(MAX_ARGUMENTS as u64 + 1));
    assert_eq!(OpsRef::parse(&many).unwrap_err(), TooLarge);
    let shard_wide = vec![Op::Flush(Flush { db: None }); MAX_SHARD_WIDE_OPS + 1];
    for (ops, why) in [(&[][..], Malformed), (&shard_wide, TooLarge)] {
        assert_eq!(encode_ops(ops).unwrap_err(), why);
        assert_eq!(OpsRef::parse(&block_of(ops, 0)).unwrap_err(), why);
    }
    assert!(encode_ops(&shard_wide[1..]).is_ok());
}

#[test]
fn limits_are_inclusive_and_requests_have_their_own() {
    let long_key = vec![b'k'; MAX_KEY_BYTES];
    let value = vec![1; SINGLE_ENTRY_VALUE_BYTES];
    let set = Op::Append(Append { key: KeyRef::new(0, &long_key).unwrap(), value: &value });
    let one = encode_ops(&[set]).unwrap();
    assert!(OpsRef::parse(&one).is_ok());
    assert_eq!(encode_ops(&[set; MAX_ENCODED_BYTES / SINGLE_ENTRY_VALUE_BYTES]).map(drop), Err(CodecError::TooLarge));
    assert_eq!(OpsRef::parse(&vec![0; MAX_UPLOAD_BYTES + 1]).unwrap_err(), CodecError::TooLarge);
    // A wrong count must not reserve memory.
    assert!(OpsRef::parse(&[0xff, 0xff, 0xff, 0xff, 0x0f]).is_err());
    let mut lying = entry_head(LogTime(1), 0, KIND_BATCH);
    lying.extend_from_slice(&u32::MAX.to_le_bytes());
    assert!(decode_entry(&lying).is_err());
}

fn decode_all(bytes: &[u8]) {
    if let Ok(view) = decode_entry(bytes)
        && let EntryBody::Batch(requests) = view.body
    {
        assert!(requests.iter().all(|r| r.ops.iter().count() > 0));
    }
    if let Ok(ops) = OpsRef::parse(bytes) {
        let all: Vec<_> = ops.iter().collect();
        assert_eq!(all.len(), ops.len());
        assert!(encode_ops(&all).is_ok(), "accepted an invalid operation: {all:?}");
    }
    if let Ok((outcome, used)) = decode_outcome(&Bytes::copy_from_slice(bytes)) {
        assert!(used <= bytes.len());
        encode_outcome(&outcome, &mut Vec::new());
    }
}

proptest! {
    #[test]
    fn no_bytes_make_a_decoder_panic(mut bytes in proptest::collection::vec(any::<u8>(), 0..300), first in 0u8..9) {
        decode_all(&bytes);
        if let Some(b) = bytes.first_mut() {
            *b = first;
        }
        decode_all(&bytes);
    }

    #[test]
    fn no_mutation_of_good_bytes_makes_a_decoder_panic(
        which in 0usize..24,
        changes in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>(), 0u8..3), 1..6),
    ) {
        let mut good = entries();
        good.push(encode_ops(&all_ops()).unwrap());
        good.push(encode_remove(LogTime(300), &victims(3), true).unwrap());
        good.extend(outcomes().iter().map(|o| {
            let mut b = Vec::new();
            encode_outcome(o, &mut b);
            Bytes::from(b)
        }));
        let mut bytes = good[which % good.len()].to_vec();
        for (at, value, how) in changes {
            if bytes.is_empty() {
                break;
            }
            let at = at.index(bytes.len());
            match how {
                0 => bytes[at] = value,
                1 => bytes.insert(at, value),
                _ => { bytes.remove(at); }
            }
        }
        decode_all(&bytes);
    }
}
