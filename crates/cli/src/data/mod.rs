//! The commands that read and write keys.
//!
//! `keys.rs` has `get`, `set`, `del` and `incr`, and `call.rs` runs any Redis data command. `scan.rs` lists keys, and
//! `watch.rs` prints their changes.

pub mod call;
pub mod keys;
pub mod scan;
pub mod watch;
