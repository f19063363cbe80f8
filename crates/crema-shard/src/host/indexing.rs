//! Brings the indexes of this node's replicas up to date, on a few workers. See `docs/design/search.md`.

use crate::effect::Effects;
use crate::input::TaskId;
use crate::replicas::Replicas;
use crema_core::ShardId;
use crema_core::search::{Kept, Upkeep};
use crema_core::task::Task;
use std::collections::BTreeSet;

/// Whether each worker is for builds. They take long, so changes have workers of their own.
const WORKERS: [bool; 3] = [true, false, false];

#[derive(Default)]
pub(super) struct Indexing {
    /// The shards whose indexes have work. Their replicas may sleep.
    busy: BTreeSet<ShardId>,
    tasks: [Option<Task<Vec<Kept>>>; WORKERS.len()],
}

impl Indexing {
    pub(super) fn tick(&mut self, replicas: &mut Replicas, out: &mut Effects) {
        let awake =
            replicas.awake().filter(|replica| replica.group().data().is_some_and(|data| data.indexes.is_busy()));
        self.busy.extend(awake.map(|replica| replica.shard()));
        self.busy.retain(|shard| {
            let is_busy = replicas.with(*shard, out, |replica, out| {
                let indexes = &mut replica.group_mut().data_mut()?.indexes;
                indexes.tick(&mut out.garbage);
                Some(indexes.is_busy())
            });
            is_busy == Some(Some(true))
        });
        (0..WORKERS.len()).for_each(|worker| self.start(worker, replicas, out));
    }

    pub(super) fn task_done(&mut self, worker: usize, replicas: &Replicas, out: &mut Effects) {
        let Some(task) = self.tasks.get_mut(worker).and_then(Option::take) else { return };
        out.garbage.extend(task.take().into_iter().flatten().map(Kept::settle));
        // Changes wait for the next tick, which makes larger segments.
        if WORKERS[worker] {
            self.start(worker, replicas, out);
        }
    }

    fn start(&mut self, worker: usize, replicas: &Replicas, out: &mut Effects) {
        if self.tasks[worker].is_some() {
            return;
        }
        let groups = self.busy.iter().filter_map(|shard| Some(replicas.get(*shard)?.group()));
        let machines = groups.filter(|group| !group.state().is_lent()).filter_map(|group| group.data());
        let due = machines.flat_map(|machine| machine.indexes.begin_upkeeps(machine.table(), WORKERS[worker]));
        // The memory of each build counts before the next one begins.
        let upkeeps = Vec::from_iter(due.take(if WORKERS[worker] { 1 } else { usize::MAX }));
        if !upkeeps.is_empty() {
            let task = self.tasks[worker].insert(Task::new(move || upkeeps.into_iter().map(Upkeep::run).collect()));
            out.tasks.push((TaskId::Indexing(worker as u8), task.runner()));
        }
    }
}
