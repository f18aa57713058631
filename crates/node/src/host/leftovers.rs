//! Logs and snapshots of replicas that this node no longer serves. A bounded number of them is kept.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use raftcache_controller::HostError;
use raftcache_core::types::limits::SHARDS_MAX;
use raftcache_core::types::{GroupId, LogKey, ReplicaId};
use raftcache_storage::health::NodeStorage;
use raftcache_storage::replicas_started::ReplicasStarted;
use raftcache_storage::shortened_replicas::ShortenedReplicas;
use raftcache_storage::snapshot::files::SnapshotFiles;
use raftcache_storage::wal::Wal;

use crate::host::{Host, disk_failed};

/// How many lost replicas of one group are reported, the newest first: one is placed on this node, and another while
/// it replaces that one. Ids grow, so the omitted ones are older.
const REPORTED_PER_GROUP: usize = 4;
const _: () = assert!(
    REPORTED_PER_GROUP * SHARDS_MAX as usize <= raftcache_core::types::limits::LOST_REPORTED_MAX
);

/// The on-disk state of replicas. All methods block on the device.
struct Leftovers {
    started: Arc<Mutex<ReplicasStarted>>,
    files: Arc<SnapshotFiles>,
    wal: Option<Arc<dyn Wal>>,
    replicas_max: usize,
    /// The replicas that closed shards name. `replicas_max` neither counts nor deletes them.
    spared: BTreeSet<LogKey>,
}

impl Leftovers {
    fn logs(&self) -> Result<BTreeSet<LogKey>, String> {
        let keys = self.wal.as_ref().map(|wal| wal.keys()).transpose();
        Ok(keys.map_err(|error| error.to_string())?.into_iter().flatten().collect())
    }

    fn snapshots(&self) -> Result<BTreeSet<LogKey>, String> {
        Ok(self.files.keys().map_err(|error| error.to_string())?.into_iter().collect())
    }

    /// Shard replicas with state on disk that are not set aside.
    fn present(&self) -> Result<BTreeSet<LogKey>, String> {
        let mut present = self.logs()?;
        present.extend(self.snapshots()?);
        let started = self.started.lock();
        present.retain(|key| !started.is_set_aside(*key));
        present.extend(started.keys());
        present.retain(|key| key.group != GroupId::CONTROLLER);
        Ok(present)
    }

    fn set_aside(&self, key: LogKey, at_ms: u64) -> Result<(), String> {
        // Invalidates the replica's snapshot writes that are still in flight.
        self.files.next_epoch(key);
        let (log, snapshot) = (self.logs()?.contains(&key), self.snapshots()?.contains(&key));
        let mut started = self.started.lock();
        if !log && !snapshot {
            return started.remove(key).map(|_| ()).map_err(|error| error.to_string());
        }
        started.mark_set_aside(key, at_ms).map_err(|error| error.to_string())?;
        tracing::warn!(replica = %key, log, snapshot, "set aside: the replica is served here no more");
        self.prune(&mut started)
    }

    fn delete(&self, key: LogKey) -> Result<(), String> {
        // Forgotten last: a crash in between deletes again.
        self.wipe(key)?;
        let mut started = self.started.lock();
        started.retain_set_aside(|aside| aside != key).map_err(|error| error.to_string())?;
        started.remove(key).map(|_| ()).map_err(|error| error.to_string())
    }

    fn wipe(&self, key: LogKey) -> Result<(), String> {
        // Invalidates the replica's snapshot writes that are still in flight.
        self.files.next_epoch(key);
        if let Some(wal) = &self.wal {
            wal.remove(key).map_err(|error| error.to_string())?;
        }
        self.files.remove(key).map_err(|error| error.to_string())
    }

    /// Deletes the controller replicas among `moved` and returns them. A founder's replica (its id is the node's)
    /// stays recorded for ever: without the record it would start again as new.
    fn delete_moved(
        &self,
        moved: &BTreeSet<ReplicaId>,
        founder: ReplicaId,
        shortened_on_disk: &Mutex<ShortenedReplicas>,
    ) -> Result<Vec<LogKey>, String> {
        let mut keys: Vec<LogKey> = self.started.lock().keys().collect();
        keys.retain(|key| key.group == GroupId::CONTROLLER && moved.contains(&key.replica));
        let logs = if keys.is_empty() { BTreeSet::new() } else { self.logs()? };
        for key in &keys {
            if key.replica != founder {
                self.delete(*key)?;
            } else if logs.contains(key) || !self.started.lock().is_lost(*key) {
                self.started.lock().mark_lost(&[*key]).map_err(|error| error.to_string())?;
                self.wipe(*key)?;
            }
            shortened_on_disk.lock().remove(*key).map_err(|error| error.to_string())?;
        }
        Ok(keys)
    }

