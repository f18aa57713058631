//! Known bugs that can be put back, and whether the product is rid of them: the table of
//! docs/internals/testing.md.
//!
//! A bug whose fix is not in the tree yet has `fixed: false`. Its test then finds it in the product as
//! it is, and `seeds` leaves out the faults and checks that would find it as well. With the fix comes
//! `fixed: true`: the test takes the safeguard out, and `seeds` must find nothing.

use std::sync::Mutex;

use raftcache_core::testing::mutant::Safeguard;
use raftcache_raft::safeguards::RaftSafeguards as _;

use crate::plan::Plan;
use crate::run::run;
use crate::run_all;

/// A known bug that is put back, to see that the checker sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bug {
    None,
    /// The log is never flushed: what is written reaches the disk a second later.
    SkipFsync,
    /// An append is acknowledged while its flush is under way.
    AckBeforeFlush,
    /// The lease is not looked at after the read.
    LeaseAfterRead,
    /// A leader keeps its lease when it hands over.
    LeaseAtHandOver,
    /// The clock of a leader is far slower than the lease allows for.
    BeyondMargin,
    /// A voter confirms a leader by what a watch has published, not by the vote in its log.
    ConfirmedByWatch,
    /// A lease outlasts the promises that the voters reported.
    LeaseByPromise,
    /// A replica goes on promising after it has joined an early election.
    PromisesStop,
    /// The candidate of an early election does not wait for the end of its promise.
    CandidateKeepsPromise,
    /// A voter in an early election does not wait for the end of its promise.
    VoterKeepsPromise,
    /// Voters take an early election for a transfer, which ends their promises.
    EarlyVotesMarked,
    /// A forwarded read is confirmed by a vote for the leader's successor.
    CarriedSameVote,
    /// A node that lost its logs starts again under its old replica ids.
    BlankRestart,
    /// Reads skip the barrier.
    StaleReads,
    /// A client uses a request id for two operations.
    ReusedRequestId,
    /// A client says of a write whose outcome is unknown that it was rejected.
    UnknownAsRejected,
    /// A leader sends a follower the clock of an earlier life back: a bounded read claims an age
    /// that is too low.
    EchoLife,
    /// Sessions that nobody used for long are dropped before the retry is looked up that comes in the
    /// same entry: it is applied twice.
    RetryBeforeExpiry,
    /// A node whose logs are gone reports replicas lost that never ran on it.
    LostReplicaIds,
    /// A replica whose log is shorter than what it acknowledged goes on as if nothing were.
    ShortLog,
    /// The leader's wall clock decides what log time is.
    MajorityClock,
    /// A replica applies an entry at the time that its own clock shows.
    LoggedTime,
    /// A snapshot leaves the remembered replies out.
    SnapshotReplies,
    /// A shard goes on serving slots that it gives away.
    OwnedSlots,
}

/// A row of the table.
#[derive(Debug)]
pub struct Mutant {
    pub bug: Bug,
    /// What is taken out of the product; nothing where the bug is in the simulated world or client.
    pub safeguards: &'static [Safeguard],
    /// The product has the safeguard.
    pub fixed: bool,
    /// Seeds within which some violation must hold one of `wanted`.
    pub seeds: u64,
    pub wanted: &'static [&'static str],
}

const fn of_the_world(bug: Bug, seeds: u64) -> Mutant {
    Mutant { bug, safeguards: &[], fixed: true, seeds, wanted: &["not linearizable"] }
}

