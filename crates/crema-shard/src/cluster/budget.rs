//! Divides the memory of the nodes over their shards. See `docs/design/memory.md`.
//!
//! ```text
//!   Usage of each shard + memory of each node --divide--> shares --smallest--> budget --leader: SetLimits--> log
//! ```
//!
//! A node gives each shard what it holds, and divides its free memory in proportion to that. So one large shard can use
//! nearly all that the others leave. When memory is full, the shards with the oldest victims give to the others.
//!
//! All leaders compute this function from nearly the same numbers. A shard gets a new limit only when the difference
//! matters, so limits do not swing.

use super::table::MetaState;
use crate::limits::{HUGE_UPLOAD_PARTS, WHOLE_SHARE};
use crate::memory::plan::data_limit;
use crate::message::Usage;
use crema_core::{NodeId, ShardId};
use std::collections::BTreeMap;

/// All shards together may grow by this part of the memory before others have given it back.
const GROWTH_PARTS: u64 = 16;
/// No write waits for this last part of the memory, because it comes in small steps.
const LAST_PARTS: u64 = 64;
/// Scripts that empty a full node may exceed its memory for data by this part.
const OVERDRAFT_PARTS: u64 = 8;
/// Ages that differ by less than the time of two reports count as equal.
const AGE_SLACK_MS: u64 = 200;

/// What a shard may use, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Budget {
    /// Its limit; 0 for none.
    pub bytes: u64,
    /// What one write could get, if all shards evicted what they can.
    pub headroom: u64,
    /// What scripts may add beyond the limit.
    pub overdraft: u64,
    /// Younger keys are not evicted, because other shards have older ones. Writes wait for a larger budget instead.
    pub min_age_ms: u64,
}

impl Budget {
    /// The node with the least memory decides.
    fn within(self, other: Budget) -> Budget {
        let tighter = if other.bytes < self.bytes { other } else { self };
        Budget {
            headroom: self.headroom.min(other.headroom),
            overdraft: self.overdraft.min(other.overdraft),
            ..tighter
        }
    }
}

/// The budget of each data shard. `memory_of` returns the `max_memory` of a node, and the usable part of it, of
/// [`WHOLE_SHARE`]. `rival_bytes` of the usage are huge uploads that leave soon.
pub fn budgets(
    state: &MetaState,
    memory_of: impl Fn(NodeId) -> (u64, u8),
    usage_of: impl Fn(ShardId) -> Usage,
    rival_bytes: u64,
) -> Vec<Budget> {
    let mut held: BTreeMap<NodeId, (Vec<usize>, Vec<Usage>)> = BTreeMap::new();
    for (i, s) in state.shards.iter().enumerate() {
        let usage = usage_of(ShardId(i as u32));
        for r in s.replicas.iter().chain(s.moving.iter().flat_map(|m| &m.leaving)) {
            held.entry(r.node).or_default().extend([(i, usage)]);
        }
    }
    let mut budgets = vec![Budget::default(); state.shards.len()];
    for (node, (shards, usage)) in held {
        let (limit, share) = memory_of(node);
        if limit == 0 {
            continue;
        }
        let (whole, part) = (data_limit(limit), u64::from(share.clamp(1, WHOLE_SHARE)));
        let total = whole / u64::from(WHOLE_SHARE) * part;
        // Writes wait for the rivals to leave, unless they are rivals themselves.
        let least_headroom = headroom(total, &usage, rival_bytes).min(limit / HUGE_UPLOAD_PARTS);
        for (i, mut budget) in shards.into_iter().zip(divide(total, whole, &usage)) {
            budget.headroom = budget.headroom.max(least_headroom);
            budgets[i] = if budgets[i].bytes == 0 { budget } else { budgets[i].within(budget) };
        }
    }
    budgets
}

