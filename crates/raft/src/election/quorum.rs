//! Whether a replica has a quorum. The one notion behind every report: who leads, readiness, health,
//! metrics, and the refusal of requests that cannot be served.
//!
//! No quorum means that no majority of the voters was heard for `raft.election_max` and 500 ms (`settings.rs`,
//! `no_quorum_after`). These count as contact:
//! - at a leader, the last append that a majority acknowledged, by the time it was sent;
//! - at a follower, an append of a leader that says how long ago a majority acknowledged one of its
//!   own, or the first one of a new leader, whom a majority elected just now;
//! - at a follower, also the votes and pre-votes that it exchanges with other voters. So an election is
//!   no lost quorum, however long it takes: the leader is missing, not the majority.
//!
//! openraft keeps a leader in office that nobody acknowledges, and its followers name the old leader until there is
//! another. Reports show neither. Such a leader still sends heartbeats, so that it goes on when its followers are back.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::ReplicaId;
use tokio::sync::Notify;

use crate::safeguards::RaftSafeguards as _;

/// Voters remembered, above those of any group (5, and 5 more while they are replaced).
const VOTERS_MAX: usize = 32;
/// Interval of checks while there is no quorum, or no leader.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum QuorumState {
    /// The replica started recently and has had no contact with a majority yet.
    #[default]
    Starting,
    /// The last contact with a majority is within the limit.
    Held,
    /// The last contact with a majority is older than the limit.
    Lost,
}

/// A replica's view of its quorum.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Quorum {
    pub state: QuorumState,
    /// Time since the last contact with a majority; `None` if there was none.
    pub age: Option<Duration>,
    /// Time since the last contact with a leader that had a majority, possibly this replica; `None` if there was none.
    pub led_age: Option<Duration>,
    /// Age from which a contact no longer counts.
    pub limit: Duration,
}

impl Quorum {
    /// True if a leader with a quorum was known lately. Only then a leader may be named.
    pub fn is_led(&self) -> bool {
        self.led_age.is_some_and(|age| age < self.limit)
    }

    /// Time until the state must be evaluated again.
    pub(crate) fn recheck_after(&self) -> Duration {
        let left = |age: Option<Duration>| age.and_then(|age| self.limit.checked_sub(age));
        let left = |age| left(age).filter(|left| !left.is_zero());
        match (left(self.led_age), self.state) {
            (Some(left), QuorumState::Held) => left,
            // Not later than the quorum is lost.
            _ => left(self.age).map_or(POLL_INTERVAL, |left| left.min(POLL_INTERVAL)),
        }
    }
}

/// A replica's role in its group, as far as a quorum is concerned.
#[derive(Clone, Debug)]
pub(crate) struct QuorumRole {
    pub(crate) own: ReplicaId,
    /// Sets of voters of the effective membership: two while it changes. Empty before the group has
    /// members.
    pub(crate) voters: Vec<BTreeSet<ReplicaId>>,
    /// The replica leads, according to openraft.
    pub(crate) leads: bool,
    /// When the newest append was sent that a majority acknowledged.
    pub(crate) acked: Option<Instant>,
}

/// Tracks a replica's last contacts with leaders and voters.
#[derive(Debug)]
pub struct QuorumTracker {
    /// Held for moments.
    contacts: Mutex<Contacts>,
    /// Notified at the first contact with the leader of a new term.
    new_leader: Notify,
}

#[derive(Debug)]
struct Contacts {
    /// The limit counts from this time at the earliest.
    began: Instant,
    /// Newest term whose leader was heard of.
    term: u64,
    /// When a leader with a majority was heard of last.
    leader_at: Option<Instant>,
    /// When each voter was heard of last in an election.
    voters: BTreeMap<ReplicaId, Instant>,
}

impl Default for QuorumTracker {
    fn default() -> Self {
        let contacts = Contacts { began: now(), term: 0, leader_at: None, voters: BTreeMap::new() };
        QuorumTracker { contacts: Mutex::new(contacts), new_leader: Notify::new() }
    }
}

impl QuorumTracker {
    /// Counts silence only from `at`, the end of the restart guard.
    pub(crate) fn start_at(&self, at: Instant) {
        self.contacts.lock().began = at;
    }

    /// Records a contact with the leader of `term`, which may be this replica. `acked_ago` is the age of its last
    /// acknowledgement by a majority, if known.
    pub(crate) fn on_leader_contact(&self, term: u64, acked_ago: Option<Duration>) {
        let mut contacts = self.contacts.lock();
        let new = term > contacts.term;
        contacts.term = term.max(contacts.term);
        // A majority elected it just now.
        let ago = if new { Some(Duration::ZERO) } else { acked_ago };
        let at = ago.and_then(|ago| now().checked_sub(ago));
        contacts.leader_at = contacts.leader_at.max(at);
        drop(contacts);
        if new {
            self.new_leader.notify_one();
        }
    }

