//! A node's dependencies on the outside world. Simulations replace them as a whole.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use raftcache_base::metrics::Metrics;
use raftcache_base::metrics::heap;
use raftcache_base::runtime::clock::{SharedClock, SystemClock};
use raftcache_base::transport::SharedTransport;
use raftcache_base::transport::tcp_peer::TcpTransport;
use raftcache_controller::{Controller, FoundersFile, FoundersStore};
use raftcache_core::types::{GroupId, Level, NodeId};
use raftcache_service::follow::{GrpcDialer, SourceDialer};
use raftcache_storage::directory_level::DirectoryLevel;
use raftcache_storage::disk::{Disk, RealDisk, offload, read_small, replace};
use raftcache_storage::engine::{raft_engine_wal, sled_wal};
use raftcache_storage::health::{NodeStorage, StorageHealth};
use raftcache_storage::identity::{self, DirLock, Identity, boot_id};
use raftcache_storage::replicas_started::ReplicasStarted;
use raftcache_storage::set_aside;
use raftcache_storage::wal::wal_slot::WalSlot;
use raftcache_storage::wal::{self, FlushMode, Wal};
use tokio_util::sync::CancellationToken;

use crate::config::{Config, Durability, WalEngine};
use crate::newer_data;

/// Transport, disks, clock and identity of a node.
#[derive(Clone, Debug)]
pub struct Environment {
    pub transport: SharedTransport,
    /// Reaches the source, if the cluster is a follower.
    pub dialer: Arc<dyn SourceDialer>,
    pub clock: SharedClock,
    /// Disk, write-ahead logs and their health.
    pub storage: Arc<NodeStorage>,
    /// Stores the cluster's founding members.
    pub founders: Arc<dyn FoundersStore>,
    /// The highest level of this build. A simulated node may have an older one.
    pub level_max: Level,
    pub directory: Arc<dyn DirectoryLevel>,
    /// Random id of the data directory.
    pub store_id: u128,
    /// Starts of this store so far, this one included.
    pub incarnation: u64,
    /// Random: a new cluster draws its hash seeds from it.
    pub seed: u64,
    /// Random, new at every start: the node's own request ids (INV-6).
    pub session_seed: u128,
    pub metrics: Arc<Metrics>,
    /// Returns the process's memory use in bytes, if known.
    pub memory: fn() -> Option<u64>,
}

/// The open data directory of a real node; released when the node has stopped.
#[derive(Debug)]
pub struct DataDir {
    identity: Arc<Identity>,
    storage: Arc<NodeStorage>,
    /// Keeps other processes out.
    _lock: DirLock,
}

impl DataDir {
    /// Closes the logs and marks the stop as clean, unless the disk has failed. Blocks on the device.
    pub fn close(self) -> anyhow::Result<()> {
        if let Some(stall) = self.storage.health.stall() {
            tracing::warn!(why = stall.why, "stopped while the disk takes no writes");
            self.storage.close();
            return Ok(());
        }
        for slot in self.storage.slots() {
            slot.close().context("cannot close the write-ahead log")?;
        }
        self.identity.mark_clean().context("cannot mark the stop as clean")
    }
}

impl Environment {
    /// Opens the data directory of `config` and connects nothing yet. Blocks on the device.
    pub fn open(config: &Config) -> anyhow::Result<(Self, DataDir)> {
        let dir = &config.node.data_dir;
        std::fs::create_dir_all(dir)
            .with_context(|| format!("node.data_dir: cannot create {}", dir.display()))?;
        let lock = DirLock::acquire(dir)?;
        let disk: Arc<dyn Disk> = Arc::new(RealDisk);
        let (node, unflushed) = (NodeId(config.node.id), config.durability == Durability::WalAsync);
        // Checked before any write, so that a refused directory stays unchanged.
        identity::read_as(disk.as_ref(), dir, node)?;
        newer_data::check_files(&disk, dir)?;
        let discarded =
            if config.durability == Durability::Memory { logs_held(&disk, dir)? } else { 0 };
        check_discard(config, discarded)?;
        let metrics = crate::metrics::all();
        // One engine a node: the controller's log is on the same one as the shards'.
        let inspect = |name, mode| LogStoreAtStart::inspect(config, name, mode, &metrics);
        let control = inspect("controller", FlushMode::Always)?;
        let shards = match config.durability {
            Durability::Memory => {
                discard(dir, discarded)?;
                None
            }
            Durability::Wal => Some(inspect(SHARD_LOGS, FlushMode::Always)?),
            Durability::WalAsync => {
                Some(inspect(SHARD_LOGS, FlushMode::Every(config.wal.flush_interval))?)
            }
        };
        let boot = boot_id();
        let identity =
            Identity::start(Arc::clone(&disk), dir, node, boot, unflushed, rand::random)?;
        if config.durability == Durability::Memory {
            replace(disk.as_ref(), &dir.join(MEMORY_MARK), &[])
                .with_context(|| format!("cannot create {MEMORY_MARK} in {}", dir.display()))?;
        }
        let health = StorageHealth::new(Arc::clone(&metrics), unflushed);
        let control = control.into_slot(dir, &health)?;
        let shard_wal = shards.map(|store| store.into_slot(dir, &health)).transpose()?;
        set_aside::prune(dir, config.wal.set_aside_stores_max)
            .context("cannot delete the oldest of what was set aside")?;
        let transport = TcpTransport::new(node, Arc::clone(&metrics), config.peer.clone());
        let identity = Arc::new(identity);
        let storage = Arc::new(NodeStorage {
            disk,
            data_dir: dir.clone(),
            reserve_bytes: config.wal.reserve,
            control_wal: control,
            shard_wal,
            identity: Some(Arc::clone(&identity)),
            health,
            set_aside_replicas_max: config.wal.set_aside_replicas_max,
        });
        let environment = Environment {
            transport,
            dialer: Arc::new(GrpcDialer),
            clock: Arc::new(SystemClock),
            storage: Arc::clone(&storage),
            founders: Arc::new(FoundersFile::new(dir)),
            level_max: Level::MAX,
            directory: identity.clone(),
            store_id: identity.store_id,
            incarnation: identity.incarnation,
            seed: rand::random(),
            session_seed: rand::random(),
            metrics,
            memory: heap::resident_bytes,
        };
        Ok((environment, DataDir { identity, storage, _lock: lock }))
    }
}

