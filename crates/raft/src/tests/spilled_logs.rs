//! Logs whose entries spill to the tier.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use openraft::storage::{IOFlushed, RaftLogStorage as _};
use openraft::{EntryPayload, RaftLogReader as _};
use raftcache_base::metrics::Metrics;
use raftcache_core::types::{GroupId, LogKey, ReplicaId};
use raftcache_storage::disk::RealDisk;
use raftcache_storage::engine::raft_engine_wal::RaftEngineWal;
use raftcache_storage::metrics::StorageMetrics;
use raftcache_storage::sim_files::{ScratchFaults, SimFiles};
use raftcache_storage::snapshot::files::SnapshotFiles;
use raftcache_storage::tier::{TierSettings, ValueLog};
use raftcache_storage::wal::{self, FlushMode, Wal};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio_util::sync::CancellationToken;

use crate::log::deferred::{DeferredReader, is_placeholder};
use crate::log::entry_codec::entry_bytes;
use crate::log::recovery::for_each_entry;
use crate::log::spill::{LogSpill, LogTier};
use crate::log::store::LogStore;
use crate::metrics::RaftMetrics;
use crate::testing::kit::{Cluster, Options, put};
use crate::tier::replica_tier::ReplicaTier;
use crate::types::{Entry, Payload, log_id};

const KEY: LogKey = LogKey { group: GroupId(1), replica: ReplicaId(1) };
const TIER_BYTES: u64 = 64 << 20;

/// A real write-ahead log, and a simulated tier.
struct Disks {
    wal: Arc<dyn Wal>,
    files: SnapshotFiles,
    scratch: Arc<SimFiles>,
    values: ValueLog,
    tier: LogTier,
    dir: tempfile::TempDir,
}

fn open_wal(dir: &tempfile::TempDir) -> Arc<dyn Wal> {
    let mode = FlushMode::Every(Duration::from_secs(1));
    RaftEngineWal::open(&dir.path().join("wal"), Metrics::new(), mode).unwrap()
}

impl Disks {
    async fn new() -> Self {
        let (dir, scratch) = (tempfile::tempdir().unwrap(), SimFiles::new(1));
        let settings =
            TierSettings { dir: "/tier".into(), size_max: TIER_BYTES, ..TierSettings::default() };
        let (metrics, cancel) =
            (Metrics::new().of::<StorageMetrics>().tier.clone(), CancellationToken::new());
        let values = ValueLog::open(scratch.clone(), &settings, metrics, cancel).await.unwrap();
        let files = SnapshotFiles::new(Arc::new(RealDisk), dir.path().join("snapshots")).unwrap();
        let tier = LogTier::new(values.clone(), 4096, TIER_BYTES);
        Disks { wal: open_wal(&dir), files, scratch, values, tier, dir }
    }

    async fn open(&self) -> Result<LogStore, wal::Error> {
        let spill = Some(LogSpill::new(self.tier.clone(), ReplicaTier::default()));
        let (log, _) = LogStore::recover(KEY, Some(self.wal.clone()), &self.files, spill).await?;
        log.mark_begun().await?;
        Ok(log)
    }

    fn restart(&mut self) {
        self.wal.close().unwrap();
        self.wal = open_wal(&self.dir);
    }
}

fn entry(term: u64, index: u64, repeats: usize) -> Entry {
    let payload = Payload(format!("{term:4}{index:6}").repeat(repeats).into());
    Entry { log_id: log_id(term, index), payload: EntryPayload::Normal(payload) }
}

fn full() -> ScratchFaults {
    ScratchFaults { writes: Some(ErrorKind::StorageFull), ..ScratchFaults::default() }
}

