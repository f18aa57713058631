//! The directory of a backup: a snapshot of each shard, in the replicas' format, and the manifest `backup.json`, which
//! assigns each slot to one snapshot. `functions.dump` has the libraries of functions, if there are any.

use std::sync::Arc;

use anyhow::Context as _;
use bytes::Bytes;
use raftcache_base::runtime::task::spawn_blocking;
use raftcache_core::redis::scripts::functions::decode_payload;
use raftcache_core::types::script::ScriptSha;
use raftcache_core::types::{ShardId, SlotSet};

use super::changes::remove_segments;
use super::key_filter::KeyFilter;
pub use super::manifest::{BackupManifest, BackupPart};
use super::manifest::{LIBRARIES, LIBRARIES_FORMAT, MANIFEST, part_key};
pub use super::part_file::{PartFileReader, PartFileWriter};
pub use super::part_scanner::PartScanner;
use super::store::{BackupStore, LOCK, Location, StoreLock};
use crate::cluster_clock;
use crate::exit::Error;
use crate::interrupt;
use crate::render::utc;

/// Entries that file systems create on an empty volume, apart from hidden files; and our lock.
const IGNORED_NAMES: [&str; 6] =
    ["lost+found", "System Volume Information", "$RECYCLE.BIN", "#recycle", "@eaDir", LOCK];
/// The size limit of the libraries' file, and of each attachment.
const FILE_BYTES_MAX: u64 = 1 << 30;
/// An older backup is not resumed: its first parts would be much older than the rest.
const RESUME_AGE_MS_MAX: u64 = 24 * 60 * 60 * 1_000;
const START_AGAIN: &str = "delete it, or create the backup at an empty location";

#[derive(Debug)]
pub struct BackupDirectory {
    store: Arc<dyn BackupStore>,
    manifest: BackupManifest,
    /// Held while the backup is written.
    lock: Option<StoreLock>,
    /// The keys and libraries that a reader sees.
    filter: KeyFilter,
}

impl BackupDirectory {
    /// Opens a location for writing: starts a backup of this cluster, or resumes an unfinished one.
    ///
    /// # Errors
    /// If it holds something else, or cannot be written.
    pub fn begin(
        location: impl Into<Location>,
        cluster_id: &str,
        unix_ms: u64,
    ) -> anyhow::Result<Self> {
        Self::begin_in(location.into().store()?, cluster_id, unix_ms)
    }

    pub(super) fn begin_in(
        store: Arc<dyn BackupStore>,
        cluster_id: &str,
        unix_ms: u64,
    ) -> anyhow::Result<Self> {
        // Check before the lock creates its file, so that a refused directory stays unchanged.
        resumable(&store, cluster_id, unix_ms)?;
        // Two concurrent writers would replace each other's files.
        let lock = store.lock().map_err(|error| store.failure("lock", "", &error))?;
        let manifest = resumable(&store, cluster_id, unix_ms)?;
        let manifest = manifest.unwrap_or_else(|| BackupManifest::new(cluster_id, unix_ms));
        let directory =
            BackupDirectory { store, manifest, lock: Some(lock), filter: KeyFilter::default() };
        for part in &directory.manifest.parts {
            let checked = directory.part_file(part).and_then(PartFileReader::check);
            interrupt::check()?;
            checked.map_err(|error| {
                error.downcast::<Error>().unwrap_or_else(|error| {
                    let dir = directory.location();
                    Error::Usage(format!("{dir}: cannot resume, use an empty directory: {error:#}"))
                })
            })?;
        }
        directory.write_manifest()?;
        Ok(directory)
    }

    /// Opens a finished backup read-only. `verify` says whether it is intact.
    ///
    /// # Errors
    /// If the location holds no finished backup.
    pub fn open(location: impl Into<Location>) -> anyhow::Result<Self> {
        let store = location.into().store()?;
        let text = match BackupManifest::read(&store)? {
            Some(manifest) if manifest.ended_unix_ms.is_some() => {
                return Ok(Self::with_manifest(store, manifest));
            }
            Some(manifest) => format!(
                "unfinished, {} slots are missing; {}",
                manifest.missing().len(),
                completion_advice(&store, &manifest)?
            ),
            None if store.names()?.directories.is_empty() => format!("there is no {MANIFEST}"),
            None => {
                format!(
                    "there is no {MANIFEST}; raftcache backup list shows the backups below it, and the times for --until"
                )
            }
        };
        Err(Error::Usage(format!("{}: {text}", store.location())).into())
    }

    /// Opens a backup read-only whose manifest the caller has read.
    pub(super) fn with_manifest(store: Arc<dyn BackupStore>, manifest: BackupManifest) -> Self {
        BackupDirectory { store, manifest, lock: None, filter: KeyFilter::default() }
    }

