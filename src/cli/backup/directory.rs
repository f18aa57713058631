//! The directory of a backup: a snapshot of each shard, as replicas write it, and `backup.json`, which says which slots are
//! to be read from which.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use anyhow::Context as _;
use bytes::Bytes;
use raftcache_core::shard::machine::Machine;
use raftcache_core::shard::restore::MachineRestorer;
use raftcache_core::shard::snapshot_record;
use raftcache_core::types::{GroupId, LogKey, ReplicaId, ShardId, SlotSet, Version};
use serde::{Deserialize, Serialize};

use crate::cli::exit::Error;
use crate::cli::render::utc;
use crate::storage::disk::{Disk as _, RealDisk};
use crate::storage::identity::DirLock;
use crate::storage::snapshot_files::{SnapshotFiles, SnapshotWriter, is_unfinished_snapshot};

const MANIFEST: &str = "backup.json";
/// The next manifest while it is written. Not `backup.tmp`, which may be the user's.
const MANIFEST_TEMPORARY: &str = ".backup.json.raftcache";
/// What file systems put on an empty volume, beside hidden files; and the file of `DirLock`.
const IGNORED_NAMES: [&str; 6] =
    ["lost+found", "System Volume Information", "$RECYCLE.BIN", "#recycle", "@eaDir", "lock"];
/// Of the directory as a whole: another layout gets another number.
const FORMAT: u32 = 1;
/// A backup that was begun earlier than this is not gone on with: what is there would be much older than the rest.
const RESUMED_MS_MAX: u64 = 24 * 60 * 60 * 1_000;

/// What `backup.json` says.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Manifest {
    /// Layout of the directory.
    pub format: u32,
    /// Layout of the snapshots in it.
    pub snapshots: u8,
    /// Version of the program that wrote it.
    pub program: String,
    /// Of which cluster.
    pub cluster_id: String,
    /// When it was begun, milliseconds since 1970.
    pub begun_unix_ms: u64,
    /// When nothing was missing any more; null while something is.
    pub ended_unix_ms: Option<u64>,
    /// What there is, in the order in which it was taken.
    pub parts: Vec<Part>,
}

/// A shard as it was at one moment.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Part {
    /// Of which shard.
    pub shard: ShardId,
    /// A shard is taken again if slots came to it after the first time.
    pub number: u64,
    /// Slots that are to be read from it. No other part has one of them.
    pub slots: SlotSet,
    /// When it was taken, milliseconds since 1970.
    pub taken_unix_ms: u64,
    /// Keys in these slots, without locks. Some backups count every entry of the file here, so `verify` and `restore`
    /// count for themselves.
    pub keys: u64,
    /// Their logical bytes.
    pub bytes: u64,
    /// The highest version that the shard had given.
    pub version: Version,
    /// Of all that is in it.
    pub digest: u64,
}

impl Part {
    fn key(&self) -> LogKey {
        key(self.shard, self.number)
    }

    /// How messages call it.
    pub fn name(&self) -> String {
        format!("part {} of shard {}", self.number, self.shard.0)
    }
}

fn key(shard: ShardId, number: u64) -> LogKey {
    LogKey { group: GroupId::of_shard(shard), replica: ReplicaId(number) }
}

/// See the module's text.
#[derive(Debug)]
pub struct Directory {
    dir: PathBuf,
    files: Arc<SnapshotFiles>,
    manifest: Manifest,
    /// Held by who writes.
    #[expect(dead_code, reason = "it is there to be dropped")]
    lock: Option<DirLock>,
}

