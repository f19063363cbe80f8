//! Leaders move to the node at which their requests enter.

use super::*;
use crema_shard::shape::Reason;

fn three_shards(has_rules: bool) -> Scenario {
    Scenario::with_shards(Options { shards: 3, has_rules, ..Options::default() }, |_| {})
}

/// A thousand writes each second, for all shards. They enter at these nodes in turn.
fn write_at(s: &mut Scenario, nodes: &[u64], seconds: u64) {
    let conns = Vec::from_iter(nodes.iter().map(|_| s.world.connect()));
    for round in 0..seconds * 20 {
        for i in round * 50..(round + 1) * 50 {
            let at = i as usize % nodes.len();
            s.ask(NodeId(nodes[at]), conns[at], &format!("key{}", i % 101), &set("v"), PATIENCE);
        }
        s.run(50);
    }
    assert!(std::mem::take(&mut s.answers).into_values().all(|result| result == ClientResult::Reply(Reply::Ok)));
}

fn leaders(s: &Scenario) -> Vec<Option<NodeId>> {
    s.world.shards().into_iter().map(|shard| s.world.leader(shard)).collect()
}

#[test]
fn one_address_gets_all_leaders_and_then_one_shard_that_stays() {
    let mut s = three_shards(true);
    write_at(&mut s, &[2], 20);
    assert_eq!((leaders(&s), s.world.newest_view().unwrap().shape.reason), (vec![Some(NodeId(2))], Reason::Home));
    let term = s.replica(NodeId(2)).unwrap().leadership().term;
    write_at(&mut s, &[3], 8);
    s.run(30_000);
    assert_eq!((leaders(&s), s.replica(NodeId(2)).unwrap().leadership().term), (vec![Some(NodeId(2))], term));
}

#[test]
fn leaders_stay_if_requests_enter_everywhere_or_the_rules_are_off() {
    for (has_rules, nodes) in [(true, &[1, 2, 3][..]), (false, &[2])] {
        let mut s = three_shards(has_rules);
        s.run(5_000);
        let before = leaders(&s);
        write_at(&mut s, nodes, 12);
        assert_eq!(leaders(&s), before);
    }
}
