//! The retry state of one operation. Pure: the retry rules of INV-5 and INV-6 are here and nowhere else.

use std::time::Duration;

use raftcache_base::runtime::backoff::Backoff;
use raftcache_core::types::{
    Error, GroupId, NodeId, Outcome, Reason, Resource, RetryRule, ShardId,
};

/// Hints followed in a row without a pause: two nodes that point at each other must not make a
/// busy loop.
const HINTS_IN_A_ROW_MAX: u32 = 2;
/// Consecutive disk failures after which the error is returned: by then every replica was tried.
const DISKS_IN_A_ROW_MAX: u32 = 6;
/// Consecutive `NoQuorum` errors after which the error is returned. With the pauses this is half a second, so one
/// replica that is partitioned, or late to learn of an election, does not decide.
const NO_QUORUMS_IN_A_ROW_MAX: u32 = 9;
/// Retry hint after disk failures: nodes poll their disks about once a second.
const DISK_RETRY_AFTER: Duration = Duration::from_secs(1);
/// Pauses while no change is observed. No jitter: all callers that wait for one leader are woken by the same change
/// anyway.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(128));

/// Longest of the first pauses without a leader. They span an early election, of which a node without a replica learns
/// only by asking.
const ELECTION_PAUSE_MAX: Duration = Duration::from_millis(16);
const ELECTION_PAUSES: u32 = 16;

/// Longest pause while a slot migrates: the last steps of a migration do not change the routing table.
const MOVED_PAUSE_MAX: Duration = Duration::from_millis(8);

/// Whether the node that refused is the leader: the slot migrates, a script has not had its turn, or a pop waits for
/// acknowledgements.
pub(crate) fn waits_at_leader(reason: &Reason) -> bool {
    matches!(reason, Reason::NotOwner { .. } | Reason::ScriptNotRun)
        || reason.awaits_acknowledgement()
}

/// Whether a leader refused writes for lack of space. It may still accept those among them that add no data.
pub(crate) fn lacks_space(reason: &Reason) -> bool {
    reason.retry_rule() == Some(RetryRule::WithoutGrowth)
}

/// What to do after an attempt that failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum RetryDecision {
    /// Return this error.
    Fail(Error),
    /// Try at this node now.
    Follow(NodeId),
    /// Wait for a change, at most for the pause, then try again.
    Pause,
}

/// The failed attempts of one operation.
#[derive(Debug)]
pub(crate) struct Attempts {
    write: bool,
    /// A retry of what may have been proposed is safe: reads, and writes with a request id.
    repeatable: bool,
    /// The first failure after which the write may have been proposed. Once set it stays (INV-5).
    unknown: Option<Error>,
    last: Option<Error>,
    hints_in_a_row: u32,
    disks_in_a_row: u32,
    no_quorums_in_a_row: u32,
    backoff: Backoff,
}

impl Attempts {
    pub(crate) fn of_write(has_request_id: bool) -> Self {
        Attempts { write: true, ..Self::new(has_request_id) }
    }

    pub(crate) fn of_read() -> Self {
        Self::new(true)
    }

    fn new(repeatable: bool) -> Self {
        Attempts {
            write: false,
            repeatable,
            unknown: None,
            last: None,
            hints_in_a_row: 0,
            disks_in_a_row: 0,
            no_quorums_in_a_row: 0,
            backoff: BACKOFF,
        }
    }

    /// Whether the operation changes nothing.
    #[inline]
    pub(crate) fn is_read(&self) -> bool {
        !self.write
    }

    /// The write has an id from now on.
    pub(crate) fn has_request_id(&mut self) {
        self.repeatable = true;
    }

    /// Whether an attempt ended so that it may have been proposed.
    pub(crate) fn may_have_been_proposed(&self) -> bool {
        self.unknown.is_some()
    }