    pub(super) fn filtered(self, filter: KeyFilter) -> Self {
        BackupDirectory { filter, ..self }
    }

    pub(super) fn store(&self) -> &Arc<dyn BackupStore> {
        &self.store
    }

    pub fn location(&self) -> Location {
        self.store.location()
    }

    pub fn manifest(&self) -> &BackupManifest {
        &self.manifest
    }

    /// Slots that are in no part.
    pub fn missing(&self) -> SlotSet {
        self.manifest.missing()
    }

    /// Returns the number and the writer of the shard's next part.
    ///
    /// # Errors
    /// If the write fails.
    pub fn begin_part(&self, shard: ShardId) -> anyhow::Result<(u64, PartFileWriter)> {
        let of_shard = |part: &&BackupPart| part.shard == shard;
        let number = self.manifest.parts.iter().filter(of_shard).count() as u64 + 1;
        Ok((number, PartFileWriter::create(Arc::clone(&self.store), part_key(shard, number))?))
    }

    /// Commits a part's file and adds the part to the manifest.
    ///
    /// # Errors
    /// If the write fails.
    pub fn add(&mut self, part: BackupPart, writer: PartFileWriter) -> anyhow::Result<()> {
        let format = writer.format()?;
        writer.commit()?;
        self.manifest.snapshots = self.manifest.snapshots.max(format);
        self.manifest.parts.push(part);
        self.write_manifest()
    }

    /// Makes it newer than that backup, whatever the clock says. The next write of the manifest stores that.
    pub(super) fn order_after(&mut self, older: &BackupManifest) {
        let order = older.order() + 1;
        self.manifest.not_before_unix_ms = (order > self.manifest.begun_unix_ms).then_some(order);
    }

    /// Starts the backup again, as of this time.
    pub(super) fn restart(&mut self, unix_ms: u64) -> anyhow::Result<()> {
        self.manifest.begun_unix_ms = unix_ms;
        self.discard_parts()
    }

    /// Removes the parts of a failed attempt.
    ///
    /// # Errors
    /// If the write fails.
    pub fn discard_parts(&mut self) -> anyhow::Result<()> {
        let parts = std::mem::take(&mut self.manifest.parts);
        self.write_manifest()?;
        parts.iter().try_for_each(|part| remove_file(&self.store, &part.file_name()))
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
        self.store.write(LIBRARIES, payload)?;
        self.manifest.format = LIBRARIES_FORMAT;
        self.manifest.libraries = Some(ScriptSha::of(payload).to_string());
        self.write_manifest()
    }

    /// The code of each library.
    ///
    /// # Errors
    /// If the file is missing, damaged, or from another backup.
    pub fn libraries(&self) -> anyhow::Result<Vec<Bytes>> {
        let Some(payload) = self.libraries_payload()?.filter(|_| self.filter.takes_libraries())
        else {
            return Ok(Vec::new());
        };
        decode_payload(&payload).map_err(|problem| anyhow::anyhow!("{LIBRARIES}: {problem}"))
    }

    pub(super) fn libraries_payload(&self) -> anyhow::Result<Option<Vec<u8>>> {
        self.manifest.libraries.as_ref().map(|digest| self.read_file(LIBRARIES, digest)).transpose()
    }

    /// Saves a further file, in place of that of an earlier attempt.
    ///
    /// # Errors
    /// If the write fails.
    pub fn attach(&mut self, name: &str, content: &[u8]) -> anyhow::Result<()> {
        self.store.write(name, content)?;
        self.manifest.attachments.insert(name.to_owned(), ScriptSha::of(content).to_string());
        self.write_manifest()
    }

    /// `None` if the backup was taken without it.
    ///
    /// # Errors
    /// If the file is missing, damaged, or from another backup.
    pub fn attachment(&self, name: &str) -> anyhow::Result<Option<Vec<u8>>> {
        self.manifest.attachments.get(name).map(|digest| self.read_file(name, digest)).transpose()
    }

    /// Whether the manifest names this attachment, and its file is certainly gone.
    pub(super) fn has_lost(&self, name: &str) -> bool {
        self.manifest.attachments.contains_key(name)
            && matches!(self.store.read(name, FILE_BYTES_MAX), Ok(None))
    }

    fn read_file(&self, name: &str, digest: &str) -> anyhow::Result<Vec<u8>> {
        anyhow::ensure!(!name.contains('/'), "{MANIFEST} names a file outside the backup");
        let content = self.store.read(name, FILE_BYTES_MAX);
        let content = content.map_err(|error| self.store.read_failure(name, &error))?;
        let content = content.with_context(|| format!("{name} is missing"))?;
        let is_same = ScriptSha::of(&content).to_string() == digest;
        anyhow::ensure!(is_same, "{name} does not match its digest in {MANIFEST}");
        Ok(content)
    }

