//! What the coordinator learns from failed batches: how late tasks run, and which shards grant no hold.

use std::collections::BTreeMap;
use std::time::Duration;

use raftcache_base::runtime::clock::Instant;
use raftcache_core::types::{Error, ShardId};

/// A dead coordinator stops its shards for this long.
const LAPSE_MIN: Duration = Duration::from_millis(250);
pub(super) const LAPSE_MAX: Duration = Duration::from_secs(4);
/// A raised lapse halves at this interval.
const HALF_LIFE_S: u64 = 10;
/// An older failure says nothing about a shard. Longer than a probe.
const FAILURE_TTL: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct BatchHealth {
    raised: Option<(Duration, Instant)>,
    failures: BTreeMap<ShardId, HoldFailure>,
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

    /// Records whether a shard granted a hold.
    pub(super) fn on_hold(&mut self, shard: ShardId, error: Option<Error>, at: Instant) {
        self.failures.retain(|other, failure| *other != shard && at < failure.at + FAILURE_TTL);
        self.failures
            .extend(error.map(|error| (shard, HoldFailure { error, at, is_probed: false })));
    }

    /// The error of a shard whose last hold failed, and whether the caller must probe it.
    pub(super) fn failure(&mut self, shard: ShardId, at: Instant) -> Option<(Error, bool)> {
        let failure = self.failures.get_mut(&shard).filter(|one| at < one.at + FAILURE_TTL)?;
        Some((failure.error.clone(), !std::mem::replace(&mut failure.is_probed, true)))
    }
}

#[cfg(test)]
mod tests {
    use raftcache_base::runtime::clock::now;
    use raftcache_core::types::Reason;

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
        let error = Error::from(Reason::ScriptNotRun);
        health.on_hold(shard, Some(error.clone()), at);
        assert_eq!(health.failure(shard, at), Some((error.clone(), true)));
        assert_eq!(health.failure(shard, at), Some((error, false)));
        assert_eq!(health.failure(shard, at + FAILURE_TTL), None);
        health.on_hold(shard, None, at);
        assert_eq!(health.failure(shard, at), None);
    }
}
