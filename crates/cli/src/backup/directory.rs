//! The directory of a backup: a snapshot of each shard, in the replicas' format, and the manifest `backup.json`, which
//! assigns each slot to one snapshot. `functions.dump` has the libraries of functions, if there are any.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use anyhow::Context as _;
use bytes::Bytes;
use raftcache_core::redis::functions::decode_payload;
use raftcache_core::shard::machine::Machine;
use raftcache_core::shard::restore::MachineRestorer;
use raftcache_core::shard::snapshot_record;
use raftcache_core::types::Level;
use raftcache_core::types::script::ScriptSha;
use raftcache_core::types::{GroupId, LogKey, ReplicaId, ShardId, SlotSet, Version, wire};
use raftcache_storage::disk::{Disk as _, RealDisk};
use raftcache_storage::identity::DirLock;
use raftcache_storage::snapshot_files::{
    self, SnapshotFiles, SnapshotWriter, is_unfinished_snapshot,
};
use serde::{Deserialize, Serialize};

use super::part_values::PartFile;
use crate::exit::Error;
use crate::render::utc;

const MANIFEST: &str = "backup.json";
/// A payload of `FUNCTION DUMP`.
const LIBRARIES: &str = "functions.dump";
/// The next manifest or `LIBRARIES` while it is written. Not `backup.tmp`, which may be the user's.
const MANIFEST_TEMPORARY: &str = ".backup.json.raftcache";
/// Entries that file systems create on an empty volume, apart from hidden files; and the file of `DirLock`.
const IGNORED_NAMES: [&str; 6] =
    ["lost+found", "System Volume Information", "$RECYCLE.BIN", "#recycle", "@eaDir", "lock"];
/// Version of the directory's layout.
const FORMAT: u32 = 1;
/// The layout with libraries, which an older build would not restore.
const LIBRARIES_FORMAT: u32 = 2;
/// The oldest snapshot format in a released backup. Never raise it: every backup must restore.
const SNAPSHOTS_MIN: u64 = 6;
/// An older backup is not resumed: its first parts would be much older than the rest.
const RESUME_AGE_MS_MAX: u64 = 24 * 60 * 60 * 1_000;

/// The contents of `backup.json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BackupManifest {
    /// Layout of the directory.
    pub format: u32,
    /// The highest layout of the snapshots in it. A backup of a cluster at level 1 restores with a build of level 1.
    pub snapshots: u8,
    /// Version of the program that wrote it.
    pub program: String,
    pub cluster_id: String,
    /// Start of the backup, milliseconds since 1970.
    pub begun_unix_ms: u64,
    /// Completion of the backup; null while slots are missing.
    pub ended_unix_ms: Option<u64>,
    /// In the order in which they were taken.
    pub parts: Vec<BackupPart>,
    /// The SHA-1 of `functions.dump`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub libraries: Option<String>,
}

/// One snapshot of a shard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BackupPart {
    pub shard: ShardId,
    /// Counts a shard's parts from 1. A shard gets another part if slots migrate to it during the backup.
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
    /// The highest version that the shard had assigned.
    pub version: Version,
    /// Digest of the snapshot's whole state.
    pub digest: u64,
}

impl BackupPart {
    fn key(&self) -> LogKey {
        key(self.shard, self.number)
    }

    /// The part's name in messages.
    pub fn name(&self) -> String {
        format!("part {} of shard {}", self.number, self.shard.0)
    }
}

fn key(shard: ShardId, number: u64) -> LogKey {
    LogKey { group: GroupId::of_shard(shard), replica: ReplicaId(number) }
}

#[derive(Debug)]
pub struct BackupDirectory {
    dir: PathBuf,
    files: Arc<SnapshotFiles>,
    manifest: BackupManifest,
    /// Held while the backup is written.
    #[expect(dead_code, reason = "held until drop")]
    lock: Option<DirLock>,
}

