//! Snapshots for backups. Each contains at least the entries that were applied before the request.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{BoxStream, StreamExt as _, TryStreamExt as _, once, try_unfold};
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::types::Error;
use raftcache_storage::snapshot_files::SnapshotFile;
use raftcache_storage::snapshot_files::build_allowance;

use super::{Replica, StateMachine, internal};
use crate::snapshot::data::stored_file;

/// Longest that a snapshot may take to be written, besides its `build_allowance`.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(1_800);

/// A snapshot, chunk by chunk. An error is the last.
pub type Chunks = BoxStream<'static, Result<Bytes, Error>>;

impl<M: StateMachine> Replica<M> {
    /// The chunks of a snapshot of all entries applied so far, at the node's send rate. The first comes once the
    /// snapshot is written. The file occupies the disk until the stream is dropped.
    pub(crate) fn snapshot_chunks(&self) -> Chunks {
        let replica = self.clone();
        let chunks = async move {
            let timeout = SNAPSHOT_TIMEOUT + build_allowance(replica.live_bytes());
            let file = replica.snapshot_of_now(now() + timeout).await?;
            Ok::<_, Error>(replica.chunks_of(file))
        };
        once(chunks).try_flatten().boxed()
    }

    fn chunks_of(&self, file: SnapshotFile) -> Chunks {
        let (files, rate) = (Arc::clone(&self.inner.context.files), self.send_rate().clone());
        let chunks = try_unfold(file, move |mut file| {
            let (files, rate) = (Arc::clone(&files), rate.clone());
            async move {
                let read = move || (file.next_chunk(), file);
                let (chunk, file) = files.offload(read).await;
                let Some(chunk) = chunk.map_err(internal)? else { return Ok(None) };
                rate.pass(chunk.len()).await;
                Ok(Some((chunk, file)))
            }
        });
        chunks.boxed()
    }

    async fn snapshot_of_now(&self, deadline: Instant) -> Result<SnapshotFile, Error> {
        let (inner, applied) = (&self.inner, self.applied_index());
        loop {
            self.snapshot_now(deadline).await?;
            let snapshot = inner.raft.get_snapshot().await.map_err(internal)?;
            let snapshot = snapshot.ok_or_else(|| internal("there is no snapshot"))?;
            let stored = stored_file(&inner.context.files, inner.key, snapshot).await;
            let (meta, file) = stored.map_err(internal)?;
            // A build that began earlier, for a follower, may be too old.
            if meta.last_log_id.map_or(0, |id| id.index) >= applied {
                return Ok(file);
            }
        }
    }
}
