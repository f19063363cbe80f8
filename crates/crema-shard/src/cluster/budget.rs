//! Divides the memory of the nodes over their shards.
//!
//! ```text
//!   Need of each shard + memory of each node --divide--> shares --smallest--> budget --leader: SetLimits--> log
//!     \-- from own replicas, or from the leaders of other shards
//! ```
//!
//! A node gives each shard what it holds, and divides its free memory in proportion to that. So one large shard can use
//! nearly all that the others leave. When memory is full, shards that can evict keys give to shards below an equal
//! share.
//!
//! All leaders compute this function from nearly the same numbers. It is continuous, and a shard gets a new limit only
//! when the difference matters. So limits do not swing.

use super::table::MetaState;
use crate::limits::WHOLE_SHARE;
use crate::message::Need;
use crema_core::{NodeId, ShardId};
use std::collections::BTreeMap;

/// The part of a node's memory for keys and values. A sixteenth is for logs; the rest for buffers, snapshot transfers,
/// and memory that the allocator cannot give back.
pub fn data_limit(max_memory: u64) -> u64 {
    max_memory / 4 * 3
}
/// All shards together may grow by one sixteenth of that before others have to give memory back.
const GROWTH_PARTS: u64 = 16;

/// The budget of each data shard in bytes, 0 for no limit: the smallest share on its nodes. `share_of` returns the
/// usable part of a node's memory, of [`WHOLE_SHARE`].
pub fn budgets(state: &MetaState, share_of: impl Fn(NodeId) -> u8, need_of: impl Fn(ShardId) -> Need) -> Vec<u64> {
    let mut held: BTreeMap<NodeId, Vec<(usize, Need)>> = BTreeMap::new();
    for (i, s) in state.shards.iter().enumerate() {
        let need = need_of(ShardId(i as u32));
        for r in s.replicas.iter().chain(s.moving.iter().flat_map(|m| &m.leaving)) {
            held.entry(r.node).or_default().push((i, need));
        }
    }
    let mut budgets = vec![0; state.shards.len()];
    for (node, shards) in held {
        let limit = state.nodes.get(&node).map_or(0, |n| n.max_memory);
        if limit == 0 {
            continue;
        }
        let part = u64::from(share_of(node).clamp(1, WHOLE_SHARE));
        let data = data_limit(limit) / u64::from(WHOLE_SHARE) * part;
        for (i, share) in divide(data, &shards) {
            // 0 would mean no limit.
            let share = share.max(1);
            budgets[i] = if budgets[i] == 0 { share } else { share.min(budgets[i]) };
        }
    }
    budgets
}

