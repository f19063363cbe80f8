use super::*;
use crate::cluster::table::Origin;
use crate::message::{NodeAddrs, United};
use crema_core::extras::changes::Position;
use crema_core::extras::splits::Merge;
use crema_core::{ClusterUuid, Epoch, Incarnation, LogIndex, ReplicaId, Term, TxnId};

const START: u64 = 1_800_000_000_000;

/// A table whose changes take no time.
struct Cluster {
    state: MetaState,
    rules: Rules,
    second: u64,
    bytes_per_slot: u64,
    changes: Vec<(u64, Change, Reason)>,
    /// Of leaders to their homes.
    moves: usize,
}

/// 1,000 requests to these slots.
fn requests(slots: impl IntoIterator<Item = (u16, u16)>) -> Load {
    let sample = |(first, last)| Sample { first: Slot(first), last: Slot(last), has_undeclared_keys: false };
    Load { requests: 1_000, samples: slots.into_iter().map(sample).collect(), ..Load::default() }
}

fn plain() -> Load {
    requests((0..64).map(|i| (i * 256, i * 256)))
}

fn cross_shard() -> Load {
    Load { cross_shard: 900, ..requests([(10, 16_000)]) }
}

impl Cluster {
    fn new(nodes: u64, shards: u32) -> Cluster {
        let members = Vec::from_iter((1..=nodes).map(|n| (NodeId(n), Incarnation(n.into()), NodeAddrs::default())));
        let state = MetaState::bootstrap(ClusterUuid(5), "test".into(), 6, WallTime(START), &members, shards, 3);
        Cluster { state, rules: Rules::default(), second: 0, bytes_per_slot: 0, changes: Vec::new(), moves: 0 }
    }

    /// Returns the number of shards afterwards.
    fn run(&mut self, seconds: u64, load_at: impl Fn(NodeId) -> Load) -> usize {
        for _ in 0..seconds {
            self.second += 1;
            let mono = MonoTime::default().after(Duration::from_secs(self.second));
            let now = Now { mono, wall: WallTime(START + self.second * 1_000) };
            let size = |(shard, placed): (ShardId, &ShardPlacement)| Size {
                shard,
                bytes: self.bytes_per_slot * placed.range.len() as u64,
                middle: Some(Slot(placed.range.start.midpoint(placed.range.end))),
            };
            let sizes = Vec::from_iter(self.state.live().map(size));
            for node in self.state.nodes.keys() {
                let leads = |size: &&Size| self.state.replicas(size.shard)[0].node == *node;
                self.rules.hear(
                    *node,
                    Load { sizes: sizes.iter().filter(leads).copied().collect(), ..load_at(*node) },
                    mono,
                );
            }
            self.move_leaders();
            if let Some((change, reason)) = self.rules.decide(&self.state, true, now) {
                assert_eq!(self.state.objection(change), None);
                self.execute(change, reason, now.wall);
            }
        }
        self.state.live().count()
    }

    fn move_leaders(&mut self) {
        for (shard, home) in self.rules.homes.nodes() {
            let replicas = &mut self.state.shards[shard.0 as usize].replicas;
            self.moves += usize::from(replicas.first().is_some_and(|first| first.node != *home));
            replicas.sort_by_key(|replica| replica.node != *home);
        }
    }

