//! Which shard owns a slot, which nodes hold a shard, and which of them should lead.
//!
//! ```text
//!   arcs:    0..16384 cut into contiguous ranges of floor or ceil slots
//!   assign:  rendezvous hashing, spread over zones -> relieve overloaded nodes
//!            -> first choices, even -> second choices, even if the first is gone -> the rest by hash
//! ```
//!
//! Replicas follow rendezvous hashing (Thaler and Ravishankar 1998): a new node takes over some, and none move between
//! the others. First choices follow optimal semi-matching (Harvey et al. 2003): shifts along alternating paths, until
//! the load is even.

use crate::limits::{MAX_REPLICAS, MAX_SHARDS};
use crema_core::{NodeId, ShardId, SlotRange};
use std::cmp::Reverse;
use std::collections::VecDeque;

/// Divides the slots into contiguous ranges of equal size, rounded up or down. Panics unless `shards` is 1 to
/// [`MAX_SHARDS`].
pub fn arcs(shards: u32) -> Vec<SlotRange> {
    assert!((1..=MAX_SHARDS).contains(&shards), "{shards} shards; 1 to {MAX_SHARDS} are possible");
    // At most 16,384 * 16,384.
    let cut = |i: u32| (i * MAX_SHARDS / shards) as u16;
    (0..shards).map(|i| SlotRange { start: cut(i), end: cut(i + 1) }).collect()
}

/// Gives each shard `replication` nodes, or all if there are fewer, in the order in which they should lead.
///
/// - Replicas are as even over the zones as possible. Nodes without a zone share one.
/// - No node holds more than ceil(mean) replicas, unless zones need it.
/// - First choices differ by at most 1 between nodes, unless zones prevent it. After a failure they differ by at most
///   2, sometimes by 3 or 4.
/// - A new or removed node moves little more than its share of replicas.
///
/// The order of `nodes` does not matter. The time is about `shards` × nodes × `replication`.
pub fn assign(shards: u32, replication: u32, nodes: &[(NodeId, Option<&str>)]) -> Vec<Vec<NodeId>> {
    assign_to((0..shards).map(ShardId).collect(), replication, nodes)
}

/// As [`assign`], for the shards with these ids.
pub fn assign_to(ids: Vec<ShardId>, replication: u32, nodes: &[(NodeId, Option<&str>)]) -> Vec<Vec<NodeId>> {
    let (shards, candidates) = (ids.len() as u32, Candidates::new(ids, nodes));
    let replication = candidates.ids.len().min(replication as usize);
    if replication == 0 {
        return vec![Vec::new(); shards as usize];
    }
    let total = shards as usize * replication;
    let mut table = Table {
        bound: total.div_ceil(candidates.ids.len()),
        load: vec![0; candidates.ids.len()],
        sets: (0..shards).map(|s| candidates.best(s, replication)).collect(),
        candidates,
    };
    for set in &table.sets {
        for node in set {
            table.load[*node] += 1;
        }
    }
    table.relieve();
    table.order()
}

/// The nodes of the meta group, ascending: one, two, or an odd number, since an even one tolerates no more failures.
/// They are as even over the zones as possible. `present` nodes come first, then the lowest ids.
pub fn meta_nodes(present: &[NodeId], nodes: &[(NodeId, Option<&str>)]) -> Vec<NodeId> {
    let count = match nodes.len().min(MAX_REPLICAS) {
        n @ 0..=2 => n,
        n => n - (n + 1) % 2,
    };
    let mut chosen: Vec<(NodeId, Option<&str>)> = Vec::new();
    while chosen.len() < count {
        let free = nodes.iter().filter(|(id, _)| chosen.iter().all(|(c, _)| c != id));
        let in_zone = |zone| chosen.iter().filter(|(_, z)| *z == zone).count();
        let Some(next) = free.min_by_key(|(id, zone)| (in_zone(*zone), !present.contains(id), *id)) else { break };
        chosen.push(*next);
    }
    let mut ids: Vec<NodeId> = chosen.into_iter().map(|(id, _)| id).collect();
    ids.sort_unstable();
    ids
}