impl Directory {
    /// A directory for a backup of this cluster: a new one, or one that is not whole yet.
    ///
    /// # Errors
    /// If it holds something else, or cannot be written.
    pub fn begin(dir: &Path, cluster_id: &str, unix_ms: u64) -> anyhow::Result<Self> {
        // Before the lock makes its file: a directory that is refused stays as it is.
        resumable(dir, cluster_id, unix_ms)?;
        // Two that write here at a time would take each other's files away.
        let lock = DirLock::acquire(dir).map_err(|error| Error::Unavailable(error.to_string()))?;
        let manifest = resumable(dir, cluster_id, unix_ms)?.unwrap_or_else(|| Manifest {
            format: FORMAT,
            snapshots: snapshot_record::FORMAT,
            program: env!("CARGO_PKG_VERSION").to_owned(),
            cluster_id: cluster_id.to_owned(),
            begun_unix_ms: unix_ms,
            ended_unix_ms: None,
            parts: Vec::new(),
        });
        let directory = Directory { lock: Some(lock), ..Directory::of(dir, manifest) };
        for part in &directory.manifest.parts {
            directory.check_file(part).map_err(|error| {
                let dir = dir.display();
                Error::Usage(format!("{dir}: cannot resume, use an empty directory: {error:#}"))
            })?;
        }
        directory.prepare().map_err(|error| failed("write", dir, &error))?;
        directory.write_manifest()?;
        Ok(directory)
    }

    /// Checks the checksums of a part that an interrupted call wrote.
    fn check_file(&self, part: &Part) -> anyhow::Result<()> {
        let file = self.files.current(part.key())?;
        let mut file = file.with_context(|| format!("{} is missing", part.name()))?;
        while file.next_chunk()?.is_some() {}
        Ok(())
    }

    /// Makes the directory durable, and removes the part that an interrupted call was writing.
    fn prepare(&self) -> io::Result<()> {
        RealDisk.create_dir(&self.dir)?;
        let names = RealDisk.list(&self.dir)?;
        let mut unfinished = names.iter().filter(|name| is_unfinished_snapshot(name));
        unfinished.try_for_each(|name| RealDisk.remove(&self.dir.join(name)))
    }

    /// A directory with a finished backup, for reading: nothing in it is changed. `verify` says whether it is intact.
    ///
    /// # Errors
    /// If there is none.
    pub fn open(dir: &Path) -> anyhow::Result<Self> {
        let text = match read_manifest(dir)? {
            Some(known) if known.ended_unix_ms.is_some() => return Ok(Directory::of(dir, known)),
            Some(known) => {
                let missing = missing(&known).len();
                format!("{missing} slots are missing: raftcache backup create goes on with it")
            }
            None => format!("there is no {MANIFEST}"),
        };
        Err(Error::Usage(format!("{}: {text}", dir.display())).into())
    }

    fn of(dir: &Path, manifest: Manifest) -> Self {
        let files = Arc::new(SnapshotFiles::untouched(Arc::new(RealDisk), dir));
        Directory { dir: dir.to_owned(), files, manifest, lock: None }
    }

    /// What `backup.json` says.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Slots that are in no part.
    pub fn missing(&self) -> SlotSet {
        missing(&self.manifest)
    }

    /// The number of the next part of a shard, and where it is to be written.
    ///
    /// # Errors
    /// If the disk does not take it.
    pub fn begin_part(&self, shard: ShardId) -> anyhow::Result<(u64, SnapshotWriter)> {
        let of_shard = |part: &&Part| part.shard == shard;
        let number = self.manifest.parts.iter().filter(of_shard).count() as u64 + 1;
        let key = key(shard, number);
        Ok((number, self.files.begin(key, self.files.life(key), "backup")?))
    }

    /// Adds a part, whose file is whole.
    ///
    /// # Errors
    /// If the disk does not take it.
    pub fn add(&mut self, part: Part, writer: SnapshotWriter) -> anyhow::Result<()> {
        writer.commit(Bytes::new())?;
        self.manifest.parts.push(part);
        self.write_manifest()
    }

    /// Nothing is missing any more.
    ///
    /// # Errors
    /// If the disk does not take it.
    pub fn end(&mut self, unix_ms: u64) -> anyhow::Result<()> {
        self.manifest.ended_unix_ms = Some(unix_ms);
        self.write_manifest()
    }

    /// What a part holds, built as a replica would build it: it takes as much memory.
    ///
    /// # Errors
    /// If the file is gone, damaged, or another one.
    pub async fn read(&self, part: &Part) -> anyhow::Result<Machine> {
        let (files, part) = (Arc::clone(&self.files), part.clone());
        self.files.offload(move || read_part(&files, &part)).await
    }

