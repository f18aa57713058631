//! One stopped data directory of format 3. It is only read: the engines write when they open, so they get a copy.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use raftcache_base::metrics::Metrics;
use raftcache_core::types::wire::{self, get_bytes, get_u8, get_u64, get_varint};
use raftcache_core::types::{GroupId, LogKey};
use raftcache_storage::disk::{self, RealDisk};
use raftcache_storage::engine::Engine as _;
use raftcache_storage::engine::raft_engine_wal::{self, RaftEngine};
use raftcache_storage::engine::sled_wal::{self, Sled};
use raftcache_storage::identity::{boot_id, unseal};
use raftcache_storage::replicas_started::ReplicasStarted;
use raftcache_storage::shortened_replicas::ShortenedReplicas;
use raftcache_storage::snapshot::files::{SnapshotFile, SnapshotFiles};
use raftcache_storage::wal::{FlushMode, Wal};

use super::usage;
use crate::exit::Error;

const FORMAT: u8 = 3;
const IDENTITY_BYTES_MAX: u64 = 4096;
/// Bits of the identity's state byte.
const CLEAN: u8 = 1;
const UNFLUSHED: u8 = 2;
const LOSS_UNNOTED: u8 = 4;
/// Tags of log entries.
const BLANK: u8 = 0;
const NORMAL: u8 = 1;
const MEMBERSHIP: u8 = 2;

/// Term and index, which is also Raft's order of logs.
type TermIndex = (u64, u64);

/// What one replica has stored.
pub(super) struct OldReplica {
    pub(super) last: Option<TermIndex>,
    pub(super) snapshot: Option<SnapshotFile>,
    /// Index and payload of the commands after the snapshot.
    pub(super) commands: Vec<(u64, Bytes)>,
}

pub(super) struct OldDirectory {
    pub(super) path: PathBuf,
    pub(super) node: u64,
    pub(super) store_id: u128,
    /// The replicas that could vote: their logs are complete.
    voters: Vec<LogKey>,
    controller_logs: Arc<dyn Wal>,
    shard_logs: Arc<dyn Wal>,
    /// Declared after the logs, which must close first.
    _scratch: Scratch,
    /// Keeps a node from starting here.
    _lock: Option<File>,
}

impl OldDirectory {
    pub(super) fn open(path: &Path) -> anyhow::Result<Self> {
        let name = path.display();
        let lock = lock(path)?;
        let (node, store_id) = read_identity(path)?;
        if !path.join("wal").is_dir() {
            return Err(usage(format!(
                "{name} holds no logs of shards: a node with durability memory keeps no keys on disk"
            )));
        }
        let scratch = Scratch::create()?;
        let controller_logs = open_copy(path, "controller", &scratch)?;
        let shard_logs = open_copy(path, "wal", &scratch)?;
        let voters =
            voters(path, [&controller_logs, &shard_logs]).with_context(|| damaged(path))?;
        Ok(OldDirectory {
            path: path.to_owned(),
            node,
            store_id,
            voters,
            controller_logs,
            shard_logs,
            _scratch: scratch,
            _lock: lock,
        })
    }

    pub(super) fn holds(&self, key: LogKey) -> bool {
        self.voters.contains(&key)
    }

    /// The context of an error in this directory's data.
    pub(super) fn damaged(&self) -> String {
        damaged(&self.path)
    }

    pub(super) fn read(&self, key: LogKey) -> anyhow::Result<OldReplica> {
        let (logs, snapshots) = match key.group {
            GroupId::CONTROLLER => (&self.controller_logs, "controller-snapshots"),
            _ => (&self.shard_logs, "snapshots"),
        };
        let log = logs.read(key)?;
        let files = SnapshotFiles::open_as_is(Arc::new(RealDisk), self.path.join(snapshots));
        let snapshot = files.current(key)?;
        // The metadata begins with the last log id.
        let covered: Option<TermIndex> = match &snapshot {
            Some(file) => postcard::take_from_bytes(&file.meta).context("snapshot metadata")?.0,
            None => None,
        };
        let mut next = covered.map_or(0, |(_, index)| index.saturating_add(1));
        if let Some((index, mut marker)) = log.purged {
            let purged = (get_varint(&mut marker, "purge marker")?, index);
            ensure!(
                Some(purged) <= covered && index < next,
                "replica {key} has no snapshot of its log up to entry {index}"
            );
        }
        let mut replica = OldReplica { last: covered, snapshot, commands: Vec::new() };
        for record in log.records {
            let id = (record.term, record.index);
            if record.index < next {
                // A crash after a snapshot was installed can leave a log that the snapshot overrules.
                if covered.is_some_and(|covered| covered.1 == id.1 && covered != id) {
                    break;
                }
                continue;
            }
            ensure!(record.index == next, "replica {key} lacks log entry {next}");
            match record.tag {
                NORMAL => replica.commands.push((record.index, record.payload)),
                // No group of format 3 changed its members after its first entry.
                BLANK | MEMBERSHIP => {}
                tag => bail!("log entry {next} of replica {key} has the unknown tag {tag}"),
            }
            (replica.last, next) = (Some(id), next + 1);
        }
        Ok(replica)
    }
}

