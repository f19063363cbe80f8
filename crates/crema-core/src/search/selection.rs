//! Finds the bounds of a search's page among the matches of all shards. Then the shards load only the rows between them.
//!
//! ```text
//!   First --all shards have sent their first rows--> done
//!     \--> Lowest --> ... --> Page --> done
//!            ^    \--a bound is far away--> Sample --> Ranks --\
//!            +-------------------------------------------------+
//! ```
//!
//! With KNN, it first finds the bound of the nearest vectors. No step has more than some thousand orders, wherever the page is.

use super::part::{Holds, Outcome, Part, Ranking, Step, Window};
use bytes::Bytes;
use std::ops::Range;

/// Of all shards in one step. Sorting them takes about a millisecond.
const MOST_ORDERS: usize = 8192;
const SAMPLED_ORDERS: usize = 1024;
const LEAST_IN_SHARD: usize = 16;
/// A shard sends at least so many, however long they are.
pub(super) const LEAST_ORDERS: usize = 4;
const MOST_PIVOT_BYTES: usize = 256 * 1024;

/// The most orders that one of so many shards sends.
pub(super) fn most_orders(shards: usize) -> usize {
    (MOST_ORDERS / shards.max(1)).max(LEAST_IN_SHARD)
}

#[derive(Debug)]
pub(super) struct Selection {
    shards: usize,
    /// The most orders that a step can pass.
    most: usize,
    /// The last one.
    step: Step,
    page: Range<usize>,
    /// It has the next bound.
    window: Window,
    /// The number of matches before the window.
    passed: usize,
    /// The numbers of matches before the bounds that are still unknown. The last one is next.
    ranks: Vec<usize>,
    /// `None` is behind all matches.
    bounds: Vec<Option<Bytes>>,
}

impl Selection {
    /// The number of shards only decides the size of the steps.
    pub(super) fn new(shards: usize) -> Selection {
        let (page, window, passed, ranks, bounds) = Default::default();
        Selection {
            shards,
            most: most_orders(shards),
            step: Step::First { shards },
            page,
            window,
            passed,
            ranks,
            bounds,
        }
    }

    pub(super) fn step(&self) -> &Step {
        &self.step
    }

    /// Takes the answers to its step. Returns whether they are the result. Otherwise it has a further step.
    pub(super) fn take(&mut self, parts: &[Part]) -> bool {
        let selected = parts.iter().filter_map(Part::selected);
        match &self.step {
            Step::Alone | Step::Page(_) => return true,
            Step::First { .. } => {
                let Some(first) = selected.clone().find(|one| one.holds == Holds::Orders) else { return true };
                self.page = first.page.clone();
                match first.found.nearest {
                    Some(count) => self.begin(Ranking::Distance, vec![count]),
                    None => self.begin_page(None),
                }
                self.take_lowest(parts);
            }
            Step::Lowest(..) => self.take_lowest(parts),
            Step::Sample(..) => {
                let matches: usize = selected.map(|one| one.found.matches).sum();
                if self.ranks.last().is_some_and(|rank| rank - self.passed < matches) {
                    self.step = Step::Ranks(self.window.clone(), thinned(self.orders_in(parts)));
                    return false;
                }
                self.pass_window(matches);
            }
            Step::Ranks(_, pivots) => self.take_ranks(pivots.clone(), parts),
        }
        self.step = self.next_step();
        false
    }

    fn begin(&mut self, ranking: Ranking, ranks: Vec<usize>) {
        (self.window, self.passed, self.ranks) = (Window { ranking, ..Window::default() }, 0, ranks);
    }

    fn begin_page(&mut self, farthest: Option<Bytes>) {
        self.begin(Ranking::Order { farthest }, vec![self.page.end, self.page.start]);
    }

    fn next_step(&mut self) -> Step {
        while let Some(rank) = self.ranks.pop_if(|rank| *rank == self.passed || *rank == usize::MAX) {
            self.bounds.push((rank == self.passed).then(|| self.window.from.clone()));
        }
        let most = self.most;
        match (&self.ranks[..], &self.bounds[..]) {
            ([], [farthest]) => {
                let farthest = farthest.clone();
                self.bounds.clear();
                self.begin_page(farthest);
                self.next_step()
            }
            ([], [Some(from), to]) => Step::Page(Window { from: from.clone(), to: to.clone(), ..self.window.clone() }),
            ([], _) => Step::Page(Window::empty(self.window.ranking.clone())),
            ([.., next], _) if next - self.passed > most => {
                Step::Sample(self.window.clone(), (SAMPLED_ORDERS / self.shards.max(1)).max(LEAST_IN_SHARD))
            }
            ([farthest, ..], _) => {
                self.window.to = None;
                Step::Lowest(self.window.clone(), (farthest - self.passed).min(most))
            }
        }
    }

    /// Ascending.
    fn orders_in(&self, parts: &[Part]) -> Vec<Bytes> {
        let mut orders = Vec::from_iter(parts.iter().flat_map(Part::rows).map(|row| self.window.ranking.order_of(row)));
        orders.sort_unstable();
        orders
    }

    fn take_lowest(&mut self, parts: &[Part]) {
        let last_if_cut = |part: &Part| {
            let own = self.orders_in(std::slice::from_ref(part));
            (own.len() < part.selected()?.found.matches).then(|| own.last().cloned().unwrap_or_default())
        };
        // Behind it, the orders of that shard are missing.
        let (limit, mut orders) = (parts.iter().filter_map(last_if_cut).min(), self.orders_in(parts));
        orders.retain(|order| limit.as_ref().is_none_or(|limit| order <= limit));
        let from = self.window.from.clone();
        let behind =
            |count: usize| count.checked_sub(1).map_or(from.clone(), |last| [&orders[last][..], &[0]].concat().into());
        while let Some(rank) = self.ranks.pop_if(|rank| *rank - self.passed <= orders.len()) {
            self.bounds.push(Some(behind(rank - self.passed)));
        }
        // Long orders come in smaller numbers.
        if limit.is_some() && !self.ranks.is_empty() {
            self.most = self.most.min(orders.len().max(LEAST_ORDERS));
        }
        self.window.to = limit.map(|_| behind(orders.len()));
        self.pass_window(orders.len());
    }

    /// The window has so many matches, and none of them is behind the next bound.
    fn pass_window(&mut self, matches: usize) {
        match self.window.to.take() {
            Some(end) => (self.window.from, self.passed) = (end, self.passed + matches),
            None => self.bounds.extend(self.ranks.drain(..).map(|_| None)),
        }
    }

    /// Narrows the window to two neighbouring pivots.
    fn take_ranks(&mut self, pivots: Vec<Bytes>, parts: &[Part]) {
        let (wanted, before) = (self.ranks.last().copied().unwrap_or(0), self.passed);
        for (position, pivot) in pivots.into_iter().enumerate() {
            let below = |part: &Part| {
                if let Outcome::Ranks(ranks) = &part.outcome { ranks.get(position).copied() } else { None }
            };
            match before + parts.iter().filter_map(below).sum::<usize>() {
                rank if rank <= wanted => (self.window.from, self.passed) = (pivot, rank),
                _ => return self.window.to = Some(pivot),
            }
        }
    }
}

/// Leaves every few orders, so that they fit into a request. The first one would not narrow the window.
fn thinned(orders: Vec<Bytes>) -> Vec<Bytes> {
    let step = orders.iter().map(Bytes::len).sum::<usize>().div_ceil(MOST_PIVOT_BYTES).min(orders.len() / 2).max(1);
    orders.into_iter().skip(step).step_by(step).collect()
}
