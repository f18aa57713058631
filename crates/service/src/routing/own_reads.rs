//! This node's `cluster.linearizable_reads`, which an operator can change while it serves.
//!
//! It only decides what the reads of this node's clients ask for. Promises, the restart guard and transfers protect a
//! lease whatever any node has set, because any gRPC or HTTP read may ask for one. So nodes may differ, and a change
//! waits for nothing.

use std::sync::atomic::{AtomicU8, Ordering};

use raftcache_core::cluster::table::LinearizableReads;

const UNSET: u8 = 0;
const QUORUM: u8 = 1;
const LEASE: u8 = 2;

/// An atomic, because every request reads it.
pub(crate) struct OwnReads(AtomicU8);

impl OwnReads {
    pub(crate) fn new(reads: Option<LinearizableReads>) -> Self {
        OwnReads(AtomicU8::new(reads.map_or(UNSET, tag)))
    }

    pub(crate) fn set(&self, reads: LinearizableReads) {
        self.0.store(tag(reads), Ordering::Relaxed);
    }

    /// This node's setting, or else the value that the cluster `formed` with.
    #[inline]
    pub(crate) fn unwrap_or(&self, formed: LinearizableReads) -> LinearizableReads {
        match self.0.load(Ordering::Relaxed) {
            QUORUM => LinearizableReads::Quorum,
            LEASE => LinearizableReads::Lease,
            _ => formed,
        }
    }
}

fn tag(reads: LinearizableReads) -> u8 {
    match reads {
        LinearizableReads::Quorum => QUORUM,
        LinearizableReads::Lease => LEASE,
    }
}