    /// A voter asked for this replica's vote, or answered when asked for its own.
    pub(crate) fn on_voter_contact(&self, voter: ReplicaId) {
        if is_disabled(Safeguard::VotersHeard) {
            return;
        }
        let mut contacts = self.contacts.lock();
        if contacts.voters.len() < VOTERS_MAX || contacts.voters.contains_key(&voter) {
            contacts.voters.insert(voter, now());
        }
    }

    /// Waits for a leader that was not heard of before. For one waiter.
    pub(crate) async fn new_leader(&self) {
        self.new_leader.notified().await;
    }

    /// The quorum now. It is lost after `limit` without a majority.
    pub(crate) fn evaluate(&self, role: &QuorumRole, limit: Duration) -> Quorum {
        let at = now();
        let mut contacts = self.contacts.lock();
        let voters = &role.voters;
        contacts.voters.retain(|id, _| voters.iter().any(|half| half.contains(id)));
        let alone = !voters.is_empty() && voters.iter().all(|half| half.iter().eq([&role.own]));
        if role.leads {
            contacts.leader_at = contacts.leader_at.max(if alone { Some(at) } else { role.acked });
        }
        let votes = if role.leads { None } else { majority(&contacts.voters, role, at) };
        let newest = contacts.leader_at.max(votes);
        let age = |contact: Instant| at.saturating_duration_since(contact);
        let waited = age(newest.map_or(contacts.began, |newest| newest.max(contacts.began)));
        let state = match newest {
            // A learner has no quorum to lose.
            _ if waited >= limit && voters.iter().any(|half| half.contains(&role.own)) => {
                QuorumState::Lost
            }
            Some(newest) if age(newest) < limit => QuorumState::Held,
            _ => QuorumState::Starting,
        };
        Quorum { state, age: newest.map(age), led_age: contacts.leader_at.map(age), limit }
    }
}

/// `majority_time` of the contacts in elections, counting this replica as present at `at`.
fn majority(
    contacts: &BTreeMap<ReplicaId, Instant>,
    role: &QuorumRole,
    at: Instant,
) -> Option<Instant> {
    let seen = |id: &ReplicaId| if *id == role.own { Some(at) } else { contacts.get(id).copied() };
    majority_time(&role.voters, seen)
}

/// Whether a majority of each voter set agrees. False without voters.
pub(crate) fn is_majority(
    halves: &[BTreeSet<ReplicaId>],
    agrees: impl Fn(&ReplicaId) -> bool,
) -> bool {
    let count = |half: &BTreeSet<ReplicaId>| half.iter().filter(|id| agrees(id)).count();
    !halves.is_empty() && halves.iter().all(|half| count(half) > half.len() / 2)
}

