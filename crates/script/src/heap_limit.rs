//! Builds Lua values with one check of the memory limit.
//!
//! Under a limit, mlua makes a protected call for each new string, table and field. Each such call allocates two closures.

use mlua::{Error, Lua, Result};

use crate::failure::OUT_OF_MEMORY;

/// The most heap for a value beside its text: its header, and its slot in a table that is doubling.
pub(crate) const VALUE_BYTES_MAX: usize = 128;
/// Luau takes small objects from pages of up to 32 KiB.
const PAGE_MARGIN_BYTES: usize = 64 << 10;

/// Restores the limit, also after a panic, which a script could catch.
struct LiftedLimit<'a> {
    lua: &'a Lua,
    /// 0 for no limit.
    bytes: usize,
}

impl Drop for LiftedLimit<'_> {
    fn drop(&mut self) {
        self.lua.set_memory_limit(self.bytes).expect("this state's limit was set before");
    }
}

/// Runs `build`, whose values take at most `bytes_max`. If they may not fit, each allocation is checked.
/// `build` must run no code of the script.
pub(crate) fn build_within<T>(
    lua: &Lua,
    bytes_max: usize,
    build: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let limit = LiftedLimit { lua, bytes: lua.set_memory_limit(0)? };
    if bytes_max >= limit.bytes.saturating_sub(lua.used_memory() + PAGE_MARGIN_BYTES) {
        drop(limit);
        return build();
    }
    let built = build();
    // Luau may have opened more pages, or enlarged its table of all strings.
    if lua.used_memory() > limit.bytes {
        return Err(Error::MemoryError(OUT_OF_MEMORY.to_owned()));
    }
    built
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_holds_whatever_the_estimate() {
        for (estimate, bytes) in [(9, 9), (usize::MAX, 9), (2 << 20, 2 << 20), (9, 2 << 20)] {
            let lua = Lua::new();
            let limit = lua.used_memory() + (1 << 20);
            lua.set_memory_limit(limit).unwrap();
            let built = build_within(&lua, estimate, || lua.create_string("a".repeat(bytes)));
            assert_eq!(matches!(built, Err(Error::MemoryError(_))), bytes > 1 << 20);
            assert!(estimate < bytes || lua.used_memory() <= limit);
            assert_eq!(lua.set_memory_limit(0).unwrap(), limit);
        }
    }
}
