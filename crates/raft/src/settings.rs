//! Timing and size of the Raft layer.

use std::sync::Arc;
use std::time::Duration;

use openraft::{Config, SnapshotPolicy};
use raftcache_core::section;
use raftcache_core::text::units::{size, time};
use raftcache_core::time::queue_delay::DelayLimits;
use raftcache_core::types::limits;

use crate::delay;
use crate::fill_tokens::FillLimits;

/// Added to the longest election time-out to give `no_quorum_after`.
const NO_QUORUM_MARGIN: Duration = Duration::from_millis(500);
/// When it makes sense to try again without a quorum: a node that restarts takes longer.
pub(crate) const NO_QUORUM_RETRY_AFTER: Duration = Duration::from_millis(1_000);

/// The log budget of one of the default shards, unless `raft.snapshot_log_size` is set.
const LOG_BYTES_DEFAULT: u64 = 8 << 20;

/// A leader relies on no longer promise than this.
const PROMISE_MAX: Duration = Duration::from_millis(1_000);

/// Oldest acknowledgement of a quorum that a lease read accepts, if its voters promise this: a quarter is left for
/// clocks that run at unequal rates.
pub(crate) fn lease(promise: Duration) -> Duration {
    promise.min(PROMISE_MAX) * 3 / 4
}

section! {
    /// Timers, queues and choices of the Raft layer: section `raft`.
    pub struct RaftSettings {
        /// Interval between a leader's heartbeats.
        #[serde(with = "time")]
        heartbeat: Duration = time::ms(150), time::ms(10)..=time::secs(10);
        /// Shortest election timeout. At least 3 heartbeats.
        #[serde(with = "time")]
        election_min: Duration = time::ms(750), time::ms(30)..=time::secs(60);
        /// Longest election timeout. It must exceed `raft.election_min`, because random timeouts prevent split votes. A
        /// follower keeps its vote for a silent leader for half of this time.
        #[serde(with = "time")]
        election_max: Duration = time::ms(1_200), time::ms(30)..=time::secs(60);
        /// Enables Pre-Vote, so that a node that returns from a partition does not disrupt the leader.
        ///
        /// Ongaro 2014, section 9.6.
        pre_vote: bool = true;
        /// Log size at which a replica takes a snapshot and truncates its log: at least 1MiB. `0B` means 8MiB. For a log
        /// on disk, it means that much for each sixth of the slots, up to half of the shard's size limit. If half of the
        /// replica's data is larger, that size applies instead. With durability `memory`, a log that all replicas have
        /// applied shrinks to 1/64 of this setting.
        #[serde(with = "size")]
        snapshot_log_size: u64 = 0, 0..=1 << 40;
        /// Bytes per second for all snapshots that a node sends. A higher rate lets replicas catch up sooner, but slows
        /// down clients.
        #[serde(with = "size")]
        snapshot_rate_max: u64 = 64 << 20, 1 << 20..=1 << 40;
        /// Append messages in flight per follower and shard.
        appends_in_flight: usize = 4, 1..=64;
        /// Log entries in flight per shard, and forwarding messages per shard. Several entries are in flight only if
        /// the queue exceeds one entry, or the network is slow. On a slow network, up to four entries and four read
        /// barriers overlap; 1 turns that off.
        batches_in_flight: usize = limits::BATCHES_IN_FLIGHT_MAX, 1..=64;
        /// Operations per log entry and per forwarding message; one request is not split. Lower it if the disk is slow
        /// and latency matters more than throughput.
        batch_operations_max: usize = limits::BATCH_WRITES_MAX, 1..=limits::BATCH_WRITES_MAX;
        /// Size of these operations. The last operation can exceed the limit.
        #[serde(with = "size")]
        batch_size_max: usize = limits::BATCH_BYTES_MAX, 1..=limits::BATCH_BYTES_MAX;
        /// Queued operations per shard.
        ///
        /// The minimum is one full forwarded frame, because peers may be configured otherwise.
        queue_operations_max: usize = 16 * 1024, limits::BATCH_WRITES_MAX..=1 << 20;
        /// Size of these operations. The last request can exceed the limit. At least `raft.batch_size_max`.
        #[serde(with = "size")]
        queue_size_max: usize = 32 << 20, 1..=1 << 30;
        /// [Target wait](docs/operate/shed-load.md#tune-queueing-delay) in a shard's queue or a forwarding queue.
        ///
        /// See `raftcache_core::time::queue_delay`.
        #[serde(with = "time")]
        queue_delay_target: Duration = time::ms(50), time::ms(1)..=time::secs(60);
        /// A queue is overloaded if waits exceed its target for this time. It also applies to `admission.delay_target`.
        #[serde(with = "time")]
        queue_delay_interval: Duration = time::ms(100), time::ms(1)..=time::secs(60);
        /// Recent changes, with their values, that each replica of a watched shard keeps in memory. A
        /// [watch](docs/guide/pubsub.md#watch-keys) or a follower cluster that falls further behind must resync. Capped at 1/8 of
        /// `memory.process_max` (1/32 with the disk tier), divided by `cluster.shards` or by the node's replicas,
        /// whichever is more.
        #[serde(with = "size")]
        feed_ring_size: usize = limits::FEED_RING_BYTES_DEFAULT, 1 << 10..=1 << 40;
        /// These limits for [fills](docs/guide/caching.md#fill-a-missing-key-once) apply per shard.
        fills: FillLimits = FillLimits::default();
    }
}

