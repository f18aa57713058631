//! A replica is reluctant to lead while its node is slow or stops, its disk or tier is full, or its clock is wrong. So
//! it is while its node is below the floor, and an older build serves clients.
//!
//! A reluctant replica flags its append responses, refuses leadership transfers, and campaigns only if no other does or
//! can win. As leader it transfers the leadership to a willing voter. Without one it stays leader, so that reads go on;
//! under disk pressure it then refuses writes that add data.
//!
//! A leader hands over 1.5 s after the check that found its disk nearly full. Nodes that share a disk must first learn
//! of each other, because a refused transfer costs an election.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use raftcache_base::runtime::clock::Instant;
use raftcache_base::transport::PeerRefusal;
use raftcache_core::text::units::time::millis;
use raftcache_core::types::{Command, Error, NodeId, Reason, ReplicaId, Resource, Write};
use raftcache_storage::health::LowSpace;

use super::{Replica, StateMachine};
use crate::election::quorum::is_majority;
use crate::formats::frame_codec::decode;
use crate::log::compactor;
use crate::types::{LogId, TypeConfig};

/// Election time-outs without a leader after which even a reluctant replica campaigns: a leader that
/// only reads is better than none.
const LEADERLESS_TIMEOUTS: u64 = 3;
/// When a refused writer should try again: space is looked at once a second.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// A compaction that takes longer goes on unawaited.
const COMPACTION_WAIT_MAX: Duration = Duration::from_secs(60);

/// Classes of writes. As the disk fills up, the last class is refused first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum SpaceNeed {
    /// A flush, or the node's own commands that add no data.
    Least,
    /// Deletes, and other writes that only the log needs space for.
    Log,
    Data,
}

impl SpaceNeed {
    fn of(command: &Command) -> Self {
        match command {
            Command::Flush(_) => SpaceNeed::Least,
            _ if command.may_increase_size() => SpaceNeed::Data,
            _ if command.kind().is_client_operation() => SpaceNeed::Log,
            _ => SpaceNeed::Least,
        }
    }
}

/// The reasons for a replica not to lead, and the inputs of its decision to campaign.
#[derive(Debug, Default)]
pub(super) struct DiskPressure {
    /// The configured reserve while the disk has less free space, bytes; 0 otherwise.
    reserve_bytes: AtomicU64,
    /// The node's clock is wrong.
    wrong_clock: AtomicBool,
    /// The node waits far longer for its disk or CPU than a majority.
    is_slow: AtomicBool,
    /// Memory for values is full, and the tier takes no writes.
    full_tier: AtomicBool,
    /// The node serves no client at the cluster's level, but a peer does.
    is_below_floor: AtomicBool,
    /// The node stops.
    leaves: AtomicBool,
    /// The replica leads under disk pressure and has no successor, so it refuses writes.
    refuses: AtomicBool,
    /// Invariant: whether `BuildStatus::low_space` is set. So writes to a disk with space take no lock.
    is_low: AtomicBool,
    /// The reserve of followers that more data would stop, bytes; 0 otherwise.
    followers_reserve_bytes: AtomicU64,
    /// Since the last contact with a leader, a candidate with an older log asked for a vote.
    needed: AtomicBool,
    /// Held for a moment while it is decided whether to campaign: an older decision must not overwrite a newer one.
    deciding: parking_lot::Mutex<()>,
    /// When a leader was heard of last, by the replica's own clock, milliseconds.
    leader_contact_ms: AtomicU64,
}

impl<M: StateMachine> Replica<M> {
    /// Tells the replica whether the disk has less space than this reserve. Call this and the next four at least about
    /// once a second: they also let a reluctant replica campaign if nobody leads.
    pub fn see_disk_pressure(&self, reserve_bytes: Option<u64>) {
        let pressure = &self.inner.pressure;
        let limit = reserve_bytes.unwrap_or(0);
        let before = pressure.reserve_bytes.swap(limit, Ordering::AcqRel);
        if before == 0 || limit == 0 {
            pressure.refuses.store(false, Ordering::Release);
        }
        if before > 0 || limit > 0 {
            self.update_campaigning();
        }
    }

    pub fn set_clock_wrong(&self, is_wrong: bool) {
        self.set_reason(&self.inner.pressure.wrong_clock, is_wrong);
    }

    pub fn set_slow(&self, is_slow: bool) {
        self.set_reason(&self.inner.pressure.is_slow, is_slow);
    }

    pub fn set_below_floor(&self, is_below: bool) {
        self.set_reason(&self.inner.pressure.is_below_floor, is_below);
    }

    pub fn see_tier_pressure(&self) {
        let is_full = self.inner.tier.residency().is_some_and(|residency| residency.is_full());
        self.set_reason(&self.inner.pressure.full_tier, is_full);
    }

    fn set_reason(&self, reason: &AtomicBool, holds: bool) {
        if reason.swap(holds, Ordering::AcqRel) || holds {
            self.update_campaigning();
        }
    }