impl BackupDirectory {
    /// Opens `dir` for writing: starts a backup of this cluster, or resumes an unfinished one.
    ///
    /// # Errors
    /// If it holds something else, or cannot be written.
    pub fn begin(dir: &Path, cluster_id: &str, unix_ms: u64) -> anyhow::Result<Self> {
        // Check before the lock creates its file, so that a refused directory stays unchanged.
        resumable(dir, cluster_id, unix_ms)?;
        // Two concurrent writers would delete each other's files.
        let lock = DirLock::acquire(dir).map_err(|error| Error::Unavailable(error.to_string()))?;
        let manifest = resumable(dir, cluster_id, unix_ms)?.unwrap_or_else(|| BackupManifest {
            format: FORMAT,
            snapshots: snapshot_record::format_of(Level::ONE),
            program: env!("CARGO_PKG_VERSION").to_owned(),
            cluster_id: cluster_id.to_owned(),
            begun_unix_ms: unix_ms,
            ended_unix_ms: None,
            parts: Vec::new(),
            libraries: None,
        });
        let directory = BackupDirectory { lock: Some(lock), ..BackupDirectory::of(dir, manifest) };
        for part in &directory.manifest.parts {
            directory.check_file(part).map_err(|error| {
                let dir = dir.display();
                Error::Usage(format!("{dir}: cannot resume, use an empty directory: {error:#}"))
            })?;
        }
        directory.prepare().map_err(|error| io_error("write", dir, &error))?;
        directory.write_manifest()?;
        Ok(directory)
    }

