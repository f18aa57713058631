//! Writes, reads and checks the snapshot file of one part. All calls block.

use std::io;
use std::sync::Arc;

use anyhow::{Context as _, anyhow, ensure};
use bytes::Bytes;
use raftcache_core::shard::snapshot::record::{self, Chunk, Header};
use raftcache_core::types::LogKey;
use raftcache_storage::snapshot::encoder::SnapshotEncoder;
use raftcache_storage::snapshot::files::{Error, SnapshotFile};

use super::counts::KeyCounts;
use super::manifest::{BackupPart, MANIFEST, part_file_name};
use super::store::{BackupStore, NewFile};
use crate::interrupt;

/// Dropped without a commit, it leaves nothing.
#[derive(Debug)]
pub struct PartFileWriter {
    store: Arc<dyn BackupStore>,
    name: String,
    file: Box<dyn NewFile>,
    encoder: SnapshotEncoder,
    first_chunk: Option<Bytes>,
}

impl PartFileWriter {
    pub(super) fn create(store: Arc<dyn BackupStore>, key: LogKey) -> anyhow::Result<Self> {
        let (name, mut encoder) = (part_file_name(key), SnapshotEncoder::new(key));
        let failure = |error: io::Error| store.failure("write", &name, &error);
        let mut file = store.create(&name).map_err(failure)?;
        let written = encoder.header("backup", &mut |bytes| file.append(bytes));
        written.map_err(|error| failure(error.into()))?;
        Ok(PartFileWriter { store, name, file, encoder, first_chunk: None })
    }

    /// # Errors
    /// If the write fails. Drop the writer then.
    pub fn append_chunk(&mut self, chunk: Bytes) -> anyhow::Result<()> {
        let written = self.encoder.chunk(&chunk, &mut |bytes| self.file.append(bytes));
        self.first_chunk.get_or_insert(chunk);
        written.map_err(|error| self.store.failure("write", &self.name, &error.into()))
    }

    /// The layout of the snapshot.
    pub(super) fn format(&self) -> anyhow::Result<u8> {
        let first = self.first_chunk.clone().context("the snapshot is empty")?;
        Ok(record::format_of(Chunk::open(first)?.level))
    }

    pub(super) fn commit(self) -> anyhow::Result<()> {
        let PartFileWriter { store, name, mut file, mut encoder, .. } = self;
        let ended = encoder.end(Bytes::new(), &mut |bytes| file.append(bytes));
        let committed = ended.map_err(io::Error::from).and_then(|()| file.commit());
        committed.map_err(|error| store.failure("write", &name, &error))
    }
}

/// Reads a part's chunks, and checks their checksums.
#[derive(Debug)]
pub struct PartFileReader {
    store: Arc<dyn BackupStore>,
    part: BackupPart,
    file: SnapshotFile,
}

impl PartFileReader {
    pub(super) fn open(store: Arc<dyn BackupStore>, part: BackupPart) -> anyhow::Result<Self> {
        let name = part.file_name();
        let file = store.open(&name).map_err(Error::Io);
        let file = file
            .and_then(|file| SnapshotFile::open(part.key(), store.location().join(&name), file));
        let file = file.map_err(|error| read_error(&store, &part, error))?;
        Ok(PartFileReader { store, part, file })
    }

    /// `None` after the last chunk, once all are verified.
    ///
    /// # Errors
    /// If the file is damaged, or the store fails.
    pub fn next_chunk(&mut self) -> anyhow::Result<Option<Bytes>> {
        self.file.next_chunk().map_err(|error| read_error(&self.store, &self.part, error))
    }

    /// Decodes every record, with one chunk in memory, and checks that this is the whole snapshot of the manifest.
    pub(super) fn check(mut self) -> anyhow::Result<()> {
        let name = self.part.name();
        let damaged = || format!("{name} is damaged");
        let (mut sequence, mut is_complete) = (0, false);
        while let Some(bytes) = self.next_chunk()? {
            interrupt::check()?;
            let mut chunk = Chunk::open(bytes).with_context(damaged)?;
            ensure!(chunk.sequence == sequence && !is_complete, "{name} has chunks out of order");
            if sequence == 0 {
                let header =
                    Header::decode(&mut chunk.records, chunk.level).with_context(damaged)?;
                self.check_digest(header.digest)?;
            }
            (sequence, is_complete) = (sequence + 1, chunk.last);
            KeyCounts::default()
                .add_records(chunk.records, &self.part.slots, 0)
                .with_context(damaged)?;
        }
        ensure!(is_complete, "{name} lacks its last chunk");
        Ok(())
    }

    /// The file is intact, but it may belong to another backup.
    pub(super) fn check_digest(&self, digest: u64) -> anyhow::Result<()> {
        let name = self.part.name();
        ensure!(digest == self.part.digest, "{name} does not match its digest in {MANIFEST}");
        Ok(())
    }
}

fn read_error(store: &Arc<dyn BackupStore>, part: &BackupPart, error: Error) -> anyhow::Error {
    match error {
        Error::Io(error) if error.kind() == io::ErrorKind::NotFound => {
            anyhow!("{} is missing", part.name())
        }
        Error::Io(error) => store.read_failure(&part.file_name(), &error),
        error => error.into(),
    }
}