/// The shards, and the nodes to choose from. The code below uses the positions of both.
struct Candidates {
    shards: Vec<ShardId>,
    ids: Vec<NodeId>,
    zone: Vec<usize>,
    zones: usize,
}

impl Candidates {
    fn new(shards: Vec<ShardId>, nodes: &[(NodeId, Option<&str>)]) -> Self {
        let mut nodes = nodes.to_vec();
        nodes.sort_by_key(|(id, _)| *id);
        nodes.dedup_by_key(|(id, _)| *id);
        let mut names: Vec<Option<&str>> = nodes.iter().map(|(_, zone)| *zone).collect();
        names.sort_unstable();
        names.dedup();
        Candidates {
            shards,
            ids: nodes.iter().map(|(id, _)| *id).collect(),
            zone: nodes.iter().map(|(_, zone)| names.partition_point(|n| n < zone)).collect(),
            zones: names.len(),
        }
    }

    /// This hash must never change: another one would move every replica.
    fn score(&self, shard: u32, node: usize) -> u64 {
        let mut pair = [0; 12];
        pair[..4].copy_from_slice(&self.shards[shard as usize].0.to_le_bytes());
        pair[4..].copy_from_slice(&self.ids[node].0.to_le_bytes());
        xxhash_rust::xxh3::xxh3_64(&pair)
    }

    fn loss(&self, shard: u32, from: usize, to: usize) -> u64 {
        self.score(shard, from).saturating_sub(self.score(shard, to))
    }

    /// The nodes of a shard by zone, then by hash.
    fn best(&self, shard: u32, count: usize) -> Vec<usize> {
        let scores: Vec<u64> = (0..self.ids.len()).map(|n| self.score(shard, n)).collect();
        let mut in_zone = vec![0; self.zones];
        let mut set = Vec::with_capacity(count);
        while set.len() < count {
            let free = (0..self.ids.len()).filter(|n| !set.contains(n));
            let Some(next) = free.min_by_key(|n| (in_zone[self.zone[*n]], Reverse(scores[*n]))) else {
                break;
            };
            in_zone[self.zone[next]] += 1;
            set.push(next);
        }
        set
    }

    /// Whether the shard stays as even over the zones.
    fn may_replace(&self, set: &[usize], from: usize, to: usize) -> bool {
        let count = |zone: usize| set.iter().filter(|n| self.zone[**n] == zone).count();
        !set.contains(&to) && (self.zone[from] == self.zone[to] || count(self.zone[to]) < count(self.zone[from]))
    }
}

struct Table {
    candidates: Candidates,
    /// The nodes of each shard.
    sets: Vec<Vec<usize>>,
    /// Replicas by node.
    load: Vec<usize>,
    /// Most replicas that a node should hold.
    bound: usize,
}

impl Table {
    fn holds(&self, shard: usize, node: usize) -> bool {
        self.sets[shard].contains(&node)
    }

    fn replace(&mut self, shard: usize, from: usize, to: usize) {
        let place = self.sets[shard].iter_mut().find(|n| **n == from).expect("the shard has a replica on the node");
        *place = to;
        self.load[from] -= 1;
        self.load[to] += 1;
    }

    /// Moves replicas from nodes above the bound to nodes below it.
    fn relieve(&mut self) {
        for from in 0..self.load.len() {
            if self.load[from] <= self.bound {
                continue;
            }
            let mut moves = Vec::new();
            for shard in (0..self.sets.len()).filter(|s| self.holds(*s, from)) {
                for to in (0..self.load.len()).filter(|to| self.load[*to] < self.bound) {
                    if self.candidates.may_replace(&self.sets[shard], from, to) {
                        moves.push((self.candidates.loss(shard as u32, from, to), shard, to));
                    }
                }
            }
            moves.sort_unstable();
            for (_, shard, to) in moves {
                if self.load[from] <= self.bound {
                    break;
                }
                if self.load[to] < self.bound && self.holds(shard, from) {
                    self.replace(shard, from, to);
                }
            }
            while self.load[from] > self.bound && self.relieve_by_chain(from) {}
        }
    }