/// Divides one node's bytes. The sum never exceeds `total`, even if keys that cannot be evicted need more: otherwise
/// their shard could grow by its tolerance again and again.
fn divide(total: u64, shards: &[(usize, Need)]) -> impl Iterator<Item = (usize, u64)> {
    let count = shards.len().max(1) as u64;
    let growth = total / GROWTH_PARTS / count;
    let sum = |of: &dyn Fn(&Need) -> u64| shards.iter().fold(0u64, |sum, (_, need)| sum.saturating_add(of(need)));
    let wanted = move |need: &Need| need.held.saturating_sub(need.fixed).saturating_add(growth);
    let (fixed, all) = (sum(&|need| need.fixed), sum(&wanted));
    let rest = total.saturating_sub(fixed);
    let (free, over) = (rest.saturating_sub(all), all.saturating_sub(rest));
    // The missing bytes come from shards above an equal share, in proportion to their excess.
    let excess = move |need: &Need| wanted(need).saturating_sub(rest / count);
    let all_excess = sum(&excess);
    shards.iter().map(move |(i, need)| {
        let wants = wanted(need);
        let weight = need.fixed.saturating_add(wants);
        let more = u128::from(free) * u128::from(weight) / u128::from(fixed.saturating_add(all).max(1));
        let less = (u128::from(over) * u128::from(excess(need))).div_ceil(u128::from(all_excess.max(1)));
        let kept = match fixed > total {
            true => (u128::from(need.fixed) * u128::from(total) / u128::from(fixed)) as u64,
            false => need.fixed,
        };
        (*i, kept.saturating_add(wants.saturating_sub(less as u64)).saturating_add(more as u64))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::NodeAddrs;
    use crema_core::{ClusterUuid, Incarnation, WallTime};

    const TOTAL: u64 = 1 << 30;

    fn share(needs: &[Need]) -> Vec<u64> {
        let shards: Vec<_> = needs.iter().copied().enumerate().collect();
        divide(TOTAL, &shards).map(|(_, share)| share).collect()
    }

    /// The shards in `grow` use their whole budgets, one after the other.
    fn simulate(held: &mut [u64], grow: &[usize], evicts: bool) {
        for round in 0..2_000 {
            let need = |held: &u64| Need { held: *held, fixed: if evicts { 0 } else { *held } };
            let shares = share(&held.iter().map(need).collect::<Vec<_>>());
            assert!(shares.iter().sum::<u64>() <= TOTAL, "round {round}: {shares:?}");
            for (i, share) in shares.iter().enumerate() {
                if i == grow[round % grow.len()] {
                    held[i] = held[i].max(*share);
                }
                if evicts {
                    held[i] = held[i].min(*share);
                }
            }
            let used: u64 = held.iter().sum();
            assert!(used <= TOTAL + TOTAL / GROWTH_PARTS, "round {round}: {used}");
        }
    }

    #[test]
    fn one_large_shard_uses_what_the_others_leave() {
        for count in [1, 16, 1024] {
            for evicts in [false, true] {
                let mut held = vec![TOTAL / 10 / count as u64; count];
                simulate(&mut held, &[count / 2], evicts);
                assert!(held[count / 2] > TOTAL / 10 * 8, "{count} shards: {}", held[count / 2]);
            }
        }
    }

    #[test]
    fn a_growing_shard_reaches_its_budget_within_few_rounds() {
        let mut held = [0; 16];
        let rounds = (0..).find(|_| {
            held[3] = share(&held.map(|held| Need { held, fixed: held }))[3];
            held[3] > TOTAL / 10 * 9
        });
        assert!(rounds < Some(10), "{rounds:?}");
        // Waiting writes count, so a value larger than the usual room fits.
        let mut needs = [Need { held: TOTAL / 32, fixed: TOTAL / 32 }; 16];
        needs[5].held += TOTAL / 3;
        assert!(share(&needs)[5] >= needs[5].held);
    }

    #[test]
    fn evicting_shards_get_equal_budgets_when_all_grow() {
        let mut held = [TOTAL / 100; 8];
        simulate(&mut held, &[2], true);
        assert!(held[2] > TOTAL / 10 * 8);
        simulate(&mut held, &[0, 1, 2, 3, 4, 5, 6, 7], true);
        assert!(held.iter().all(|h| h.abs_diff(TOTAL / 8) < TOTAL / 8 / 16), "{held:?}");
        let mut held = [TOTAL / 100; 8];
        simulate(&mut held, &[2], false);
        let before = held[2];
        simulate(&mut held, &[0, 1, 3, 4, 5, 6, 7], false);
        assert!(held[2] == before && held.iter().sum::<u64>() <= TOTAL);
    }

    #[test]
    fn limits_converge() {
        for evicts in [false, true] {
            let mut held = [TOTAL / 100; 8];
            simulate(&mut held, &[2, 5], evicts);
            let before = held;
            simulate(&mut held, &[2, 5], evicts);
            let moved = held.iter().zip(&before).map(|(a, b)| a.abs_diff(*b)).max();
            assert!(moved < Some(TOTAL / 1000), "{before:?} {held:?}");
        }
    }

    #[test]
    fn keys_that_cannot_be_evicted_do_not_raise_the_limit_of_their_shard() {
        let needs = [TOTAL, TOTAL / 8, 100].map(|held| Need { held, fixed: held });
        let shares = share(&needs);
        assert!(shares.iter().sum::<u64>() <= TOTAL && shares[0] < needs[0].held, "{shares:?}");
    }

    #[test]
    fn wrong_needs_cause_no_panic() {
        for held in [0, 1, TOTAL, u64::MAX] {
            for fixed in [0, 1, TOTAL, u64::MAX] {
                let shares = share(&[Need { held, fixed }, Need { held: u64::MAX, fixed: 0 }, Need::default()]);
                assert_eq!(shares.len(), 3);
            }
        }
        assert_eq!(share(&[]).len(), 0);
    }

    #[test]
    fn the_budget_is_the_smallest_share_of_its_nodes() {
        let members: Vec<_> = (1..=4).map(|n| (NodeId(n), Incarnation(n.into()), NodeAddrs::default())).collect();
        let mut state = MetaState::bootstrap(ClusterUuid(1), "c".into(), 5, WallTime(1), &members, 8, 3);
        let none = |_| Need::default();
        assert_eq!(budgets(&state, |_| WHOLE_SHARE, none), [0; 8], "no node has a limit");
        state.nodes.get_mut(&NodeId(1)).unwrap().max_memory = 1 << 30;
        let here =
            |state: &MetaState, shard: usize, n| state.shards[shard].replicas.iter().any(|r| r.node == NodeId(n));
        let some = budgets(&state, |_| WHOLE_SHARE, none);
        assert!((0..8).all(|i| (some[i] > 0) == here(&state, i, 1)), "{some:?}");
        state.nodes.values_mut().for_each(|n| n.max_memory = 1 << 30);
        let large = (0..8).find(|i| here(&state, *i, 1)).unwrap();
        let need = |shard: ShardId| Need { held: if shard.0 as usize == large { 1 << 29 } else { 0 }, fixed: 0 };
        let whole = budgets(&state, |_| WHOLE_SHARE, need);
        assert!(whole[large] > (1 << 30) / 4 * 3 / 10 * 9, "{whole:?}");
        let half = budgets(&state, |n| if n == NodeId(1) { WHOLE_SHARE / 2 } else { WHOLE_SHARE }, need);
        assert!(half[large] <= (1 << 30) / 8 * 3, "{half:?}");
        assert!((0..8).all(|i| here(&state, i, 1) || half[i] == whole[i]));
    }
}
