//! Counts the cluster clients of `listen.resp`, which `upgrade finish` would cut off.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_base::runtime::clock::{Instant, now};

/// Longer than the periods at which Redis Cluster libraries reload their slots.
pub const SLOTS_RELOAD_MAX: Duration = Duration::from_secs(120);

/// The lock is parking_lot's: never held across an await.
#[derive(Debug, Default)]
pub struct PlainClusterClients(Mutex<Connections>);

#[derive(Debug, Default)]
struct Connections {
    open: usize,
    last_closed: Option<Instant>,
}

/// A connection that has read the slots. It counts until it is dropped.
#[derive(Debug)]
pub struct PlainClusterClient(Arc<PlainClusterClients>);

impl PlainClusterClients {
    pub fn add(self: &Arc<Self>) -> PlainClusterClient {
        self.0.lock().open += 1;
        PlainClusterClient(Arc::clone(self))
    }

    /// Many libraries read the slots on a short connection. Those that closed recently count as one client.
    pub fn count(&self) -> usize {
        let Connections { open, last_closed } = *self.0.lock();
        open.max(last_closed.is_some_and(|at| now() < at + SLOTS_RELOAD_MAX).into())
    }
}

impl Drop for PlainClusterClient {
    fn drop(&mut self) {
        let mut connections = self.0.0.lock();
        connections.open -= 1;
        connections.last_closed = Some(now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_client_counts_until_it_would_have_reloaded_the_slots() {
        let clients = Arc::<PlainClusterClients>::default();
        let connections = [clients.add(), clients.add()];
        tokio::time::advance(2 * SLOTS_RELOAD_MAX).await;
        assert_eq!(clients.count(), 2);
        drop(connections);
        assert_eq!(clients.count(), 1);
        tokio::time::advance(SLOTS_RELOAD_MAX).await;
        assert_eq!(clients.count(), 0);
    }
}
