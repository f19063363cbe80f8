//! Narrows the lock of a prepared transaction to its keys, and finishes it later. See `docs/design/in-doubt.md`.

use super::StateMachine;
use super::long::Current;
use crate::extras::changes::Events;
use crate::extras::commits::TxnId;
use crate::extras::in_doubt::Doubt;
use crate::mutant::{Mutant, planted};
use crate::operation::blocking::serving;
use crate::operation::expiry::EntryTime;
use crate::operation::key_locks::KeyLocks;
use crate::operation::{Effects, Op};
use crate::version::KEY_LOCK_VERSION;
use std::collections::BTreeSet;

/// Whether `Narrow` would let the shard go on.
pub fn can_narrow(machine: &StateMachine, job: TxnId) -> bool {
    key_locks(machine, job).is_some()
}

/// The locks and the effects of the prepared transaction, if it is this one and can be narrowed.
fn key_locks(machine: &StateMachine, job: TxnId) -> Option<(KeyLocks<'_>, &[u8])> {
    let prepared = machine.extras.commits.prepared.as_ref().filter(|prepared| prepared.job == job)?;
    let (locks, effects) = KeyLocks::of_effects(&prepared.effects);
    Some((
        locks.filter(|_| machine.extras.in_doubt.has_room() && machine.version().at_least(KEY_LOCK_VERSION))?,
        effects,
    ))
}

/// Log time has stood still since `Prepare`.
pub(super) fn narrow(machine: &mut StateMachine, job: TxnId) {
    let Some((locks, effects)) = key_locks(machine, job) else { return };
    let (mut written, mut script_clock) = (BTreeSet::new(), machine.extras.script_clock);
    for op in Effects(effects).iter() {
        written.extend(op.keys().map(|key| machine.table().hash(key.db, key.bytes)));
        if let Op::UseTime(used) = op {
            script_clock = used.time;
        }
    }
    let doubt = Doubt {
        job,
        effects: effects.to_vec().into(),
        log_time: machine.log_time,
        wall_offset: machine.wall_offset,
        last_token: machine.extras.last_token,
        reserved_bytes: locks.growth.into(),
        written,
        read: locks.read_hashes().collect(),
    };
    // It may have committed.
    let extras = &mut machine.extras;
    doubt.written.iter().for_each(|hash| extras.watches.changed(*hash));
    (extras.commits.prepared, extras.script_clock) = (None, script_clock);
    extras.in_doubt.add(doubt);
}

/// Does nothing unless the transaction is in doubt.
pub(super) fn finish(machine: &mut StateMachine, current: &mut Current, job: TxnId, has_committed: bool) {
    let Some(doubt) = machine.extras.in_doubt.remove(job) else { return };
    machine.together(true, |m| {
        if has_committed {
            // The effects must do what their replies have said.
            let then = EntryTime::new(doubt.log_time, doubt.wall_offset);
            let time = if planted(Mutant::DoubtEndsAtNewTime) { m.time() } else { then };
            let (last_token, script_clock) = (m.extras.last_token, m.extras.script_clock);
            m.extras.last_token = doubt.last_token;
            // A later transaction may lock these keys, too, because they have refused one of its requests.
            let others = std::mem::take(&mut m.extras.in_doubt);
            // A recovery may have given slots to another shard.
            let own = Vec::from_iter(Effects(&doubt.effects).iter().filter(|op| op.belongs_to(m.table())));
            Effects::apply_all(own.into_iter(), &mut m.state(current.index, time, Events::default()));
            m.extras.in_doubt = others;
            (m.extras.last_token, m.extras.script_clock) = (last_token.max(m.extras.last_token), script_clock);
        }
        serving::serve(&mut m.state(current.index, m.time(), Events::default()), &mut current.serving, true);
    });
}