    fn execute(&mut self, change: Change, reason: Reason, now: WallTime) {
        self.changes.push((self.second, change, reason));
        let state = &mut self.state;
        state.shape.reason = reason;
        match change {
            Change::Split(parent, at) => {
                let (index, term, log_epoch, first_replica) = (LogIndex(1), Term(1), Epoch(1), ReplicaId(1));
                let origin = Some(Origin { parent, index, term, log_epoch, first_replica, reason });
                let mut child = ShardPlacement { origin, ..state.shards[parent.0 as usize].clone() };
                [state.shards[parent.0 as usize].range, child.range] = child.range.split_at(at);
                // As if the moves had ended.
                let first = state.shards.len() as u64 * 3;
                for (replica, n) in child.replicas.iter_mut().zip(first..) {
                    replica.node = NodeId(1 + n % state.nodes.len() as u64);
                }
                state.shards.push(child);
                state.shape.split_at = now;
            }
            Change::Merge(merge_target, right) => {
                let (range, at) =
                    (state.shards[right.0 as usize].range, Position { epoch: Epoch(1), index: LogIndex(1) });
                let merge =
                    Merge { number: 1, right, range, job: TxnId::default(), seal: at, seal_term: Term(1), shift_ms: 0 };
                state.record_merge(United { merge_target, at, merge });
                state.shape.merged_at = now;
            }
            Change::Aim(_) => unreachable!(),
        }
    }

    fn reasons(&self) -> Vec<Reason> {
        self.changes.iter().map(|(.., reason)| *reason).collect()
    }
}

#[test]
fn one_shard_for_each_node_stays_with_and_without_load() {
    let mut cluster = Cluster::new(3, 3);
    assert_eq!((cluster.run(2_000, |_| plain()), cluster.run(2_000, |_| Load::default())), (3, 3));
    assert_eq!(cluster.changes, []);
}

#[test]
fn new_nodes_get_shards_at_once() {
    let mut cluster = Cluster::new(6, 3);
    assert_eq!(cluster.run(3, |_| Load::default()), 6);
    assert_eq!(cluster.reasons(), [Reason::Nodes; 3]);
    assert!(cluster.state.live().all(|(_, placed)| placed.range.len().abs_diff(16_384 / 6) <= 1));
}

#[test]
fn cross_shard_requests_merge_all_shards_within_ten_seconds_unless_the_data_needs_them() {
    for (nodes, bytes_per_slot, after) in [(3, 200_000, 1), (5, 1_000, 1), (5, 100_000, 5)] {
        let mut cluster = Cluster { bytes_per_slot, ..Cluster::new(nodes, nodes as u32) };
        assert_eq!(cluster.run(8, |_| cross_shard()), after, "{nodes} nodes");
        assert_eq!(cluster.run(crate::cases::few_or_all(1_000, 10_000), |_| cross_shard()), after, "{nodes} nodes");
    }
}

#[test]
fn a_load_that_changes_back_and_forth_does_not_make_shards_flap() {
    for (period, most) in [(5, 2), (60, 2), (500, 2), (900, 6), (3_000, 14)] {
        let mut cluster = Cluster::new(3, 3);
        for _ in 0..crate::cases::few_or_all(3_000, 43_200) / period {
            cluster.run(period, |_| cross_shard());
            // Each sample costs time in each of the 432,000 seconds.
            cluster.run(period, |_| requests([(100, 100), (8_000, 8_000), (16_000, 16_000)]));
        }
        assert!(cluster.changes.len() <= most, "{period} s: {:?}", cluster.changes);
    }
}

#[test]
fn shards_return_when_the_cross_shard_requests_have_ended() {
    let mut cluster = Cluster::new(3, 3);
    assert_eq!((cluster.run(60, |_| cross_shard()), cluster.run(500, |_| plain())), (1, 1));
    assert_eq!(cluster.run(200, |_| plain()), 3);
}

