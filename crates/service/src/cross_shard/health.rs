//! What the coordinator learns from failed batches: how late tasks run, which shards grant no hold, and which slots stay
//! locked.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raftcache_base::runtime::clock::Instant;
use raftcache_core::types::batch_commit::OverdueBatches;
use raftcache_core::types::{Error, Reason, ShardId};

/// A dead coordinator stops its shards for this long.
const LAPSE_MIN: Duration = Duration::from_millis(250);
pub(super) const LAPSE_MAX: Duration = Duration::from_secs(4);
/// A raised lapse halves at this interval.
const HALF_LIFE_S: u64 = 10;
/// The error of an older failure is outdated. Longer than a probe.
const FAILURE_TTL: Duration = Duration::from_secs(5);
/// After so long without a hold, a request for a locked slot joins a batch again.
const LOCKS_TTL: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct BatchHealth {
    raised: Option<(Duration, Instant)>,
    failures: BTreeMap<ShardId, HoldFailure>,
    /// What the last hold of each shard has reported, and when.
    overdue: BTreeMap<ShardId, (Arc<OverdueBatches>, Instant)>,
}

struct HoldFailure {
    error: Error,
    at: Instant,
    is_probed: bool,
}

impl BatchHealth {
    /// How long the coordinator and the participants of a new batch may be silent.
    pub(super) fn lapse(&self, at: Instant) -> Duration {
        let Some((lapse, since)) = self.raised else { return LAPSE_MIN };
        let halvings = ((at - since).as_secs() / HALF_LIFE_S).min(16);
        (lapse / (1_u32 << halvings)).max(LAPSE_MIN)
    }

    /// A batch with this lapse ran out of time. With a fixed one, an overloaded machine might never commit.
    pub(super) fn on_late(&mut self, lapse: Duration, at: Instant) {
        self.raised = Some(((lapse * 2).clamp(self.lapse(at), LAPSE_MAX), at));
    }

    /// Records that a shard granted a hold.
    pub(super) fn on_held(
        &mut self,
        shard: ShardId,
        overdue: Option<Arc<OverdueBatches>>,
        at: Instant,
    ) {
        self.failures.remove(&shard);
        self.overdue.retain(|other, (_, seen)| *other != shard && at < *seen + LOCKS_TTL);
        self.overdue.extend(overdue.map(|overdue| (shard, (overdue, at))));
    }

    pub(super) fn on_refused(&mut self, shard: ShardId, error: Error, at: Instant) {
        self.failures.insert(shard, HoldFailure { error, at, is_probed: false });
    }

    /// The error of a shard whose last hold failed, and whether the caller must probe it. Only a hold ends a failure, or a
    /// rare request for a dead shard would stop a batch each time.
    pub(super) fn failure(&mut self, shard: ShardId, at: Instant) -> Option<(Error, bool)> {
        let failure = self.failures.get_mut(&shard)?;
        let is_current = at < failure.at + FAILURE_TTL;
        let error = if is_current { failure.error.clone() } else { Reason::ScriptNotRun.into() };
        Some((error, !std::mem::replace(&mut failure.is_probed, true)))
    }

    /// The overdue batches that recent holds have reported.
    pub(super) fn overdue(&self, at: Instant) -> Vec<Arc<OverdueBatches>> {
        let recent = self.overdue.values().filter(|(_, seen)| at < *seen + LOCKS_TTL);
        recent.map(|(overdue, _)| Arc::clone(overdue)).collect()
    }
}

#[cfg(test)]
mod tests {
    use raftcache_base::runtime::clock::now;
    use raftcache_core::types::SlotSet;

    use super::*;

    #[test]
    fn the_lapse_doubles_once_for_each_late_batch_and_decays() {
        let (mut health, at) = (BatchHealth::default(), now());
        for expected_ms in [250, 500, 1_000, 2_000, 4_000, 4_000] {
            let lapse = health.lapse(at);
            assert_eq!(lapse.as_millis(), expected_ms);
            health.on_late(lapse, at);
            health.on_late(lapse, at);
        }
        let after = |seconds| health.lapse(at + Duration::from_secs(seconds)).as_millis();
        assert_eq!([9, 10, 40, 86_400].map(after), [4_000, 2_000, 250, 250]);
    }

    #[test]
    fn a_failed_shard_has_one_probe_at_a_time() {
        let (mut health, at, shard) = (BatchHealth::default(), now(), ShardId(1));
        let error = Error::from(Reason::NotReady);
        health.on_refused(shard, error.clone(), at);
        assert_eq!(health.failure(shard, at), Some((error.clone(), true)));
        assert_eq!(health.failure(shard, at), Some((error, false)));
        assert_eq!(
            health.failure(shard, at + FAILURE_TTL),
            Some((Reason::ScriptNotRun.into(), false))
        );
        health.on_held(shard, None, at);
        assert_eq!(health.failure(shard, at), None);
    }

    #[test]
    fn locks_are_known_until_the_next_hold_or_for_a_short_time() {
        let (mut health, at, shard) = (BatchHealth::default(), now(), ShardId(1));
        let overdue = Arc::new(OverdueBatches { batches: Vec::new(), locked: SlotSet::all() });
        health.on_held(shard, Some(Arc::clone(&overdue)), at);
        health.on_held(ShardId(2), None, at);
        assert_eq!(health.overdue(at), [overdue]);
        assert_eq!(health.overdue(at + LOCKS_TTL), []);
        health.on_held(shard, None, at);
        assert_eq!(health.overdue(at), []);
    }
}
