//! The bytes of Raft's messages and stored state.
//!
//! `frame_codec.rs` turns Raft's calls into peer frames. `message_record.rs` gives openraft's types a form of our own,
//! for the rare frames and for the disk. Before a replica starts, `stored_formats.rs` looks for log entries and
//! snapshots that a newer build wrote. `log::entry_codec` encodes the log entries.

pub(crate) mod frame_codec;
pub(crate) mod message_record;
pub mod stored_formats;