/// Subdirectory of the shards' log store.
pub(crate) const SHARD_LOGS: &str = "wal";

/// An empty file: the node has run with durability `memory`, and the cluster may still have the default for that.
const MEMORY_MARK: &str = "in-memory";

/// For a node with logs on disk. The mark stays until the cluster has changed, so a start that ends early leaves the work to the next.
pub(crate) async fn leave_memory(
    storage: Arc<NodeStorage>,
    controller: Controller,
    cancel: CancellationToken,
) {
    let work = async {
        let mark = storage.data_dir.join(MEMORY_MARK);
        let (disk, path) = (Arc::clone(&storage.disk), mark.clone());
        if offload(&storage.disk, move || read_small(disk.as_ref(), &path, 0)).await?.is_some() {
            controller.take_durable_default().await;
            let disk = Arc::clone(&storage.disk);
            offload(&storage.disk, move || disk.remove(&mark)).await?;
        }
        std::io::Result::Ok(())
    };
    if let Some(Err(error)) = cancel.run_until_cancelled(Box::pin(work)).await {
        tracing::warn!(%error, "cannot read or remove the file in-memory in the data directory");
    }
}

/// Number of shard replicas whose logs or snapshots `dir` holds.
fn logs_held(disk: &Arc<dyn Disk>, dir: &Path) -> anyhow::Result<usize> {
    if !dir.join(SHARD_LOGS).try_exists()? {
        return Ok(0);
    }
    let known = ReplicasStarted::read(Arc::clone(disk), dir)?;
    let shards = known.keys().filter(|key| key.group != GroupId::CONTROLLER);
    Ok(shards.count() + known.set_aside().len())
}

/// Refuses durability `memory` if it would drop logs, unless the operator allows it.
fn check_discard(config: &Config, held: usize) -> anyhow::Result<()> {
    let dir = &config.node.data_dir;
    anyhow::ensure!(
        held == 0 || config.wal.discard_logs,
        "node.data_dir {} holds the logs of {held} replicas, which durability memory would drop: \
         start with durability wal, or allow it by --discard-logs (wal.discard_logs), which moves \
         them to {}",
        dir.display(),
        dir.join("set-aside").display()
    );
    Ok(())
}

/// Sets the logs of `held` replicas aside.
fn discard(dir: &Path, held: usize) -> anyhow::Result<()> {
    if held == 0 {
        return Ok(());
    }
    let moved =
        set_aside::set_aside(dir, &["snapshots", SHARD_LOGS], set_aside::SetAsideReason::Discarded)
            .with_context(|| format!("cannot move the logs in {} aside", dir.display()))?;
    tracing::warn!(
        replicas = held,
        moved_to = %moved.display(),
        "wal.discard_logs: the logs are set aside and served no more"
    );
    Ok(())
}

/// A log store that holds nothing of a newer build. It is not yet created or set aside.
struct LogStoreAtStart {
    engine: WalEngine,
    name: &'static str,
    mode: FlushMode,
    metrics: Arc<Metrics>,
    /// `None` if the store does not exist yet.
    opened: Option<Result<Arc<dyn Wal>, wal::Error>>,
}

impl LogStoreAtStart {
    /// Opens the store `name` if it exists. Fails only if a newer build wrote to it.
    fn inspect(
        config: &Config,
        name: &'static str,
        mode: FlushMode,
        metrics: &Arc<Metrics>,
    ) -> anyhow::Result<Self> {
        let (engine, path) = (config.wal.engine, config.node.data_dir.join(name));
        let opened = path.exists().then(|| open_engine(engine, &path, metrics, mode));
        if let Some(opened) = &opened {
            newer_data::check_store(&path, opened)?;
        }
        Ok(LogStoreAtStart { engine, name, mode, metrics: Arc::clone(metrics), opened })
    }

