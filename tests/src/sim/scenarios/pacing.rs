//! A busy leader defers entries for the follower that the majority does not need.

use super::*;

/// Writes one after the other at the leader. Returns the milliseconds of each.
fn write(s: &mut Scenario, count: usize) -> Vec<u64> {
    let (leader, conn) = (s.leader(), s.world.connect());
    let one = |_| {
        let began = s.world.now();
        s.ask(leader, conn, "n", &Command::Incr, PATIENCE);
        s.wait(1_000, "the reply", |w| !w.finished.is_empty());
        (s.world.now() - began) / MS
    };
    (0..count).map(one).collect()
}

fn on_a_fast_network() -> Scenario {
    Scenario::with_options(Options::default(), |world| world.conditions.delay = (MS / 5, MS / 4))
}

#[test]
fn one_follower_gets_few_messages_and_has_all_entries_soon() {
    let mut s = on_a_fast_network();
    let followers = s.others(s.leader());
    let before = followers.map(|node| s.world.sent_bytes(node));
    write(&mut s, 500);
    let [a, b] = [0, 1].map(|i| s.world.sent_bytes(followers[i]) - before[i]);
    assert!(a.min(b) * 4 < a.max(b), "{a} and {b} bytes of acknowledgements");
    s.run(12);
    let last = |node| s.replica(node).unwrap().group().raft().last_index();
    assert_eq!(followers.map(last), [last(s.leader()); 2]);
}

#[test]
fn a_follower_that_stops_or_is_far_away_delays_few_writes_and_briefly() {
    for (which, stops) in [(0, false), (1, false), (0, true), (1, true)] {
        let mut s = on_a_fast_network();
        let (leader, follower) = (s.leader(), s.others(s.leader())[which]);
        write(&mut s, 100);
        match stops {
            true => s.world.pause(follower),
            false => _ = s.world.conditions.lags.insert((leader, follower), 4 * MS),
        }
        let slow = Vec::from_iter(write(&mut s, 500).into_iter().filter(|ms| *ms >= 3));
        assert!(slow.len() <= 5 && slow.iter().all(|ms| *ms <= 12), "{slow:?}");
    }
}
