//! Turns lines of requests into log entries, as a gateway and a leader do, and writes down their results.
//!
//! A line is one request. Its commands are separated by `;`. Words that start with `!` stand for what no Redis command
//! says: see [`Recorder::line`] and [`Recorder::inner_op`]. `$last` is the last reply that was a string.

use super::{START, apply, empty_shard, hex, unhex, words};
use crate::sim::scripts::run_job;
use bytes::Bytes;
use crema_core::command::scan::Wants;
use crema_core::command::{Args, Caller, List, OwnedArgs, Parsed, parse};
use crema_core::job::{JobRequest, OnlyOwnShard};
use crema_core::log::codec::encode_serve_waiters;
use crema_core::log::commit::{Decision, Step, encode_reply};
use crema_core::operation::Effects;
use crema_core::operation::blocking::{Block, ChangeWaiter, Take, WaiterChange};
use crema_core::operation::change_feed::{SetAuthor, Track, Watch};
use crema_core::operation::copies::{Export, Import};
use crema_core::operation::large::{Long, UploadChunk, Uploaded};
use crema_core::operation::lock::{Acquire, Release, Throttle};
use crema_core::operation::message::Message;
use crema_core::operation::script::{RunScript, Sender, UseTime};
use crema_core::operation::string::{CompareAndSet, IncrByFloat, SetAll};
use crema_core::operation::watch::{AndUnchanged, IfUnchanged, Require, Unwatch, WatchKey};
use crema_core::resp::encode::Proto;
use crema_core::shard_state::changes::{Event, Position};
use crema_core::shard_state::offers::{LogPlace, OfferEntry, ValueOffer};
use crema_core::shard_state::script_clock::ScriptClock;
use crema_core::shard_state::waiters::{EndedLeases, WaiterId};
use crema_core::shard_state::watches::WatchId;
use crema_core::version::CLUSTER_VERSION;
use crema_core::*;
use std::fmt::Write;
use std::rc::Rc;

/// Not 0, so that a confusion of wall time and log time changes a result.
const WALL_OFFSET: i64 = 3_000;
const PROCESS: u64 = 7;

/// Returns the text of the log.
pub(super) fn record(lines: &[&str]) -> String {
    let mut recorder = Recorder {
        shard: empty_shard(),
        log: String::new(),
        now: START,
        caller: Caller::default(),
        tag: SessionTag { session: SessionId(0), seq: Seq(0), low: Seq(0) },
        last_entry: Bytes::new(),
        last_request: Bytes::new(),
        last_string: Bytes::new(),
    };
    recorder.append(encode_use_version(START, LogVersion::NEWEST));
    recorder.open_session();
    for line in lines {
        writeln!(recorder.log, "> {line}").unwrap();
        recorder.line(&words::split(line).iter().map(String::as_str).collect::<Vec<_>>());
    }
    recorder.log
}

struct Recorder {
    shard: StateMachine,
    log: String,
    now: LogTime,
    caller: Caller,
    /// Of the last request.
    tag: SessionTag,
    last_entry: Bytes,
    /// The last entry with outcomes.
    last_request: Bytes,
    last_string: Bytes,
}

fn number<N: std::str::FromStr>(word: &str) -> N {
    word.parse().unwrap_or_else(|_| panic!("{word:?} is not a number"))
}

fn upload_id(word: &str) -> UploadId {
    UploadId { gateway: Incarnation(1), number: number(word) }
}

fn job(word: &str) -> TxnId {
    TxnId { number: number(word), ..TxnId::default() }
}

fn offer_id(word: &str) -> LogPlace {
    LogPlace { shard: ShardId(1), at: Position { epoch: Epoch(1), index: LogIndex(number(word)) } }
}

