//! How much the memory of a running script may grow.

use mlua::Lua;
use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// Smaller changes are not reported to the node.
const STEP_BYTES: usize = 256 * 1024;

/// A script always gets its own bytes. It gets more while other scripts do not use those of the node.
#[derive(Default)]
pub(super) struct Allowance {
    /// The growth of all running scripts of the node.
    of_all: Arc<AtomicUsize>,
    /// This script's part of it.
    reported: Cell<usize>,
    /// Lua's memory at the start of the script.
    base: Cell<usize>,
    own_bytes: Cell<usize>,
    node_bytes: Cell<usize>,
    /// Lua's memory after the last collection that this has caused.
    collected: Cell<usize>,
}

impl Allowance {
    pub(super) fn new(of_all: Arc<AtomicUsize>) -> Allowance {
        let [reported, base, own_bytes, node_bytes, collected] = Default::default();
        Allowance { of_all, reported, base, own_bytes, node_bytes, collected }
    }

    pub(super) fn start(&self, lua: &Lua, own_bytes: usize, node_bytes: usize) {
        self.base.set(lua.used_memory());
        self.collected.set(0);
        self.own_bytes.set(own_bytes);
        self.node_bytes.set(node_bytes);
    }

    /// Most bytes of Lua at present.
    pub(super) fn limit(&self) -> usize {
        let of_others = self.of_all.load(Relaxed).saturating_sub(self.reported.get());
        self.base.get().saturating_add(self.node_bytes.get().saturating_sub(of_others).max(self.own_bytes.get()))
    }

    /// Whether so many more bytes fit. Lua would collect garbage only at twice its live memory, so this does it near the
    /// limit. Returns the work of that in bytes.
    pub(super) fn make_room(&self, lua: &Lua, bytes: usize) -> (bool, usize) {
        let (before, limit) = (lua.used_memory(), self.limit());
        let (needed, eighth) = (before.saturating_add(bytes), (limit - self.base.get()) / 8);
        let is_due = needed > (limit - 2 * eighth).max(self.collected.get() + eighth / 2);
        let has_collected = is_due && lua.gc_collect().is_ok();
        let used = if has_collected { lua.used_memory() } else { before };
        if has_collected {
            self.collected.set(used);
        }
        let growth = used.saturating_sub(self.base.get());
        if growth.abs_diff(self.reported.get()) >= STEP_BYTES {
            self.report(growth);
        }
        (used.saturating_add(bytes) <= limit, if has_collected { before } else { 0 })
    }

    pub(super) fn end(&self) {
        if self.reported.get() > 0 {
            self.report(0);
        }
    }

    fn report(&self, growth: usize) {
        // Wraps around for a decrease.
        self.of_all.fetch_add(growth.wrapping_sub(self.reported.replace(growth)), Relaxed);
    }
}

impl Drop for Allowance {
    fn drop(&mut self) {
        self.end();
    }
}
