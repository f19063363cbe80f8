//! Random operations on strings, compared with a simple model.

use super::*;

type Stored = BTreeMap<(u8, Vec<u8>), (Vec<u8>, Option<i128>)>;

#[derive(Clone, Debug)]
enum Step {
    Op { op: Owned, wait: u64 },
    Advance(u64),
}

#[derive(Clone, Debug)]
enum Owned {
    Get,
    Set(Vec<u8>, SetCond, SetExpire, bool),
    CompareAndSet(Option<Vec<u8>>, Vec<u8>, SetExpire),
    GetEx(SetExpire),
    GetDel,
    Del,
    Exists,
    IncrBy(i64),
    Append(Vec<u8>),
    Strlen,
    Expire(ExpireAt, ExpireCond),
    Persist,
    Pttl,
    Type,
    DbSize,
    Flush(bool),
}

const OFFSET: i64 = 1234;

fn value() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        3 => any::<i16>().prop_map(|n| n.to_string().into_bytes()),
        1 => Just(i64::MAX.to_string().into_bytes()),
        1 => "[a-z 0+-]{0,4}".prop_map(String::into_bytes),
    ]
}

fn set_expire() -> impl Strategy<Value = SetExpire> {
    prop_oneof![
        Just(SetExpire::Clear),
        Just(SetExpire::Keep),
        (1u64..60).prop_map(SetExpire::After),
        (0u64..200).prop_map(|d| SetExpire::At(WallTime((T as i64 + OFFSET) as u64 + d))),
        Just(SetExpire::After(u64::MAX)),
    ]
}

fn step() -> impl Strategy<Value = (u8, u8, Step)> {
    let cond = prop_oneof![Just(SetCond::Always), Just(SetCond::IfAbsent), Just(SetCond::IfPresent)];
    let when = prop_oneof![
        (-20i64..60).prop_map(ExpireAt::After),
        (-20i64..200).prop_map(|d| ExpireAt::At(T as i64 + OFFSET + d)),
        Just(ExpireAt::After(i64::MAX)),
    ];
    let expire_cond = prop_oneof![
        Just(ExpireCond::Always),
        Just(ExpireCond::IfNone),
        Just(ExpireCond::IfSome),
        Just(ExpireCond::IfGreater),
        Just(ExpireCond::IfLess),
    ];
    let op = prop_oneof![
        4 => Just(Owned::Get),
        8 => (value(), cond, set_expire(), any::<bool>()).prop_map(|(v, c, e, g)| Owned::Set(v, c, e, g)),
        4 => (proptest::option::of(value()), value(), set_expire()).prop_map(|(o, v, e)| Owned::CompareAndSet(o, v, e)),
        2 => set_expire().prop_map(Owned::GetEx),
        1 => Just(Owned::GetDel),
        1 => Just(Owned::Del),
        1 => Just(Owned::Exists),
        3 => any::<i8>().prop_map(|n| Owned::IncrBy(n.into())),
        2 => value().prop_map(Owned::Append),
        1 => Just(Owned::Strlen),
        4 => (when, expire_cond).prop_map(|(w, c)| Owned::Expire(w, c)),
        2 => Just(Owned::Persist),
        2 => Just(Owned::Pttl),
        1 => Just(Owned::Type),
        1 => Just(Owned::DbSize),
        1 => any::<bool>().prop_map(Owned::Flush),
    ];
    let step = prop_oneof![
        9 => (op, 0u64..8).prop_map(|(op, wait)| Step::Op { op, wait }),
        1 => (1u64..30).prop_map(Step::Advance),
    ];
    (0u8..4, 0u8..2, step)
}

fn borrow<'a>(op: &'a Owned, key: KeyRef<'a>) -> Op<'a> {
    match op {
        Owned::Get => Op::Get(Get { key }),
        Owned::Set(value, cond, expire, get) => Op::Set(Set { key, value, cond: *cond, expire: *expire, get: *get }),
        Owned::CompareAndSet(expected, value, expire) => {
            Op::CompareAndSet(CompareAndSet { key, expected: expected.as_deref(), value, expire: *expire })
        }
        Owned::GetEx(expire) => Op::GetEx(GetEx { key, expire: *expire }),
        Owned::GetDel => Op::GetDel(GetDel { key }),
        Owned::Del => Op::Del(Del { key }),
        Owned::Exists => Op::Exists(Exists { key }),
        Owned::IncrBy(by) => Op::IncrBy(IncrBy { key, by: *by }),
        Owned::Append(value) => Op::Append(Append { key, value }),
        Owned::Strlen => Op::Strlen(Strlen { key }),
        Owned::Expire(at, cond) => Op::Expire(Expire { key, at: *at, cond: *cond }),
        Owned::Persist => Op::Persist(Persist { key }),
        Owned::Pttl => Op::Pttl(Pttl { key }),
        Owned::Type => Op::Type(Type { key }),
        Owned::DbSize => Op::DbSize(DbSize { db: key.db }),
        Owned::Flush(all) => Op::Flush(Flush { db: (!all).then_some(key.db) }),
    }
}