    /// Takes the store into use. A damaged one is moved aside: the replicas it held must not run under their
    /// old ids, and will not, because their logs are gone. One of another engine is refused.
    fn into_slot(self, dir: &Path, health: &Arc<StorageHealth>) -> anyhow::Result<Arc<WalSlot>> {
        let LogStoreAtStart { engine, name, mode, metrics, opened } = self;
        let (path, reopened) = (dir.join(name), dir.join(name));
        let open = move || open_engine(engine, &reopened, &metrics, mode);
        let wal = match opened.unwrap_or_else(&open) {
            Ok(wal) => wal,
            Err(error) if error.is_damage() => {
                let moved = set_aside::set_aside(dir, &[name], set_aside::SetAsideReason::Damaged)
                    .with_context(|| format!("cannot move {} aside", path.display()))?;
                tracing::error!(%error, moved_to = %moved.display(), "write-ahead log is damaged");
                open()?
            }
            Err(error) => {
                return Err(error).with_context(|| format!("cannot open {}", path.display()));
            }
        };
        Ok(WalSlot::new(name, wal, health, Box::new(open)))
    }
}

fn open_engine(
    engine: WalEngine,
    dir: &Path,
    metrics: &Arc<Metrics>,
    mode: FlushMode,
) -> Result<Arc<dyn Wal>, wal::Error> {
    match engine {
        WalEngine::Sled => sled_wal::open_shared(dir, Arc::clone(metrics), mode),
        WalEngine::RaftEngine => raft_engine_wal::open_shared(dir, Arc::clone(metrics), mode),
    }
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::{LogKey, ReplicaId};

    use super::*;

    #[tokio::test]
    async fn logs_that_a_mode_would_drop_are_kept_and_the_flag_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = Config::default();
        (config.node.id, config.node.data_dir) = (1, dir.path().join("data"));
        let data_dir = config.node.data_dir.clone();
        let open = |config: &Config| match Environment::open(config) {
            Ok((environment, data)) => {
                let starts = environment.incarnation;
                drop(environment);
                data.close().unwrap();
                Ok(starts)
            }
            Err(error) => Err(format!("{error:#}")),
        };
        config.durability = Durability::Memory;
        assert_eq!(open(&config), Ok(1), "nothing is there to be dropped");
        let mark = read_small(&RealDisk, &data_dir.join(MEMORY_MARK), 0).unwrap();
        assert!(mark.is_some(), "a start in memory leaves its mark");
        config.durability = Durability::Wal;
        assert_eq!(open(&config), Ok(2));
        config.durability = Durability::Memory;
        assert_eq!(open(&config), Ok(3), "no replica ran");
        let mut started = ReplicasStarted::open(Arc::new(RealDisk), &data_dir).unwrap();
        started.insert(LogKey { group: GroupId(1), replica: ReplicaId(7) }).unwrap();
        let error = open(&config).unwrap_err();
        for named in ["--discard-logs", "wal.discard_logs", "1 replicas", "durability wal"] {
            assert!(error.contains(named), "{named} in {error}");
        }
        assert!(data_dir.join(SHARD_LOGS).is_dir() && !error.contains('\n'), "{error}");
        for durability in [Durability::Wal, Durability::WalAsync] {
            config.durability = durability;
            open(&config).unwrap();
        }
        (config.durability, config.wal.discard_logs) = (Durability::Memory, true);
        assert_eq!(open(&config), Ok(6), "what was refused did not count as a start");
        assert!(data_dir.join("set-aside/1-discarded/wal").is_dir());
        assert!(!data_dir.join(SHARD_LOGS).exists());
        config.node.id = 2;
        let error = open(&config).unwrap_err();
        assert!(error.contains("belongs to node 1, but this is node 2"), "{error}");
    }

    #[tokio::test]
    async fn a_data_directory_of_another_engine_is_refused_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = Config::default();
        config.node.data_dir = dir.path().join("data");
        config.durability = Durability::Wal;
        let engines = [WalEngine::RaftEngine, WalEngine::Sled, WalEngine::RaftEngine];
        for (start, engine) in engines.into_iter().enumerate() {
            config.wal.engine = engine;
            match Environment::open(&config) {
                Ok((_, data)) => {
                    assert_eq!(engine, WalEngine::RaftEngine);
                    data.close().unwrap();
                }
                Err(error) => {
                    assert_eq!((start, engine), (1, WalEngine::Sled));
                    let text = format!("{error:#}");
                    assert!(text.contains("set wal.engine to raft-engine"), "{text}");
                }
            }
        }
        // Nothing was moved aside.
        let names: Vec<_> = std::fs::read_dir(&config.node.data_dir)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        assert!(names.iter().all(|name| !name.contains("set-aside")), "{names:?}");
    }
}
