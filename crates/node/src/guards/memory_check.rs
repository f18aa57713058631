//! Verifies the memory of local shard replicas: a little every second, and all of it on an operator's request or
//! after a panic in a shard. Faulty memory reports no error, so corrupt values would be served and replicated.
//!
//! A corrupt replica is replaced like one that lost its log, if a majority of the others is available
//! (`cluster::machine`). Until then it keeps running, and an alarm is active.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raftcache_base::runtime::clock::{Instant, now};
use raftcache_controller::Controller;
use raftcache_core::cluster::machine::alarms::{AlarmKind, RaiseAlarm};
use raftcache_core::cluster::table::ReplicaPlacement;
use raftcache_core::shard::keyspace::VerifyCursor;
use raftcache_core::types::{GroupId, LogKey};
use raftcache_service::Verified;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::host::Host;

const STEP_INTERVAL: Duration = Duration::from_secs(1);
/// Bytes that are read at a time: writes to the shard wait meanwhile, some tens of microseconds.
const BYTES_MAX: usize = 256 * 1024;
/// Time-out for raising an alarm.
const ALARM_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the alarm is repeated while the replica still runs.
const ALARM_INTERVAL: Duration = Duration::from_secs(30);

/// Where the next step of the check starts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct CheckCursor {
    group: GroupId,
    at: VerifyCursor,
}

/// Runs until cancelled; each entry is read once in `every`, or none if that is zero.
pub(crate) async fn run(
    host: Arc<Host>,
    controller: Controller,
    every: Duration,
    cancel: CancellationToken,
) {
    let mut cursor = CheckCursor::default();
    let mut next_alarm_at: BTreeMap<LogKey, Instant> = BTreeMap::new();
    while cancel.run_until_cancelled(sleep(STEP_INTERVAL)).await.is_some() {
        let groups = host.registry.all();
        if groups.iter().any(|(_, group)| group.replica().take_suspicion()) {
            verify(Arc::clone(&host)).await;
        }
        // Places rather than entries, so that a pass ends however many were deleted.
        let places =
            groups.iter().filter_map(|(_, group)| group.replica().try_with_machine(|m| m.places()));
        let places: u64 = places.map(u64::from).sum();
        let mut left = places.checked_div(every.as_secs()).map_or(0, |share| share + 1);
        while left > 0 {
            let Some((read, key)) = verify_next(&host, &mut cursor) else { break };
            left = left.saturating_sub(read.max(1));
            host.mark_damaged(key);
            tokio::task::yield_now().await;
        }
        let damaged = {
            let mut damaged = host.damaged.lock();
            damaged.retain(|key| groups.iter().any(|(_, group)| group.replica().key() == *key));
            damaged.clone()
        };
        next_alarm_at.retain(|key, _| damaged.contains(key));
        for key in damaged {
            if next_alarm_at.get(&key).is_none_or(|next| *next <= now()) {
                // Cut off only when the node stops.
                let _raised =
                    cancel.run_until_cancelled(raise_alarm(&host, &controller, key)).await;
                next_alarm_at.insert(key, now() + ALARM_INTERVAL);
            }
        }
    }
}

/// Verifies all entries of the local shard replicas.
pub(crate) async fn verify(host: Arc<Host>) -> Vec<Verified> {
    let mut all = Vec::new();
    for (group, running) in host.registry.all() {
        let replica = running.replica();
        let (mut next, mut intact) = (Some(VerifyCursor::default()), true);
        while let Some(entry) = next {
            replica.machine_free().await;
            let verified = replica.with_machine(|machine| machine.verify(entry, BYTES_MAX));
            intact = verified.is_ok();
            next = verified.unwrap_or(None);
            tokio::task::yield_now().await;
        }
        let key = replica.key();
        host.mark_damaged((!intact).then_some(key));
        let stats = replica.summary().stats;
        let (keys, bytes) = (stats.keys, stats.bytes);
        all.push(Verified { group, replica: key.replica, keys, bytes, intact });
    }
    all
}

impl Host {
    /// Marks a replica as damaged; `run` raises the alarm for as long as the replica runs.
    fn mark_damaged(&self, key: Option<LogKey>) {
        let Some(key) = key else { return };
        if self.damaged.lock().insert(key) {
            tracing::error!(replica = %key, "memory does not hold what was written to it");
        }
    }
}

/// Verifies the next chunk at `cursor`. Returns how many positions it covered, and the replica if it is damaged;
/// `None` at the end of a pass, and during a long entry.
fn verify_next(host: &Host, cursor: &mut CheckCursor) -> Option<(u64, Option<LogKey>)> {
    let Some((id, group)) = host.registry.all().into_iter().find(|(id, _)| *id >= cursor.group)
    else {
        *cursor = CheckCursor::default();
        return None;
    };
    let first = if id == cursor.group { cursor.at } else { VerifyCursor::default() };
    let replica = group.replica();
    let next_group = CheckCursor { group: GroupId(id.0 + 1), ..CheckCursor::default() };
    let (end, verified) = replica.try_with_machine(|m| (m.places(), m.verify(first, BYTES_MAX)))?;
    let (next, damaged) = match verified {
        Ok(Some(at)) => (CheckCursor { group: id, at }, None),
        Ok(None) => (next_group, None),
        Err(_) => (next_group, Some(replica.key())),
    };
    *cursor = next;
    let to = if next.group == id { next.at.entry } else { end };
    Some((u64::from(to.saturating_sub(first.entry)), damaged))
}

/// Raises the alarm; the controller then replaces the replica if others are available.
async fn raise_alarm(host: &Host, controller: &Controller, key: LogKey) {
    let Some(shard) = key.group.shard() else { return };
    let replica = ReplicaPlacement { replica: key.replica, node: host.node };
    let alarm = RaiseAlarm { kind: AlarmKind::DigestDiffers, shard, replica };
    if let Err(error) = controller.raise_alarm(alarm, now() + ALARM_TIMEOUT).await {
        tracing::debug!(replica = %key, %error, "raising the alarm failed; will retry");
    }
}