fn damaged(path: &Path) -> String {
    format!("cannot read {} (leave it out if the other directories are a majority)", path.display())
}

/// Takes the lock of a node, shared and without creating its file.
fn lock(dir: &Path) -> anyhow::Result<Option<File>> {
    let name = dir.display();
    let file = match File::open(dir.join("lock")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file.map_err(|error| usage(format!("cannot read {name}: {error}")))?,
    };
    match file.try_lock_shared() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => {
            Err(usage(format!("{name} is in use by another process: stop its node first")))
        }
        Err(TryLockError::Error(error)) => bail!("cannot lock {name}: {error}"),
    }
}

/// The node id and the store id.
fn read_identity(dir: &Path) -> anyhow::Result<(u64, u128)> {
    let name = dir.display();
    let bytes = disk::read_small(&RealDisk, &dir.join("identity"), IDENTITY_BYTES_MAX)
        .map_err(|error| usage(format!("cannot read {name}: {error}")))?
        .ok_or_else(|| usage(format!("{name} is not a data directory: it has no file identity")))?;
    let Some(mut body) = unseal(bytes).ok().filter(|body| !body.is_empty()) else {
        bail!("{}: the file identity is damaged", damaged(dir));
    };
    let (input, what) = (&mut body, "identity");
    let format = get_u8(input, what)?;
    if format != FORMAT {
        return Err(usage(format!(
            "{name} has format {format}, and store export reads only format {FORMAT}: start its \
             cluster and use raftcache backup create"
        )));
    }
    let store_id = u128::from(get_u64(input, what)?) << 64 | u128::from(get_u64(input, what)?);
    let (node, _starts) = (get_u64(input, what)?, get_u64(input, what)?);
    let (state, boot) = (get_u8(input, what)?, get_bytes(input, what)?);
    wire::finish(input, what)?;
    let same_boot = boot_id().is_some_and(|id| id.as_bytes() == boot);
    if state & LOSS_UNNOTED != 0 || (state & (UNFLUSHED | CLEAN) == UNFLUSHED && !same_boot) {
        bail!(
            "{}: it may have lost acknowledged writes, because its disk failed or its node did not \
             stop cleanly in durability wal-async",
            damaged(dir)
        );
    }
    Ok((node, store_id))
}

/// The replicas that have a log, without those that the node knew to be incomplete.
fn voters(dir: &Path, stores: [&Arc<dyn Wal>; 2]) -> anyhow::Result<Vec<LogKey>> {
    let started = ReplicasStarted::read(Arc::new(RealDisk), dir)?;
    let shortened: Vec<_> = ShortenedReplicas::open(Arc::new(RealDisk), dir)?.keys().collect();
    let mut keys = Vec::new();
    for store in stores {
        keys.extend(store.keys()?);
    }
    keys.retain(|key| {
        !started.is_lost(*key) && !started.is_set_aside(*key) && !shortened.contains(key)
    });
    Ok(keys)
}

/// Copies the log store `name` and opens the copy.
fn open_copy(dir: &Path, name: &str, scratch: &Scratch) -> anyhow::Result<Arc<dyn Wal>> {
    let (from, copy) = (dir.join(name), scratch.0.join(name));
    let is_sled = from.join(Sled::NAME).is_dir();
    ensure!(is_sled || from.join(RaftEngine::NAME).is_dir(), "{}: {name} is missing", damaged(dir));
    copy_tree(&from, &copy).map_err(|error| {
        let (from, copy) = (from.display(), copy.display());
        Error::Unavailable(format!(
            "cannot copy {from} to {copy} (TMPDIR chooses the place): {error}"
        ))
    })?;
    let opened = match is_sled {
        true => sled_wal::open_shared(&copy, Metrics::new(), FlushMode::Always),
        false => raft_engine_wal::open_shared(&copy, Metrics::new(), FlushMode::Always),
    };
    opened.with_context(|| damaged(dir))
}

/// Copies contents only: the copy of a read-only directory must be writable.
fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_dir() {
            copy_tree(&from, &to)?;
        } else {
            io::copy(&mut File::open(from)?, &mut File::create(to)?)?;
        }
    }
    Ok(())
}

/// A private temporary directory, removed on drop.
struct Scratch(PathBuf);

impl Scratch {
    fn create() -> anyhow::Result<Self> {
        let name = format!("raftcache-export-{:016x}", rand::random::<u64>());
        let path = std::env::temp_dir().join(name);
        fs::DirBuilder::new().mode(0o700).create(&path).map_err(|error| {
            let path = path.display();
            Error::Unavailable(format!("cannot create {path} (TMPDIR chooses the place): {error}"))
        })?;
        Ok(Scratch(path))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            eprintln!("warning: cannot remove {}: {error}", self.0.display());
        }
    }
}