    /// Checks the checksums of a part that an interrupted call wrote.
    fn check_file(&self, part: &BackupPart) -> anyhow::Result<()> {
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

    /// Opens a finished backup read-only. `verify` says whether it is intact.
    ///
    /// # Errors
    /// If `dir` holds no finished backup.
    pub fn open(dir: &Path) -> anyhow::Result<Self> {
        let text = match read_manifest(dir)? {
            Some(manifest) if manifest.ended_unix_ms.is_some() => {
                return Ok(BackupDirectory::of(dir, manifest));
            }
            Some(manifest) => {
                let missing = missing(&manifest).len();
                format!("{missing} slots are missing: raftcache backup create resumes the backup")
            }
            None => format!("there is no {MANIFEST}"),
        };
        Err(Error::Usage(format!("{}: {text}", dir.display())).into())
    }

    fn of(dir: &Path, manifest: BackupManifest) -> Self {
        let files = Arc::new(SnapshotFiles::open_as_is(Arc::new(RealDisk), dir));
        BackupDirectory { dir: dir.to_owned(), files, manifest, lock: None }
    }

    pub fn manifest(&self) -> &BackupManifest {
        &self.manifest
    }

    /// Slots that are in no part.
    pub fn missing(&self) -> SlotSet {
        missing(&self.manifest)
    }

    /// Returns the number and the writer of the shard's next part.
    ///
    /// # Errors
    /// If the write fails.
    pub fn begin_part(&self, shard: ShardId) -> anyhow::Result<(u64, SnapshotWriter)> {
        let of_shard = |part: &&BackupPart| part.shard == shard;
        let number = self.manifest.parts.iter().filter(of_shard).count() as u64 + 1;
        let key = key(shard, number);
        Ok((number, self.files.begin(key, self.files.epoch(key), "backup")?))
    }

    /// Commits a part's file and adds the part to the manifest.
    ///
    /// # Errors
    /// If the write fails.
    pub fn add(&mut self, part: BackupPart, writer: SnapshotWriter) -> anyhow::Result<()> {
        writer.commit(Bytes::new())?;
        let first =
            self.files.current(part.key())?.map(|mut file| file.next_chunk()).transpose()?;
        let first = first.flatten().with_context(|| format!("{} is missing", part.name()))?;
        let format = snapshot_record::format_of(snapshot_record::Chunk::open(first)?.level);
        self.manifest.snapshots = self.manifest.snapshots.max(format);
        self.manifest.parts.push(part);
        self.write_manifest()
    }

    /// Starts the backup again.
    ///
    /// # Errors
    /// If the write fails.
    pub fn discard_parts(&mut self) -> anyhow::Result<()> {
        let parts = std::mem::take(&mut self.manifest.parts);
        self.write_manifest()?;
        for path in parts.iter().map(|part| self.files.path(part.key())) {
            RealDisk.remove(&path).map_err(|error| io_error("remove", &path, &error))?;
        }
        Ok(())
    }

    /// Saves the libraries of this payload, in place of those of an earlier attempt.
    ///
    /// # Errors
    /// If the payload is damaged, or the write fails.
    pub fn set_libraries(&mut self, payload: &[u8]) -> anyhow::Result<()> {
        let codes = decode_payload(payload).map_err(anyhow::Error::msg);
        if codes.context("the node sent damaged libraries")?.is_empty()
            && self.manifest.libraries.is_none()
        {
            return Ok(());
        }
        self.replace_file(LIBRARIES, payload)?;
        self.manifest.format = LIBRARIES_FORMAT;
        self.manifest.libraries = Some(ScriptSha::of(payload).to_string());
        self.write_manifest()
    }

    /// The code of each library.
    ///
    /// # Errors
    /// If the file is missing, damaged, or from another backup.
    pub fn libraries(&self) -> anyhow::Result<Vec<Bytes>> {
        let Some(digest) = &self.manifest.libraries else { return Ok(Vec::new()) };
        let path = self.dir.join(LIBRARIES);
        let payload = fs::read(&path).map_err(|error| io_error("read", &path, &error))?;
        let is_same = ScriptSha::of(&payload).to_string() == *digest;
        anyhow::ensure!(is_same, "{LIBRARIES} does not match its digest in {MANIFEST}");
        decode_payload(&payload).map_err(|problem| anyhow::anyhow!("{LIBRARIES}: {problem}"))
    }

    /// Marks the backup as complete.
    ///
    /// # Errors
    /// If the write fails.
    pub fn end(&mut self, unix_ms: u64) -> anyhow::Result<()> {
        self.manifest.ended_unix_ms = Some(unix_ms);
        self.write_manifest()
    }

    /// Loads a part into a state machine. Its long strings stay in the file.
    ///
    /// # Errors
    /// If the file is missing, damaged, or from another backup.
    pub async fn read(&self, part: &BackupPart) -> anyhow::Result<Machine> {
        let (files, part) = (Arc::clone(&self.files), part.clone());
        self.files.offload(move || read_part(&files, &part)).await
    }

    fn write_manifest(&self) -> anyhow::Result<()> {
        let mut text = serde_json::to_vec_pretty(&self.manifest)?;
        text.push(b'\n');
        self.replace_file(MANIFEST, &text)
    }

    /// Atomic and durable.
    fn replace_file(&self, name: &str, content: &[u8]) -> anyhow::Result<()> {
        let path = self.dir.join(name);
        let replace = || {
            let temporary = self.dir.join(MANIFEST_TEMPORARY);
            let mut file = RealDisk.create(&temporary)?;
            file.append(content)?;
            file.sync()?;
            RealDisk.rename(&temporary, &path)?;
            RealDisk.sync_dir(&self.dir)
        };
        replace().map_err(|error| io_error("write", &path, &error))
    }
}

/// Hides the `io::Error`, which the command line would take for a failure of standard output.
fn io_error(action: &str, path: &Path, error: &io::Error) -> anyhow::Error {
    Error::Unavailable(format!("cannot {action} {}: {error}", path.display())).into()
}

/// The manifest of the unfinished backup in `dir`; `None` if the directory is empty or absent.
fn resumable(dir: &Path, cluster_id: &str, unix_ms: u64) -> anyhow::Result<Option<BackupManifest>> {
    let problem = match read_manifest(dir)? {
        Some(manifest) if manifest.ended_unix_ms.is_some() => {
            "it already holds a complete backup".to_owned()
        }
        Some(manifest) if manifest.cluster_id != cluster_id => {
            format!("it holds an unfinished backup of cluster {}", manifest.cluster_id)
        }
        Some(manifest) if unix_ms.saturating_sub(manifest.begun_unix_ms) > RESUME_AGE_MS_MAX => {
            format!(
                "its unfinished backup from {} is too old to resume",
                utc(manifest.begun_unix_ms)
            )
        }
        Some(manifest) => return Ok(Some(manifest)),
        None => match foreign_file(dir).map_err(|error| io_error("read", dir, &error))? {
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

fn missing(manifest: &BackupManifest) -> SlotSet {
    let mut missing = SlotSet::all();
    manifest.parts.iter().for_each(|part| missing.remove_all(&part.slots));
    missing
}

fn read_manifest(dir: &Path) -> anyhow::Result<Option<BackupManifest>> {
    let path = dir.join(MANIFEST);
    let text = match fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        text => text.map_err(|error| io_error("read", &path, &error))?,
    };
    let damaged = |error| Error::Usage(format!("{} is damaged: {error}", path.display()));
    // The formats come first: a newer manifest may have other fields.
    let formats: Formats = serde_json::from_str(&text).map_err(damaged)?;
    formats.check().map_err(|problem| Error::Usage(format!("{}: {problem}", path.display())))?;
    Ok(Some(serde_json::from_str(&text).map_err(damaged)?))
}

/// The format numbers of a manifest.
#[derive(Deserialize)]
struct Formats {
    format: u64,
    snapshots: Option<u64>,
}

impl Formats {
    fn check(&self) -> Result<(), String> {
        let layout = ("the backup", self.format, 1, LIBRARIES_FORMAT.into());
        let (min, max) = (SNAPSHOTS_MIN, snapshot_record::FORMAT.into());
        let snapshots = self.snapshots.map(|found| ("each snapshot", found, min, max));
        for (what, found, min, max) in std::iter::once(layout).chain(snapshots) {
            if found > max {
                return Err(wire::Newer { what, found, max }.to_string());
            }
            if found < min {
                return Err(format!("{what} has format {found}, but the first release has {min}"));
            }
        }
        Ok(())
    }
}

/// Whether reading a part failed because a newer build wrote it.
pub fn is_newer(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(snapshot_files::Error::Newer { .. }))
}

fn read_part(files: &SnapshotFiles, part: &BackupPart) -> anyhow::Result<Machine> {
    let name = part.name();
    let file = files.current(part.key())?;
    let mut file = file.with_context(|| format!("{name} is missing"))?;
    let mut restorer = MachineRestorer::new();
    restorer.set_tier(Arc::default());
    let values = PartFile::open(files.path(part.key()))?;
    while let Some(chunk) = file.next_chunk()? {
        let chunk_offset = file.chunk_end() - chunk.len() as u64;
        let pushed = restorer.push_located(chunk);
        if let Err(wire::Error::Newer(newer)) = pushed {
            let path = files.path(part.key());
            return Err(snapshot_files::Error::Newer { path, newer }.into());
        }
        for (offset, value) in pushed.with_context(|| format!("{name} is damaged"))? {
            values.leave(&value, chunk_offset + offset as u64);
        }
    }
    let machine = restorer.finish().with_context(|| format!("{name} is damaged"))?;
    // The file is intact, but it may belong to another backup.
    anyhow::ensure!(
        machine.digest() == part.digest,
        "{name} does not match its digest in {MANIFEST}"
    );
    let served = machine.ownership().owned().contains_all(&part.slots);
    anyhow::ensure!(served, "{name} lacks slots that {MANIFEST} lists for it");
    Ok(machine)
}
