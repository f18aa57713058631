//! The file system trait and its real implementation. `sim_files` has one that loses unsynced data.

use std::fmt::Debug;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raftcache_base::runtime::task;

use crate::scratch_file::{RealScratchFile, ScratchFile};

/// A file being written, from its beginning.
pub trait FileWriter: Send + Debug {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;

    /// Returns when the file's bytes survive a power loss (its name: see `Disk::sync_dir`).
    fn sync(&mut self) -> io::Result<()>;
}

/// A file being read. Stays readable when its name is replaced or removed.
pub trait FileReader: Send + Debug {
    /// Fills `buffer` from where the last read ended; `UnexpectedEof` if there are fewer bytes.
    fn read_exact(&mut self, buffer: &mut [u8]) -> io::Result<()>;

    /// Moves to `offset` bytes from the beginning.
    fn seek(&mut self, offset: u64) -> io::Result<()>;

    /// Bytes in the file.
    fn len(&self) -> io::Result<u64>;

    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
}

/// A file system. All calls block; see `offload`. Errors name the path.
pub trait Disk: Send + Sync + Debug + 'static {
    /// Creates a file, or empties one.
    fn create(&self, path: &Path) -> io::Result<Box<dyn FileWriter>>;

    /// Creates a file, or empties one. Only its owner may read a new file, where files have owners.
    fn create_private(&self, path: &Path) -> io::Result<Box<dyn FileWriter>> {
        self.create(path)
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn FileReader>>;

    /// Creates a new file that only its owner may read.
    fn create_scratch(&self, path: &Path) -> io::Result<Box<dyn ScratchFile>>;

    /// The virtual time to wait before each access to a scratch file, if the disk is simulated and slow.
    fn scratch_latency(&self) -> Option<Duration> {
        None
    }

    /// Renames a file, replacing `to`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Makes a directory and its parents, unless they are there.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;

    /// Names of the files in `dir`, sorted.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Returns when creations, renames and removals in `dir` survive a power loss.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Bytes that may still be written below `dir`; `None` if that is not known.
    fn free_bytes(&self, dir: &Path) -> io::Result<Option<u64>>;

    /// The used and the free bytes of the file system of `dir`, as `df` counts them; `None` if they are not known.
    fn size_bytes(&self, _dir: &Path) -> io::Result<Option<u64>> {
        Ok(None)
    }

    /// Bytes that the files in `dir` and below take; 0 if there is no such directory.
    fn used_bytes(&self, dir: &Path) -> io::Result<u64>;

    /// Drops the cached pages of the files in `dir` and below, so that the next reads come from the device. After a
    /// failed sync, Linux marks pages as clean that never reached the device (<https://lwn.net/Articles/752063/>).
    fn drop_cached(&self, dir: &Path) -> io::Result<()>;

    /// True if calls never block, so that `offload` runs them in place.
    fn simulated(&self) -> bool;
}

/// True for errors that reject a write before it starts: no space, or no permission. After any other error, earlier
/// unsynced writes may be lost.
pub fn is_rejected_write(kind: io::ErrorKind) -> bool {
    use io::ErrorKind::{PermissionDenied, QuotaExceeded, ReadOnlyFilesystem, StorageFull};
    matches!(kind, StorageFull | QuotaExceeded | ReadOnlyFilesystem | PermissionDenied)
}

/// Runs blocking work on `disk` away from the runtime's workers; in place if it is simulated, so that a simulation
/// stays in one thread. A panic in `f` resumes in the caller.
pub async fn offload<T: Send + 'static>(
    disk: &Arc<dyn Disk>,
    f: impl FnOnce() -> T + Send + 'static,
) -> T {
    if disk.simulated() {
        return f();
    }
    match task::spawn_blocking(f).await {
        Ok(value) => value,
        Err(error) => match error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            // Only a runtime that is shutting down cancels blocking work; nobody polls us again.
            Err(_cancelled) => std::future::pending().await,
        },
    }
}

/// Replaces a small file atomically: after a crash either the old or the new one exists. A partial file is removed.
pub fn replace(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> io::Result<()> {
    replace_with(disk, path, bytes, &|path| disk.create(path))
}

/// Replaces a small file atomically (see `replace`) with one that only its owner may read.
pub fn replace_private(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> io::Result<()> {
    replace_with(disk, path, bytes, &|path| disk.create_private(path))
}

type Created = io::Result<Box<dyn FileWriter>>;

fn replace_with(
    disk: &dyn Disk,
    path: &Path,
    bytes: &[u8],
    create: &dyn Fn(&Path) -> Created,
) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    let written =
        write_synced(create(&temporary), bytes).and_then(|()| disk.rename(&temporary, path));
    if let Err(error) = written {
        return Err(remove_partial(disk, &temporary, error));
    }
    disk.sync_dir(parent(path))
}

fn write_synced(file: Created, bytes: &[u8]) -> io::Result<()> {
    let mut file = file?;
    file.append(bytes)?;
    file.sync()
}

/// Removes a file that could not be written, and returns `error` with the path added.
fn remove_partial(disk: &dyn Disk, path: &Path, error: io::Error) -> io::Error {
    match disk.remove(path) {
        // On a read-only file system the file was never created.
        Err(left)
            if !matches!(
                left.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::ReadOnlyFilesystem
            ) =>
        {
            tracing::warn!(error = %left, path = %path.display(), "half-written file not removed");
        }
        Ok(()) | Err(_) => {}
    }
    let text = error.to_string();
    let name = path.display().to_string();
    if text.contains(&name) {
        error
    } else {
        io::Error::new(error.kind(), format!("{name}: {text}"))
    }
}

/// Whether a small file in `dir` can be written, made durable and removed.
///
/// # Errors
/// The I/O error, with the path.
pub fn probe(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    let path = dir.join("probe.tmp");
    if let Err(error) = write_synced(disk.create(&path), &[0x5a; PROBE_BYTES]) {
        return Err(remove_partial(disk, &path, error));
    }
    disk.remove(&path)?;
    disk.sync_dir(dir)
}

/// Size of the file that `probe` writes.
const PROBE_BYTES: usize = 64 * 1024;

/// Reads a small file of at most `bytes_max`; `None` if there is none.
pub fn read_small(disk: &dyn Disk, path: &Path, bytes_max: u64) -> io::Result<Option<Vec<u8>>> {
    let mut file = match disk.open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };
    let len = file.len()?;
    if len > bytes_max {
        let text = format!("{}: {len} bytes, more than {bytes_max}", path.display());
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    let mut bytes = vec![0; usize::try_from(len).map_err(io::Error::other)?];
    file.read_exact(&mut bytes)?;
    Ok(Some(bytes))
}

fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

/// The operating system's file system.
#[derive(Debug, Default, Clone, Copy)]
pub struct RealDisk;

fn with_path<T>(path: &Path, result: io::Result<T>) -> io::Result<T> {
    result.map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", path.display())))
}

#[derive(Debug)]
struct RealWriter(File);

impl FileWriter for RealWriter {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all(bytes)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.0.sync_all()
    }
}

