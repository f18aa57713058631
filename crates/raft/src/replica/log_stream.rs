//! Streams a replica's applied entries to a backup (docs/adr/0027-backups.md).

use std::time::Duration;

use futures_util::stream::{StreamExt as _, TryStreamExt as _, once, try_unfold};
use openraft::EntryPayload;
use raftcache_base::log_backup::{LogChunk, LoggedEntry};
use raftcache_core::types::Error;
use tokio::time::{sleep, timeout};

use super::{Chunks, Replica, StateMachine, internal};

/// Entries of one chunk; a larger one goes alone.
const CHUNK_BYTES: u64 = 256 * 1024;
/// A reader that has caught up waits this long, so that its chunks are few and large.
const BATCH_PAUSE: Duration = Duration::from_millis(50);
/// An idle stream sends an empty chunk after this time.
const IDLE_MAX: Duration = Duration::from_secs(1);

impl<M: StateMachine> Replica<M> {
    /// Encoded `LogChunk`s of the entries after `index`, without end. Without an index, a snapshot comes first.
    pub fn log_chunks(&self, after: Option<u64>) -> Chunks {
        let Some(index) = after else { return self.snapshot_and_log() };
        // Beside the last index that was sent, the one to reach before the next pause.
        let chunks =
            try_unfold((self.clone(), Some(index), 0), async |(replica, after, mut goal)| {
                let Some(after) = after else { return Ok(None) };
                if after >= goal {
                    sleep(BATCH_PAUSE).await;
                    goal = replica.applied_index();
                }
                let chunk = replica.chunk_after(after).await?;
                let next = match &chunk {
                    LogChunk::Entries { entries, .. } => Some(after + entries.len() as u64),
                    LogChunk::Snapshot { .. } | LogChunk::Purged => None,
                };
                Ok(Some((chunk.encode(), (replica, next, goal))))
            });
        chunks.boxed()
    }

    fn snapshot_and_log(&self) -> Chunks {
        let replica = self.clone();
        let chunks = async move {
            let (index, file) = replica.snapshot_from(replica.applied_index()).await?;
            let snapshot = replica
                .chunks_of(file)
                .map_ok(move |chunk| LogChunk::Snapshot { index, chunk }.encode());
            Ok::<_, Error>(snapshot.chain(replica.log_chunks(Some(index))))
        };
        once(chunks).try_flatten().boxed()
    }

    async fn chunk_after(&self, index: u64) -> Result<LogChunk, Error> {
        let first_index = index.saturating_add(1);
        let applied = timeout(IDLE_MAX, self.applied_past(index)).await;
        self.check_running()?;
        let Ok(applied) = applied else {
            return Ok(LogChunk::Entries { first_index, entries: Vec::new() });
        };
        let read = self.inner.log.read(first_index..applied + 1, CHUNK_BYTES).await;
        let read = read.map_err(internal)?;
        if read.first().is_none_or(|entry| entry.log_id.index != first_index) {
            return Ok(LogChunk::Purged);
        }
        let entries = read.into_iter().map(|entry| match entry.payload {
            EntryPayload::Normal(payload) => LoggedEntry::Payload(payload.0),
            EntryPayload::Blank => LoggedEntry::TermStart,
            EntryPayload::Membership(_) => LoggedEntry::Membership,
        });
        Ok(LogChunk::Entries { first_index, entries: entries.collect() })
    }
}