    pub(super) fn is_slow(&self) -> bool {
        self.inner.pressure.is_slow.load(Ordering::Acquire)
    }

    /// Whether the disk or the tier is full.
    pub fn lacks_space(&self) -> bool {
        let pressure = &self.inner.pressure;
        pressure.reserve_bytes.load(Ordering::Acquire) > 0
            || pressure.full_tier.load(Ordering::Acquire)
    }

    /// The members on `nodes`, if they can elect and commit by themselves.
    pub fn majority_on(&self, nodes: &BTreeSet<NodeId>) -> Option<BTreeSet<ReplicaId>> {
        let unheard = self.unheard();
        let members =
            Arc::clone(&self.inner.raft.server_metrics().borrow_watched().membership_config);
        let there = members.membership().nodes().filter(|(_, at)| nodes.contains(&at.node));
        let there =
            BTreeSet::from_iter(there.map(|(id, _)| *id).filter(|id| !unheard.contains(id)));
        is_majority(members.membership().get_joint_config(), |id| there.contains(id))
            .then_some(there)
    }

    /// Transfers the leadership of a reluctant replica, if a voter is willing. A replica that is only slow needs a majority
    /// on the `faster` nodes, because its own vote may never be written.
    pub async fn step_aside(&self, faster: &BTreeSet<NodeId>, deadline: Instant) {
        let pressure = &self.inner.pressure;
        let is_unfit = self.lacks_space()
            || pressure.wrong_clock.load(Ordering::Acquire)
            || pressure.is_below_floor.load(Ordering::Acquire);
        let successor = if is_unfit {
            self.successor_among(|id| !self.inner.context.missed_heartbeat(id))
        } else {
            let majority = self.majority_on(faster).filter(|_| self.is_slow());
            majority.and_then(|voters| self.successor_among(|id| voters.contains(&id)))
        };
        if successor.is_some()
            && let Err(error) = self.hand_over_to(successor, deadline).await
        {
            tracing::warn!(replica = %self.inner.key, %error, "leadership not handed over");
            // Each attempt stops proposals, so the next must not follow at once.
            tokio::time::sleep_until(deadline).await;
        }
        let is_full = pressure.reserve_bytes.load(Ordering::Acquire) > 0;
        pressure.refuses.store(is_full && self.is_leader(), Ordering::Release);
    }

    /// The node stops: from now on the replica would rather not lead, and it hands over. To be called again before the
    /// end: a peer that did not know yet may have given a leadership back.
    ///
    /// # Errors
    /// Fails as `hand_over` does.
    pub async fn leave(&self, deadline: Instant) -> Result<(), Error> {
        self.inner.pressure.leaves.store(true, Ordering::Release);
        self.hand_over(deadline).await
    }

    /// True while it would rather not lead.
    pub fn is_reluctant(&self) -> bool {
        let pressure = &self.inner.pressure;
        self.lacks_space()
            || self.is_slow()
            || pressure.wrong_clock.load(Ordering::Acquire)
            || pressure.is_below_floor.load(Ordering::Acquire)
            || pressure.leaves.load(Ordering::Acquire)
    }

    /// Enables or disables openraft's elections.
    pub(super) fn update_campaigning(&self) {
        let _deciding = self.inner.pressure.deciding.lock();
        let silent_ms = self
            .inner
            .freshness
            .now_ms()
            .saturating_sub(self.inner.pressure.leader_contact_ms.load(Ordering::Acquire));
        let is_leaderless =
            silent_ms >= LEADERLESS_TIMEOUTS * millis(self.inner.settings.election_max);
        let is_intact = !self.is_shortened();
        let needed = self.inner.pressure.needed.load(Ordering::Acquire);
        let may = is_intact
            && !self.in_restart_guard()
            && (!self.is_reluctant() || is_leaderless || needed);
        self.inner.raft.runtime_config().elect(may);
    }

    pub(super) fn on_leader_contact(&self) {
        self.inner
            .pressure
            .leader_contact_ms
            .store(self.inner.freshness.now_ms(), Ordering::Release);
        if self.inner.pressure.needed.swap(false, Ordering::AcqRel) {
            self.update_campaigning();
        }
    }

    /// A candidate whose log ends at `theirs` was answered. If it lacks entries of this replica it gets no vote here,
    /// and may never win: then this one campaigns, reluctant or not.
    pub(super) fn answered_candidate(&self, theirs: Option<LogId>, own: Option<LogId>) {
        if theirs < own {
            self.inner.pressure.needed.store(true, Ordering::Release);
            self.update_campaigning();
        }
    }