/// Divides the `total` bytes that a node can use now, of the `whole` that it has for data. The sum never exceeds
/// `total`, even if keys that cannot be evicted need more: otherwise their shard could grow by its tolerance again and
/// again.
fn divide(total: u64, whole: u64, shards: &[Usage]) -> Vec<Budget> {
    let reserve = total / GROWTH_PARTS;
    let growth = |usage: &Usage| reserve / shards.len() as u64 + usage.later.min(reserve);
    let wants = |usage: &Usage| sum([usage.fixed, usage.evictable, usage.next, growth(usage)]);
    let mut shares: Vec<u64> = shards.iter().map(wants).collect();
    let (wanted, fixed) = (sum(shares.iter().copied()), sum(shards.iter().map(|usage| usage.fixed)));
    let used = sum(shards.iter().map(|usage| usage.evictable).chain([fixed]));

    let old_age = old_ages(shards);
    let younger = |old: u64| (old / 4 * 3).saturating_sub(AGE_SLACK_MS);
    let (old, young) = (old_age(reserve), younger(old_age(reserve)));
    let min_age_ms = |usage: &Usage| match () {
        () if wanted <= total => u64::MAX,
        () if used > total.saturating_add(reserve) => 0,
        // Only the keys of other shards count.
        () if usage.age_ms >= old => younger(old_age(reserve.saturating_add(usage.evictable))),
        () => young,
    };
    match wanted.checked_sub(total) {
        None | Some(0) => {
            let weights = shares.iter().zip(shards).map(|(share, usage)| share.saturating_add(usage.later));
            let weights: Vec<u64> = weights.collect();
            let all = sum(weights.iter().copied());
            shares.iter_mut().zip(weights).for_each(|(share, weight)| *share += part(total - wanted, weight, all));
        }
        Some(mut over) => {
            let of_old_keys =
                |usage: &Usage| part(usage.evictable, usage.age_ms.min(old).saturating_sub(young), old - young);
            take(&mut shares, &mut over, shards.iter().map(of_old_keys).collect());
            let certain = |usage: &Usage| usage.fixed.saturating_add(usage.next);
            let rest = shares.iter().zip(shards).map(|(share, usage)| share.saturating_sub(certain(usage))).collect();
            take(&mut shares, &mut over, rest);
            // One after the other, so that some of these writes get all that they need.
            for (share, usage) in shares.iter_mut().zip(shards).rev() {
                let taken = over.min(usage.next).min(*share);
                (*share, over) = (*share - taken, over - taken);
            }
            let all = shares.clone();
            take(&mut shares, &mut over, all);
        }
    }
    let headroom = headroom(total, shards, 0);
    let overdraft = whole.saturating_add(whole / OVERDRAFT_PARTS).saturating_sub(used);
    // 0 would mean no limit.
    let budget =
        |(share, usage): (u64, _)| Budget { bytes: share.max(1), headroom, overdraft, min_age_ms: min_age_ms(usage) };
    shares.into_iter().zip(shards).map(budget).collect()
}

/// What one write can get, after so many of the fixed bytes have left.
fn headroom(total: u64, shards: &[Usage], leaving: u64) -> u64 {
    let fixed = sum(shards.iter().map(|usage| usage.fixed));
    (total - total / LAST_PARTS).saturating_sub(fixed.saturating_sub(leaving))
}

/// Returns a function from bytes to an age: shards with victims of this age or more can evict so many bytes together.
/// It is 0 if all shards together cannot.
fn old_ages(shards: &[Usage]) -> impl Fn(u64) -> u64 + use<> {
    let mut by_age: Vec<(u64, u64)> = shards.iter().map(|usage| (usage.age_ms, usage.evictable)).collect();
    by_age.sort_unstable_by(|a, b| b.cmp(a));
    (1..by_age.len()).for_each(|i| by_age[i].1 = sum([by_age[i - 1].1, by_age[i].1]));
    move |bytes| by_age.get(by_age.partition_point(|(_, found)| *found < bytes)).map_or(0, |(age, _)| *age)
}

/// Takes up to `over` bytes from the shares, in proportion to what each `can_give`.
fn take(shares: &mut [u64], over: &mut u64, can_give: Vec<u64>) {
    let (all, wanted) = (sum(can_give.iter().copied()), *over);
    for (share, can_give) in shares.iter_mut().zip(can_give) {
        let taken = (can_give - part(can_give, all.saturating_sub(wanted), all)).min(*share);
        (*share, *over) = (*share - taken, over.saturating_sub(taken));
    }
}

/// `numerator` of `denominator` parts, rounded down.
pub(crate) fn part(bytes: u64, numerator: u64, denominator: u64) -> u64 {
    (u128::from(bytes) * u128::from(numerator) / u128::from(denominator.max(1))) as u64
}

