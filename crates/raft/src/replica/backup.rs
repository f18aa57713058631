//! Snapshots for backups. Each contains at least the entries that were applied before the request.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{BoxStream, StreamExt as _, TryStreamExt as _, once, try_unfold};
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::task;
use raftcache_core::types::{Error, Reason};
use raftcache_storage::snapshot::files::{SnapshotFile, build_allowance};
use tokio::sync::oneshot;

use super::{Replica, StateMachine, internal};
use crate::apply::deferred_drop::drop_elsewhere;
use crate::snapshot::data::stored_file;
use crate::snapshot::kept::KeptSnapshot;

/// Longest that a snapshot may take to be written, besides its `build_allowance`.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(1_800);
/// How long a backup's snapshot waits for its reader, besides the time to copy all shards at the following rate.
const KEPT_FOR: Duration = Duration::from_secs(600);
const COPY_BYTES_PER_SECOND_MIN: u64 = 1 << 20;

/// A snapshot, chunk by chunk. An error is the last.
pub type Chunks = BoxStream<'static, Result<Bytes, Error>>;

impl<M: StateMachine> Replica<M> {
    /// The chunks of a snapshot of all entries applied so far, at the node's send rate. The first comes once the
    /// snapshot is written. The file occupies the disk until the stream is dropped.
    pub(crate) fn snapshot_chunks(&self) -> Chunks {
        let replica = self.clone();
        let chunks = async move {
            let (_, file) = replica.snapshot_from(replica.applied_index()).await?;
            Ok::<_, Error>(replica.chunks_of(file))
        };
        once(chunks).try_flatten().boxed()
    }

    /// False while the machine's one walk is taken.
    pub(crate) fn announce_backup(&self) -> bool {
        self.inner.builds.backups.announce()
    }

    /// Keeps a snapshot for a backup of `total_bytes`. Returns once it exists, or a walk has begun: true if it is at `index`.
    pub(crate) async fn begin_backup(&self, backup: u64, index: u64, total_bytes: u64) -> bool {
        let (backups, cancel) = (&self.inner.builds.backups, self.inner.cancel.child_token());
        let (replica, (opened, file)) = (self.clone(), oneshot::channel());
        self.discard_kept(backups.keep(KeptSnapshot {
            backup,
            file,
            task: cancel.clone().drop_guard(),
        }));
        let keep = Box::pin(async move {
            let file =
                replica.snapshot_from(index).await.and_then(|(at, file)| match at == index {
                    true => Ok(file),
                    false => Err(snapshot_gone()),
                });
            if opened.send(file).is_ok() {
                let copying = Duration::from_secs(total_bytes / COPY_BYTES_PER_SECOND_MIN);
                tokio::time::sleep(KEPT_FOR + copying).await;
                replica.discard_kept(replica.inner.builds.backups.take(backup));
            }
        });
        self.inner.tasks.spawn(task::inherited("backup", async move {
            cancel.run_until_cancelled(keep).await;
        }));
        if self.has_snapshot_file_at(index) {
            return true;
        }
        let mut walks = backups.walk_index.subscribe();
        walks.wait_for(|at| *at >= index).await.is_ok_and(|at| *at == index)
    }

    /// A log in memory has no file for its last snapshot.
    fn has_snapshot_file_at(&self, index: u64) -> bool {
        self.inner.log.is_durable() && index > 0 && self.progress().snapshot_index == index
    }

    /// Closing a replaced file frees its blocks, which takes long.
    fn discard_kept(&self, kept: Option<KeptSnapshot>) {
        drop_elsewhere(&self.inner.context.files, kept.map(|kept| Box::new(kept) as Box<dyn Send>));
    }

    /// The chunks of the snapshot that `begin_backup` has kept. They can be read once.
    pub(crate) fn backup_chunks(&self, backup: u64) -> Result<Chunks, Error> {
        let KeptSnapshot { file, task, .. } =
            self.inner.builds.backups.take(backup).ok_or_else(snapshot_gone)?;
        let replica = self.clone();
        let chunks = async move {
            let file = file.await.map_err(|_| snapshot_gone())??;
            drop(task);
            Ok::<_, Error>(replica.chunks_of(file))
        };
        Ok(once(chunks).try_flatten().boxed())
    }

