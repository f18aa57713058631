//! Notices that the disk holds up openraft (docs/adr/0004-reads-and-elections.md).
//!
//! openraft's core awaits the write of a vote or a truncation. Meanwhile it answers no caller, and its metrics go on
//! naming the leader that the vote replaces.
//!
//! During a stall, the replica names no leader of an earlier term, and refuses appends. Queued writes get `NotLeader`.
//! Proposed ones get an unknown outcome, and are retried under their ids.

use std::time::Duration;

use raftcache_base::runtime::watch;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_storage::wal;

use crate::safeguards::RaftSafeguards as _;

/// Far above a healthy flush. A false alarm costs the callers of a former leader one retry.
const STALLED_AFTER: Duration = Duration::from_millis(300);

/// The last write that has held up openraft's core.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct CoreStall {
    /// The core had reached this term, so it follows no leader of an earlier one.
    pub(crate) term: u64,
    pub(crate) is_ongoing: bool,
}

/// Awaits a write that the core makes in `term`, and publishes it if it takes long.
pub(super) async fn watch_write(
    stall: &watch::Sender<CoreStall>,
    term: u64,
    write: impl Future<Output = Result<(), wal::Error>>,
) -> Result<(), wal::Error> {
    let mut write = std::pin::pin!(write);
    match tokio::time::timeout(STALLED_AFTER, write.as_mut()).await {
        Ok(written) => return written,
        Err(_) if is_disabled(Safeguard::VoteWrittenFirst) => return Ok(()),
        Err(_) if is_disabled(Safeguard::StalledVote) => return write.await,
        Err(_) => {}
    }
    stall.send_replace(CoreStall { term, is_ongoing: true });
    let written = write.await;
    stall.send_replace(CoreStall { term, is_ongoing: false });
    written
}