impl RaftSettings {
    /// The budget of a log whose shard is small.
    pub(crate) fn log_bytes(&self) -> u64 {
        if self.snapshot_log_size == 0 { LOG_BYTES_DEFAULT } else { self.snapshot_log_size }
    }

    /// The larger budget of a shard with the slots of several default shards, or 0. A snapshot writes the whole shard, so
    /// with the budget of one, a shard that takes the writes of six would write six times as many snapshots.
    ///
    /// A full shard's budget is half of its quota. No shard gets more, so a disk that fits a full cache has room.
    pub(crate) fn log_bytes_for_slots(&self, slot_shares: usize, quota_bytes: u64) -> u64 {
        let shares = (slot_shares as u64).min(quota_bytes / 2 / LOG_BYTES_DEFAULT);
        if self.snapshot_log_size == 0 && shares > 1 { shares * LOG_BYTES_DEFAULT } else { 0 }
    }

    /// How long operations may wait in a queue before some are refused.
    pub fn delay(&self) -> DelayLimits {
        delay::limits(self.queue_delay_target, self.queue_delay_interval)
    }

    /// How long a restarted replica neither votes nor campaigns: one full election time-out, and as long as any
    /// leader may rely on what the replica promised before, whatever its time-outs were then.
    pub fn restart_guard(&self) -> Duration {
        self.election_max.max(PROMISE_MAX)
    }

    /// Time without contact to a majority after which the quorum is lost. By then an election would be over, or the
    /// voters would have exchanged votes.
    pub fn no_quorum_after(&self) -> Duration {
        self.election_max + NO_QUORUM_MARGIN
    }

    /// A leader that has heard of no majority for so long asks before it renews a promise. It adds to the failover
    /// behind a one-way partition. Two heartbeats, as one may be lost. If answers are only late, an append waits one
    /// round trip more, and no heartbeat leaves before a question is answered in time.
    pub(crate) fn check_quorum_after(&self) -> Duration {
        2 * self.heartbeat
    }

    /// How long a follower refuses ordinary votes after it heard of its leader, and so its longest promise.
    pub fn promise(&self) -> Duration {
        Duration::from_millis(self.openraft_timeouts().1)
    }