/// The latest time that a majority of each voter set has reached, given each voter's time.
pub(crate) fn majority_time<T: Ord + Copy>(
    halves: &[BTreeSet<ReplicaId>],
    time_of: impl Fn(&ReplicaId) -> Option<T>,
) -> Option<T> {
    let of_half = |half: &BTreeSet<ReplicaId>| {
        let mut times: Vec<Option<T>> = half.iter().map(&time_of).collect();
        times.sort_unstable_by(|a, b| b.cmp(a));
        times.get(half.len() / 2).copied().flatten()
    };
    halves.iter().map(of_half).min().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_millis(2_000);

    fn role(voters: &[&[u64]]) -> QuorumRole {
        let half = |ids: &&[u64]| ids.iter().map(|id| ReplicaId(*id)).collect();
        QuorumRole {
            own: ReplicaId(1),
            voters: voters.iter().map(half).collect(),
            leads: false,
            acked: None,
        }
    }

    #[test]
    fn a_majority_is_more_than_half_of_each_voter_set() {
        let with_1_and_2 = |voters: &[&[u64]]| is_majority(&role(voters).voters, |id| id.0 <= 2);
        assert!(with_1_and_2(&[&[1]]) && with_1_and_2(&[&[1, 2, 3], &[1, 2, 4]]));
        assert!(!with_1_and_2(&[&[1, 2, 3, 4]]) && !with_1_and_2(&[&[1, 2, 3], &[1, 3, 4]]));
        assert!(!with_1_and_2(&[]) && !with_1_and_2(&[&[]]));
    }

    async fn pass(ms: u64) {
        tokio::time::advance(Duration::from_millis(ms)).await;
    }

    #[tokio::test(start_paused = true)]
    async fn one_that_heard_of_nobody_yet_has_patience_from_where_it_may_vote() {
        let tracker = QuorumTracker::default();
        let three = role(&[&[1, 2, 3]]);
        tracker.start_at(now() + Duration::from_millis(1_500));
        pass(3_499).await;
        assert_eq!(tracker.evaluate(&three, LIMIT).state, QuorumState::Starting);
        assert!(!tracker.evaluate(&three, LIMIT).is_led());
        pass(1).await;
        let lost = tracker.evaluate(&three, LIMIT);
        assert_eq!((lost.state, lost.age), (QuorumState::Lost, None));
        // Before the group has members, and as a learner, there is nothing to lose.
        assert_eq!(tracker.evaluate(&role(&[]), LIMIT).state, QuorumState::Starting);
        assert_eq!(tracker.evaluate(&role(&[&[2, 3, 4]]), LIMIT).state, QuorumState::Starting);
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_counts_from_the_last_append_that_a_majority_acknowledged() {
        let tracker = QuorumTracker::default();
        let three = role(&[&[1, 2, 3]]);
        tracker.on_leader_contact(5, None);
        let elected = QuorumRole { leads: true, ..three.clone() };
        assert_eq!(tracker.evaluate(&elected, LIMIT).state, QuorumState::Held, "elected just now");
        pass(100).await;
        let acked = QuorumRole { acked: Some(now()), ..elected };
        // Voters who ask for votes do not acknowledge it.
        for _ in 0..199 {
            pass(10).await;
            tracker.on_voter_contact(ReplicaId(2));
            tracker.on_voter_contact(ReplicaId(3));
            let quorum = tracker.evaluate(&acked, LIMIT);
            assert!(quorum.state == QuorumState::Held && quorum.is_led(), "{quorum:?}");
        }
        assert_eq!(tracker.evaluate(&acked, LIMIT).recheck_after(), Duration::from_millis(10));
        pass(10).await;
        let quorum = tracker.evaluate(&acked, LIMIT);
        assert!(quorum.state == QuorumState::Lost && !quorum.is_led(), "{quorum:?}");
        assert_eq!((quorum.age, quorum.led_age), (Some(LIMIT), Some(LIMIT)));
        assert_eq!(quorum.recheck_after(), POLL_INTERVAL);
        let acked = QuorumRole { acked: Some(now()), ..acked };
        assert_eq!(tracker.evaluate(&acked, LIMIT).state, QuorumState::Held, "it is back");
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_of_a_leader_without_a_majority_has_none_either() {
        let tracker = QuorumTracker::default();
        let five = role(&[&[1, 2, 3, 4, 5]]);
        tracker.on_leader_contact(5, Some(Duration::from_millis(100)));
        for ago in (0..2_000).step_by(100) {
            tracker.on_leader_contact(5, Some(Duration::from_millis(ago)));
            assert!(tracker.evaluate(&five, LIMIT).is_led());
            pass(100).await;
        }
        tracker.on_leader_contact(5, Some(LIMIT));
        assert_eq!(tracker.evaluate(&five, LIMIT).state, QuorumState::Lost);
        tracker.on_leader_contact(5, None);
        assert_eq!(tracker.evaluate(&five, LIMIT).state, QuorumState::Lost, "it does not know");
        tracker.on_leader_contact(6, None);
        assert!(tracker.evaluate(&five, LIMIT).is_led(), "a majority elected another");
    }

    #[tokio::test(start_paused = true)]
    async fn voters_that_are_heard_of_keep_a_quorum_without_a_leader() {
        let tracker = QuorumTracker::default();
        let three = role(&[&[1, 2, 3]]);
        tracker.on_leader_contact(5, Some(Duration::ZERO));
        for _ in 0..4 {
            pass(1_000).await;
            tracker.on_voter_contact(ReplicaId(2));
        }
        let quorum = tracker.evaluate(&three, LIMIT);
        assert!(quorum.state == QuorumState::Held && !quorum.is_led(), "{quorum:?}");
        assert_eq!(quorum.led_age, Some(Duration::from_millis(4_000)));
        // Of five it would be two, and of a change from {1,2,3} to {1,4,5} a majority of one half.
        assert_eq!(tracker.evaluate(&role(&[&[1, 2, 3, 4, 5]]), LIMIT).state, QuorumState::Lost);
        tracker.on_voter_contact(ReplicaId(2));
        let joint = role(&[&[1, 2, 3], &[1, 4, 5]]);
        assert_eq!(tracker.evaluate(&joint, LIMIT).state, QuorumState::Lost);
        tracker.on_voter_contact(ReplicaId(2));
        tracker.on_voter_contact(ReplicaId(5));
        assert_eq!(tracker.evaluate(&joint, LIMIT).state, QuorumState::Held);
    }

    #[tokio::test(start_paused = true)]
    async fn one_alone_is_its_own_majority_and_strangers_take_no_room() {
        let tracker = QuorumTracker::default();
        let alone = QuorumRole { leads: true, ..role(&[&[1]]) };
        pass(60_000).await;
        let quorum = tracker.evaluate(&alone, LIMIT);
        assert!(quorum.is_led() && quorum.state == QuorumState::Held, "{quorum:?}");
        (10..10_000).for_each(|id| tracker.on_voter_contact(ReplicaId(id)));
        assert_eq!(tracker.contacts.lock().voters.len(), VOTERS_MAX);
        tracker.evaluate(&alone, LIMIT);
        assert!(tracker.contacts.lock().voters.is_empty());
    }
}
