//! The file system that raft-engine runs on. It keeps damage to the records that it has hit (docs/adr/0002).
//!
//! raft-engine stores the records of a batch, whichever logs they belong to, in one block that ends in a CRC-32. A
//! mismatch fails every read of those logs, and every rewrite, so no file could be deleted any more. Each record has a
//! checksum of its own (`store_record`). So a damaged block gets a matching CRC here: its records are read and
//! rewritten as they are, and only the replay of a damaged one fails.

use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use raft_engine::env::{DefaultFileSystem, FileSystem, Permission};
use raftcache_base::runtime::log_limit::LogLimit;

use crate::engine::raft_engine_zeros::ZeroingWriter;

const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// raft-engine's default file system with `BlockReader` and `ZeroingWriter`.
pub(crate) struct EngineFiles {
    is_recovered: AtomicBool,
    damage: Arc<FoundDamage>,
}

struct FoundDamage {
    /// Directory of the store.
    path: PathBuf,
    limit: LogLimit<()>,
    reads: AtomicU64,
}

impl EngineFiles {
    pub(crate) fn new(path: &Path) -> Self {
        let (limit, reads) = (LogLimit::new(LOG_INTERVAL), AtomicU64::new(0));
        let damage = FoundDamage { path: path.to_owned(), limit, reads };
        EngineFiles { is_recovered: AtomicBool::new(false), damage: Arc::new(damage) }
    }

    /// How many reads have met a damaged block.
    pub(crate) fn damaged_reads(&self) -> u64 {
        self.damage.reads.load(Ordering::Relaxed)
    }

    /// From now on, each read is of one whole block. Recovery reads other parts too, and finds a torn batch by its CRC.
    pub(crate) fn on_recovered(&self) {
        self.is_recovered.store(true, Ordering::Release);
    }
}

impl FileSystem for EngineFiles {
    type Handle = <DefaultFileSystem as FileSystem>::Handle;
    type Reader = BlockReader;
    type Writer = ZeroingWriter;

    fn create<P: AsRef<Path>>(&self, path: P) -> io::Result<Self::Handle> {
        DefaultFileSystem.create(path)
    }

    fn open<P: AsRef<Path>>(&self, path: P, permission: Permission) -> io::Result<Self::Handle> {
        DefaultFileSystem.open(path, permission)
    }

    fn delete<P: AsRef<Path>>(&self, path: P) -> io::Result<()> {
        DefaultFileSystem.delete(path)
    }

    fn rename<P: AsRef<Path>>(&self, from: P, to: P) -> io::Result<()> {
        DefaultFileSystem.rename(from, to)
    }

    fn new_reader(&self, handle: Arc<Self::Handle>) -> io::Result<Self::Reader> {
        let damage = self.is_recovered.load(Ordering::Acquire).then(|| Arc::clone(&self.damage));
        Ok(BlockReader { file: DefaultFileSystem.new_reader(handle)?, damage })
    }

    fn new_writer(&self, handle: Arc<Self::Handle>) -> io::Result<Self::Writer> {
        DefaultFileSystem.new_writer(handle).map(ZeroingWriter::new)
    }
}

/// Returns every block with a matching CRC.
pub(crate) struct BlockReader {
    file: <DefaultFileSystem as FileSystem>::Reader,
    /// `None` during recovery, which gets the bytes of the file.
    damage: Option<Arc<FoundDamage>>,
}

impl Read for BlockReader {
    fn read(&mut self, block: &mut [u8]) -> io::Result<usize> {
        let Some(damage) = &self.damage else { return self.file.read(block) };
        match self.file.read_exact(block) {
            // The end of a file that was cut off is damage like any other.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {}
            read => read?,
        }
        if let Some((records, stored)) = block.split_last_chunk_mut() {
            let actual = crc32fast::hash(records).to_le_bytes();
            if std::mem::replace(stored, actual) != actual {
                damage.reads.fetch_add(1, Ordering::Relaxed);
                if damage.limit.allows(()) {
                    let path = damage.path.display();
                    tracing::warn!(%path, "a block of the write-ahead log is damaged");
                }
            }
        }
        Ok(block.len())
    }
}

impl Seek for BlockReader {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.file.seek(position)
    }
}
