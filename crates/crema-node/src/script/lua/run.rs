//! The state of the running script: its server, its settings and what is left of its limits.

use super::memory::Allowance;
use super::{Abort, Function, Limits, Server};
use crema_core::resp::encode::Proto;
use mlua::{Error, Lua, RegistryKey, Result};
use std::cell::{Cell, RefCell};
use std::rc::Rc;

/// Copying so many bytes counts as one instruction.
pub(super) const BYTES_PER_INSTRUCTION: usize = 32;

#[derive(Default)]
pub(super) struct Run {
    pub server: RefCell<Option<Rc<dyn Server>>>,
    /// The protocol that the script chose with `redis.setresp`.
    pub proto: Cell<Proto>,
    pub logged_lines: Cell<u32>,
    /// Source and line of the latest error.
    pub error_position: Cell<Option<String>>,
    /// `Some` while the top level of a library runs.
    pub registered: RefCell<Option<Vec<(Function, RegistryKey)>>>,
    pub random: Cell<u64>,
    /// Seeds `random` for each run, so that `math.randomseed` does not affect later scripts.
    seed: Cell<u64>,
    instructions_left: Cell<u64>,
    pub memory: Allowance,
    abort: Cell<Option<Abort>>,
    was_ever_aborted: Cell<bool>,
    has_reached_limit: Cell<bool>,
}

impl Run {
    pub(super) fn new(seed: u64, memory: Allowance) -> Run {
        // The setup of the sandbox has no limit.
        Run { seed: seed.into(), instructions_left: u64::MAX.into(), memory, ..Run::default() }
    }

    pub(super) fn start(&self, lua: &Lua, server: Option<Rc<dyn Server>>, limits: Limits) {
        self.server.replace(server);
        // A result exists twice for a moment.
        super::libs::reset(lua, limits.node_bytes / 2);
        self.proto.set(Proto::Resp2);
        self.logged_lines.set(0);
        self.error_position.set(None);
        self.seed.set(self.seed.get().wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1));
        self.random.set(self.seed.get() >> 16);
        self.instructions_left.set(limits.instructions);
        self.memory.start(lua, limits.memory_bytes, limits.node_bytes);
    }

    pub(super) fn finish(&self) -> std::result::Result<(), Abort> {
        self.server.take();
        self.memory.end();
        self.abort.take().map_or(Ok(()), Err)
    }

    /// Fails if the script must end. Once it has failed, it fails for the rest of the run.
    pub(super) fn charge(&self, instructions: u64) -> Result<()> {
        if self.abort.get().is_some() || self.server.borrow().as_ref().is_some_and(|server| server.must_stop()) {
            return Err(self.abort(Abort::Stopped));
        }
        let left = self.instructions_left.get().checked_sub(instructions);
        self.instructions_left.set(left.ok_or_else(|| self.abort(Abort::Instructions))?);
        Ok(())
    }

    /// Checks the limits before we create a value while the allocator's limit is off.
    pub(super) fn charge_value(&self, lua: &Lua, bytes: usize) -> Result<()> {
        let (true, collected) = self.memory.make_room(lua, bytes) else { return Err(self.abort(Abort::Memory)) };
        self.charge(1 + ((bytes + collected) / BYTES_PER_INSTRUCTION) as u64)
    }

    /// For the hook.
    pub(super) fn charge_instructions(&self, lua: &Lua, instructions: u64) -> Result<()> {
        // The setup of the sandbox has no limit.
        if self.server.borrow().is_none() {
            return self.charge(instructions);
        }
        let (_, collected) = self.memory.make_room(lua, 0);
        self.limit_memory(lua, true)?;
        self.charge(instructions + (collected / BYTES_PER_INSTRUCTION) as u64)
    }

    /// The allocator's limit must be on while Lua code runs. Without it, mlua creates values several times faster.
    pub(super) fn limit_memory(&self, lua: &Lua, on: bool) -> Result<()> {
        lua.set_memory_limit(if on { self.memory.limit() } else { 0 }).map(drop)
    }

    /// Returns the error that ends the script. The first reason counts.
    #[cold]
    pub(super) fn abort(&self, reason: Abort) -> Error {
        self.abort.set(self.abort.get().or(Some(reason)));
        self.was_ever_aborted.set(true);
        self.has_reached_limit.set(self.has_reached_limit.get() || reason != Abort::Stopped);
        Error::runtime("the script was aborted")
    }

    pub(super) fn was_ever_aborted(&self) -> bool {
        self.was_ever_aborted.get()
    }

    /// Whether any run was aborted for its memory or its instructions.
    pub(super) fn has_reached_limit(&self) -> bool {
        self.has_reached_limit.get()
    }
}