    /// In place of the one before, as a whole.
    fn write_manifest(&self) -> anyhow::Result<()> {
        let path = self.dir.join(MANIFEST);
        let mut text = serde_json::to_vec_pretty(&self.manifest)?;
        text.push(b'\n');
        let replace = || {
            let temporary = self.dir.join(MANIFEST_TEMPORARY);
            let mut file = RealDisk.create(&temporary)?;
            file.append(&text)?;
            file.sync()?;
            RealDisk.rename(&temporary, &path)?;
            RealDisk.sync_dir(&self.dir)
        };
        replace().map_err(|error| failed("write", &path, &error))
    }
}

/// Not an `io::Error` any more: the command line takes those for failures of standard output.
fn failed(action: &str, path: &Path, error: &io::Error) -> anyhow::Error {
    Error::Unavailable(format!("cannot {action} {}: {error}", path.display())).into()
}

/// The manifest of the unfinished backup in `dir`; `None` if the directory is empty or absent.
fn resumable(dir: &Path, cluster_id: &str, unix_ms: u64) -> anyhow::Result<Option<Manifest>> {
    let problem = match read_manifest(dir)? {
        Some(known) if known.ended_unix_ms.is_some() => {
            "there is a whole backup already".to_owned()
        }
        Some(known) if known.cluster_id != cluster_id => {
            format!("a backup of cluster {} was begun here", known.cluster_id)
        }
        Some(known) if unix_ms.saturating_sub(known.begun_unix_ms) > RESUMED_MS_MAX => {
            format!("a backup was begun here at {}", utc(known.begun_unix_ms))
        }
        Some(known) => return Ok(Some(known)),
        None => match foreign_file(dir).map_err(|error| failed("read", dir, &error))? {
            Some(name) => format!("it is not empty, and holds no backup: it has {name:?}"),
            None => return Ok(None),
        },
    };
    Err(Error::Usage(format!("{}: {problem}", dir.display())).into())
}

/// The name of a file that an empty volume would not have.
fn foreign_file(dir: &Path) -> io::Result<Option<String>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        entries => entries?,
    };
    for entry in entries {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if !name.starts_with('.') && !IGNORED_NAMES.contains(&name.as_str()) {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

fn missing(manifest: &Manifest) -> SlotSet {
    let mut missing = SlotSet::all();
    manifest.parts.iter().for_each(|part| missing.remove_all(&part.slots));
    missing
}

fn read_manifest(dir: &Path) -> anyhow::Result<Option<Manifest>> {
    let path = dir.join(MANIFEST);
    let text = match fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        text => text.map_err(|error| failed("read", &path, &error))?,
    };
    let manifest: Manifest = serde_json::from_str(&text)
        .map_err(|error| Error::Usage(format!("{} is damaged: {error}", path.display())))?;
    if manifest.format != FORMAT {
        let text = format!("{} has format {}, not {FORMAT}", path.display(), manifest.format);
        return Err(Error::Usage(text).into());
    }
    if manifest.snapshots != snapshot_record::FORMAT {
        let text = format!("{} is of raftcache {}: use that", path.display(), manifest.program);
        return Err(Error::Usage(text).into());
    }
    Ok(Some(manifest))
}

fn read_part(files: &SnapshotFiles, part: &Part) -> anyhow::Result<Machine> {
    let whose = part.name();
    let file = files.current(part.key())?;
    let mut file = file.with_context(|| format!("{whose} is missing"))?;
    let mut restorer = MachineRestorer::new();
    while let Some(chunk) = file.next_chunk()? {
        restorer.push(chunk).with_context(|| format!("{whose} is damaged"))?;
    }
    let machine = restorer.finish().with_context(|| format!("{whose} is damaged"))?;
    // Each is whole, but it may have come from another backup.
    anyhow::ensure!(machine.digest() == part.digest, "{whose} is not the one that was written");
    let served = machine.ownership().owned().contains_all(&part.slots);
    anyhow::ensure!(served, "{whose} lacks slots that {MANIFEST} lists for it");
    Ok(machine)
}
