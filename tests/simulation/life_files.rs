//! The files of a simulated node, until it crashes.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use raftcache_storage::disk::{Disk, FileReader, FileWriter};
use raftcache_storage::scratch_file::ScratchFile;
use raftcache_storage::sim_files::SimFiles;

/// The plain files of one life of a node: when it dies, what it left running cannot touch them.
#[derive(Debug)]
pub struct LifeFiles {
    pub files: Arc<SimFiles>,
    pub dead: Arc<AtomicBool>,
}

impl LifeFiles {
    fn alive(&self) -> std::io::Result<&SimFiles> {
        match self.dead.load(Ordering::SeqCst) {
            true => Err(std::io::Error::other("the node crashed")),
            false => Ok(&self.files),
        }
    }
}

impl Disk for LifeFiles {
    fn create(&self, path: &Path) -> std::io::Result<Box<dyn FileWriter>> {
        self.alive()?.create(path)
    }
    fn open(&self, path: &Path) -> std::io::Result<Box<dyn FileReader>> {
        self.alive()?.open(path)
    }
    fn create_scratch(&self, path: &Path) -> std::io::Result<Box<dyn ScratchFile>> {
        self.alive()?.create_scratch(path)
    }
    fn scratch_latency(&self) -> Option<std::time::Duration> {
        self.files.scratch_latency()
    }
    fn rename(&self, from: &Path, to: &Path) -> std::io::Result<()> {
        self.alive()?.rename(from, to)
    }
    fn remove(&self, path: &Path) -> std::io::Result<()> {
        self.alive()?.remove(path)
    }
    fn create_dir(&self, dir: &Path) -> std::io::Result<()> {
        self.alive()?.create_dir(dir)
    }
    fn list(&self, dir: &Path) -> std::io::Result<Vec<String>> {
        self.alive()?.list(dir)
    }
    fn sync_dir(&self, dir: &Path) -> std::io::Result<()> {
        self.alive()?.sync_dir(dir)
    }
    fn free_bytes(&self, dir: &Path) -> std::io::Result<Option<u64>> {
        self.alive()?.free_bytes(dir)
    }
    fn used_bytes(&self, dir: &Path) -> std::io::Result<u64> {
        self.alive()?.used_bytes(dir)
    }
    fn drop_cached(&self, dir: &Path) -> std::io::Result<()> {
        self.alive()?.drop_cached(dir)
    }
    fn simulated(&self) -> bool {
        true
    }
}
