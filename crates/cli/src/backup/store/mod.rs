//! Where backups are stored: a directory, or a prefix in an S3 bucket (docs/adr/0027-backups.md).

mod local;
mod s3;
mod s3_client;
mod s3_retry;
mod s3_transfer;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Debug};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raftcache_storage::disk::FileReader;

use crate::exit::Error;

/// The file of `BackupStore::lock`.
pub(super) const LOCK: &str = "lock";

/// A directory, or `s3://BUCKET/PREFIX`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Location(PathBuf);

impl Location {
    /// `None` in S3.
    pub fn directory(&self) -> Option<&Path> {
        self.bucket_and_prefix().is_none().then_some(&self.0)
    }

    fn bucket_and_prefix(&self) -> Option<&str> {
        self.0.to_str()?.strip_prefix("s3://")
    }

    /// Sends no request yet.
    pub(super) fn store(&self) -> Result<Arc<dyn BackupStore>, Error> {
        match self.bucket_and_prefix() {
            Some(url) => Ok(Arc::new(s3::S3Store::new(url)?)),
            None if self.0.as_os_str().is_empty() => Err(Error::Usage(
                "the location is empty: give a directory or s3://BUCKET/PREFIX".to_owned(),
            )),
            // A backup that is meant for another machine must not stay on this one.
            None if self
                .to_string()
                .split_once('/')
                .is_some_and(|(first, _)| first.ends_with(':')) =>
            {
                Err(Error::Usage(
                    "the location is a URL or names a host, but is not s3://BUCKET/PREFIX; \
                     AWS_ENDPOINT_URL selects another provider"
                        .to_owned(),
                ))
            }
            None => Ok(Arc::new(local::LocalStore(self.0.clone()))),
        }
    }

    pub(super) fn join(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }
}

impl<P: AsRef<Path> + ?Sized> From<&P> for Location {
    fn from(path: &P) -> Self {
        Location(path.as_ref().to_owned())
    }
}

impl From<&Location> for Location {
    fn from(location: &Location) -> Self {
        location.clone()
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0.display())
    }
}

/// The names directly in a store. A symbolic link counts as a file.
#[derive(Debug, Default)]
pub(super) struct StoreListing {
    pub files: BTreeSet<String>,
    pub directories: BTreeSet<String>,
    /// The bytes of each file of a remote store.
    pub sizes: BTreeMap<String, u64>,
}

/// The result for each of several files, in their order.
pub(super) type FileResults<'a, T> = Box<dyn Iterator<Item = io::Result<T>> + 'a>;

/// A file that appears whole at `commit`. Dropped before, it leaves nothing.
pub(super) trait NewFile: Send + Debug {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;
    /// Replaces any file of this name, atomically and durably.
    fn commit(self: Box<Self>) -> io::Result<()>;
}

/// Released on drop.
pub(super) type StoreLock = Box<dyn Debug + Send + Sync>;

/// One directory or prefix. All calls block.
pub(super) trait BackupStore: Send + Sync + Debug {
    fn location(&self) -> Location;
    /// Whether a server holds the files.
    fn is_remote(&self) -> bool;
    fn child(&self, name: &str) -> Arc<dyn BackupStore>;
    /// Empty if the directory is absent.
    fn list(&self) -> io::Result<StoreListing>;
    fn open(&self, name: &str) -> io::Result<Box<dyn FileReader>>;
    /// Opens many files. A remote store reads ahead, for which it needs each one's size in `StoreListing::sizes`.
    fn open_all(&self, files: Vec<(String, Option<u64>)>) -> FileResults<'_, Box<dyn FileReader>> {
        Box::new(files.into_iter().map(|(name, _)| self.open(&name)))
    }
    /// Creates the directory, and excludes other writers.
    fn lock(&self) -> io::Result<StoreLock>;
    fn create(&self, name: &str) -> io::Result<Box<dyn NewFile>>;
    /// Succeeds if the file is absent.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Removes many files while the results are taken. A remote store works ahead.
    fn remove_all(&self, names: Vec<String>) -> FileResults<'_, ()> {
        Box::new(names.into_iter().map(|name| self.remove(&name)))
    }
    /// Removes the directory itself, unless it holds something.
    fn remove_if_empty(&self) -> io::Result<()>;
}

impl dyn BackupStore {
    /// A whole file, or `None` if it is absent.
    pub(super) fn read(&self, name: &str, bytes_max: u64) -> io::Result<Option<Vec<u8>>> {
        let read = self.open(name).and_then(|mut file| {
            let len = file.len()?;
            if len > bytes_max {
                let text = format!("it has {len} bytes, and the limit is {bytes_max}");
                return Err(io::Error::new(io::ErrorKind::InvalidData, text));
            }
            let mut content = vec![0; len as usize];
            file.read_exact(&mut content).map(|()| content)
        });
        match read {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some),
        }
    }

    pub(super) fn write(&self, name: &str, content: &[u8]) -> anyhow::Result<()> {
        let written = self.create(name).and_then(|mut file| {
            file.append(content)?;
            file.commit()
        });
        written.map_err(|error| self.failure("write", name, &error))
    }

    /// Creates and locks a directory. S3 gets no lock, because that would outlive a killed writer.
    pub(super) fn lock_directory(&self) -> anyhow::Result<Option<StoreLock>> {
        let lock = (!self.is_remote()).then(|| self.lock()).transpose();
        lock.map_err(|error| self.failure("lock", "", &error))
    }

    /// Tells how to remove the lock of a remote store, which outlives a killed writer.
    pub(super) fn unlock_advice(&self) -> String {
        let lock = self.location().join(LOCK);
        format!("if none runs, delete {0} (aws s3 rm {0})", lock.display())
    }

    pub(super) fn names(&self) -> anyhow::Result<StoreListing> {
        self.list().map_err(|error| self.failure("list", "", &error))
    }

    /// Hides the `io::Error`, which the command line would take for a failure of standard output.
    pub(super) fn failure(&self, action: &str, name: &str, error: &io::Error) -> anyhow::Error {
        let text = format!("cannot {action} {}: {error}", self.location().join(name).display());
        match error.kind() {
            io::ErrorKind::PermissionDenied if self.is_remote() => Error::Denied(text).into(),
            io::ErrorKind::InvalidInput if self.is_remote() => Error::Usage(text).into(),
            _ => Error::Unavailable(text).into(),
        }
    }

    /// For a file of a complete backup. A failing server says nothing about the backup, so only that is an `Error`.
    pub(super) fn read_failure(&self, name: &str, error: &io::Error) -> anyhow::Error {
        let failure = self.failure("read", name, error);
        if self.is_remote() { failure } else { anyhow::anyhow!("{failure}") }
    }
}
