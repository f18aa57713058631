//! Safeguards that a test can take out, to show that what they prevent happens without them.
//! Only the feature `testing` has the switch, and only a call of `take_out` moves it.

/// What a test can take out.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Safeguard {
    /// A restarted replica keeps still for one election time-out.
    RestartGuard,
    /// Peers are asked for their pre-vote; openraft's default grants it unasked.
    PreVote,
    /// A leader whose majority is silent renews the promise of no follower, not even of one that answers.
    CheckQuorum,
    /// A leader that hears nobody stops renewing promises after two heartbeats, not after an election time-out.
    DeafSoon,
    /// A follower whose log is full of what is not committed takes the entry that commits it.
    UncommittedLog,
    /// A snapshot ends fill tokens when it is installed, not when it has arrived: it may be a deposed leader's.
    TakeOverLast,
    /// A replica whose snapshot is damaged is reported as lost, as one whose log is.
    DamagedSnapshot,
    /// A replica whose clock is wrong tells no age by a rate that it measured before.
    CurrentRate,
    /// The request to take over leadership is sent; openraft's default is an error.
    TransferLeader,
    /// An append waits a bounded time for its answer.
    AppendTimeout,
    /// Every responder of an applied entry is answered.
    ApplyAnswer,
    /// A deadline that passes after the proposal is told as `Unknown`.
    UnknownAfterPropose,
    /// Frames for another replica id are refused.
    TargetReplica,
    /// A replica whose log is shorter than what it acknowledged is lost.
    ShortenedLog,
    /// An echo counts in the life of the follower that it is of.
    EchoOfThisLife,
    /// The log is cut, durably, before a snapshot that contradicts it is published.
    TruncateFirst,
    /// That, and a log that contradicts the snapshot beside it is dropped at the start.
    FollowSnapshot,
    /// Remembered replies age by what cannot leap, and a retry is looked up before any is dropped.
    RetryBeforeExpiry,
    /// A node reports the replica ids that ran on it and whose logs are gone, not all that the table
    /// places on it.
    LostReplicaIds,
    /// Log time is what a majority of clocks says, not what the leader's does.
    MajorityClock,
    /// Whoever takes part in an election counts as heard: a missing leader is no lost quorum.
    VotersHeard,
    /// A leader asks a majority whether it still is one before it answers a read.
    ReadsConfirmed,
    /// A leader that hands over has no lease any more.
    LeaseEnds,
    /// An entry is applied at the time that it says, not at what the replica's own clock shows.
    LoggedTime,
    /// A snapshot holds the replies that are remembered.
    SnapshotReplies,
    /// A group serves the slots alone that it owns.
    OwnedSlots,
    /// The lease is looked at after the read; that the replica took itself for the leader before is not enough.
    LeaseAfterRead,
    /// A voter confirms a leader by the vote in its log, not by what a watch has published of it.
    ConfirmedByVote,
    /// Reads change the order of eviction through the log, not at the leader alone.
    LoggedTouches,
    /// A change of members asks for a majority of all new voters.
    NewMajority,
    /// An append is acknowledged after its flush.
    FlushFirst,
}

/// Always false without the feature `testing`.
#[cfg(not(any(test, feature = "testing")))]
pub const fn taken_out(_: Safeguard) -> bool {
    false
}

/// Whether an append stream to this node fails before it took a request. Always false without the feature `testing`.
#[cfg(not(any(test, feature = "testing")))]
pub const fn fails_early(_: crate::types::ids::NodeId) -> bool {
    false
}

#[cfg(any(test, feature = "testing"))]
pub use switched::{
    EARLY_FAILURES_MAX, FailsEarly, TakenOut, early_failures, fail_early, fails_early, take_out,
    taken_out,
};

#[cfg(any(test, feature = "testing"))]
mod switched {
    use std::cell::Cell;

    use super::Safeguard;
    use crate::types::ids::NodeId;

    /// Early failures after which a stream behaves again: a spin of this length is proof enough.
    pub const EARLY_FAILURES_MAX: u64 = 20_000;

    thread_local! {
        // A simulation runs in one thread.
        /// A bit for each that is out.
        static OUT: Cell<u64> = const { Cell::new(0) };
        static FAILS_EARLY: Cell<Option<NodeId>> = const { Cell::new(None) };
        static EARLY_FAILURES: Cell<u64> = const { Cell::new(0) };
    }

    /// Streams to `node` behave again when dropped.
    #[derive(Debug)]
    pub struct FailsEarly;

    impl Drop for FailsEarly {
        fn drop(&mut self) {
            FAILS_EARLY.set(None);
        }
    }

    /// Lets append streams to `node` fail before they took a request.
    pub fn fail_early(node: NodeId) -> FailsEarly {
        FAILS_EARLY.set(Some(node));
        EARLY_FAILURES.set(0);
        FailsEarly
    }

    /// Early failures since [`fail_early`].
    pub fn early_failures() -> u64 {
        EARLY_FAILURES.get()
    }

    /// Whether an append stream to this node fails before it took a request.
    pub fn fails_early(node: NodeId) -> bool {
        let failures = EARLY_FAILURES.get();
        if FAILS_EARLY.get() != Some(node) || failures >= EARLY_FAILURES_MAX {
            return false;
        }
        EARLY_FAILURES.set(failures + 1);
        true
    }

    const fn bit(which: Safeguard) -> u64 {
        1 << which as u64
    }

    /// Puts the safeguard back when dropped.
    #[derive(Debug)]
    pub struct TakenOut(Safeguard);

    impl Drop for TakenOut {
        fn drop(&mut self) {
            OUT.set(OUT.get() & !bit(self.0));
        }
    }

    /// Takes one safeguard out on this thread, until what it gives is dropped.
    pub fn take_out(which: Safeguard) -> TakenOut {
        OUT.set(OUT.get() | bit(which));
        TakenOut(which)
    }

    /// Whether a test has taken it out on this thread.
    pub fn taken_out(which: Safeguard) -> bool {
        OUT.get() & bit(which) != 0
    }
}