    /// Marks the backup as complete.
    ///
    /// # Errors
    /// If the write fails.
    pub fn end(&mut self, unix_ms: u64) -> anyhow::Result<()> {
        self.manifest.ended_unix_ms = Some(unix_ms);
        self.write_manifest()?;
        self.lock = None;
        Ok(())
    }

    /// Removes the backup.
    pub(super) fn discard(self) -> anyhow::Result<()> {
        if self.manifest.is_base() {
            remove_segments(&self.store)?;
        }
        remove_backup(&self.store, &self.manifest)
    }

    /// Opens a part, to read it chunk by chunk.
    ///
    /// # Errors
    /// If the file is missing or damaged.
    pub fn part_file(&self, part: &BackupPart) -> anyhow::Result<PartFileReader> {
        PartFileReader::open(Arc::clone(&self.store), part.clone())
    }

    /// Opens a part, to read its keys.
    ///
    /// # Errors
    /// If the file is missing, damaged, or from another backup.
    pub async fn scan(&self, part: &BackupPart) -> anyhow::Result<Box<PartScanner>> {
        let (store, part) = (Arc::clone(&self.store), part.clone());
        let filter = self.filter.clone();
        spawn_blocking(move || PartScanner::open(store, part, filter)).await?
    }

    fn write_manifest(&self) -> anyhow::Result<()> {
        let mut text = serde_json::to_vec_pretty(&self.manifest)?;
        text.push(b'\n');
        self.store.write(MANIFEST, &text)
    }
}

/// Removes the files of a backup, and no others. The manifest goes last, so that an interrupted removal can be repeated.
fn remove_backup(store: &Arc<dyn BackupStore>, manifest: &BackupManifest) -> anyhow::Result<()> {
    let (ours, present) = (manifest.file_names(), store.names()?.files);
    for name in ours.intersection(&present).map(String::as_str).chain([LOCK, MANIFEST]) {
        remove_file(store, name)?;
    }
    store.remove_if_empty().map_err(|error| store.failure("remove", "", &error))
}

fn remove_file(store: &Arc<dyn BackupStore>, name: &str) -> anyhow::Result<()> {
    store.remove(name).map_err(|error| store.failure("remove", name, &error))
}

fn is_too_old(manifest: &BackupManifest, unix_ms: u64) -> bool {
    unix_ms.saturating_sub(manifest.begun_unix_ms) > RESUME_AGE_MS_MAX
}

/// Tells the steps after which `create` accepts the location of an unfinished backup.
fn completion_advice(
    store: &Arc<dyn BackupStore>,
    manifest: &BackupManifest,
) -> anyhow::Result<String> {
    if is_too_old(manifest, cluster_clock::now_ms()) {
        return Ok(format!("it is too old to resume: {START_AGAIN}"));
    }
    let (location, cluster_id) = (store.location(), &manifest.cluster_id);
    let create =
        format!("raftcache backup create {location} completes it from cluster {cluster_id}");
    // The kernel releases the lock of a directory, although its file stays.
    if store.is_remote() && store.names()?.files.contains(LOCK) {
        let unlock = store.unlock_advice();
        return Ok(format!("a run still writes there, or was killed; {unlock}, and then {create}"));
    }
    Ok(create)
}

/// The manifest of the unfinished backup in the store; `None` if the store is empty.
fn resumable(
    store: &Arc<dyn BackupStore>,
    cluster_id: &str,
    unix_ms: u64,
) -> anyhow::Result<Option<BackupManifest>> {
    let names = store.names()?;
    let problem = match BackupManifest::read(store)? {
        Some(manifest) if manifest.ended_unix_ms.is_some() => {
            "it already holds a complete backup".to_owned()
        }
        Some(manifest) if manifest.cluster_id != cluster_id => {
            format!(
                "it holds an unfinished backup of cluster {}; {START_AGAIN}",
                manifest.cluster_id
            )
        }
        Some(manifest) if is_too_old(&manifest, unix_ms) => {
            format!(
                "its unfinished backup from {} is too old to resume; {START_AGAIN}",
                utc(manifest.begun_unix_ms)
            )
        }
        Some(manifest) => return Ok(Some(manifest)),
        None => match names.files.union(&names.directories).find(|name| !is_ignored(name)) {
            Some(name) => format!("it is not empty, and holds no backup: it has {name:?}"),
            None => return Ok(None),
        },
    };
    Err(Error::Usage(format!("{}: {problem}", store.location())).into())
}

/// Whether an empty volume may have this entry.
pub(super) fn is_ignored(name: &str) -> bool {
    name.starts_with('.') || IGNORED_NAMES.contains(&name)
}