    /// Records a failed attempt and decides the next step.
    pub(crate) fn failed(&mut self, error: Error) -> RetryDecision {
        if self.write && self.unknown.is_none() && error.outcome() == Outcome::Unknown {
            self.unknown = Some(error.clone());
        }
        self.disks_in_a_row = match error.reason {
            Reason::StorageFailed { .. } => self.disks_in_a_row + 1,
            _ => 0,
        };
        self.no_quorums_in_a_row = match error.reason {
            Reason::NoQuorum { .. } => self.no_quorums_in_a_row + 1,
            // An unreachable node does not reset the count.
            Reason::NoLeader { .. } => self.no_quorums_in_a_row,
            _ => 0,
        };
        let next = match &error.reason {
            Reason::NotLeader { leader: Some(leader), .. }
                if self.hints_in_a_row < HINTS_IN_A_ROW_MAX =>
            {
                self.hints_in_a_row += 1;
                RetryDecision::Follow(*leader)
            }
            Reason::NotLeader { .. }
            | Reason::NotOwner { .. }
            | Reason::NoReplica { .. }
            | Reason::NoLeader { .. }
            | Reason::NotReady
            | Reason::Stopping
            | Reason::ReadFailed { .. }
            | Reason::UpgradeWaits { .. }
            | Reason::ScriptNotRun
            // The serving node saw the deadline, by its own clock; ours decides.
            | Reason::DeadlineBeforePropose => RetryDecision::Pause,
            reason if reason.awaits_acknowledgement() => RetryDecision::Pause,
            Reason::Lost { .. } | Reason::DeadlineAfterPropose if self.repeatable => RetryDecision::Pause,
            // Another replica may do it, and another leader will be elected, unless all fail alike.
            Reason::StorageFailed { .. } if self.disks_in_a_row < DISKS_IN_A_ROW_MAX => RetryDecision::Pause,
            Reason::StorageFailed { .. } => {
                RetryDecision::Fail(self.final_error(error.clone().retry_after(DISK_RETRY_AFTER)))
            }
            // Do not wait for a lost majority, unless an earlier attempt's outcome is still unknown.
            Reason::NoQuorum { .. } if self.unknown.is_some() => RetryDecision::Pause,
            Reason::NoQuorum { .. } if self.no_quorums_in_a_row < NO_QUORUMS_IN_A_ROW_MAX => {
                RetryDecision::Pause
            }
            // A limit's refusal is returned at once (INV-8), unless an earlier attempt's outcome is still unknown.
            Reason::ResourceExhausted { .. } if self.unknown.is_some() => RetryDecision::Pause,
            // Not retrying is always safe.
            _ => RetryDecision::Fail(self.final_error(error.clone())),
        };
        self.last = Some(error);
        next
    }

    /// Ends the attempts: a retry at the same shard cannot succeed.
    pub(crate) fn give_up(&mut self, error: Error) -> RetryDecision {
        RetryDecision::Fail(self.final_error(error))
    }

    /// The local replica has no quorum and no other is reachable. Fails at once, unless an earlier attempt's outcome
    /// is still unknown.
    pub(crate) fn on_isolated(&mut self, error: Error) -> RetryDecision {
        let next = match self.unknown {
            Some(_) => RetryDecision::Pause,
            None => RetryDecision::Fail(error.clone()),
        };
        self.last = Some(error);
        next
    }

    /// A replica that may not lead was too stale. Its error is returned at the deadline.
    pub(crate) fn on_stale_replica(&mut self, error: Error) -> RetryDecision {
        self.last = Some(error);
        RetryDecision::Pause
    }

    /// A limit has refused the attempt, and the caller waits for room. The shard is alive.
    pub(crate) fn on_no_room(&mut self, error: Error) {
        self.hints_in_a_row = 0;
        self.disks_in_a_row = 0;
        self.no_quorums_in_a_row = 0;
        self.last = Some(error);
    }

    /// Length of the next pause: at least a limit's retry hint, and short while the slot migrates or a script waits for its turn.
    pub(crate) fn pause(&mut self) -> Duration {
        self.hints_in_a_row = 0;
        if let Some(Error { reason: Reason::NotOwner { .. } | Reason::ScriptNotRun, .. }) =
            &self.last
        {
            return self.backoff.pause().min(MOVED_PAUSE_MAX);
        }
        if let Some(Error { reason: Reason::NotLeader { .. } | Reason::NoLeader { .. }, .. }) =
            &self.last
            && self.no_quorums_in_a_row == 0
            && self.pauses() < ELECTION_PAUSES
        {
            return self.backoff.pause().min(ELECTION_PAUSE_MAX);
        }
        let asked = match &self.last {
            // An acknowledgement takes one commit.
            Some(error) if waits_at_leader(&error.reason) => None,
            Some(Error { reason: Reason::ResourceExhausted { .. }, retry_after, .. }) => {
                *retry_after
            }
            _ => None,
        };
        self.backoff.pause().max(asked.unwrap_or_default())
    }

    /// Whether the last attempt was a script that did not get its turn.
    pub(crate) fn is_postponed(&self) -> bool {
        self.last.as_ref().is_some_and(|error| error.reason == Reason::ScriptNotRun)
    }

