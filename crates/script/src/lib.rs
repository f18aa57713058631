//! Runs the Lua scripts of `EVAL` and the functions of `FCALL` on Luau, with the environment that Redis 7.0 gives them.
//!
//! ```text
//! vm            a run from start to reply; the cache of compiled scripts
//! environment   the globals of a script: `prelude.lua` and the Rust functions behind it
//! registration  a library's first line, and `functions.lua`, which collects its functions
//! libraries     bit, cjson, cmsgpack, struct
//! failure       errors as a script and its client see them
//! wording       Luau's runtime errors in the words of Lua 5.1
//! convert       Lua values <-> commands and replies
//! interrupt     polls the host, and ends a script for good
//! copy_limit    bounds what Rust allocates for a script
//! heap_limit    builds Lua values with one check of the memory limit
//! relay         lends the host to a run
//! compile       the shebang line and the compiler
//! dialect       the syntax of Lua 5.1 that Luau reads differently
//! ```
//!
//! Internal to raftcache: any version may change any item.
#![forbid(unsafe_code)]

mod compile;
mod convert;
mod copy_limit;
mod dialect;
mod environment;
mod failure;
mod heap_limit;
mod interrupt;
mod libraries;
mod registration;
mod relay;
#[cfg(test)]
mod tests;
mod vm;
mod wording;

pub use compile::{SOURCE_BYTES_MAX, STACK_BYTES, check, declares_no_writes};
pub use vm::LuaVm;
