//! Helpers for the tests of this crate and of those above it.
#![allow(clippy::unwrap_used, reason = "helpers of tests may panic as tests do")]

pub mod newer;

use std::path::Path;

use raftcache_core::types::LogKey;
use tokio::sync::oneshot;

use crate::wal::{Error, Wal, WalOp};

pub type Answer = oneshot::Receiver<Result<(), Error>>;

pub fn submit(wal: &dyn Wal, key: LogKey, op: WalOp) -> Answer {
    let (sender, receiver) = oneshot::channel();
    wal.submit(key, op, Box::new(move |result| drop(sender.send(result))));
    receiver
}

/// Bytes of all files below a directory.
pub fn disk_bytes(dir: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(dir) else { return 0 };
    entries
        .flatten()
        .map(|entry| match entry.metadata() {
            Ok(meta) if meta.is_dir() => disk_bytes(&entry.path()),
            Ok(meta) => meta.len(),
            // Files are replaced while we look.
            Err(_) => 0,
        })
        .sum()
}
