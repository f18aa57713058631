//! Snapshots on disk.
//!
//! `encoder.rs` turns a snapshot's chunks into the bytes that `format.rs` defines. `writer.rs` writes them under a
//! temporary name. Once the file is complete and synced, it replaces the replica's current one. `files.rs` finds, reads
//! and removes the current files.

pub mod encoder;
pub mod files;
pub(crate) mod format;
mod writer;