#[test]
fn a_saturated_leader_splits_where_the_requests_divide_but_not_for_one_hot_key() {
    let busy = |slots: &[u16], node: NodeId| Load {
        busy_percent: if node == NodeId(1) { 95 } else { 20 },
        ..requests(slots.iter().map(|slot| (*slot, *slot)))
    };
    let mut cluster = Cluster::new(3, 3);
    let (shard, placed) = cluster.state.live().find(|(_, placed)| placed.replicas[0].node == NodeId(1)).unwrap();
    let first = placed.range.start;
    assert_eq!(cluster.run(2_000, |node| busy(&[first + 7, first + 7, first + 7, first + 90], node)), 3);
    assert_eq!(cluster.run(20, |node| busy(&[first + 1, first + 2, first + 30, first + 40], node)), 4);
    let Change::Split(parent, at) = cluster.changes[0].1 else { panic!() };
    assert!(parent == shard && (first + 8..=first + 30).contains(&at.0), "{:?}", cluster.changes);
    // The load has ended.
    assert_eq!((cluster.run(500, |_| Load::default()), cluster.run(200, |_| Load::default())), (4, 3));
    assert_eq!(cluster.reasons(), [Reason::Load, Reason::Idle]);
}

#[test]
fn a_node_with_too_much_data_has_its_largest_shard_split() {
    for (bytes_per_slot, reasons) in [(10_000, &[][..]), (300_000, &[Reason::Size])] {
        let mut cluster = Cluster { bytes_per_slot, ..Cluster::new(6, 6) };
        for (shard, start, end) in (0..6).map(|i| (i, if i == 0 { 0 } else { 10_384 + i * 1_000 }, 11_384 + i * 1_000))
        {
            cluster.state.shards[shard as usize].range = SlotRange { start, end };
        }
        cluster.run(1, |_| Load::default());
        assert_eq!(cluster.reasons(), reasons);
        assert!(cluster.changes.iter().all(|(_, change, _)| *change == Change::Split(ShardId(0), Slot(5_692))));
    }
}

#[test]
fn the_split_of_an_operator_stays() {
    let mut cluster = Cluster::new(1, 1);
    cluster.execute(Change::Split(ShardId(0), Slot(100)), Reason::Operator, WallTime(START));
    assert_eq!(cluster.run(2_000, |_| Load::default()), 2);
}

#[test]
fn data_that_grows_after_a_merge_splits_at_once() {
    let mut cluster = Cluster::new(6, 6);
    assert_eq!(cluster.run(60, |_| cross_shard()), 1);
    cluster.bytes_per_slot = 120_000;
    assert_eq!(cluster.run(5, |_| cross_shard()), 2);
    assert_eq!(cluster.reasons().last(), Some(&Reason::Size));
}

#[test]
fn a_burst_of_cross_shard_requests_merges_nothing() {
    let mut cluster = Cluster::new(3, 3);
    cluster.run(60, |_| Load::default());
    assert_eq!((cluster.run(3, |_| cross_shard()), cluster.run(60, |_| Load::default())), (3, 3));
}

#[test]
fn shards_return_although_some_requests_are_cross_shard_and_others_are_scripts() {
    let mut cluster = Cluster::new(3, 3);
    let mut mixed = plain();
    mixed.samples.iter_mut().for_each(|sample| sample.has_undeclared_keys = true);
    mixed.samples[0].last = Slot(16_000);
    assert_eq!((cluster.run(60, |_| cross_shard()), cluster.run(700, |_| mixed.clone())), (1, 3));
}

#[test]
fn small_shards_do_not_split_beside_a_large_slot() {
    let Cluster { state, mut rules, .. } = Cluster::new(5, 5);
    let size = |(shard, placed): (ShardId, &ShardPlacement)| match shard {
        ShardId(0) => Size { shard, bytes: 2 << 30, middle: None },
        _ => Size { shard, bytes: 1 << 20, middle: Some(Slot(placed.range.start + 1)) },
    };
    let now = Now { mono: MonoTime::default(), wall: WallTime(START) };
    rules.hear(NodeId(1), Load { sizes: state.live().map(size).collect(), ..Load::default() }, now.mono);
    assert_eq!(rules.decide(&state, true, now), None);
}

#[test]
fn shards_merge_from_the_part_at_which_that_pays_also_after_other_load_and_new_nodes() {
    for (cross_shard, after) in [(45, 5), (55, 1)] {
        let mut cluster = Cluster::new(5, 3);
        assert_eq!(cluster.run(30, |_| Load { requests: 100_000, ..plain() }), 5);
        assert_eq!(cluster.run(8, |_| Load { cross_shard, ..plain() }), after);
    }
}