/// A simple model of operations, which deletes expired keys at once.
fn model(state: &mut Stored, now: u64, db: u8, name: &[u8], op: &Owned) -> Reply {
    let now = i128::from(now);
    state.retain(|_, (_, at)| at.is_none_or(|at| at >= now));
    let id = (db, name.to_vec());
    // A new expiry that is not later than now deletes the key.
    let put = |state: &mut Stored, value: Vec<u8>, at: Option<i128>, given: bool| match at {
        Some(at) if given && at <= now => _ = state.remove(&(db, name.to_vec())),
        at => _ = state.insert((db, name.to_vec()), (value, at)),
    };
    let old = state.get(&id).cloned();
    let old_reply = old.as_ref().map_or(Reply::Nil, |(v, _)| bulk(v));
    // None: invalid. Some(None): never. Some(Some(at)): then.
    let target = |expire: SetExpire, keep: Option<i128>| {
        match expire {
            SetExpire::Clear => Some(None),
            SetExpire::Keep => Some(keep),
            SetExpire::After(ms) => Some(Some(now + i128::from(ms))),
            SetExpire::At(wall) => Some(Some(i128::from(wall.0) - i128::from(OFFSET))),
        }
        .filter(|at| at.is_none_or(|at| at <= i128::from(i64::MAX)))
    };
    let invalid = Reply::Error(OpError::InvalidExpire);
    match op {
        Owned::Get => old_reply,
        Owned::Set(value, cond, expire, get) => {
            let Some(at) = target(*expire, old.as_ref().and_then(|o| o.1)) else { return invalid };
            let allowed = *cond == SetCond::Always || (*cond == SetCond::IfPresent) == old.is_some();
            if allowed {
                put(state, value.clone(), at, *expire != SetExpire::Keep);
            }
            if *get {
                old_reply
            } else if allowed {
                Reply::Ok
            } else {
                Reply::Nil
            }
        }
        Owned::CompareAndSet(expected, value, expire) => {
            let Some(at) = target(*expire, old.as_ref().and_then(|o| o.1)) else { return invalid };
            let equal = old.map(|(v, _)| v) == *expected;
            if equal {
                put(state, value.clone(), at, *expire != SetExpire::Keep);
            }
            Reply::Int(i64::from(equal))
        }
        Owned::GetEx(expire) => {
            let Some((value, keep)) = old else { return Reply::Nil };
            let Some(at) = target(*expire, keep) else { return invalid };
            put(state, value, at, *expire != SetExpire::Keep);
            old_reply
        }
        Owned::GetDel => {
            state.remove(&id);
            old_reply
        }
        Owned::Del => Reply::Int(state.remove(&id).is_some().into()),
        Owned::Exists => Reply::Int(old.is_some().into()),
        Owned::IncrBy(by) => {
            let (text, at) = old.unwrap_or((b"0".to_vec(), None));
            let text = String::from_utf8(text).unwrap();
            let number = text.parse::<i64>().ok().filter(|n| n.to_string() == text);
            let Some(number) = number else { return Reply::Error(OpError::NotInteger) };
            let Some(sum) = number.checked_add(*by) else { return Reply::Error(OpError::Overflow) };
            state.insert(id, (sum.to_string().into_bytes(), at));
            Reply::Int(sum)
        }
        Owned::Append(tail) => {
            let (mut value, at) = old.unwrap_or_default();
            value.extend(tail);
            let len = value.len() as i64;
            state.insert(id, (value, at));
            Reply::Int(len)
        }
        Owned::Strlen => Reply::Int(old.map_or(0, |(v, _)| v.len() as i64)),
        Owned::Expire(at, cond) => {
            let at = match at {
                ExpireAt::After(ms) => now + i128::from(*ms),
                ExpireAt::At(wall) => i128::from(*wall) - i128::from(OFFSET),
            };
            if at > i128::from(i64::MAX) {
                return invalid;
            }
            let Some((value, present)) = old else { return Reply::Int(0) };
            let infinite = present.unwrap_or(i128::MAX);
            let allowed = match cond {
                ExpireCond::Always => true,
                ExpireCond::IfNone => present.is_none(),
                ExpireCond::IfSome => present.is_some(),
                ExpireCond::IfGreater => at > infinite,
                ExpireCond::IfLess => at < infinite,
                ExpireCond::IfSomeAndLess => present.is_some() && at < infinite,
            };
            if allowed {
                put(state, value, Some(at), true);
            }
            Reply::Int(allowed.into())
        }
        Owned::Persist => match old {
            Some((value, Some(_))) => {
                state.insert(id, (value, None));
                Reply::Int(1)
            }
            _ => Reply::Int(0),
        },
        Owned::Pttl => Reply::Int(match old {
            None => -2,
            Some((_, None)) => -1,
            Some((_, Some(at))) => (at - now).max(1) as i64,
        }),
        Owned::Type => Reply::Type(if old.is_some() { ValueType::STRING } else { ValueType::NONE }),
        // Includes expired keys that still exist. The comparison uses a lower bound.
        Owned::DbSize => Reply::Int(state.keys().filter(|k| k.0 == db).count() as i64),
        Owned::Flush(all) => {
            state.retain(|k, _| !all && k.0 != db);
            Reply::Ok
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: crate::cases::few_or_all(40, 400), ..ProptestConfig::default() })]
    #[test]
    fn agrees_with_a_simple_model_and_with_a_second_replica(steps in proptest::collection::vec(step(), 1..120)) {
        let mut r = Rig::new();
        r.wall_offset = OFFSET;
        let mut twin = Rig::new().m;
        let (mut state, mut time) = (Stored::new(), 0);
        let names = [&b"a"[..], b"{a}b", b"", b"other"];
        for (name, db, step) in steps {
            let name = names[usize::from(name)];
            match step {
                Step::Advance(ms) => {
                    time += ms;
                    let entry = encode_advance(LogTime(T + time));
                    twin.apply(LogIndex(r.m.applied().0 + 1), &entry).unwrap();
                    r.next(&entry);
                }
                Step::Op { op, wait } => {
                    time += wait;
                    let key = KeyRef::new(db, name).unwrap();
                    let bytes = encode_ops(&[borrow(&op, key)]).unwrap();
                    // A read at a later estimate is correct, or asks for an advance.
                    let write = borrow(&op, key).is_write();
                    let early = (!write).then(|| r.m.read(&bytes, LogTime(T + time)));
                    r.seq += 1;
                    let mut b = EntryBuilder::new(LogTime(T + time), OFFSET);
                    b.push(tag(6, r.seq, r.seq - 1), &bytes);
                    let entry = b.finish();
                    let applied = r.next(&entry);
                    prop_assert_eq!(&twin.apply(r.m.applied(), &entry).unwrap(), &applied);
                    let expected = model(&mut state, T + time, db, name, &op);
                    let [Outcome::Reply(reply)] = &applied.outcomes[..] else { panic!("one reply") };
                    if let Owned::DbSize = op {
                        let (Reply::Int(found), Reply::Int(live)) = (reply, &expected) else { panic!("numbers") };
                        prop_assert!(found >= live);
                    } else {
                        prop_assert_eq!(reply, &expected, "{:?} at {}", op, time);
                        if let Some(ReadResult::Reply(early)) = early {
                            prop_assert_eq!(&early, &expected);
                        }
                    }
                }
            }
            prop_assert_eq!(twin.digest(), r.m.digest());
            prop_assert!(r.m.keys() >= state.len() as u64);
        }
        state.retain(|_, (_, at)| at.is_none_or(|at| at >= i128::from(T + time)));
        for db in 0..2 {
            let (mut found, mut cursor) = (Vec::new(), Some(u64::from(slots_of(db).start) << SCAN_SLOT_SHIFT));
            while let Some(at) = cursor {
                let step = r.m.table().scan(at, ScanQuery { db, count: 1, now: T + time, pattern: None, kind: None, is_round: false });
                found.extend(step.keys.iter().map(|k| k.to_vec()));
                cursor = step.next;
            }
            found.sort();
            let live: Vec<_> = state.keys().filter(|k| k.0 == db).map(|k| k.1.clone()).collect();
            prop_assert_eq!(found, live);
        }
    }
}