#[derive(Debug)]
struct RealReader(File);

impl FileReader for RealReader {
    fn read_exact(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        self.0.read_exact(buffer)
    }

    fn seek(&mut self, offset: u64) -> io::Result<()> {
        io::Seek::seek(&mut self.0, io::SeekFrom::Start(offset)).map(|_| ())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }
}

impl Disk for RealDisk {
    fn create(&self, path: &Path) -> io::Result<Box<dyn FileWriter>> {
        let file = OpenOptions::new().write(true).create(true).truncate(true).open(path);
        Ok(Box::new(RealWriter(with_path(path, file)?)))
    }

    fn create_private(&self, path: &Path) -> io::Result<Box<dyn FileWriter>> {
        let file =
            OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path);
        Ok(Box::new(RealWriter(with_path(path, file)?)))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn FileReader>> {
        Ok(Box::new(RealReader(with_path(path, File::open(path))?)))
    }

    fn create_scratch(&self, path: &Path) -> io::Result<Box<dyn ScratchFile>> {
        Ok(Box::new(with_path(path, RealScratchFile::create(path))?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        with_path(to, fs::rename(from, to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        with_path(path, fs::remove_file(path))
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        with_path(dir, fs::create_dir_all(dir))?;
        with_path(dir, self.sync_dir(parent(dir)))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in with_path(dir, fs::read_dir(dir))? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                names.push(entry.file_name().to_string_lossy().into_owned());
            }
        }
        names.sort();
        Ok(names)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        with_path(dir, File::open(dir).and_then(|d| d.sync_all()))
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<Option<u64>> {
        let of = with_path(dir, rustix::fs::statvfs(dir).map_err(io::Error::from))?;
        Ok(Some(of.f_bavail.saturating_mul(of.f_frsize)))
    }

    fn size_bytes(&self, dir: &Path) -> io::Result<Option<u64>> {
        let of = with_path(dir, rustix::fs::statvfs(dir).map_err(io::Error::from))?;
        let blocks = of.f_blocks.saturating_sub(of.f_bfree).saturating_add(of.f_bavail);
        Ok(Some(blocks.saturating_mul(of.f_frsize)))
    }

    fn used_bytes(&self, dir: &Path) -> io::Result<u64> {
        let mut bytes = 0;
        each_file(dir, &mut |path| {
            use std::os::unix::fs::MetadataExt;
            match fs::metadata(path) {
                Ok(metadata) => bytes += metadata.blocks() * 512,
                // Logs and snapshots are deleted concurrently.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return with_path(path, Err(error)),
            }
            Ok(())
        })?;
        Ok(bytes)
    }

    fn drop_cached(&self, dir: &Path) -> io::Result<()> {
        each_file(dir, &mut |path| {
            let file = with_path(path, File::open(path))?;
            with_path(path, crate::page_cache::drop_pages(&file))
        })
    }

    fn simulated(&self) -> bool {
        false
    }
}

/// Calls `f` with every file in `dir` and below.
fn each_file(dir: &Path, f: &mut dyn FnMut(&Path) -> io::Result<()>) -> io::Result<()> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => with_path(dir, entries)?,
    };
    for entry in entries {
        let entry = with_path(dir, entry)?;
        match entry.file_type() {
            // A file system keeps it at the root of a volume, and only root may read it.
            Ok(kind) if kind.is_dir() && entry.file_name() == "lost+found" => {}
            Ok(kind) if kind.is_dir() => each_file(&entry.path(), f)?,
            Ok(kind) if kind.is_file() => f(&entry.path())?,
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return with_path(&entry.path(), Err(error)),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_and_found_of_a_volume_is_not_entered() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["lost+found", "logs"] {
            fs::create_dir(dir.path().join(name)).unwrap();
            fs::write(dir.path().join(name).join("file"), "x").unwrap();
        }
        let mut seen = Vec::new();
        let mut note = |path: &Path| {
            seen.push(path.to_owned());
            Ok(())
        };
        each_file(dir.path(), &mut note).unwrap();
        assert_eq!(seen, [dir.path().join("logs/file")]);
    }
}