    /// Used if zones forbid every single move. Each node of the chain passes a replica on to the next one. The last
    /// node is below the bound.
    fn relieve_by_chain(&mut self, from: usize) -> bool {
        let mut previous: Vec<Option<(usize, usize)>> = vec![None; self.load.len()];
        let mut queue = VecDeque::from([from]);
        while let Some(node) = queue.pop_front() {
            for shard in (0..self.sets.len()).filter(|s| self.holds(*s, node)) {
                for to in 0..self.load.len() {
                    if to == from || previous[to].is_some() || !self.candidates.may_replace(&self.sets[shard], node, to)
                    {
                        continue;
                    }
                    previous[to] = Some((node, shard));
                    if self.load[to] < self.bound {
                        return self.follow(&previous, to);
                    }
                    queue.push_back(to);
                }
            }
        }
        false
    }

    /// Performs the chain that ends at `to`. If its steps conflict, it changes nothing and returns `false`.
    fn follow(&mut self, previous: &[Option<(usize, usize)>], mut to: usize) -> bool {
        let mut done = Vec::new();
        while let Some((node, shard)) = previous[to] {
            // An earlier step may have changed the same shard.
            if !self.holds(shard, node) || !self.candidates.may_replace(&self.sets[shard], node, to) {
                for (shard, node, to) in done.into_iter().rev() {
                    self.replace(shard, to, node);
                }
                return false;
            }
            self.replace(shard, node, to);
            done.push((shard, node, to));
            to = node;
        }
        true
    }

    /// Chooses one node for each shard, but never `gone`, so that the load becomes even. `base` is the load before. If
    /// loads still differ by more than `tolerance`, replicas move to the nodes with the least load, within the bound.
    fn choose(&mut self, shards: &[usize], gone: Option<usize>, base: Vec<usize>, tolerance: usize) -> Vec<usize> {
        let others = |shard: &usize| self.sets[*shard].iter().copied().filter(|n| Some(*n) != gone).collect();
        let mut options: Vec<Vec<usize>> = shards.iter().map(others).collect();
        let mut choice = Choice::new(&options, base);
        choice.even_out(&options);
        // Ends, because every round makes the sum of squares smaller.
        while let Some((item, from, to)) = self.next_move(shards, &options, gone, &choice, tolerance) {
            self.replace(shards[item], from, to);
            options[item].retain(|n| *n != from);
            options[item].push(to);
            choice.shift(item, choice.of[item], to);
            choice.even_out(&options);
        }
        choice.of
    }

    /// The cheapest move of a replica to a node that can then take over a shard from an overloaded one: the position in
    /// `shards`, the old node, and the new node.
    fn next_move(
        &self,
        shards: &[usize],
        options: &[Vec<usize>],
        gone: Option<usize>,
        choice: &Choice,
        tolerance: usize,
    ) -> Option<(usize, usize, usize)> {
        let nodes = || (0..self.load.len()).filter(|n| Some(*n) != gone);
        let least = nodes().map(|n| choice.load[n]).min()?;
        let mut overloaded: Vec<usize> = nodes().filter(|n| choice.load[*n] > least + tolerance).collect();
        overloaded.sort_by_key(|n| (Reverse(choice.load[*n]), *n));
        for leader in overloaded {
            let mut best = None;
            let can_take = |n: &usize| choice.load[*n] + tolerance < choice.load[leader] && self.load[*n] < self.bound;
            for to in nodes().filter(can_take) {
                for &item in &choice.held[leader] {
                    for &from in &options[item] {
                        // The chosen node keeps its replica if another one can move.
                        let keeps = from != leader || options[item].len() == 1;
                        if keeps && self.candidates.may_replace(&self.sets[shards[item]], from, to) {
                            let loss = self.candidates.loss(shards[item] as u32, from, to);
                            let cost = (choice.load[to], loss, item, from, to);
                            best = best.min(Some(cost)).or(Some(cost));
                        }
                    }
                }
            }
            if let Some((_, _, item, from, to)) = best {
                return Some((item, from, to));
            }
        }
        None
    }