/// All requests enter at one node.
fn only_at(entry: u64, load: Load) -> impl Fn(NodeId) -> Load {
    move |node| if node == NodeId(entry) { load.clone() } else { Load::default() }
}

fn with_homes() -> Cluster {
    let mut cluster = Cluster::new(3, 3);
    cluster.state.cluster_version = RUN_VERSION;
    cluster
}

#[test]
fn shards_whose_requests_enter_at_one_node_are_led_there_and_merge() {
    let mut cluster = with_homes();
    assert_eq!(cluster.run(12, only_at(2, plain())), 1);
    assert_eq!((cluster.reasons(), cluster.moves), (vec![Reason::Home; 2], 2));
    assert_eq!((cluster.run(5_000, only_at(2, plain())), cluster.run(5_000, |_| Load::default())), (1, 1));
    assert_eq!((cluster.state.replicas(ShardId(0))[0].node, cluster.moves), (NodeId(2), 2));
    assert_eq!(cluster.run(100, |_| plain()), 3, "the requests enter everywhere again");
}

#[test]
fn a_burst_a_small_load_and_a_saturated_node_move_no_leader() {
    for (seconds, load) in
        [(3, plain()), (100, Load { requests: 90, ..plain() }), (15, Load { busy_percent: 95, ..plain() })]
    {
        let mut cluster = with_homes();
        cluster.run(seconds, only_at(2, load));
        assert_eq!((cluster.run(30, |_| Load::default()), cluster.moves), (3, 0));
    }
}

#[test]
fn clients_that_change_their_node_do_not_make_leaders_flap() {
    for period in [5, 60] {
        let mut cluster = with_homes();
        for turn in 0..3_600 / period {
            cluster.run(period, only_at(1 + turn % 2, plain()));
        }
        assert!(cluster.moves <= 3 * 6 && cluster.changes.len() <= 2, "{}: {:?}", cluster.moves, cluster.changes);
    }
}

#[test]
fn the_home_follows_clients_that_have_moved_for_good() {
    let mut cluster = with_homes();
    cluster.run(700, only_at(2, plain()));
    assert_eq!((cluster.run(6, only_at(3, plain())), cluster.state.replicas(ShardId(0))[0].node), (1, NodeId(3)));
}

#[test]
fn a_new_leader_of_the_meta_group_keeps_a_home_only_if_requests_confirm_it() {
    for (load, stays) in [(plain(), true), (Load::default(), false)] {
        let mut cluster = with_homes();
        cluster.run(60, only_at(2, plain()));
        cluster.rules = Rules::default();
        let now = Now { mono: MonoTime::default().after(Duration::from_secs(60)), wall: WallTime(START + 60_000) };
        cluster.rules.homes.adopt(&cluster.state, now);
        assert_eq!(Vec::from_iter(cluster.rules.homes.nodes().values()), [&NodeId(2)]);
        cluster.run(700, only_at(2, load));
        assert_eq!(!cluster.rules.homes.nodes().is_empty(), stays);
    }
}

#[test]
fn a_shard_that_fills_its_apply_thread_splits_unless_requests_would_cross_the_boundary() {
    let full = |load| Load { full_shard: Some(ShardId(0)), ..load };
    let mut cluster = Cluster::new(1, 1);
    assert_eq!(cluster.run(700, |_| plain()), 1);
    assert_eq!(cluster.run(5, |_| full(plain())), 1, "a burst");
    assert_eq!(cluster.run(60, |_| full(requests([(10, 16_000), (9_000, 15_000)]))), 1, "pipelines");
    assert_eq!(cluster.run(25, |_| full(plain())), 2);
    assert_eq!(cluster.changes[0].2, Reason::Load);
}