async fn assert_holds(log: &mut LogStore, model: &[Entry], skipped: usize) {
    assert_eq!(log.try_get_log_entries(..).await.unwrap(), model);
    for Entry { log_id: id, .. } in model {
        assert!(log.holds(*id) && !log.holds(log_id(0, id.index)));
    }
    if let Some([part @ .., end]) = model.get(skipped..) {
        let range = model[skipped].log_id.index..end.log_id.index;
        let mut streamed: Vec<_> = log.entries_stream(range).await.try_collect().await.unwrap();
        assert!(
            streamed.iter().all(|entry| entry_bytes(entry) <= 512),
            "INV-8: openraft holds them"
        );
        let mut reader = DeferredReader::default();
        for entry in streamed.iter_mut().filter(|entry| is_placeholder(entry)) {
            *entry = reader.read(log, entry.log_id).await.unwrap();
        }
        assert_eq!(streamed, part);
    }
}

/// INV-2. The spiller is slow, so entries are truncated and purged during their write.
#[tokio::test(start_paused = true)]
async fn a_spilling_log_equals_a_list_across_restarts() {
    let (mut disks, mut random) = (Disks::new().await, SmallRng::seed_from_u64(7));
    let latency = Duration::from_millis(3);
    let (mut model, mut term, mut first, mut spilled) = (Vec::<Entry>::new(), 1, 0, 0);
    for _ in 0..12 {
        // Virtual time stands still while a thread reads the write-ahead log.
        disks.scratch.set_scratch_faults(ScratchFaults::default());
        tokio::time::sleep(10 * latency).await;
        let mut log = disks.open().await.unwrap();
        disks.scratch.set_scratch_faults(ScratchFaults { latency, ..ScratchFaults::default() });
        assert_holds(&mut log, &model, 0).await;
        let mut visited = Vec::new();
        let visit = |entry| {
            visited.push(entry);
            Ok(())
        };
        assert!(for_each_entry(KEY, disks.wal.as_ref(), first, visit).unwrap().is_none());
        assert_eq!(visited, model);
        let spiller = log.clone();
        let changes = async {
            for step in 0..40 {
                let (next, at) =
                    (first + model.len() as u64, random.random_range(0..model.len() + 3));
                match random.random_range(0..5) {
                    0 if at < model.len() => {
                        log.truncate_after(Some(model[at].log_id)).await.unwrap();
                        model.truncate(at + 1);
                        term += 1;
                    }
                    1 => {
                        let id = model.get(at).map_or(log_id(term, next + 2), |e| e.log_id);
                        log.purge(id).await.unwrap();
                        first = id.index + 1;
                        model.retain(|entry| entry.log_id.index >= first);
                    }
                    _ => {
                        let new = (next..next + 9).map(|index| entry(term, index, step * 2));
                        model.extend(new.clone());
                        log.append(new, IOFlushed::noop()).await.unwrap();
                    }
                }
                tokio::time::sleep(latency / 3).await;
                if step % 4 == 0 {
                    assert_holds(&mut log, &model, at).await;
                    spilled += usize::from(!model.is_empty() && log.oldest().is_none());
                }
            }
        };
        tokio::select! {
            biased;
            () = spiller.run_spiller() => unreachable!(),
            () = changes => {}
        }
        disks.restart();
    }
    assert!(spilled > 10, "{spilled} checks met spilled entries");
}

/// INV-8.
#[tokio::test]
async fn a_long_log_is_read_into_the_tier_once_that_has_room() {
    let mut disks = Disks::new().await;
    let model: Vec<_> = (0..60).map(|index| entry(1, index, 5_000)).collect();
    let mut log = disks.open().await.unwrap();
    log.append(model.clone(), IOFlushed::noop()).await.unwrap();
    assert!(log.exceeds_memory(3));
    drop(log);
    disks.restart();
    disks.scratch.set_scratch_faults(full());
    assert!(matches!(disks.open().await, Err(wal::Error::Refused { .. })));
    disks.scratch.set_scratch_faults(ScratchFaults::default());
    let mut log = disks.open().await.unwrap();
    assert!(!log.exceeds_memory(1) && disks.values.live_bytes() >= 3_000_000);
    assert_eq!(log.granted_budget(1 << 40), TIER_BYTES / 8);
    assert_eq!(log.limited_get_log_entries(0, 60).await.unwrap(), model[..41], "2 MiB");
    let reads = Some(ErrorKind::Other);
    disks.scratch.set_scratch_faults(ScratchFaults { reads, ..ScratchFaults::default() });
    assert!(log.try_get_log_entries(50..).await.is_err());
    log.purge(log_id(1, 59)).await.unwrap();
    assert_eq!((log.bytes(), disks.values.live_bytes()), (0, 0));
}

