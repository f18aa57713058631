//! The interrupt. Luau calls it at each call, return, loop iteration and step of a pattern match.
//!
//! It polls the host. Once a run is stopped it fails every time, so no `pcall` can resume the script.

use std::cell::Cell;

use mlua::{Lua, VmState};
use raftcache_core::types::RespValue;
use raftcache_core::types::script::{Abort, Halted};

use crate::relay::{HostRequest, Relay};

/// Work between two polls. A builtin takes time in proportion to the data that it can reach, so each interrupt
/// counts as the bytes that the script holds: a small script polls rarely, a large one at every interrupt.
const POLL_WORK_BYTES: usize = 2 << 20;

/// The part of the whole heap that counts as work too. A script's data can take the place of older garbage
/// without growing the heap.
const HEAP_WORK_DIVISOR: usize = 16;

/// Steps of the collector between two polls. A step takes microseconds.
const POLL_COLLECTOR_STEPS: usize = 64;

/// Why a run must end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stop {
    Halted,
    Memory,
    /// A call of the host did not return.
    HostFailed,
}

impl From<Stop> for Abort {
    fn from(stop: Stop) -> Self {
        match stop {
            Stop::Halted => Abort::Halted,
            Stop::Memory => Abort::Memory,
            Stop::HostFailed => Abort::Internal("a call of the script's host failed".to_owned()),
        }
    }
}

/// The limits of the current run.
#[derive(Default)]
pub(crate) struct Limits {
    stop: Cell<Option<Stop>>,
    pub(crate) relay: Relay,
    work_bytes: Cell<usize>,
    /// The heap without this run's data.
    idle_bytes: Cell<usize>,
    /// The heap at which the next full collection runs.
    collect_at_bytes: Cell<usize>,
    heap_bytes_max: Cell<usize>,
}

impl Limits {
    /// Starts a run. `input_bytes` of the heap are its arguments and constants.
    pub(crate) fn begin(
        &self,
        lua: &Lua,
        input_bytes: usize,
        memory_bytes_max: usize,
    ) -> mlua::Result<()> {
        let heap_bytes = lua.used_memory();
        self.stop.set(None);
        self.work_bytes.set(0);
        self.idle_bytes.set(heap_bytes.saturating_sub(input_bytes));
        self.heap_bytes_max.set(heap_bytes.saturating_add(memory_bytes_max));
        self.plan_collection(heap_bytes);
        lua.set_memory_limit(self.heap_bytes_max.get()).map(drop)
    }

    /// Ends a run, and says what stopped it.
    pub(crate) fn end(&self, lua: &Lua) -> mlua::Result<Option<Stop>> {
        lua.set_memory_limit(0)?;
        Ok(self.stop.take())
    }

    /// Stops the run. The first reason counts. The error only starts the unwinding.
    pub(crate) fn stop(&self, stop: Stop) -> mlua::Error {
        self.stop.set(self.stop.get().or(Some(stop)));
        mlua::Error::runtime("the script was stopped")
    }

    /// Polls the host and runs `command`, unless the run is stopped.
    pub(crate) fn ask_host(&self, command: Option<HostRequest>) -> mlua::Result<Option<RespValue>> {
        if let Some(stop) = self.stop.get() {
            return Err(self.stop(stop));
        }
        self.work_bytes.set(0);
        // mlua turns a panic into an error of Lua, which the script could catch.
        self.stop.set(Some(Stop::HostFailed));
        let answer = self.relay.ask(command)?;
        self.stop.set(None);
        answer.map_err(|Halted| self.stop(Stop::Halted))
    }

    pub(crate) fn interrupt(&self, lua: &Lua) -> mlua::Result<VmState> {
        if let Some(stop) = self.stop.get() {
            return Err(self.stop(stop));
        }
        let heap_bytes = lua.used_memory();
        self.idle_bytes.set(self.idle_bytes.get().min(heap_bytes));
        let held_bytes = heap_bytes - self.idle_bytes.get() + heap_bytes / HEAP_WORK_DIVISOR;
        self.work_bytes.set(self.work_bytes.get().saturating_add(held_bytes));
        if self.work_bytes.get() >= POLL_WORK_BYTES {
            self.ask_host(None)?;
        }
        if heap_bytes >= self.collect_at_bytes.get() {
            self.collect(lua)?;
        }
        Ok(VmState::Continue)
    }

    /// Luau paces its collector by the whole heap, and does not collect when an allocation fails. Without this,
    /// garbage alone could exceed the limit.
    fn collect(&self, lua: &Lua) -> mlua::Result<()> {
        // A cycle that is under way keeps what it has marked.
        let mut cycles_left = 2;
        let mut steps = 0_usize;
        while cycles_left > 0 {
            cycles_left -= usize::from(lua.gc_step()?);
            steps += 1;
            if steps.is_multiple_of(POLL_COLLECTOR_STEPS) {
                self.ask_host(None)?;
            }
        }
        self.plan_collection(lua.used_memory());
        Ok(())
    }

    /// The next collection comes when half of the room is used.
    fn plan_collection(&self, heap_bytes: usize) {
        let room_bytes = self.heap_bytes_max.get().saturating_sub(heap_bytes);
        self.collect_at_bytes.set(heap_bytes + (room_bytes / 2).max(1));
    }
}