pub const MUTANTS: [Mutant; 24] = [
    Mutant {
        safeguards: &[Safeguard::FlushFirst],
        wanted: &["not linearizable", "INV-6: counter"],
        ..of_the_world(Bug::AckBeforeFlush, 40)
    },
    Mutant { safeguards: &[Safeguard::LeaseAfterRead], ..of_the_world(Bug::LeaseAfterRead, 20) },
    Mutant { safeguards: &[Safeguard::LeaseEnds], ..of_the_world(Bug::LeaseAtHandOver, 20) },
    Mutant { safeguards: &[Safeguard::ConfirmedByVote], ..of_the_world(Bug::ConfirmedByWatch, 20) },
    Mutant { safeguards: &[Safeguard::LeaseByPromise], ..of_the_world(Bug::LeaseByPromise, 100) },
    Mutant { safeguards: &[Safeguard::PromisesStop], ..of_the_world(Bug::PromisesStop, 100) },
    Mutant {
        safeguards: &[Safeguard::CandidateKeepsPromise],
        ..of_the_world(Bug::CandidateKeepsPromise, 100)
    },
    Mutant {
        safeguards: &[Safeguard::VoterKeepsPromise],
        ..of_the_world(Bug::VoterKeepsPromise, 100)
    },
    Mutant {
        safeguards: &[Safeguard::EarlyVotesMarked],
        ..of_the_world(Bug::EarlyVotesMarked, 100)
    },
    Mutant { safeguards: &[Safeguard::CarriedSameVote], ..of_the_world(Bug::CarriedSameVote, 100) },
    of_the_world(Bug::BeyondMargin, 20),
    Mutant {
        // A counter that misses an increment has lost a write as well.
        wanted: &["not linearizable", "INV-6: counter"],
        ..of_the_world(Bug::SkipFsync, 20)
    },
    of_the_world(Bug::BlankRestart, 20),
    of_the_world(Bug::StaleReads, 20),
    of_the_world(Bug::ReusedRequestId, 20),
    of_the_world(Bug::UnknownAsRejected, 100),
    Mutant {
        bug: Bug::EchoLife,
        safeguards: &[Safeguard::EchoOfThisLife],
        fixed: true,
        seeds: 20,
        wanted: &["claims an age"],
    },
    Mutant {
        bug: Bug::RetryBeforeExpiry,
        // Only the leap of a clock lets the second one matter.
        safeguards: &[Safeguard::RetryBeforeExpiry, Safeguard::MajorityClock],
        fixed: true,
        seeds: 20,
        wanted: &["INV-6"],
    },
    Mutant {
        bug: Bug::LostReplicaIds,
        safeguards: &[Safeguard::LostReplicaIds],
        fixed: true,
        seeds: 10,
        wanted: &["a replica that never ran"],
    },
    Mutant {
        bug: Bug::ShortLog,
        safeguards: &[Safeguard::ShortenedLog],
        fixed: true,
        seeds: 20,
        wanted: &["liveness", "panic", "not linearizable", "INV-"],
    },
    Mutant {
        bug: Bug::MajorityClock,
        safeguards: &[Safeguard::MajorityClock],
        fixed: true,
        seeds: 20,
        wanted: &["ended too early", "before its time was over"],
    },
    Mutant {
        bug: Bug::LoggedTime,
        safeguards: &[Safeguard::LoggedTime],
        fixed: true,
        seeds: 20,
        wanted: &["INV-3"],
    },
    Mutant {
        bug: Bug::SnapshotReplies,
        safeguards: &[Safeguard::SnapshotReplies],
        fixed: true,
        seeds: 20,
        wanted: &["INV-3", "INV-6"],
    },
    Mutant {
        bug: Bug::OwnedSlots,
        safeguards: &[Safeguard::OwnedSlots],
        fixed: true,
        seeds: 40,
        wanted: &["not linearizable", "INV-6"],
    },
];

impl Bug {
    pub fn mutant(self) -> Option<&'static Mutant> {
        MUTANTS.iter().find(|mutant| mutant.bug == self)
    }

    /// Whether a run with `self` put back looks for `other`: brings its faults and judges what they
    /// do.
    pub fn looks_for(self, other: Bug) -> bool {
        self == other || self == Bug::None && other.mutant().is_some_and(|mutant| mutant.fixed)
    }

    /// What a run takes out of the product.
    pub fn takes_out(self) -> &'static [Safeguard] {
        let mutant = self.mutant().filter(|mutant| mutant.fixed);
        mutant.map_or(&[], |mutant| mutant.safeguards)
    }

    /// Whether the cluster is to be whole again at the end; else what was seen before is enough.
    pub fn is_healed(self) -> bool {
        matches!(self, Bug::None | Bug::ShortLog | Bug::SnapshotReplies)
    }

    /// Faults of a run.
    pub fn faults(self) -> u32 {
        match self {
            Bug::LostReplicaIds => 1,
            Bug::EchoLife | Bug::RetryBeforeExpiry | Bug::MajorityClock | Bug::ShortLog => 3,
            Bug::LoggedTime => 3,
            _ => 5,
        }
    }
}