    /// openraft's shortest and longest election time-out, milliseconds. It counts them from the end
    /// of the leader's lease, which is as long as its longest one; ours count from the last sign of
    /// life. So with its longest as half of ours, a follower campaigns after at least
    /// `election_min` and at most `election_max`.
    fn openraft_timeouts(&self) -> (u64, u64) {
        let lease = time::millis(self.election_max).div_ceil(2);
        (time::millis(self.election_min) / 2, lease)
    }

    /// openraft's configuration. Log reversion stays off: a follower whose log shrank has lost
    /// acknowledged writes and must not be welcomed back.
    pub(crate) fn openraft(&self, name: String) -> Result<Arc<Config>, openraft::ConfigError> {
        let (election_timeout_min, election_timeout_max) = self.openraft_timeouts();
        let config = Config {
            cluster_name: name,
            heartbeat_interval: time::millis(self.heartbeat),
            election_timeout_min,
            election_timeout_max,
            // One timer a node beats for all its groups: see `election/heartbeat.rs`.
            enable_heartbeat: false,
            enable_elect: false,
            enable_pre_vote: Some(self.pre_vote),
            allow_log_reversion: Some(false),
            enable_leader_restore: Some(false),
            api_batch_linger_ms: Some(0),
            // The compactor decides by bytes: see `compactor.rs`.
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            max_payload_entries: 300,
            // A follower queues one command for each commit while it applies a long entry. At a full queue openraft
            // answers no heartbeat. The queue takes memory only when used, and the log's bound comes first.
            state_machine_channel_size: Some(1 << 20),
            install_snapshot_timeout: 20_000,
            backoff: Some("20ms 40ms 80ms ...500ms".to_owned()),
            ..Config::default()
        };
        Ok(Arc::new(config.validate()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn openraft_is_configured_as_the_design_asks() {
        let config = RaftSettings::default().openraft("test".to_owned()).unwrap();
        assert_eq!(config.api_batch_linger_ms, Some(0), "the batcher batches before openraft");
        assert_eq!(
            config.allow_log_reversion,
            Some(false),
            "a shrunk log lost acknowledged writes"
        );
        assert_eq!(config.enable_leader_restore, Some(false), "a restarted leader is elected anew");
        assert_eq!(config.enable_pre_vote, Some(true));
        assert!(!config.enable_heartbeat, "the node's timer beats");
        assert!(!config.enable_elect, "not before the restart guard has passed");
        assert_eq!(config.snapshot_policy, SnapshotPolicy::Never, "the compactor decides");
    }

    #[test]
    fn a_lease_read_ends_before_a_follower_would_vote() {
        let settings = RaftSettings::default();
        let config = settings.openraft("test".to_owned()).unwrap();
        let promise = Duration::from_millis(config.election_timeout_max);
        assert_eq!(settings.promise(), promise);
        assert!(lease(promise) * 4 <= promise * 3, "a quarter is left for clocks that drift");
        let short = RaftSettings { election_max: time::ms(100), ..settings };
        let longest = lease(time::secs(60));
        assert!(
            short.restart_guard() > longest,
            "a restarted voter outwaits any lease that it forgot"
        );
    }

    #[test]
    fn followers_of_a_leader_that_hears_nobody_campaign_before_they_say_no_quorum() {
        let settings = RaftSettings::default();
        let last_beat = settings.check_quorum_after() + settings.heartbeat;
        assert!(last_beat + settings.election_max < settings.no_quorum_after());
    }

    #[test]
    fn a_follower_campaigns_between_the_two_time_outs_after_the_last_sign_of_life() {
        let settings = RaftSettings::default();
        let config = settings.openraft("g1".to_owned()).unwrap();
        let lease = config.election_timeout_max;
        assert!(lease + config.election_timeout_min >= time::millis(settings.election_min));
        assert!(lease + config.election_timeout_max <= time::millis(settings.election_max));
        assert!(settings.restart_guard() >= Duration::from_millis(lease));
    }
}
