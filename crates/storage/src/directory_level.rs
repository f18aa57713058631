//! The level of a data directory: no build below it starts there.

use std::fmt::Debug;
use std::io;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use raftcache_core::types::Level;

/// Keeps the level of a node's data directory.
pub trait DirectoryLevel: Send + Sync + Debug + 'static {
    /// The level on disk. Never waits for the device.
    fn level(&self) -> Level;

    /// Raises the level durably. A lower level changes nothing.
    fn raise(self: Arc<Self>, to: Level) -> BoxFuture<'static, io::Result<()>>;
}

/// Survives the restarts of a simulated node.
#[cfg(any(test, feature = "testing"))]
#[derive(Debug, Default)]
pub struct MemoryLevel(parking_lot::Mutex<Level>);

#[cfg(any(test, feature = "testing"))]
impl DirectoryLevel for MemoryLevel {
    fn level(&self) -> Level {
        *self.0.lock()
    }

    fn raise(self: Arc<Self>, to: Level) -> BoxFuture<'static, io::Result<()>> {
        let mut level = self.0.lock();
        *level = to.max(*level);
        Box::pin(std::future::ready(Ok(())))
    }
}
