//! Runs seeds on several threads, with reports in seed order.

use super::run::{Plan, Report, run_seed};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;

/// Passes reports to `each`, in order, until that returns false.
pub fn run(plans: impl Iterator<Item = Plan> + Send, jobs: usize, mut each: impl FnMut(Report) -> bool) {
    let plans = Mutex::new(plans.enumerate());
    let over = AtomicBool::new(false);
    // Later reports wait for earlier ones.
    let (sender, receiver) = mpsc::sync_channel(4 * jobs);
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            let (plans, over, sender) = (&plans, &over, sender.clone());
            scope.spawn(move || {
                while !over.load(Ordering::Relaxed) {
                    let Some((i, plan)) = plans.lock().expect("no panic while held").next() else { break };
                    if sender.send((i, run_seed(&plan))).is_err() {
                        break;
                    }
                }
            });
        }
        drop(sender);
        let mut waiting = BTreeMap::new();
        let mut next = 0;
        'all: while let Ok((i, report)) = receiver.recv() {
            waiting.insert(i, report);
            while let Some(report) = waiting.remove(&next) {
                next += 1;
                if !each(report) {
                    break 'all;
                }
            }
        }
        over.store(true, Ordering::Relaxed);
        drop(receiver);
    });
}

/// The number of processors.
pub fn default_jobs() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::Faults;

    #[test]
    fn reports_arrive_in_order_until_the_caller_stops() {
        if !crate::cases::is_full() {
            return;
        }
        let plan = |seed| Plan {
            seed,
            nodes: Some(3),
            shards: Some(1),
            faults: Faults::default(),
            always: false,
            reads: None,
            mutant: None,
            load: crate::sim::Load::Strings,
            history: false,
        };
        let mut seen = Vec::new();
        run((5..100).map(plan), 3, |report| {
            seen.push(report.plan.seed);
            seen.len() < 4
        });
        assert_eq!(seen, [5, 6, 7, 8]);
    }
}