    /// Pauses so far.
    pub(crate) fn pauses(&self) -> u32 {
        self.backoff.taken()
    }

    /// The error for a passed deadline; `shard` is `None` before the cluster formed.
    pub(crate) fn expired(&self, shard: Option<ShardId>) -> Error {
        if self.unknown.is_some() {
            return Reason::DeadlineAfterPropose.into();
        }
        let (Some(shard), Some(last)) = (shard, &self.last) else {
            return match (shard, &self.last) {
                (None, _) => Reason::NotReady.into(),
                (Some(_), _) => Reason::DeadlineBeforePropose.into(),
            };
        };
        match &last.reason {
            Reason::NotLeader { .. } | Reason::NoLeader { .. } => {
                Reason::NoLeader { group: GroupId::of_shard(shard) }.into()
            }
            Reason::NotOwner { .. }
            | Reason::NoReplica { .. }
            | Reason::NoQuorum { .. }
            | Reason::NotReady
            | Reason::Stopping
            | Reason::StorageFailed { .. }
            | Reason::UpgradeWaits { .. }
            | Reason::ScriptNotRun
            | Reason::TooStale { .. }
            | Reason::ResourceExhausted { what: Resource::SpareMemory, .. }
            | Reason::ReadFailed { .. } => last.clone(),
            reason if reason.awaits_acknowledgement() => last.clone(),
            _ => Reason::DeadlineBeforePropose.into(),
        }
    }

