//! The replies that a shard remembers, so that a retry gets the first reply (INV-6,
//! docs/adr/0006-remembered-replies.md).
//!
//! Before apply runs a write, it looks up the write's request id (`retry_memory.rs`). Nodes and callers each have a
//! bounded table of sessions (`sessions.rs`), and a session holds its replies by sequence (`session.rs`). A known id
//! gets its reply again. An id that may have been forgotten is refused. Any other write runs, and its reply is stored
//! (`stored_reply.rs`, `large_reply.rs`). Snapshots carry the sessions (`session_record.rs`).
//!
//! A session suits a sender that numbers its requests within a window, as nodes and the Rust client do. Idempotency keys
//! and other request ids have a fingerprint instead, and are remembered one by one (`caller_ids/`).
//!
//! The reply of a pop also lets the shard put the elements back, unless the key was deleted since (`popped_keys.rs`).
//! `unconfirmed_pops.rs` lets it do that without the pop's node.
//!
//! This folder has the state. `shard::machine::replies` has the rules that need the whole machine.

pub mod caller_ids;
pub mod large_reply;
pub mod popped_keys;
pub mod retry_memory;
pub mod session;
pub mod session_record;
pub mod sessions;
pub mod stored_reply;
pub mod unconfirmed_pops;
