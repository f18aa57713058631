//! Handles keys and hash fields after their deadline (docs/adr/0007-eviction-and-expiry.md).
//!
//! Commands hide expired data by log time, and each log entry reaps a bounded amount of it. `fields.rs` reaps hash
//! fields, and `messages.rs` the messages that streams remember. If a write may need more room than its entry reaps, the
//! leader logs ticks first (`room.rs`). `queues.rs` records when lists and sorted sets have expired, so that a blocked
//! client learns that it has missed their elements.

mod fields;
mod messages;
pub(super) mod queues;
pub(super) mod room;
