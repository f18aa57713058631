//! Progress within one migration, which the routing table does not show. The source's leader counts the parts that the
//! target has taken, and the other nodes ask it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::transport::FrameKind;
use raftcache_core::cluster::table::Phase;
use raftcache_core::text::units::time::millis;
use raftcache_core::types::ShardId;

use crate::handle::Controller;

const ASK_EVERY: Duration = Duration::from_secs(5);

/// When a migration last advanced. parking_lot: never held across an await.
#[derive(Debug, Default)]
pub struct MoveProgress(Mutex<ProgressState>);

#[derive(Debug, Default)]
struct ProgressState {
    /// By source: the parts of the current attempt, and the most of any attempt.
    parts: BTreeMap<ShardId, (u64, u64)>,
    here: Option<Instant>,
    elsewhere: Option<Instant>,
}

impl MoveProgress {
    /// Answers a `FrameKind::MoveProgress`: milliseconds since a migration of this node advanced, in eight bytes.
    /// Empty if none has.
    pub fn report(&self) -> Bytes {
        let age_ms = self.0.lock().here.map(|at| millis(at.elapsed()));
        age_ms.map_or_else(Bytes::new, |ms| Bytes::copy_from_slice(&ms.to_le_bytes()))
    }

    pub(super) fn on_report(&self, report: &[u8]) {
        let Ok(age_ms) = report.try_into().map(u64::from_le_bytes) else { return };
        let mut state = self.0.lock();
        state.elsewhere = state.elsewhere.max(now().checked_sub(Duration::from_millis(age_ms)));
    }

    /// An attempt advances only beyond the failed ones, so a migration that always fails raises the alarm.
    pub(super) fn on_part(&self, from: ShardId) {
        let state = &mut *self.0.lock();
        let (sent, most) = state.parts.entry(from).or_default();
        *sent += 1;
        if *sent > *most {
            (*most, state.here) = (*sent, Some(now()));
        }
    }

    pub(super) fn on_attempt(&self, from: ShardId) {
        self.0.lock().parts.entry(from).or_default().0 = 0;
    }

    /// Slots have moved, or none are left to move.
    pub(super) fn forget_attempts(&self) {
        self.0.lock().parts.clear();
    }

    pub(super) fn advanced_at(&self) -> Option<Instant> {
        let state = self.0.lock();
        state.here.max(state.elsewhere)
    }

    /// Asks the source's nodes about each migration that runs for long. Never returns.
    pub(super) async fn follow_peers(&self, controller: &Controller) {
        let mut earlier = controller.table().borrow().clone();
        loop {
            tokio::time::sleep(ASK_EVERY).await;
            let table = controller.table().borrow().clone();
            let mut peers = BTreeSet::new();
            for (id, entry) in &table.migrations {
                if entry.phase == Phase::Running
                    && earlier.migrations.contains_key(id)
                    && let Some(source) = table.shards.get(&entry.from)
                {
                    peers.extend(source.replicas.iter().map(|replica| replica.node));
                }
            }
            peers.remove(&controller.node());
            let calls = Vec::from_iter(peers.into_iter().map(|peer| {
                controller.call_peer(peer, FrameKind::MoveProgress, Bytes::new(), now() + ASK_EVERY)
            }));
            // A node that does not answer shows no progress.
            join_all(calls).await.iter().flatten().for_each(|report| self.on_report(report));
            earlier = table;
        }
    }
}
