//! A local or mounted directory.

use std::path::PathBuf;
use std::sync::Arc;
use std::{fs, io};

use raftcache_storage::disk::{Disk as _, FileReader, FileWriter, RealDisk};
use raftcache_storage::identity::DirLock;
use raftcache_storage::snapshot::files::is_unfinished_snapshot;

use super::{BackupStore, Location, NewFile, StoreListing, StoreLock};

/// A file is written as `.NAME.raftcache`. `NAME.tmp` may be the user's.
const TEMPORARY_SUFFIX: &str = ".raftcache";
/// A node on the same device would queue its log's flush behind one sync of a whole shard.
const SYNC_STEP_BYTES: usize = 4 << 20;

#[derive(Debug)]
pub(super) struct LocalStore(pub PathBuf);

impl BackupStore for LocalStore {
    fn location(&self) -> Location {
        Location::from(&self.0)
    }

    fn is_remote(&self) -> bool {
        false
    }

    fn child(&self, name: &str) -> Arc<dyn BackupStore> {
        Arc::new(LocalStore(self.0.join(name)))
    }

    fn list(&self) -> io::Result<StoreListing> {
        let mut listing = StoreListing::default();
        let entries = match fs::read_dir(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(listing),
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            let is_directory = entry.file_type()?.is_dir();
            let names = if is_directory { &mut listing.directories } else { &mut listing.files };
            names.insert(entry.file_name().to_string_lossy().into_owned());
        }
        Ok(listing)
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn FileReader>> {
        RealDisk.open(&self.0.join(name))
    }

    /// Also removes the file that an interrupted writer has left, of this release or an earlier one.
    fn lock(&self) -> io::Result<StoreLock> {
        let is_new = |dir: &&std::path::Path| !dir.as_os_str().is_empty() && !dir.exists();
        let new = Vec::from_iter(self.0.ancestors().take_while(is_new));
        new.into_iter().rev().try_for_each(|dir| RealDisk.create_dir(dir))?;
        let lock = DirLock::acquire(&self.0).map_err(io::Error::other)?;
        for name in self.list()?.files {
            let is_temporary = name.starts_with('.') && name[1..].ends_with(TEMPORARY_SUFFIX);
            if is_temporary || is_unfinished_snapshot(&name) {
                self.remove(&name)?;
            }
        }
        Ok(Box::new(lock))
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn NewFile>> {
        let temporary = self.0.join(format!(".{name}{TEMPORARY_SUFFIX}"));
        let file = RealDisk.create_private(&temporary)?;
        let (dir, name) = (self.0.clone(), name.to_owned());
        Ok(Box::new(LocalFile { file, temporary, dir, name, unsynced_bytes: 0 }))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        match fs::remove_file(self.0.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    fn remove_if_empty(&self) -> io::Result<()> {
        use io::ErrorKind::{DirectoryNotEmpty, NotFound};
        match fs::remove_dir(&self.0) {
            Err(error) if matches!(error.kind(), DirectoryNotEmpty | NotFound) => Ok(()),
            removed => removed,
        }
    }
}

#[derive(Debug)]
struct LocalFile {
    file: Box<dyn FileWriter>,
    temporary: PathBuf,
    dir: PathBuf,
    name: String,
    unsynced_bytes: usize,
}

impl NewFile for LocalFile {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.append(bytes)?;
        self.unsynced_bytes += bytes.len();
        if self.unsynced_bytes >= SYNC_STEP_BYTES {
            self.unsynced_bytes = 0;
            self.file.sync()?;
        }
        Ok(())
    }

    fn commit(mut self: Box<Self>) -> io::Result<()> {
        self.file.sync()?;
        RealDisk.rename(&self.temporary, &self.dir.join(&self.name))?;
        RealDisk.sync_dir(&self.dir)
    }
}

impl Drop for LocalFile {
    fn drop(&mut self) {
        // It is absent after a commit. After any other failure, the next writer removes it.
        _ = fs::remove_file(&self.temporary);
    }
}
