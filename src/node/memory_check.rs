//! Reads what the shards' replicas of a node hold, a little every second, and all of it when an operator asks: memory
//! that is broken shows no error, and what it returns would be served and copied.
//!
//! A replica that does not hold what was written is replaced like one whose log is gone, if a majority of the others is
//! there (`core::cluster::alarms`). Until then it stays, and an alarm says so.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raftcache_core::cluster::machine::alarms::{AlarmKind, RaiseAlarm};
use raftcache_core::cluster::table::ReplicaPlacement;
use raftcache_core::shard::keyspace::EntryId;
use raftcache_core::types::{GroupId, LogKey};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::host::Host;
use crate::controller::Controller;
use crate::runtime::clock::{Instant, now};
use crate::service::Verified;

/// How often some of it is read.
const EVERY: Duration = Duration::from_secs(1);
/// Bytes that are read at a time: writes to the shard wait meanwhile, some tens of microseconds.
const BYTES_MAX: usize = 256 * 1024;
/// Longest the controller may take to note an alarm.
const TELL: Duration = Duration::from_secs(5);
/// How often it is told of a replica that still runs.
const TELL_EVERY: Duration = Duration::from_secs(30);

/// Where the next look begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Place {
    group: GroupId,
    entry: EntryId,
}

/// Runs until cancelled; each entry is read once in `every`, or none if that is zero.
pub(super) async fn run(
    host: Arc<Host>,
    controller: Controller,
    every: Duration,
    cancel: CancellationToken,
) {
    let mut place = Place::default();
    let mut told: BTreeMap<LogKey, Instant> = BTreeMap::new();
    while cancel.run_until_cancelled(sleep(EVERY)).await.is_some() {
        // Places rather than entries, so that a pass ends however many were deleted.
        let groups = host.registry.all();
        let places = groups.iter().map(|(_, group)| group.replica().with_machine(|m| m.places()));
        let places: u64 = places.map(u64::from).sum();
        let mut left = places.checked_div(every.as_secs()).map_or(0, |share| share + 1);
        while left > 0 {
            let Some((read, key)) = look(&host, &mut place) else { break };
            left = left.saturating_sub(read.max(1));
            host.note_damaged(key);
            tokio::task::yield_now().await;
        }
        let damaged = {
            let mut damaged = host.damaged.lock();
            damaged.retain(|key| groups.iter().any(|(_, group)| group.replica().key() == *key));
            damaged.clone()
        };
        told.retain(|key, _| damaged.contains(key));
        for key in damaged {
            if told.get(&key).is_none_or(|next| *next <= now()) {
                // Cut off only when the node stops.
                let _told = cancel.run_until_cancelled(tell(&host, &controller, key)).await;
                told.insert(key, now() + TELL_EVERY);
            }
        }
    }
}

/// Reads all that the shards' replicas here hold.
pub(super) async fn verify(host: Arc<Host>) -> Vec<Verified> {
    let mut all = Vec::new();
    for (group, running) in host.registry.all() {
        let replica = running.replica();
        let (mut next, mut intact) = (Some(0), true);
        while let Some(entry) = next {
            let verified = replica.with_machine(|machine| machine.verify(entry, BYTES_MAX));
            intact = verified.is_ok();
            next = verified.unwrap_or(None);
            tokio::task::yield_now().await;
        }
        let key = replica.key();
        host.note_damaged((!intact).then_some(key));
        let stats = replica.with_machine(|machine| machine.stats());
        let (keys, bytes) = (stats.keys, stats.bytes);
        all.push(Verified { group, replica: key.replica, keys, bytes, intact });
    }
    all.sort_by_key(|verified| verified.group);
    all
}

impl Host {
    /// The memory check tells the cluster of it, as long as it runs.
    fn note_damaged(&self, key: Option<LogKey>) {
        let Some(key) = key else { return };
        if self.damaged.lock().insert(key) {
            tracing::error!(replica = %key, "memory does not hold what was written to it");
        }
    }
}

/// Reads on at `place`: how much was read, and the replica if it is damaged. `None` at the end of a pass.
fn look(host: &Host, place: &mut Place) -> Option<(u64, Option<LogKey>)> {
    let groups = host.registry.all().into_iter();
    let Some((id, group)) = groups.filter(|(id, _)| *id >= place.group).min_by_key(|(id, _)| *id)
    else {
        *place = Place::default();
        return None;
    };
    let first = if id == place.group { place.entry } else { 0 };
    let replica = group.replica();
    let next_group = Place { group: GroupId(id.0 + 1), entry: 0 };
    let (end, verified) = replica.with_machine(|m| (m.places(), m.verify(first, BYTES_MAX)));
    let (next, damaged) = match verified {
        Ok(Some(entry)) => (Place { group: id, entry }, None),
        Ok(None) => (next_group, None),
        Err(_) => (next_group, Some(replica.key())),
    };
    *place = next;
    let to = if next.group == id { next.entry } else { end };
    Some((u64::from(to.saturating_sub(first)), damaged))
}

/// Tells the cluster, which gives the replica up if others are there. Told again as long as it runs.
async fn tell(host: &Host, controller: &Controller, key: LogKey) {
    let Some(shard) = key.group.shard() else { return };
    let replica = ReplicaPlacement { replica: key.replica, node: host.node };
    let alarm = RaiseAlarm { kind: AlarmKind::DigestDiffers, shard, replica };
    if let Err(error) = controller.raise_alarm(alarm, now() + TELL).await {
        tracing::debug!(replica = %key, %error, "the alarm is raised again");
    }
}