impl Recorder {
    fn line(&mut self, words: &[&str]) {
        let now = self.now;
        match *words {
            ["!select", db] => self.caller.db = number(db),
            ["!resp", version] => self.caller.proto = Proto::resp3_if(version == "3"),
            ["!wait", ms] => {
                self.now.0 += number::<u64>(ms);
                self.append(encode_advance(self.now));
            }
            // Afterwards, `$last` is these bytes.
            ["!bytes", digits] => self.last_string = unhex(digits).expect("hexadecimal"),
            ["!open-session"] => self.open_session(),
            ["!retry"] => self.append(self.last_entry.clone()),
            ["!resend"] => self.append(self.last_request.clone()),
            ["!lose-request"] => self.tag.seq.0 += 1,
            ["!check-digest"] => self.append(encode_check_digest(now, self.shard.applied(), self.shard.digest())),
            ["!leave-room", bytes, policy] => {
                let policy = if policy == "evict" { LimitPolicy::Evict } else { LimitPolicy::Refuse };
                let max_bytes = self.shard.used().saturating_add_signed(number(bytes));
                self.append(encode_set_limits(now, MemoryLimits { max_bytes, policy }));
            }
            ["!limit-database", db, room, policy] => {
                let (mut rules, eviction) = (*self.shard.rules(), EvictionPolicy::by_name(policy).unwrap());
                let max_bytes = self.shard.table().size(number(db)).bytes + number::<u64>(room);
                rules.0[number::<usize>(db)] = Some(DatabaseRule { eviction, max_bytes });
                self.append(encode_set_rules(now, &rules));
            }
            ["!remove-expired"] => {
                let victims = self.shard.expired(now, 100);
                self.append(encode_remove(now, &victims, true).unwrap());
            }
            // A request after the count is applied between the leader's choice and its entry.
            ["!evict", policy, count, ref request @ ..] => {
                let policy = EvictionPolicy::by_name(policy).unwrap().unwrap();
                let victims = self.shard.victims(policy, u64::MAX, number(count));
                let entry = encode_evict(now, &self.shard.with_digests(&victims), 0).unwrap();
                if !request.is_empty() {
                    self.line(request);
                }
                self.append(entry);
            }
            ["!headroom", bytes] => self.append(encode_set_headroom(now, number(bytes))),
            // This request leaves the earlier replies in the session.
            ["!unconfirmed", ref request @ ..] => {
                self.tag.seq.0 += 1;
                let mut entry = EntryBuilder::new(now, WALL_OFFSET);
                entry.push(self.tag, &self.encode(request));
                self.append(entry.finish());
            }
            ["!serve"] => self.append(encode_serve_waiters(now, None)),
            ["!end-old-leases"] => self.append(encode_serve_waiters(now, Some(EndedLeases::ExpiredBefore(now)))),
            ["!end-process"] => self.append(encode_serve_waiters(now, Some(EndedLeases::OfProcess(PROCESS)))),
            ["!block", waiter, ref command @ ..] => {
                let request = self.ops(self.args(command).args())[0].blocking_request().unwrap().unwrap();
                let id = WaiterId { process: PROCESS, number: number(waiter) };
                self.request(encode_ops(&[Block { id, ..Block::of_request(&request).unwrap() }.into()]).unwrap());
            }
            // The commands are the effects of a cross-shard transaction.
            ["!prepare", number, ref commands @ ..] => {
                self.append(Step::Prepare(job(number), Effects(&self.encode(commands)[1..])).encode(now, WALL_OFFSET));
            }
            // The same, and its lock is narrowed.
            ["!in-doubt", number, ref commands @ ..] => {
                let locks =
                    crema_core::operation::key_locks::KeyLocks { slot: Default::default(), growth: 300, read: &[7; 8] };
                let effects = locks.before(&self.encode(commands)[1..]);
                self.append(Step::Prepare(job(number), Effects(&effects)).encode(now, WALL_OFFSET));
                self.append(Step::Narrow(job(number)).encode(now, WALL_OFFSET));
            }
            ["!finish", number, outcome] => {
                self.append(Step::Finish(job(number), outcome == "commit").encode(now, WALL_OFFSET))
            }
            ["!decide", number, ref commands @ ..] => {
                (self.tag.low, self.tag.seq) = (self.tag.seq, Seq(self.tag.seq.0 + 1));
                let (ops, reply) = (self.encode(commands), encode_reply(Reply::Ok));
                let replies = vec![(self.tag, &reply[..])];
                let (participants, broken) = (vec![ShardId(1)], vec![(self.tag.session, 1)]);
                let decision =
                    Decision { job: job(number), participants, broken, effects: Effects(&ops[1..]), replies };
                self.append(Step::Decide(decision).encode(now, WALL_OFFSET));
            }
            // Afterwards, `$last` refers to the offer.
            ["!offer", id, key, shift_ms] => {
                self.line(&["!export", key]);
                let (head, source): ((value::ValueType, u64, &[u8]), _) =
                    (postcard::from_bytes(&self.last_string).unwrap(), offer_id(id));
                let record = postcard::to_stdvec(&(head, "", source, number::<i64>(shift_ms))).unwrap();
                let offer = ValueOffer { job: job(id), source, target: source, db: 0, key: key.to_owned().into() };
                self.append(OfferEntry::Offer(offer.into()).encode());
                self.last_string = record.into();
            }
            ["!accept", id] => self.append(OfferEntry::Accept(offer_id(id)).encode()),
            ["!release-offers", ref ids @ ..] => {
                self.append(OfferEntry::Release(ids.iter().map(|id| offer_id(id)).collect()).encode())
            }
            // Chunks of 16 bytes, from the first of these numbers to the second.
            ["!stage", upload, from, to, ref request @ ..] => {
                let ops = self.encode(request);
                for (i, bytes) in (0..number(to)).zip(ops.chunks(16)).skip(number(from)) {
                    let upload = UploadChunk { id: upload_id(upload), total: ops.len() as u64, at: i * 16, bytes };
                    self.batch(&upload.request(), 1);
                }
            }
            ["!staged", upload] => self.batch(&Uploaded::replace(&self.encode(&["get", "k"]), upload_id(upload)), 1),
            ["!unstage", upload] => {
                self.batch(&UploadChunk { id: upload_id(upload), total: 0, at: 0, bytes: &[] }.request(), 1)
            }
            ["!long", ref request @ ..] => {
                self.batch(&encode_ops(&[Long { ops: &self.encode(request) }.into()]).unwrap(), 1);
            }
            // So many of the two chunks of the request's entry.
            ["!chunks", count, ref request @ ..] => {
                let tag = SessionTag { low: self.tag.seq, seq: Seq(self.tag.seq.0 + 1), ..self.tag };
                let mut entry = EntryBuilder::new(now, WALL_OFFSET);
                entry.push(tag, &self.encode(request));
                let mut entry = entry.finish();
                LargeEntry::new(entry.split_to(9), entry).take(number(count)).for_each(|chunk| self.append(chunk));
                self.tag = if count == "2" { tag } else { self.tag };
            }
            // The next request follows the last command that it has executed.
            ["!run", ref commands @ ..] => {
                let ops = self.encode(commands);
                let (count, has_messages) = (ops[0].into(), commands.contains(&"!message"));
                self.batch(&Run { count, growth: 0, has_messages, ops: &ops[1..] }.request(), 1);
            }
            // One entry with the same request many times.
            ["!batch", count, ref request @ ..] => self.batch(&self.encode(request), number(count)),
            _ => self.request(self.encode(words)),
        }
    }