    /// First choice, second choice, the rest by hash. If a node fails, the second choices spread its leaderships
    /// evenly.
    fn order(mut self) -> Vec<Vec<NodeId>> {
        let all: Vec<usize> = (0..self.sets.len()).collect();
        let mut order: Vec<Vec<usize>> = vec![Vec::new(); all.len()];
        let mut leads = vec![0; self.load.len()];
        let mut led_by = vec![Vec::new(); self.load.len()];
        for (shard, leader) in self.choose(&all, None, leads.clone(), 1).into_iter().enumerate() {
            leads[leader] += 1;
            led_by[leader].push(shard);
            order[shard].push(leader);
        }
        for (gone, shards) in led_by.into_iter().enumerate() {
            if shards.iter().all(|s| self.sets[*s].len() > 1) {
                let second = self.choose(&shards, Some(gone), leads.clone(), 2);
                shards.into_iter().zip(second).for_each(|(shard, node)| order[shard].push(node));
            }
        }
        for (shard, set) in self.sets.iter_mut().enumerate() {
            set.sort_by_key(|n| (Reverse(self.candidates.score(shard as u32, *n)), *n));
            set.retain(|n| !order[shard].contains(n));
            order[shard].append(set);
        }
        order.into_iter().map(|nodes| nodes.into_iter().map(|n| self.candidates.ids[n]).collect()).collect()
    }
}

struct Choice {
    /// The chosen node, by item.
    of: Vec<usize>,
    /// Items by node.
    held: Vec<Vec<usize>>,
    /// By node: its load before, plus its items.
    load: Vec<usize>,
}

impl Choice {
    /// Each item gets its option with the least load. `options` must not be empty.
    fn new(options: &[Vec<usize>], mut load: Vec<usize>) -> Self {
        let mut held = vec![Vec::new(); load.len()];
        let of = options
            .iter()
            .enumerate()
            .map(|(item, options)| {
                let node = *options.iter().min_by_key(|n| load[**n]).expect("an item has an option");
                load[node] += 1;
                held[node].push(item);
                node
            })
            .collect();
        Choice { of, held, load }
    }

    fn shift(&mut self, item: usize, from: usize, to: usize) {
        let at = self.held[from].iter().position(|i| *i == item).expect("the node has the item");
        self.held[from].swap_remove(at);
        self.held[to].push(item);
        self.of[item] = to;
        self.load[from] -= 1;
        self.load[to] += 1;
    }

    /// Ends, because each shift makes the sum of squares smaller.
    fn even_out(&mut self, options: &[Vec<usize>]) {
        let mut again = true;
        while again {
            again = false;
            for node in 0..self.load.len() {
                while self.shift_away(options, node) {
                    again = true;
                }
            }
        }
    }

