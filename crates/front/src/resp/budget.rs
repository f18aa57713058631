//! The memory budget for partial and queued commands, over all Redis connections (INV-8).

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use raftcache_base::metrics::Metrics;

/// Bytes that each connection may hold without being counted.
pub(super) const FREE_BYTES: usize = 64 * 1024;

/// A number of bytes that all connections share.
#[derive(Debug)]
pub(super) struct BufferBudget {
    bytes_max: usize,
    used: Arc<AtomicUsize>,
}

/// One connection's share of the budget; released on drop.
#[derive(Debug)]
pub(super) struct BufferShare {
    budget: Arc<BufferBudget>,
    held: usize,
}

impl BufferBudget {
    pub(super) fn new(bytes_max: usize, metrics: &Metrics) -> Arc<Self> {
        Arc::new(BufferBudget { bytes_max, used: metrics.budgets.used("resp_buffers", bytes_max) })
    }

    /// The share of a connection that holds nothing yet.
    pub(super) fn share(self: &Arc<Self>) -> BufferShare {
        BufferShare { budget: Arc::clone(self), held: 0 }
    }
}

impl BufferShare {
    /// Sets the bytes that the connection holds. Returns false if the budget is exceeded: the connection must not
    /// grow its buffers then.
    pub(super) fn hold(&mut self, bytes: usize) -> bool {
        let bytes = bytes.saturating_sub(FREE_BYTES);
        if bytes == 0 && self.held == 0 {
            return true;
        }
        let used = &self.budget.used;
        let all = if bytes >= self.held {
            let more = bytes - self.held;
            used.fetch_add(more, Ordering::Relaxed) + more
        } else {
            let less = self.held - bytes;
            used.fetch_sub(less, Ordering::Relaxed) - less
        };
        self.held = bytes;
        bytes == 0 || all <= self.budget.bytes_max
    }
}

impl Drop for BufferShare {
    fn drop(&mut self) {
        self.hold(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_connections_share_one_number() {
        let budget = BufferBudget::new(100_000, &Metrics::new());
        let (mut one, mut other) = (budget.share(), budget.share());
        assert!(one.hold(FREE_BYTES + 60_000));
        assert!(other.hold(FREE_BYTES), "what every connection has is free");
        assert!(!other.hold(FREE_BYTES + 60_000));
        assert!(!one.hold(FREE_BYTES + 50_000), "together still too much");
        drop(other);
        assert!(one.hold(FREE_BYTES + 60_000));
        drop(one);
        assert_eq!(budget.used.load(Ordering::Relaxed), 0);
    }
}