    fn encode(&self, words: &[&str]) -> Bytes {
        let commands: Vec<_> = words.split(|word| *word == ";").map(|command| self.args(command)).collect();
        encode_ops(&commands.iter().flat_map(|command| self.ops(command.args())).collect::<Vec<_>>()).unwrap()
    }

    fn args(&self, words: &[&str]) -> OwnedArgs {
        OwnedArgs::new(words.iter().map(|word| if *word == "$last" { &self.last_string } else { word.as_bytes() }))
    }

    fn ops<'a>(&self, args: Args<'a>) -> Vec<Op<'a>> {
        let (db, resp3) = (self.caller.db, self.caller.proto == Proto::Resp3);
        let now = WallTime(self.now.0.saturating_add_signed(WALL_OFFSET));
        match args.get(0) {
            [b'!', ..] => vec![self.inner_op(args)],
            b"eval" | b"evalsha" | b"fcall" | b"script" | b"function" => {
                let command = List::Args(args, 0);
                vec![
                    RunScript {
                        slot: Some(Slot(0)),
                        db,
                        sender: Sender::new(resp3, b""),
                        version: CLUSTER_VERSION,
                        command,
                    }
                    .into(),
                ]
            }
            _ => match parse(args, Caller { now, seed: self.tag.seq.0, ..self.caller }) {
                Ok(Parsed::One(op) | Parsed::Everywhere(op)) => vec![op],
                Ok(Parsed::Each(ops)) => ops,
                Ok(Parsed::Scan(scan)) => {
                    let cursor = if let Wants::Page { cursor } = scan.wants { cursor } else { 0 };
                    vec![Box::leak(scan).step(cursor)]
                }
                Ok(Parsed::IndexSearch(call)) => vec![call.in_job().into()],
                Ok(Parsed::ForNode) => panic!("{:?} has no operations", self.log.lines().last()),
                Err(error) => panic!("{:?} never reaches a log: {error}", self.log.lines().last()),
            },
        }
    }

    /// Operations of the Rust API, of connections, and of earlier versions.
    fn inner_op<'a>(&self, args: Args<'a>) -> Op<'a> {
        let words: Vec<_> = args.from(0).map(|word| str::from_utf8(word).unwrap_or_default()).collect();
        let (key, slot) = (KeyRef::new(self.caller.db, args.get(1)).unwrap(), Slot(0));
        let watch = |id| WatchId { process: PROCESS, number: number(id) };
        let change = |id, change| ChangeWaiter { slot, id: WaiterId { process: PROCESS, number: number(id) }, change };
        match words[..] {
            ["!acquire", _, owner, most, ms] => Acquire { key, owner, most: number(most), for_ms: number(ms) }.into(),
            ["!cut", backup] => crema_core::operation::backup::Cut { backup: number(backup) }.into(),
            ["!feed-cut", feed] => crema_core::feed::FeedCut::first(crema_core::feed::FeedId(number(feed))).into(),
            ["!pin", name] => {
                crema_core::operation::search_index::PinIndex { db: key.db, name: name.as_bytes(), id: 1 }.into()
            }
            ["!set-fences", process, which] => {
                let list = if which == "some" { crate::golden::FENCE_LIST } else { &[0] };
                crema_core::operation::fences::SetFences { slot, process: number(process), list }.into()
            }
            ["!set-all", ..] => SetAll { db: key.db, pairs: List::Args(args, 1) }.into(),
            ["!release", _, owner] => Release { key, owner }.into(),
            ["!throttle", _, burst, us, take] => {
                Throttle { key, burst: number(burst), interval_us: number(us), take: number(take) }.into()
            }
            ["!compare-and-set", _, expected, value] => {
                let expected = (expected != "nil").then_some(expected.as_bytes());
                CompareAndSet { key, expected, value: value.as_bytes(), expire: SetExpire::Keep }.into()
            }
            ["!incrbyfloat-v1", _, by] => IncrByFloat { key, by: number::<f64>(by).into() }.into(),
            ["!record-changes", ms] => Watch { slot, for_ms: number(ms) }.into(),
            ["!track", tracker, ms] => Track { slot, tracker: number(tracker), for_ms: number(ms) }.into(),
            ["!watch", _, id] => WatchKey { key, id: watch(id) }.into(),
            ["!if-unchanged", id, keys] => IfUnchanged { slot, id: watch(id), keys: number(keys) }.into(),
            ["!and-unchanged", id, keys] => {
                AndUnchanged(IfUnchanged { slot, id: watch(id), keys: number(keys) }).into()
            }
            ["!set-author"] => SetAuthor { slot, author: crate::golden::AUTHOR }.into(),
            ["!use-time", micros] => UseTime { slot, time: ScriptClock(number(micros)) }.into(),
            ["!message", request] => Message { slot, request: request.as_bytes() }.into(),
            ["!unwatch", id] => Unwatch { slot, id: watch(id) }.into(),
            ["!require", _, value] => Require {
                key,
                exists: value != "nil",
                value: (value != "nil" && value != "any").then_some(value.as_bytes()),
            }
            .into(),
            ["!export", _] => Export { key, with_value: true }.into(),
            ["!import", _, _] => Import { key, event: Event::CopyTo, reports_expiry: true, record: args.get(2) }.into(),
            ["!take", waiter, ..] => {
                let command = self.args(&words[2..]);
                let request = self.ops(command.args())[0].blocking_request().unwrap().unwrap().to_vec().leak();
                let id = WaiterId { process: PROCESS, number: number(waiter) };
                Take(Block { id, ..Block::of_request(request).unwrap() }).into()
            }
            ["!renew", id] => change(id, WaiterChange::Renew).into(),
            ["!cancel", id] => change(id, WaiterChange::Cancel).into(),
            ["!confirm", id] => change(id, WaiterChange::Confirm).into(),
            ["!give-back", id] => change(id, WaiterChange::GiveBack).into(),
            _ => panic!("unknown: {words:?}"),
        }
    }

    fn open_session(&mut self) {
        self.append(encode_open_session(self.now, Incarnation(self.shard.applied().0.into())));
        self.tag = SessionTag { session: SessionId(self.shard.applied().0), seq: Seq(0), low: Seq(0) };
    }

    fn request(&mut self, ops: Bytes) {
        if !OpsRef::trusted(&ops).unwrap().has_script() {
            return self.batch(&ops, 1);
        }
        (self.tag.low, self.tag.seq) = (self.tag.seq, Seq(self.tag.seq.0 + 1));
        let request = JobRequest::new(self.tag, ops);
        self.append(
            run_job(self.shard.job(self.now, WALL_OFFSET, vec![request], Default::default()), Rc::new(OnlyOwnShard))
                .entry,
        );
    }

    fn batch(&mut self, ops: &[u8], count: usize) {
        let mut entry = EntryBuilder::new(self.now, WALL_OFFSET);
        self.tag.low = self.tag.seq;
        for _ in 0..count {
            self.tag.seq.0 += 1;
            entry.push(self.tag, ops);
        }
        self.append(entry.finish());
    }

    fn append(&mut self, entry: Bytes) {
        let (outcomes, result) = apply(&mut self.shard, &entry);
        writeln!(self.log, "entry {}\n= {result}", hex(&entry)).unwrap();
        if let [Outcome::Reply(Reply::Bulk(string) | Reply::Encoded(string))] = &outcomes[..] {
            self.last_string = string.clone();
        }
        if let ([Outcome::Reply(reply)], true) = (&outcomes[..], entry != self.last_request) {
            self.tag.seq.0 += u64::from(reply.commands() - 1);
        }
        if !outcomes.is_empty() {
            self.last_request = entry.clone();
        }
        self.last_entry = entry;
    }
}