/// With `bug` in the product, the world or the client, some seed of the first few must fail. A bug that
/// the product has still is not put back: it is there.
fn finds(bug: Bug) {
    let mutant = bug.mutant().expect("each has its row");
    #[expect(clippy::disallowed_methods, reason = "what is measured is the machine's own time")]
    let start = std::time::Instant::now();
    let seen = Mutex::new(None);
    run_all(1, mutant.seeds, |seed| {
        let outcome = run(Plan::new(seed, bug), false);
        let wanted = |text: &&String| mutant.wanted.iter().any(|part| text.contains(part));
        let found = outcome.violations.iter().find(wanted).cloned();
        let mut seen = seen.lock().unwrap();
        // The lowest seed, whichever thread is faster.
        *seen = seen.take().into_iter().chain(found.map(|text| (seed, text))).min();
        seen.is_none()
    });
    let seen = seen.into_inner().unwrap();
    let (seed, text) = seen.unwrap_or_else(|| {
        panic!("{bug:?} stays unseen for {} seeds", mutant.seeds);
    });
    let seconds = start.elapsed().as_secs_f64();
    println!("{bug:?} is seen with seed {seed} after {seconds:.1} s: {text}");
    println!(
        "replay: BUG={bug:?} SEED={seed} cargo test --workspace --test simulation replay -- --nocapture"
    );
}

#[test]
fn finds_a_skipped_fsync() {
    finds(Bug::SkipFsync);
}

#[test]
fn finds_an_acknowledgement_before_the_flush() {
    finds(Bug::AckBeforeFlush);
}

#[test]
fn finds_a_lease_that_is_not_checked_after_the_read() {
    finds(Bug::LeaseAfterRead);
}

#[test]
fn finds_a_lease_that_outlives_a_hand_over() {
    finds(Bug::LeaseAtHandOver);
}

#[test]
fn finds_a_clock_beyond_the_margin() {
    finds(Bug::BeyondMargin);
}

#[test]
fn finds_a_confirmation_from_a_watch() {
    finds(Bug::ConfirmedByWatch);
}

#[test]
fn finds_a_lease_beyond_its_promises() {
    finds(Bug::LeaseByPromise);
}

#[test]
fn finds_a_promise_during_an_early_election() {
    finds(Bug::PromisesStop);
}

#[test]
fn finds_a_candidate_that_breaks_its_promise() {
    finds(Bug::CandidateKeepsPromise);
}

#[test]
fn finds_a_voter_that_breaks_its_promise() {
    finds(Bug::VoterKeepsPromise);
}

#[test]
fn finds_an_unmarked_early_vote() {
    finds(Bug::EarlyVotesMarked);
}

#[test]
fn finds_a_carried_vote_for_another_leader() {
    finds(Bug::CarriedSameVote);
}

#[test]
fn finds_a_blank_restart() {
    finds(Bug::BlankRestart);
}

#[test]
fn finds_reads_without_a_barrier() {
    finds(Bug::StaleReads);
}

#[test]
fn finds_a_reused_request_id() {
    finds(Bug::ReusedRequestId);
}

#[test]
fn finds_a_write_that_was_called_rejected() {
    finds(Bug::UnknownAsRejected);
}

#[test]
fn finds_a_clock_of_an_earlier_life() {
    finds(Bug::EchoLife);
}

#[test]
fn finds_a_retry_that_comes_after_its_session() {
    finds(Bug::RetryBeforeExpiry);
}

#[test]
fn finds_a_lost_replica_that_never_ran() {
    finds(Bug::LostReplicaIds);
}

#[test]
fn finds_a_log_that_is_too_short() {
    finds(Bug::ShortLog);
}

#[test]
fn finds_a_leader_whose_clock_is_wrong() {
    finds(Bug::MajorityClock);
}

#[test]
fn finds_a_replica_that_goes_by_its_own_clock() {
    finds(Bug::LoggedTime);
}

#[test]
fn finds_a_snapshot_without_replies() {
    finds(Bug::SnapshotReplies);
}

#[test]
fn finds_a_shard_that_keeps_what_it_gave() {
    finds(Bug::OwnedSlots);
}

#[test]
fn each_mutant_is_documented() {
    let text = raftcache_tidy::pages::read("docs/internals/testing.md");
    for mutant in &MUTANTS {
        let row = format!("| `{:?}` |", mutant.bug);
        assert_eq!(text.matches(&row).count(), 1, "rows {row} of docs/internals/testing.md");
    }
}
