//! How a job reads a locked shard: from the replica on its own node, or by steps that the shard's leader executes.

use crate::effect::Effects;
use crate::group::Group;
use crate::input::JobId;
use crate::message::{Ticket, TxnReport};
use bytes::Bytes;
use crema_core::StateMachine;
use crema_core::job::{Base, LockedShard, ShardWriteSet};
use crema_core::task::Task;

/// The state of a locked shard, if this replica has exactly that. Another node can lead it.
pub(crate) fn base_at(group: &Group, locked: &LockedShard) -> Option<Box<Base>> {
    let machine = trusted(group).filter(|machine| machine.position() == locked.position)?;
    Some(Box::new(machine.base(locked.stamp, locked.wall_offset)))
}

/// Whether it has the entries up to that state, and only needs to apply them.
pub(crate) fn will_reach(group: &Group, LockedShard { position, .. }: &LockedShard) -> bool {
    trusted(group).is_some_and(|machine| machine.epoch() == position.epoch)
        && group.applied() < position.index
        && position.index <= group.last_index()
}

fn trusted(group: &Group) -> Option<&StateMachine> {
    group.data().filter(|_| !group.raft().cannot_serve() && !group.state().has_no_state())
}

/// The write set of a job whose node lacks the replica.
#[derive(Default)]
pub(super) struct RemoteSteps {
    /// The number of the last step.
    number: u32,
    state: State,
}

#[derive(Default)]
enum State {
    #[default]
    Unused,
    Idle(Box<ShardWriteSet>),
    /// A worker executes the last step. The ticket gets its result.
    Executing(JobId, Ticket, Task<(Box<ShardWriteSet>, Bytes)>),
}

impl RemoteSteps {
    pub(super) fn is_executing(&self) -> bool {
        matches!(self.state, State::Executing(..))
    }

    /// Gives the next step to a worker. A repetition must not be executed.
    pub(super) fn execute(
        &mut self,
        group: &mut Group,
        locked: &LockedShard,
        (number, ops): (u32, Bytes),
        ticket: Ticket,
        out: &mut Effects,
    ) {
        let Some(machine) = group.data().filter(|_| number == self.number + 1 && !self.is_executing()) else { return };
        let mut writes = match std::mem::take(&mut self.state) {
            State::Idle(writes) if !ops.is_empty() => writes,
            _ => Box::new(ShardWriteSet::new(machine.base(locked.stamp, locked.wall_offset))),
        };
        let task = Task::new(move || {
            let result = writes.execute_all(&ops).encode();
            (writes, result)
        });
        (self.number, self.state) = (number, State::Executing(group.start_task(task.runner(), out), ticket, task));
    }

    /// The report of the step, if this was its task.
    pub(super) fn task_done(&mut self, id: JobId) -> Option<(Ticket, TxnReport)> {
        let is_awaited = matches!(self.state, State::Executing(awaited, ..) if awaited == id);
        let State::Executing(_, ticket, task) = is_awaited.then(|| std::mem::take(&mut self.state))? else {
            return None;
        };
        let Some((writes, result)) = task.take() else { return Some((ticket, TxnReport::Failed)) };
        self.state = State::Idle(writes);
        Some((ticket, TxnReport::Executed { number: self.number, result }))
    }
}
