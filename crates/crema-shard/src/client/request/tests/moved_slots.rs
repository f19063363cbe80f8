//! The requests of a connection that were planned before a split.

use super::*;
use crate::Follows;
use crema_core::Epoch;
use crema_core::operation::cross_shard::{CrossShard, Link};

const CHAIN: u64 = 7;

impl Rig {
    /// As a connection does, which relies on its view.
    fn send_planned(&mut self, text: &str) -> Vec<Part> {
        let planned_in = Epoch(self.view.shards.len() as u64 + 1);
        let follows = Follows { oldest_open: Token(0), in_all_shards: false, chain: CHAIN };
        self.send_with(text, |request| ClientRequest {
            planned_in,
            follows: request.write.then_some(follows),
            ..request
        })
    }

    /// The only shard refuses them, because it has split into three. Returns the parts that leave then.
    fn meet_split(&mut self, texts: &[&str]) -> Vec<Part> {
        let parts = Vec::from_iter(texts.iter().flat_map(|text| self.send_planned(text)));
        self.place(&THREE);
        parts.iter().flat_map(|part| self.answer(part, WRONG_SHARD)).collect()
    }
}

#[test]
fn their_time_begins_again_with_each_reply_and_ends_without_one() {
    let mut rig = Rig::new(&ONE);
    let mut parts = rig.meet_split(&["set a 1", "set b 1"].repeat(5));
    let mut now = MonoTime(0);
    for _ in 0..8 {
        now.0 += DEADLINE.0 - 1;
        assert!(rig.tick(now).is_empty());
        let [part] = &parts[..] else { panic!("at {now:?}: {parts:?}") };
        parts = rig.answer(part, OK);
    }
    assert_eq!(rig.dispatcher.renewed.last(), Some(&(ConnId(1), MonoTime(now.0 + DEADLINE.0))));
    rig.tick(MonoTime(now.0 + DEADLINE.0));
    assert!(rig.text().starts_with("-TRYAGAIN the slot is moving"));
}

#[test]
fn their_time_begins_again_with_each_further_split() {
    for is_refused_first in [false, true] {
        let (mut rig, mut bounds) = (Rig::new(&ONE), ONE.to_vec());
        let mut part = rig.send_planned("set a 1").remove(0);
        for split in 1..=5 {
            let now = MonoTime(u64::from(split) * (DEADLINE.0 - 1));
            assert!(rig.tick(now).is_empty());
            assert!(!is_refused_first || rig.answer(&part, WRONG_SHARD).is_empty());
            bounds.insert(bounds.len() - 1, split);
            rig.place(&bounds);
            part = if is_refused_first { rig.poll(Vec::new()) } else { rig.answer(&part, WRONG_SHARD) }.remove(0);
            assert_eq!(part.deadline, MonoTime(now.0 + DEADLINE.0));
        }
    }
}

#[test]
fn a_later_write_does_not_overtake_one_that_has_become_a_cross_shard_request() {
    for comes_early in [false, true] {
        let mut rig = Rig::new(&ONE);
        let first = rig.send_planned("mset a 1 b 1").remove(0);
        rig.place(&THREE);
        assert!(!comes_early || rig.send_planned("set a 2").is_empty());
        let [again] = &rig.answer(&first, WRONG_SHARD)[..] else { panic!("the SET has left, too") };
        assert_eq!(again.to, Some(Destination::CrossShard));
        assert!(comes_early || rig.send_planned("set a 2").is_empty());
        assert_eq!(described(&rig.answer(again, OK)), ["2 a"]);
    }
}

#[test]
fn writes_that_become_cross_shard_requests_leave_together_and_name_their_chain() {
    let parts = Rig::new(&ONE).meet_split(&["mset a 1 b 1", "rename a c", "mget a b"]);
    let links = Vec::from_iter(parts.iter().map(|part| CrossShard::of_request(&part.ops).unwrap().link));
    assert_eq!(links, [Link::Dependent(CHAIN), Link::Dependent(CHAIN), Link::None]);
}

#[test]
fn replies_to_later_requests_do_not_keep_a_refused_one_waiting() {
    let mut rig = Rig::new(&THREE);
    let mut refused = rig.send("set a 1").remove(0);
    rig.answer(&refused, WRONG_SHARD);
    for now in (10..DEADLINE.0).step_by(10) {
        assert!(rig.send("set b 1").is_empty());
        let other;
        [refused, other] = rig.tick(MonoTime(now)).try_into().unwrap();
        rig.answer(&refused, WRONG_SHARD);
        rig.answer(&other, OK);
    }
    assert!(rig.tick(DEADLINE).is_empty() && !rig.replies[0].is_open());
}

#[test]
fn a_request_that_is_refused_again_waits_for_a_tick_also_before_a_blocking_one() {
    let mut rig = Rig::new(&THREE);
    let mut refused = [rig.send("set a 1"), rig.send("blpop b 0")].concat().remove(0);
    for now in 1..4 {
        assert!(rig.answer(&refused, WRONG_SHARD).is_empty());
        refused = rig.tick(MonoTime(now)).remove(0);
    }
}
