//! Which shards are doing long work, on any node (docs/adr/0015-large-requests.md).
//!
//! A caller cannot tell a shard that works for seconds from one that has failed. So a node announces its long work to
//! all nodes. A wait behind it then extends default deadlines, and counts neither as queue delay nor against a breaker.
//! A lost announcement costs at most a time-out.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::watch;
use raftcache_base::transport::{FrameKind, SharedTransport};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{GroupId, NodeId};
use raftcache_raft::long_work::LongWork;
use tokio::time::{sleep, sleep_until};

/// Work is announced once it has run for this long, and again at this interval.
const INTERVAL: Duration = Duration::from_millis(50);
/// Long work that ended earlier than this before a deadline does not extend it.
const RECOVERY: Duration = Duration::from_secs(2);
/// No deadline is longer.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
pub struct BusyShards {
    /// Whether anything was ever announced. Until then no caller takes the lock.
    has_any: AtomicBool,
    /// The last announcement of each group. Held for moments.
    heard: Mutex<BTreeMap<GroupId, Instant>>,
}

impl BusyShards {
    /// Records an announcement.
    pub fn on_announced(&self, group: GroupId) {
        let (at, mut heard) = (now(), self.heard.lock());
        heard.retain(|_, last| at < *last + FORGOTTEN_AFTER);
        heard.insert(group, at);
        self.has_any.store(true, Ordering::Relaxed);
    }

    /// When the last long work of a group has ended, at the latest.
    pub(crate) fn busy_until(&self, group: GroupId) -> Option<Instant> {
        if !self.has_any.load(Ordering::Relaxed) {
            return None;
        }
        self.heard.lock().get(&group).map(|last| *last + 2 * INTERVAL)
    }

    /// Whether long work of this group, or of any, explains why `deadline` has passed.
    pub fn explains(&self, group: Option<GroupId>, deadline: Instant) -> bool {
        let heard = self.heard.lock();
        let last = group.map_or_else(|| heard.values().max(), |group| heard.get(&group));
        last.is_some_and(|last| *last + RECOVERY >= deadline)
    }

    /// Announces this node's long work until dropped. An idle node sets no timer.
    pub async fn announce(
        &self,
        (node, work): (NodeId, &LongWork),
        transport: &SharedTransport,
        table: &watch::Receiver<Arc<RoutingTable>>,
    ) {
        loop {
            work.wait_for_any().await;
            let mut checked = now();
            sleep(INTERVAL).await;
            loop {
                let (groups, table) = (work.running_since(checked), Arc::clone(&table.borrow()));
                if groups.is_empty() {
                    break;
                }
                checked = now();
                let (until, mut calls) = (checked + INTERVAL, Vec::new());
                for group in groups {
                    self.on_announced(group);
                    for peer in table.nodes.keys().filter(|peer| **peer != node) {
                        calls.push(transport.call(
                            *peer,
                            group,
                            FrameKind::LongWork,
                            Bytes::new(),
                            until,
                        ));
                    }
                }
                // The next announcement replaces one that fails.
                drop(join_all(calls).await);
                sleep_until(until).await;
            }
        }
    }
}
