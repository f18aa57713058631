//! The long work of a node: long entries, scripts, and large requests and reads (docs/adr/0015-large-requests.md).
//!
//! The service tells every node which groups are doing some, so that their callers wait instead of failing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::shard::shared_values::SharedValues;
use raftcache_core::types::GroupId;
use tokio::sync::{Notify, OwnedMutexGuard, Semaphore};

use crate::scripts::overlay_memory::NodeOverlayMemory;

/// 1 MiB, so that heartbeats and small entries never queue behind much more.
pub(crate) const PARTS_IN_FLIGHT_MAX: usize = 4;
/// A batch at the request limit takes all of these.
pub(crate) const ASSEMBLY_SHARES: usize = 1024;

/// One for each node. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct LongWork(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// Tokio locks: each is held while a thread works. Reads have their own, so that they never delay a log.
    applying: Arc<tokio::sync::Mutex<()>>,
    reading: Arc<tokio::sync::Mutex<()>>,
    building: Arc<tokio::sync::Mutex<()>>,
    values: Arc<SharedValues>,
    overlays: NodeOverlayMemory,
    /// For each group, its live guards, and since when it has had any. Held for moments.
    running: Mutex<BTreeMap<GroupId, (usize, Instant)>>,
    begun: Notify,
    parts: PartBudget,
}

/// The bounds on parts, over all shards that the node leads.
#[derive(Debug)]
pub(crate) struct PartBudget {
    /// A permit for each part that is proposed and not applied.
    pub(crate) in_flight: Semaphore,
    /// Shares of the request limit, for the batches that are being assembled.
    pub(crate) assembled: Semaphore,
    /// Shares of one request's memory, for the values that are built ahead of their entries.
    pub(crate) prebuilt: Arc<Semaphore>,
}

impl Default for PartBudget {
    fn default() -> Self {
        PartBudget {
            in_flight: Semaphore::new(PARTS_IN_FLIGHT_MAX),
            assembled: Semaphore::new(ASSEMBLY_SHARES),
            prebuilt: Arc::new(Semaphore::new(ASSEMBLY_SHARES)),
        }
    }
}

/// Marks a group as doing long work until it is dropped.
#[derive(Debug)]
#[must_use]
pub struct LongWorkGuard(LongWork, GroupId);

impl LongWork {
    pub fn begin(&self, group: GroupId) -> LongWorkGuard {
        self.0.running.lock().entry(group).or_insert_with(|| (0, now())).0 += 1;
        self.0.begun.notify_one();
        LongWorkGuard(self.clone(), group)
    }

    /// Waits until some work runs, or has run since the last call. For one waiter.
    pub async fn wait_for_any(&self) {
        let is_idle = self.0.running.lock().is_empty();
        if is_idle {
            self.0.begun.notified().await;
        }
    }

    /// The groups that have worked without a break since `at`.
    pub fn running_since(&self, at: Instant) -> BTreeSet<GroupId> {
        let running = self.0.running.lock();
        running.iter().filter(|(_, (_, began))| *began <= at).map(|(group, _)| *group).collect()
    }

    pub(crate) fn parts(&self) -> &PartBudget {
        &self.0.parts
    }

    /// A node applies one long entry at a time, which bounds their memory and processors.
    pub(crate) async fn turn_to_apply(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.0.applying).lock_owned().await
    }

    /// A node's followers hold the prebuilt values of one entry at a time, which bounds their memory and processors.
    pub(crate) async fn turn_to_build(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.0.building).lock_owned().await
    }

    pub(crate) fn shared_values(&self) -> Arc<SharedValues> {
        Arc::clone(&self.0.values)
    }

    pub(crate) fn overlays(&self) -> &NodeOverlayMemory {
        &self.0.overlays
    }

    /// A node builds the reply of one large read at a time, which bounds their memory and processors.
    pub(crate) async fn turn_to_read(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.0.reading).lock_owned().await
    }
}

impl Drop for LongWorkGuard {
    fn drop(&mut self) {
        let LongWorkGuard(work, group) = &*self;
        let mut running = work.0.running.lock();
        match running.get_mut(group) {
            Some((guards, _)) if *guards > 1 => *guards -= 1,
            _ => _ = running.remove(group),
        }
    }
}
