//! The snapshot copies of one replica: those that it sends now, and those that start over.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus::IntCounter;
use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::log_limit::LogLimit;
use raftcache_core::types::{LogKey, NodeId};

use crate::metrics::RaftMetrics;

/// A receiver with a full disk fails several copies a second.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A copy that its receiver has accepted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CopyProgress {
    pub to: NodeId,
    /// Bytes that the receiver has acknowledged.
    pub done_bytes: u64,
    pub total_bytes: u64,
    /// The time that those bytes took, without interruptions.
    pub elapsed: Duration,
    /// The receiver does not answer now.
    pub is_interrupted: bool,
}

pub(crate) struct Copies {
    /// By transfer id. Held for moments.
    pub(crate) sending: Mutex<BTreeMap<u64, CopyProgress>>,
    restarts: IntCounter,
    logged: LogLimit<LogKey>,
}

impl Copies {
    pub(crate) fn new(metrics: &Metrics) -> Self {
        let restarts = metrics.of::<RaftMetrics>().snapshot_copy_restarts.clone();
        Copies { sending: Mutex::default(), restarts, logged: LogLimit::new(LOG_INTERVAL) }
    }

    /// Reports a wasted copy to `replica`. The receiver reports a change of leader, and the sender all other causes.
    pub(crate) fn on_restart(&self, replica: LogKey, wasted_bytes: u64, why: &dyn Display) {
        self.restarts.inc();
        if self.logged.allows(replica) {
            tracing::warn!(%replica, wasted_bytes, %why, "snapshot copy starts over");
        }
    }
}