/// Other nodes may report any numbers.
fn sum(numbers: impl IntoIterator<Item = u64>) -> u64 {
    numbers.into_iter().fold(0, u64::saturating_add)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::{Need, NodeAddrs};
    use crema_core::{ClusterUuid, Incarnation, WallTime};

    const TOTAL: u64 = 1 << 30;

    fn share(needs: &[Need]) -> Vec<u64> {
        let shards: Vec<Usage> = needs.iter().map(|need| (*need).into()).collect();
        divide(TOTAL, TOTAL, &shards).into_iter().map(|budget| budget.bytes).collect()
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
        let mut shards = [Usage { fixed: TOTAL / 32, ..Usage::default() }; 16];
        shards[5].next = TOTAL / 3;
        assert!(divide(TOTAL, TOTAL, &shards)[5].bytes >= TOTAL / 32 + TOTAL / 3);
    }

    #[test]
    fn one_of_two_large_writes_gets_its_room() {
        let shard = Usage { evictable: TOTAL / 2, next: TOTAL / 3 * 2, ..Usage::default() };
        let budgets = divide(TOTAL, TOTAL, &[shard; 2]);
        assert!(budgets[0].bytes >= shard.next && budgets[1].headroom >= shard.next, "{budgets:?}");
    }

    #[test]
    fn the_shards_with_the_oldest_victims_give_memory() {
        let aged = |age_ms| Usage { evictable: TOTAL / 4, age_ms, ..Usage::default() };
        let budgets = divide(TOTAL, TOTAL, &[aged(60_000), aged(60_000), aged(50_000), aged(1_000)]);
        let bytes: Vec<u64> = budgets.iter().map(|budget| budget.bytes).collect();
        assert!(
            bytes[1] < TOTAL / 4 && bytes[1] < bytes[2] && bytes[2] < bytes[3] && bytes[3] > TOTAL / 4,
            "{bytes:?}"
        );
        assert!((1_000..50_000).contains(&budgets[3].min_age_ms));
        assert_eq!(divide(TOTAL / 2, TOTAL, &[aged(60_000); 4])[0].min_age_ms, 0, "far above the limit, any key goes");
        assert_eq!(divide(TOTAL, TOTAL, &[aged(60_000); 3])[0].min_age_ms, u64::MAX, "with free memory, none goes");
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
    fn rival_uploads_take_the_headroom_only_from_huge_writes() {
        let members = [(NodeId(1), Incarnation(1), NodeAddrs::default())];
        let state = MetaState::bootstrap(ClusterUuid(1), "c".into(), 5, WallTime(1), &members, 3, 1);
        let headroom = |fixed: u64, rival_bytes| {
            budgets(&state, |_| (TOTAL, WHOLE_SHARE), |_| Usage { fixed, ..Usage::default() }, rival_bytes)[0].headroom
        };
        assert_eq!([headroom(TOTAL / 4, 0), headroom(TOTAL / 4, TOTAL / 2)], [0, TOTAL / 16]);
        assert_eq!(headroom(TOTAL / 2, TOTAL / 2), 0, "keys fill the node without them");
    }

    #[test]
    fn the_budget_is_the_smallest_share_of_its_nodes() {
        let members: Vec<_> = (1..=4).map(|n| (NodeId(n), Incarnation(n.into()), NodeAddrs::default())).collect();
        let mut state = MetaState::bootstrap(ClusterUuid(1), "c".into(), 5, WallTime(1), &members, 8, 3);
        let budgets = |state: &MetaState, share: fn(NodeId) -> u8, need: &dyn Fn(ShardId) -> Need| -> Vec<u64> {
            let memory_of = |node| (state.nodes[&node].max_memory, share(node));
            budgets(state, memory_of, |shard| need(shard).into(), 0).into_iter().map(|budget| budget.bytes).collect()
        };
        let none = &|_| Need::default();
        assert_eq!(budgets(&state, |_| WHOLE_SHARE, none), [0; 8], "no node has a limit");
        state.nodes.get_mut(&NodeId(1)).unwrap().max_memory = 1 << 30;
        let here =
            |state: &MetaState, shard: usize, n| state.shards[shard].replicas.iter().any(|r| r.node == NodeId(n));
        let some = budgets(&state, |_| WHOLE_SHARE, none);
        assert!((0..8).all(|i| (some[i] > 0) == here(&state, i, 1)), "{some:?}");
        state.nodes.values_mut().for_each(|n| n.max_memory = 1 << 30);
        let large = (0..8).find(|i| here(&state, *i, 1)).unwrap();
        let need = &|shard: ShardId| Need { held: if shard.0 as usize == large { 1 << 29 } else { 0 }, fixed: 0 };
        let whole = budgets(&state, |_| WHOLE_SHARE, need);
        assert!(whole[large] > (1 << 30) / 4 * 3 / 10 * 9, "{whole:?}");
        let half = budgets(&state, |n| if n == NodeId(1) { WHOLE_SHARE / 2 } else { WHOLE_SHARE }, need);
        assert!(half[large] <= (1 << 30) / 8 * 3, "{half:?}");
        assert!((0..8).all(|i| here(&state, i, 1) || half[i] == whole[i]));
    }
}