    /// Deletes the oldest set-aside replicas beyond `replicas_max`.
    fn prune(&self, started: &mut ReplicasStarted) -> Result<(), String> {
        let keys = started.set_aside().iter().map(|aside| aside.key);
        let mut keys = Vec::from_iter(keys.filter(|key| !self.spared.contains(key)));
        keys.truncate(keys.len().saturating_sub(self.replicas_max));
        for oldest in keys {
            let replicas_max = self.replicas_max;
            tracing::warn!(
                %oldest,
                replicas_max,
                "deleted: the oldest of more than wal.set_aside_replicas_max"
            );
            // Forgotten last: a crash in between deletes again.
            if let Some(wal) = &self.wal {
                wal.remove(oldest).map_err(|error| error.to_string())?;
            }
            self.files.remove(oldest).map_err(|error| error.to_string())?;
            started.retain_set_aside(|key| key != oldest).map_err(|error| error.to_string())?;
        }
        Ok(())
    }
}

/// Marks replicas that ran here and have no log any more as lost: the store was damaged and set aside, removed, in
/// memory, or not flushed before a system crash. They never run again under their ids. Call before any replica
/// starts. Blocks on the device.
pub(crate) fn mark_missing_as_lost(
    storage: &NodeStorage,
    files: &SnapshotFiles,
    started: &mut ReplicasStarted,
) -> anyhow::Result<()> {
    let logs: BTreeSet<LogKey> = match &storage.shard_wal {
        Some(slot) => slot.get()?.keys()?.into_iter().collect(),
        None => BTreeSet::new(),
    };
    if storage.shard_wal.is_none() {
        // Snapshots of replicas in memory never come back; those that were set aside are kept.
        for key in files.keys()?.into_iter().filter(|key| !started.is_set_aside(*key)) {
            files.remove(key)?;
        }
    }
    let snapshots: BTreeSet<LogKey> = files.keys()?.into_iter().collect();
    started.retain_set_aside(|key| logs.contains(&key) || snapshots.contains(&key))?;
    let pending_loss = storage.identity.as_ref().filter(|identity| identity.loss_pending());
    let trusted = if pending_loss.is_some() { BTreeSet::new() } else { logs };
    let missing = started.mark_missing_as_lost(&trusted)?;
    if !missing.is_empty() {
        let names: Vec<String> = missing.iter().map(LogKey::to_string).collect();
        match storage.shard_wal {
            Some(_) => tracing::error!(missing = ?names, "replicas that ran here lost their logs"),
            None => tracing::warn!(missing = ?names, "replicas that ran here were in memory"),
        }
    }
    // In this order: after a crash in between the loss is recorded again, and no replica has started meanwhile.
    if let Some(identity) = pending_loss {
        identity.clear_pending_loss()?;
    }
    Ok(())
}