#[tokio::test]
async fn a_short_log_opens_while_the_tier_is_full() {
    let mut disks = Disks::new().await;
    let model: Vec<_> = (0..60).map(|index| entry(1, index, 500)).collect();
    disks.open().await.unwrap().append(model.clone(), IOFlushed::noop()).await.unwrap();
    disks.restart();
    disks.scratch.set_scratch_faults(full());
    assert_holds(&mut disks.open().await.unwrap(), &model, 0).await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_catches_up_from_spilled_entries() {
    for wal in [false, true] {
        let options = Options { wal, tier_memory: Some(256 << 10), ..Options::default() };
        let cluster = Cluster::with(options).await;
        let (node, leader) = cluster.leader(&[]).await;
        cluster.isolate(cluster.others(node)[0]);
        for _ in 0..64 {
            put(&leader, "key", &"v".repeat(16 << 10)).await.unwrap();
        }
        assert!(cluster.residencies[&node].log().live_bytes() > 900 << 10);
        cluster.network.heal();
        cluster.wait_equal().await;
        assert_eq!(cluster.metrics.of::<RaftMetrics>().snapshots_installed.get(), 0);
    }
}

/// INV-8.
#[tokio::test(start_paused = true)]
async fn a_log_that_cannot_spill_is_purged() {
    for wal in [false, true] {
        let options = Options { wal, tier_memory: Some(256 << 10), ..Options::default() };
        let cluster = Cluster::with(options).await;
        let (_, leader) = cluster.leader(&[]).await;
        cluster.nodes.values().for_each(|node| node.files.set_scratch_faults(full()));
        for _ in 0..100 {
            put(&leader, "key", &"v".repeat(16 << 10)).await.unwrap();
            for group in cluster.groups.values() {
                assert!(group.replica().progress().log_bytes < 1280 << 10);
            }
        }
        cluster.wait_equal().await;
    }
}

/// The batcher and a writer of parts both wait for a full log, and must not keep waking each other.
#[tokio::test]
async fn a_log_that_shrinks_wakes_each_waiter_once() {
    use futures_util::FutureExt as _;

    let disks = Disks::new().await;
    let log = disks.open().await.unwrap();
    let mut waiters = [Box::pin(log.shrunk()), Box::pin(log.shrunk())];
    assert!(waiters.iter_mut().all(|waiter| waiter.now_or_never().is_none()));
    log.clone().truncate_after(None).await.unwrap();
    for waiter in &mut waiters {
        assert!(waiter.as_mut().now_or_never().is_some());
        *waiter = Box::pin(log.shrunk());
        assert!(waiter.as_mut().now_or_never().is_none());
    }
    assert!(waiters.iter_mut().all(|waiter| waiter.now_or_never().is_none()));
}

#[tokio::test(start_paused = true)]
async fn gathered_slots_bring_their_log_memory() {
    let disks = Disks::new().await;
    let tier = LogTier::new(disks.values, 3_000_000, TIER_BYTES);
    let logs = [(); 3].map(|()| LogSpill::new(tier.clone(), ReplicaTier::default()));
    let bytes_with = |shares: [usize; 3]| {
        logs.iter().zip(shares).for_each(|(log, shares)| log.set_shares(shares));
        logs.each_ref().map(LogSpill::share)
    };
    let gathered = bytes_with([3, 0, 0]);
    assert!(gathered[0] > 2_900_000 && gathered.iter().sum::<u64>() <= 3_000_000, "{gathered:?}");
    assert_eq!(bytes_with([1, 1, 1]), [1_000_000; 3]);
}