    /// Refuses to take over while it would rather not lead.
    pub(super) fn check_transfer(&self, payload: &Bytes) -> Result<(), PeerRefusal> {
        let request: TransferLeaderRequest<TypeConfig> =
            decode(payload, "transfer").map_err(|error| PeerRefusal(error.to_string()))?;
        // The frame goes to every voter: to the others it says that the old leader's lease is over. A refusal costs an
        // election. A node that stops still has the time to hand over once more.
        let refuses = self.is_reluctant() && !self.inner.pressure.leaves.load(Ordering::Acquire);
        if refuses && *request.to_node_id() == self.inner.key.replica {
            return Err(PeerRefusal(
                "it is slow, lacks space, has a wrong clock or is below the minimum level: it does not take over".to_owned(),
            ));
        }
        Ok(())
    }

    /// Tells the replica how much space a nearly full disk has left.
    pub fn set_low_space(&self, low: Option<LowSpace>) {
        *self.inner.builds.low_space.lock() = low;
        self.inner.pressure.is_low.store(low.is_some(), Ordering::Release);
    }

    /// With a reserve, the leader adds no data, because the disks of its followers are nearly full.
    pub fn set_followers_full(&self, reserve_bytes: Option<u64>) {
        self.inner
            .pressure
            .followers_reserve_bytes
            .store(reserve_bytes.unwrap_or(0), Ordering::Release);
    }

    /// Replaces the log and the last snapshot by a new snapshot. False if that does not fit, or fails. For one caller.
    pub async fn compact_all(&self) -> bool {
        let builds = &self.inner.builds;
        if !builds.has_space_for(self.live_bytes()) {
            return false;
        }
        let applied = self.progress().applied_index;
        builds.compaction_wanted.notify_one();
        let ended = tokio::time::timeout(COMPACTION_WAIT_MAX, builds.compaction_ended.notified());
        self.inner.cancel.run_until_cancelled(ended).await;
        self.progress().snapshot_index >= applied
    }

    /// Starts to replace the whole log by a snapshot, because its records on the disk may be damaged.
    pub fn replace_log(&self) {
        self.inner.builds.doubted_index.store(self.inner.log.last_index(), Ordering::Release);
    }

    /// Whether these writes may be proposed here as far as the disk is concerned.
    pub(crate) fn check_disk_pressure(&self, writes: &[Write]) -> Result<(), Error> {
        self.check_disk_for(writes.iter().map(|write| &write.command))
    }

    pub(crate) fn check_disk_for<'a>(
        &self,
        commands: impl Iterator<Item = &'a Command>,
    ) -> Result<(), Error> {
        self.check_disk_growth().or_else(|_| {
            self.check_space(commands.map(SpaceNeed::of).max().unwrap_or(SpaceNeed::Least))
        })
    }

    /// Checks that the disk has space for a write that adds data.
    pub(crate) fn check_disk_growth(&self) -> Result<(), Error> {
        self.check_space(SpaceNeed::Data)
    }

    fn check_space(&self, need: SpaceNeed) -> Result<(), Error> {
        let (pressure, builds) = (&self.inner.pressure, &self.inner.builds);
        if need == SpaceNeed::Data && pressure.refuses.load(Ordering::Acquire) {
            return Err(exhausted(
                Resource::DiskSpace,
                pressure.reserve_bytes.load(Ordering::Acquire),
            ));
        }
        let of_followers = pressure.followers_reserve_bytes.load(Ordering::Acquire);
        if need == SpaceNeed::Data && of_followers > 0 {
            return Err(exhausted(Resource::DiskSpace, of_followers));
        }
        let low = pressure.is_low.load(Ordering::Acquire).then(|| *builds.low_space.lock());
        let is_too_low = |low: &LowSpace| match need {
            SpaceNeed::Data => low.is_critical(),
            SpaceNeed::Log => low.usable_bytes() == 0,
            SpaceNeed::Least => false,
        };
        if let Some(low) = low.flatten().filter(is_too_low) {
            return Err(exhausted(Resource::DiskSpace, low.reserve_bytes));
        }
        if builds.failing() {
            let limit = self.log_bytes_max(need);
            if self.inner.log.bytes() >= limit || !self.log_has_capacity() {
                return Err(exhausted(Resource::LogWithoutSnapshot, limit));
            }
        }
        Ok(())
    }

    /// The leader's bound of the log. While snapshots fail, only deletes can make them fit, so those may exceed it.
    /// Invariant: below the follower's bound.
    pub(super) fn log_bytes_max(&self, need: SpaceNeed) -> u64 {
        let bytes = compactor::LEADER_BUDGETS * self.log_budget();
        match need {
            SpaceNeed::Least if self.inner.builds.failing() => bytes + bytes / 8 * 3,
            SpaceNeed::Log if self.inner.builds.failing() => bytes + bytes / 4,
            SpaceNeed::Least | SpaceNeed::Log | SpaceNeed::Data => bytes,
        }
    }
}

fn exhausted(what: Resource, limit: u64) -> Error {
    Error::from(Reason::ResourceExhausted { what, limit }).retry_after(RETRY_AFTER)
}