impl Host {
    async fn with_leftovers<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Leftovers) -> Result<T, String> + Send + 'static,
    ) -> Result<T, HostError> {
        let wal = self.storage.shard_wal.as_ref().map(|slot| slot.get()).transpose();
        let leftovers = Leftovers {
            started: Arc::clone(&self.started),
            files: Arc::clone(&self.shard_files),
            wal: wal.map_err(|error| disk_failed(&error))?,
            replicas_max: self.storage.set_aside_replicas_max,
            spared: self.current_table().map(|it| self.named_by_closed(&it)).unwrap_or_default(),
        };
        let done = self.shard_files.offload(move || work(&leftovers));
        done.await.map_err(|detail| HostError::Failed(disk_failed(&detail)))
    }

    /// Shard replicas that ran here and lost their logs, to report to the cluster.
    pub(crate) fn lost_before(&self) -> Vec<ReplicaId> {
        let started = self.started.lock();
        let lost = started.lost().filter(|key| key.group != GroupId::CONTROLLER);
        let lost: Vec<LogKey> = lost.collect();
        let groups = lost.chunk_by(|one, next| one.group == next.group);
        let newest = groups.flat_map(|group| group.iter().rev().take(REPORTED_PER_GROUP));
        newest.map(|key| key.replica).collect()
    }

    /// The highest id of a replica that ever ran here; 0 if none did.
    pub(crate) fn last_replica(&self) -> ReplicaId {
        let started = self.started.lock();
        started.keys().map(|key| key.replica).max().unwrap_or(ReplicaId(0))
    }

    /// The controller replica to resume after a start.
    pub(crate) async fn last_controller(&self, founder: Option<ReplicaId>) -> Option<ReplicaId> {
        let started = Arc::clone(&self.started);
        let find = move || {
            let started = started.lock();
            let ran = started.keys().filter(|key| key.group == GroupId::CONTROLLER);
            let last = ran.filter(|key| !started.is_lost(*key)).last().map(|key| key.replica);
            let key = |replica| LogKey { group: GroupId::CONTROLLER, replica };
            last.or(founder.filter(|founder| !started.contains(key(*founder))))
        };
        self.control_files.offload(find).await
    }

    /// Deletes the state of controller replicas that have left their group.
    pub(crate) async fn delete_controller(
        &self,
        moved: BTreeSet<ReplicaId>,
    ) -> Result<(), HostError> {
        let wal = self.storage.control_wal.get().map_err(|error| disk_failed(&error))?;
        let leftovers = Leftovers {
            started: Arc::clone(&self.started),
            files: Arc::clone(&self.control_files),
            wal: Some(wal),
            replicas_max: self.storage.set_aside_replicas_max,
            spared: BTreeSet::new(),
        };
        let (shortened_on_disk, own) =
            (Arc::clone(&self.shortened_on_disk), ReplicaId(self.node.0));
        let work = move || leftovers.delete_moved(&moved, own, &shortened_on_disk);
        let deleted = self.control_files.offload(work).await;
        for key in deleted.map_err(|detail| HostError::Failed(disk_failed(&detail)))? {
            self.shortened.forget(key);
        }
        Ok(())
    }

    /// Shard replicas with state on disk that are not set aside.
    pub(crate) async fn present(&self) -> Result<BTreeSet<LogKey>, HostError> {
        self.with_leftovers(|leftovers| leftovers.present()).await
    }

    /// Stops the replica for good, and sets its state aside or deletes it.
    pub(crate) async fn end_replica(&self, key: LogKey, keeps: bool) -> Result<(), HostError> {
        let _alone = self.closed.write().await;
        if let Some(group) = self.running_group(key) {
            self.registry.remove(key.group);
            // From here on no request or frame reaches the replica.
            group.shutdown().await;
            self.leaving.lock().insert(key, group);
        }
        if keeps && !self.durable() {
            let leaving = self.leaving.lock().get(&key).cloned();
            let kept = match leaving {
                // It is the only copy: tried again until it is on the disk.
                Some(group) => group.replica().leave_snapshot().await,
                // A file that was written for a follower is older than what the replica held.
                None => {
                    let files = Arc::clone(&self.shard_files);
                    self.shard_files.offload(move || Ok(files.remove(key)?)).await
                }
            };
            kept.map_err(|error| HostError::Failed(disk_failed(&error)))?;
        }
        let at_ms = self.clock.wall_ms();
        let shortened_on_disk = Arc::clone(&self.shortened_on_disk);
        let dispose = move |leftovers: &Leftovers| {
            match keeps {
                true => leftovers.set_aside(key, at_ms)?,
                false => leftovers.delete(key)?,
            }
            shortened_on_disk.lock().remove(key).map_err(|error| error.to_string())
        };
        self.with_leftovers(dispose).await?;
        self.leaving.lock().remove(&key);
        self.lost.lock().remove(&key);
        self.shortened.forget(key);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::time::Duration;

    use bytes::Bytes;
    use raftcache_storage::disk::Disk;
    use raftcache_storage::sim_files::SimFiles;
    use raftcache_storage::wal::WalOp;
    use raftcache_storage::wal::sim_wal::{SimDisk, SimWal};

    use super::*;

    fn key(group: u32, replica: u64) -> LogKey {
        LogKey { group: GroupId(group), replica: ReplicaId(replica) }
    }

    fn leftovers(durable: bool) -> (Leftovers, Arc<SimFiles>) {
        let files = SimFiles::new(1);
        let disk = Arc::clone(&files) as Arc<dyn Disk>;
        let started = ReplicasStarted::open(Arc::clone(&disk), Path::new("/d")).unwrap();
        let wal = || SimWal::new(SimDisk::new(2), Duration::ZERO) as Arc<dyn Wal>;
        let leftovers = Leftovers {
            started: Arc::new(Mutex::new(started)),
            files: Arc::new(SnapshotFiles::new(disk, "/d/snapshots").unwrap()),
            wal: durable.then(wal),
            replicas_max: 2,
            spared: BTreeSet::new(),
        };
        (leftovers, files)
    }

    fn snapshot(leftovers: &Leftovers, key: LogKey) {
        let life = leftovers.files.next_epoch(key);
        let mut writer = leftovers.files.begin(key, life, "test").unwrap();
        writer.append_chunk(Bytes::from_static(b"state")).unwrap();
        writer.commit(Bytes::new()).unwrap();
    }

    async fn log(leftovers: &Leftovers, key: LogKey) {
        let wal = leftovers.wal.as_ref().unwrap();
        wal.open(key).unwrap();
        let (sender, done) = tokio::sync::oneshot::channel();
        let vote = WalOp::Vote(Bytes::from_static(b"vote"));
        wal.submit(key, vote, Box::new(move |result| sender.send(result).unwrap()));
        done.await.unwrap().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_set_aside_is_kept_up_to_a_bound_and_the_oldest_go_first() {
        let (leftovers, _) = leftovers(true);
        for replica in 1..=4 {
            leftovers.started.lock().insert(key(1, replica)).unwrap();
        }
        for replica in 1..=3 {
            log(&leftovers, key(1, replica)).await;
        }
        snapshot(&leftovers, key(1, 1));
        assert_eq!(leftovers.present().unwrap().len(), 4);
        for (replica, at_ms) in [(2, 10), (1, 20), (4, 30)] {
            leftovers.set_aside(key(1, replica), at_ms).unwrap();
        }
        // Nothing is left of the last: it is forgotten, and takes nobody's place.
        assert!(!leftovers.started.lock().contains(key(1, 4)));
        assert_eq!(leftovers.present().unwrap(), BTreeSet::from([key(1, 3)]));
        assert_eq!(leftovers.logs().unwrap().len(), 3);
        leftovers.set_aside(key(1, 3), 40).unwrap();
        let kept: Vec<_> = leftovers.started.lock().set_aside().to_vec();
        assert_eq!(kept.iter().map(|aside| aside.key.replica.0).collect::<Vec<_>>(), [1, 3]);
        assert_eq!(leftovers.logs().unwrap(), BTreeSet::from([key(1, 1), key(1, 3)]));
        assert_eq!(leftovers.snapshots().unwrap(), BTreeSet::from([key(1, 1)]));
        assert!(!leftovers.started.lock().contains(key(1, 2)), "deleted and forgotten");
    }

    #[test]
    fn the_replica_of_a_closed_shard_outlasts_newer_ones() {
        let leftovers = Leftovers { spared: [key(1, 1)].into(), ..leftovers(false).0 };
        for replica in 1..=5 {
            snapshot(&leftovers, key(1, replica));
            leftovers.set_aside(key(1, replica), replica).unwrap();
        }
        assert_eq!(leftovers.snapshots().unwrap(), [1, 4, 5].map(|it| key(1, it)).into());
    }

    #[test]
    fn a_replica_without_a_log_is_kept_as_its_snapshot() {
        let (leftovers, _) = leftovers(false);
        for replica in 1..=2 {
            leftovers.started.lock().insert(key(1, replica)).unwrap();
        }
        snapshot(&leftovers, key(1, 1));
        for replica in 1..=2 {
            leftovers.set_aside(key(1, replica), 10).unwrap();
        }
        let kept: Vec<_> = leftovers.started.lock().set_aside().to_vec();
        assert_eq!(kept.iter().map(|aside| aside.key).collect::<Vec<_>>(), [key(1, 1)]);
    }

    #[test]
    fn what_cannot_be_noted_is_not_set_aside() {
        let (leftovers, files) = leftovers(false);
        leftovers.started.lock().insert(key(1, 1)).unwrap();
        snapshot(&leftovers, key(1, 1));
        files.set_failing(Some(std::io::ErrorKind::StorageFull));
        assert!(leftovers.set_aside(key(1, 1), 10).is_err());
        files.set_failing(None);
        assert_eq!(leftovers.present().unwrap(), BTreeSet::from([key(1, 1)]), "tried again");
    }
}
