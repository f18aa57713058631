//! The level of a data directory: no build below it starts there.

use std::fmt::Debug;
use std::io;

use raftcache_core::types::Level;

/// Keeps the level of a node's data directory.
pub trait DirectoryLevel: Send + Sync + Debug + 'static {
    /// The level on disk.
    fn level(&self) -> Level;

    /// Raises the level durably. A lower level changes nothing. Blocks on the device.
    fn raise(&self, to: Level) -> io::Result<()>;
}

/// Survives the restarts of a simulated node.
#[cfg(feature = "testing")]
#[derive(Debug, Default)]
pub struct MemoryLevel(parking_lot::Mutex<Level>);

#[cfg(feature = "testing")]
impl DirectoryLevel for MemoryLevel {
    fn level(&self) -> Level {
        *self.0.lock()
    }

    fn raise(&self, to: Level) -> io::Result<()> {
        let mut level = self.0.lock();
        *level = to.max(*level);
        Ok(())
    }
}