    /// Never turns `Unknown` into `Rejected` (INV-5): once an attempt may have been proposed, a
    /// later refusal says nothing about that attempt.
    fn final_error(&self, error: Error) -> Error {
        match &self.unknown {
            Some(first) if error.outcome() == Outcome::Rejected => {
                let lost = Error::from(Reason::Lost { detail: format!("{first}; then {error}") });
                // A shard remembers a script's stop as the reply to its request id, so the caller learns of it.
                match error.reason {
                    Reason::ScriptStopped { cause, .. } => {
                        Error { exceeded: cause.setting(), ..lost }
                    }
                    _ => lost,
                }
            }
            _ if !self.write && error.outcome() == Outcome::Unknown => {
                Reason::ReadFailed { detail: error.to_string() }.into()
            }
            _ => error,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn reasons() -> Vec<Reason> {
        let no_hint = Reason::NotLeader { group: GroupId::of_shard(ShardId(1)), leader: None };
        Reason::examples().into_iter().chain([no_hint]).collect()
    }

    proptest! {
        /// INV-5 over any history: the final failure of a write is `Unknown` if, and only if, an
        /// attempt ended `Unknown`; of a read it is always `Rejected`.
        #[test]
        fn the_final_outcome_is_that_of_the_worst_attempt(
            picks in proptest::collection::vec(0..reasons().len(), 1..12),
            write in any::<bool>(),
            has_id in any::<bool>(),
        ) {
            let mut attempts =
                if write { Attempts::of_write(has_id) } else { Attempts::of_read() };
            let mut unknown = false;
            let mut answer = None;
            for pick in picks {
                let error = Error::from(reasons()[pick].clone());
                unknown |= write && error.outcome() == Outcome::Unknown;
                if let RetryDecision::Fail(error) = attempts.failed(error) {
                    answer = Some(error);
                    break;
                }
                prop_assert!(!unknown || has_id, "a write without an id was tried again");
            }
            let answer = answer.unwrap_or_else(|| attempts.expired(Some(ShardId(1))));
            prop_assert_eq!(answer.outcome() == Outcome::Unknown, unknown, "{}", answer);
        }
    }

    #[test]
    fn a_failed_disk_is_told_at_once_when_every_replica_says_so() {
        let failed = || Error::from(Reason::StorageFailed { detail: "full".to_owned() });
        let mut attempts = Attempts::of_write(true);
        for _ in 1..DISKS_IN_A_ROW_MAX {
            assert_eq!(attempts.failed(failed()), RetryDecision::Pause);
        }
        // Somebody who runs knows no leader yet: an election may be under way.
        let election = Reason::NotLeader { group: GroupId::of_shard(ShardId(1)), leader: None };
        assert_eq!(attempts.failed(election.into()), RetryDecision::Pause);
        for _ in 1..DISKS_IN_A_ROW_MAX {
            assert_eq!(attempts.failed(failed()), RetryDecision::Pause);
        }
        let RetryDecision::Fail(error) = attempts.failed(failed()) else {
            panic!("it goes on for ever")
        };
        assert_eq!(error.reason.name(), "storage_failed");
        assert_eq!(error.retry_after, Some(DISK_RETRY_AFTER));
        assert_eq!(error.outcome(), Outcome::Rejected);
    }

    #[test]
    fn a_lost_quorum_is_told_when_every_replica_that_is_reached_says_so() {
        let group = GroupId::of_shard(ShardId(1));
        let none = || Error::from(Reason::NoQuorum { group, silent_ms: 2_000 });
        let mut attempts = Attempts::of_write(true);
        let mut waited_ms = 0;
        for _ in 1..NO_QUORUMS_IN_A_ROW_MAX {
            assert_eq!(attempts.failed(none()), RetryDecision::Pause);
            waited_ms += attempts.pause().as_millis();
            assert_eq!(
                attempts.failed(Reason::NoLeader { group }.into()),
                RetryDecision::Pause,
                "it is down"
            );
        }
        assert!((300..=600).contains(&waited_ms), "{waited_ms} ms");
        // An election is under way at one of them: that is waited for.
        let election = Reason::NotLeader { group, leader: None };
        assert_eq!(attempts.failed(election.into()), RetryDecision::Pause);
        for _ in 1..NO_QUORUMS_IN_A_ROW_MAX {
            assert_eq!(attempts.failed(none()), RetryDecision::Pause);
        }
        assert_eq!(attempts.failed(none()), RetryDecision::Fail(none()));
        // Nobody else can be asked: at once.
        assert_eq!(Attempts::of_write(true).on_isolated(none()), RetryDecision::Fail(none()));
        // What may have been proposed is settled later, or `Unknown` at the deadline (INV-5).
        let mut attempts = Attempts::of_write(true);
        attempts.failed(Reason::Lost { detail: "d".to_owned() }.into());
        assert_eq!(attempts.on_isolated(none()), RetryDecision::Pause);
        for _ in 0..20 {
            assert_eq!(attempts.failed(none()), RetryDecision::Pause);
        }
        assert_eq!(attempts.expired(Some(ShardId(1))).outcome(), Outcome::Unknown);
    }

    #[test]
    fn a_limit_is_told_at_once_and_where_it_cannot_be_its_hint_is_honoured() {
        let full = || {
            let reason = Reason::ResourceExhausted { what: Resource::Requests, limit: 1 };
            Error::from(reason).retry_after(ms(100))
        };
        let mut attempts = Attempts::of_write(true);
        assert_eq!(
            attempts.failed(full()),
            RetryDecision::Fail(full()),
            "never tried again by the node"
        );
        assert_eq!(Attempts::of_read().failed(full()), RetryDecision::Fail(full()));

        // An earlier attempt may have been applied: only a later one can tell.
        let mut attempts = Attempts::of_write(true);
        let lost = Error::from(Reason::Lost { detail: "d".to_owned() });
        assert_eq!(attempts.failed(lost.clone()), RetryDecision::Pause);
        assert_eq!(attempts.pause(), ms(2));
        for _ in 0..3 {
            assert_eq!(attempts.failed(full()), RetryDecision::Pause);
            assert_eq!(attempts.pause(), ms(100), "no tight loop");
        }
        assert_eq!(attempts.failed(lost), RetryDecision::Pause);
        assert_eq!(attempts.pause(), ms(32), "the back-off goes on as it was");
    }

    #[test]
    fn two_nodes_that_point_at_each_other_do_not_make_a_busy_loop() {
        let mut attempts = Attempts::of_write(true);
        let hint = |n| {
            Error::from(Reason::NotLeader {
                group: GroupId::of_shard(ShardId(1)),
                leader: Some(NodeId(n)),
            })
        };
        assert_eq!(attempts.failed(hint(1)), RetryDecision::Follow(NodeId(1)));
        assert_eq!(attempts.failed(hint(2)), RetryDecision::Follow(NodeId(2)));
        assert_eq!(attempts.failed(hint(1)), RetryDecision::Pause);
        let pauses: Vec<Duration> = (0..18).map(|_| attempts.pause()).collect();
        assert_eq!(pauses[..5], [2, 4, 8, 16, 16].map(ms));
        assert_eq!(pauses[15..], [16, 128, 128].map(ms));
        assert_eq!(
            attempts.failed(hint(1)),
            RetryDecision::Follow(NodeId(1)),
            "after a pause again"
        );
    }
}