    pub(super) fn chunks_of(&self, file: SnapshotFile) -> Chunks {
        let (files, rate) = (Arc::clone(&self.inner.context.files), self.send_rate().clone());
        let raft = self.inner.raft.clone();
        let chunks = try_unfold(file, move |mut file| {
            let (files, rate, raft) = (Arc::clone(&files), rate.clone(), raft.clone());
            async move {
                let read = move || (file.next_chunk(), file);
                let (chunk, file) = files.offload(read).await;
                if chunk.is_err() {
                    // An idle shard would give the next attempt the same file.
                    raft.trigger().snapshot().await.map_err(internal)?;
                }
                let Some(chunk) = chunk.map_err(internal)? else { return Ok(None) };
                rate.pass(chunk.len()).await;
                Ok(Some((chunk, file)))
            }
        });
        chunks.boxed()
    }

    /// A snapshot at `applied` or later, and its index.
    pub(super) async fn snapshot_from(&self, applied: u64) -> Result<(u64, SnapshotFile), Error> {
        let (inner, deadline) =
            (&self.inner, now() + SNAPSHOT_TIMEOUT + build_allowance(self.live_bytes()));
        loop {
            if !self.has_snapshot_file_at(applied) {
                let mut failures = inner.builds.failures.subscribe();
                tokio::select! {
                    biased;
                    built = self.snapshot_now(deadline) => built?,
                    _ = failures.changed() => return Err(not_written()),
                }
            }
            let snapshot = inner.raft.get_snapshot().await.map_err(internal)?;
            let snapshot = snapshot.ok_or_else(|| internal("there is no snapshot"))?;
            let stored = stored_file(&inner.context.files, inner.key, snapshot).await;
            let (meta, file) = stored.map_err(internal)?;
            let index = meta.last_log_id.map_or(0, |id| id.index);
            // A build that began earlier, for a follower, may be too old.
            if index >= applied {
                return Ok((index, file));
            }
        }
    }
}

fn not_written() -> Error {
    Reason::ReadFailed { detail: "the node cannot write a snapshot; check its disk".to_owned() }
        .into()
}

fn snapshot_gone() -> Error {
    Reason::ReadFailed { detail: "this node has no snapshot of that backup".to_owned() }.into()
}

#[cfg(test)]
mod tests {
    use raftcache_storage::health::LowSpace;

    use super::*;
    use crate::metrics::RaftMetrics;
    use crate::testing::kit::{Cluster, Options, put};

    #[tokio::test(start_paused = true)]
    async fn a_repeated_backup_of_an_unchanged_shard_writes_no_snapshot() {
        let cluster = Cluster::with(Options { wal: true, ..Options::default() }).await;
        let (_, leader) = cluster.leader(&[]).await;
        let steps = || cluster.metrics.of::<RaftMetrics>().snapshot_step_seconds.get_sample_count();
        let (replica, mut copies) = (leader.replica(), Vec::new());
        for (backup, changes) in [(1, true), (2, false), (3, true)] {
            if changes {
                put(&leader, "key", &backup.to_string()).await.unwrap();
            }
            let before = steps();
            assert!(replica.begin_backup(backup, replica.applied_index(), 0).await);
            let chunks: Vec<Bytes> =
                replica.backup_chunks(backup).unwrap().try_collect().await.unwrap();
            copies.push(chunks);
            assert_eq!(steps() > before, changes, "backup {backup}");
        }
        assert!(copies[0] == copies[1] && copies[1] != copies[2]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_backup_fails_as_soon_as_its_snapshot_does() {
        let options = Options { wal: true, bytes_max: 64 << 20, ..Options::default() };
        let cluster = Cluster::with(options).await;
        let (_, leader) = cluster.leader(&[]).await;
        put(&leader, "key", &"v".repeat(512 << 10)).await.unwrap();
        let (replica, began) = (leader.replica(), now());
        *replica.inner.builds.low_space.lock() =
            Some(LowSpace { free_bytes: 0, reserve_bytes: 1 << 20 });
        assert!(replica.begin_backup(1, replica.applied_index(), 0).await);
        assert_eq!(replica.backup_chunks(1).unwrap().next().await, Some(Err(not_written())));
        assert!(now() - began < Duration::from_secs(1));
    }
}
