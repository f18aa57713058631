//! Bounds what Rust allocates for a script, such as the arguments of a command. Lua's memory limit does not count it.

use mlua::Lua;

/// The limit of each such copy in one run. The default allows none.
#[derive(Clone, Copy, Default)]
pub(crate) struct CopyLimit {
    /// The script's memory limit.
    pub(crate) bytes_max: usize,
    /// The heap and a copy together.
    total_bytes_max: usize,
}

impl CopyLimit {
    /// For a run that begins now, and may allocate `total_bytes` inside and outside the heap.
    pub(crate) fn new(lua: &Lua, bytes_max: usize, total_bytes: usize) -> Self {
        CopyLimit { bytes_max, total_bytes_max: lua.used_memory().saturating_add(total_bytes) }
    }

    /// The longest data of which so many `copies` fit beside the heap.
    pub(crate) fn room(self, lua: &Lua, copies: usize) -> usize {
        self.bytes_max.min(self.total_bytes_max.saturating_sub(lua.used_memory()) / copies)
    }
}