    /// Shifts one item's load along a chain to the reachable node with the least load, if that is lower by at least
    /// two.
    fn shift_away(&mut self, options: &[Vec<usize>], from: usize) -> bool {
        if self.held[from].is_empty() {
            return false;
        }
        let mut previous: Vec<Option<(usize, usize)>> = vec![None; self.load.len()];
        let mut queue = VecDeque::from([from]);
        let mut end = from;
        while let Some(node) = queue.pop_front() {
            for &item in &self.held[node] {
                for &to in &options[item] {
                    if to != from && previous[to].is_none() {
                        previous[to] = Some((node, item));
                        queue.push_back(to);
                        if self.load[to] < self.load[end] {
                            end = to;
                        }
                    }
                }
            }
        }
        if self.load[end] + 2 > self.load[from] {
            return false;
        }
        // No node or item occurs twice, so the order does not matter.
        while let Some((node, item)) = previous[end] {
            self.shift(item, node, end);
            end = node;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crema_core::SLOT_COUNT;
    use proptest::prelude::*;
    use std::collections::{BTreeMap, BTreeSet};

    type Assignment = Vec<Vec<NodeId>>;

    fn nodes(n: u64) -> Vec<(NodeId, Option<&'static str>)> {
        (1..=n).map(|i| (NodeId(i), None)).collect()
    }

    fn loads(nodes: &[(NodeId, Option<&str>)], a: &Assignment) -> BTreeMap<NodeId, usize> {
        let mut load: BTreeMap<NodeId, usize> = nodes.iter().map(|(n, _)| (*n, 0)).collect();
        a.iter().flatten().for_each(|n| *load.get_mut(n).expect("a given node") += 1);
        load
    }

    /// Difference between most and fewest first choices, without `gone`.
    fn spread(nodes: &[(NodeId, Option<&str>)], a: &Assignment, gone: Option<NodeId>) -> usize {
        let mut led: BTreeMap<NodeId, usize> = nodes.iter().map(|(n, _)| (*n, 0)).collect();
        gone.map(|n| led.remove(&n));
        for set in a {
            if let Some(n) = set.iter().find(|n| Some(**n) != gone) {
                *led.get_mut(n).unwrap() += 1;
            }
        }
        led.values().max().unwrap_or(&0) - led.values().min().unwrap_or(&0)
    }

    fn check_bounds(nodes: &[(NodeId, Option<&str>)], shards: u32, replication: u32, a: &Assignment) {
        let what = format!("{} nodes, {shards} shards, {replication} replicas", nodes.len());
        assert_eq!(a.len(), shards as usize, "{what}");
        let wanted = nodes.len().min(replication as usize);
        for set in a {
            assert_eq!(set.iter().collect::<BTreeSet<_>>().len(), wanted, "{what}: distinct nodes");
            assert_eq!(set.len(), wanted, "{what}: replicas");
        }
        let bound = (shards as usize * wanted).div_ceil(nodes.len());
        for (node, load) in loads(nodes, a) {
            assert!(load <= bound, "{what}: node {node} holds {load}, more than {bound}");
        }
        assert!(spread(nodes, a, None) <= 1, "{what}: first choices differ by {}", spread(nodes, a, None));
    }

    fn failover_spread(nodes: &[(NodeId, Option<&str>)], a: &Assignment) -> usize {
        nodes.iter().map(|(n, _)| spread(nodes, a, Some(*n))).max().unwrap_or(0)
    }

    #[test]
    fn arcs_cover_the_ring_with_floor_or_ceil() {
        for shards in (1..=300).chain([1000, 1024, 4095, 8191, 8192, 8193, 16383, 16384]) {
            let arcs = arcs(shards);
            assert_eq!(arcs.len(), shards as usize);
            assert_eq!((arcs[0].start, arcs[arcs.len() - 1].end), (0, SLOT_COUNT));
            assert!(arcs.windows(2).all(|w| w[0].end == w[1].start));
            let (floor, ceil) = (MAX_SHARDS / shards, MAX_SHARDS.div_ceil(shards));
            assert!(arcs.iter().all(|a| (floor..=ceil).contains(&(a.len() as u32))), "{shards} shards");
        }
    }

    #[test]
    fn bounds_hold_for_small_clusters_of_every_size() {
        for n in 1..=12 {
            let nodes = nodes(n);
            for replication in 1..=5 {
                for shards in (1..=40).chain([47, 64, 100, 128, 255, 256, 511, 1024]) {
                    let a = assign(shards, replication, &nodes);
                    check_bounds(&nodes, shards, replication, &a);
                    if replication >= 3 {
                        let got = failover_spread(&nodes, &a);
                        assert!(got <= 3, "{n} nodes, {shards} shards, {replication} replicas: {got} after a failure");
                    }
                }
            }
        }
    }

    #[test]
    fn first_choices_stay_balanced_when_a_node_fails() {
        for (n, shards) in [(3, 16), (3, 64), (3, 1024), (4, 64), (5, 16), (5, 64), (5, 128), (5, 1024), (7, 256)] {
            let nodes = nodes(n);
            let a = assign(shards, 3, &nodes);
            let got = failover_spread(&nodes, &a);
            assert!(got <= 2, "{n} nodes, {shards} shards: first choices differ by {got} after a failure");
        }
    }

    #[test]
    fn a_new_node_moves_little_more_than_its_share() {
        for n in 3..=11 {
            for replication in [1, 3, 5] {
                let (few, more) = (nodes(n), nodes(n + 1));
                if u64::from(replication) >= n {
                    continue;
                }
                let shards = 1024;
                let (before, after) = (assign(shards, replication, &few), assign(shards, replication, &more));
                let mut moved = 0;
                for (b, a) in before.iter().zip(&after) {
                    moved += a.iter().filter(|n| !b.contains(n)).count();
                }
                let total = (shards * replication) as usize;
                let share = total / (n as usize + 1);
                let slack = total / 12;
                assert!(moved <= share + slack, "{n} nodes, {replication} replicas: {moved} moved, share {share}");
                let pulled = loads(&more, &after)[&NodeId(n + 1)];
                assert!(pulled + slack >= share, "the new node got {pulled} of {share}");
            }
        }
    }

    #[test]
    fn the_order_of_nodes_does_not_matter() {
        let mut mixed = nodes(6);
        mixed.reverse();
        mixed.push((NodeId(3), None));
        assert_eq!(assign(64, 3, &mixed), assign(64, 3, &nodes(6)));
        assert_eq!(assign(2, 3, &[]), vec![vec![], vec![]]);
        assert_eq!(assign(2, 0, &nodes(3)), vec![vec![], vec![]]);
    }

    #[test]
    fn the_placement_never_changes_between_versions() {
        let a: Vec<Vec<u64>> = assign(6, 3, &nodes(5)).iter().map(|set| set.iter().map(|n| n.0).collect()).collect();
        assert_eq!(a, [[4, 5, 3], [3, 2, 5], [1, 2, 4], [3, 1, 2], [5, 1, 3], [2, 5, 1]]);
    }

    #[test]
    fn a_chain_of_moves_relieves_an_overloaded_node() {
        // Zones a, b, b, c, d. Only node 2 has room, but every shard of node 0 already is in its zone.
        let zones = ["a", "b", "b", "c", "d"];
        let nodes: Vec<(NodeId, Option<&str>)> = (1..).map(NodeId).zip(zones.map(Some)).collect();
        let mut sets = vec![vec![0, 1]; 4];
        sets.extend(vec![vec![3, 4]; 3]);
        let mut table = Table {
            candidates: Candidates::new((0..7).map(ShardId).collect(), &nodes),
            sets,
            load: vec![4, 4, 0, 3, 3],
            bound: 3,
        };
        table.relieve();
        let mut load = vec![0; 5];
        for set in &table.sets {
            assert_eq!(set.iter().map(|n| zones[*n]).collect::<BTreeSet<_>>().len(), 2, "{set:?}");
            set.iter().for_each(|n| load[*n] += 1);
        }
        assert_eq!(load, table.load);
        assert!(load.iter().all(|l| *l <= 3), "{load:?}");
    }

    #[test]
    fn even_zones_matter_more_than_the_bound() {
        // One node alone in its zone must hold a replica of every shard.
        let uneven = [
            (NodeId(1), Some("a")),
            (NodeId(2), Some("b")),
            (NodeId(3), Some("b")),
            (NodeId(4), Some("c")),
            (NodeId(5), Some("c")),
        ];
        let zone: BTreeMap<NodeId, &str> = uneven.iter().map(|(n, z)| (*n, z.unwrap())).collect();
        let a = assign(128, 3, &uneven);
        for set in &a {
            assert_eq!(set.iter().map(|n| zone[n]).collect::<BTreeSet<_>>().len(), 3, "{set:?}");
        }
        let load = loads(&uneven, &a);
        assert_eq!(load[&NodeId(1)], 128);
        assert!(load.iter().all(|(n, l)| *n == NodeId(1) || *l <= 128 * 3 / 5 + 2), "{load:?}");
        assert!(spread(&uneven, &a, None) <= 1, "zones do not affect the first choices");
    }

    #[test]
    fn two_zones_split_five_replicas_three_to_two() {
        let nodes: Vec<(NodeId, Option<&str>)> =
            (1..=8).map(|i| (NodeId(i), Some(if i % 2 == 0 { "even" } else { "odd" }))).collect();
        for set in assign(200, 5, &nodes) {
            let odd = set.iter().filter(|n| n.0 % 2 == 1).count();
            assert!(odd == 2 || odd == 3, "{set:?}");
        }
    }

    #[test]
    fn the_meta_group_has_an_odd_size_and_keeps_its_nodes() {
        let on = |present: &[u64], nodes: &[(u64, Option<&'static str>)]| {
            let present: Vec<NodeId> = present.iter().map(|n| NodeId(*n)).collect();
            let nodes: Vec<_> = nodes.iter().map(|(n, z)| (NodeId(*n), *z)).collect();
            meta_nodes(&present, &nodes).iter().map(|n| n.0).collect::<Vec<_>>()
        };
        let plain = |n: u64| (1..=n).map(|n| (n, None)).collect::<Vec<_>>();
        for (nodes, count) in [(1, 1), (2, 2), (3, 3), (4, 3), (5, 5), (6, 5), (7, 7), (8, 7), (20, 7)] {
            assert_eq!(on(&[], &plain(nodes)).len(), count, "{nodes} nodes");
        }
        assert_eq!(on(&[2, 3, 4], &plain(4)), [2, 3, 4]);
        assert_eq!(on(&[1, 2, 3], &[(1, Some("a")), (2, Some("a")), (3, Some("b")), (4, Some("c"))]), [1, 3, 4]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn bounds_hold_for_any_ids(
            ids in prop::collection::btree_set(1u64.., 1..=12),
            shards in 1u32..=1024,
            replication in 1u32..=5,
        ) {
            let nodes: Vec<(NodeId, Option<&str>)> = ids.into_iter().map(|n| (NodeId(n), None)).collect();
            let a = assign(shards, replication, &nodes);
            check_bounds(&nodes, shards, replication, &a);
            prop_assert_eq!(a, assign(shards, replication, &nodes));
        }

        #[test]
        fn zones_are_as_even_as_their_sizes_allow(
            zones in prop::collection::vec(0usize..4, 1..=12),
            shards in 1u32..=128,
            replication in 1u32..=5,
        ) {
            const NAMES: [Option<&str>; 4] = [None, Some("a"), Some("b"), Some("c")];
            let nodes: Vec<(NodeId, Option<&str>)> =
                zones.iter().enumerate().map(|(i, z)| (NodeId(i as u64 + 1), NAMES[*z])).collect();
            let size = |z: usize| zones.iter().filter(|y| **y == z).count();
            for set in assign(shards, replication, &nodes) {
                prop_assert_eq!(set.len(), nodes.len().min(replication as usize));
                let mut used = [0usize; 4];
                set.iter().for_each(|n| used[zones[n.0 as usize - 1]] += 1);
                for z in 0..4 {
                    for y in 0..4 {
                        // A zone may have two fewer only if all its nodes are used.
                        prop_assert!(used[z] <= used[y] + 1 || used[y] == size(y), "{:?} of {:?}", used, zones);
                    }
                }
            }
        }
    }
}
