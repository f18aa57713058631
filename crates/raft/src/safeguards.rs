//! The safeguards of this crate that a test can disable. See [`raftcache_core::testing::mutant`].

raftcache_core::safeguards! {
    pub trait RaftSafeguards;

    /// A restarted replica stays silent for one election time-out.
    RestartGuard,
    /// Peers are asked for their pre-vote; openraft's default grants it unasked.
    PreVote,
    /// A leader whose majority is silent renews the promise of no follower, not even of one that answers.
    CheckQuorum,
    /// A replica whose disk holds up a vote stops naming the old leader, and releases its callers.
    StalledVote,
    /// A vote is given only once it is written, however long that takes.
    VoteWrittenFirst,
    /// A leader that hears from no follower stops renewing promises after two heartbeats, not after an election
    /// time-out.
    DeafSoon,
    /// A follower whose log is full of uncommitted entries accepts the entry that commits them.
    UncommittedLog,
    /// A snapshot invalidates fill tokens when it is installed, not when it arrives: it may come from a deposed leader.
    TakeOverLast,
    /// A replica whose snapshot is damaged is reported as lost, as one whose log is.
    DamagedSnapshot,
    /// A replica whose clock is wrong does not compute an age from a rate that it measured earlier.
    CurrentRate,
    /// The request to take over leadership is sent; openraft's default is an error.
    TransferLeader,
    /// An append waits a bounded time for its answer.
    AppendTimeout,
    /// Every responder of an applied entry is answered.
    ApplyAnswer,
    /// A script or a batch that logs nothing is answered only after a majority has confirmed its leader.
    OverlayReadsConfirmed,
    /// A deadline that passes after the proposal is reported as `Unknown`.
    UnknownAfterPropose,
    /// Frames for another replica id are refused.
    TargetReplica,
    /// A replica whose log is shorter than what it acknowledged is lost.
    ShortenedLog,
    /// An echo counts only for the incarnation of the follower that caused it.
    EchoOfThisLife,
    /// The log is truncated, durably, before a snapshot that contradicts it is published.
    TruncateFirst,
    /// `TruncateFirst`, and a log that contradicts its snapshot is dropped at start-up.
    FollowSnapshot,
    /// A snapshot copy sends an unanswered frame again, and does not start over.
    ResumeCopy,
    /// An append whose commit index is of a later term than its vote is refused.
    CommitTerm,
    /// Log time is what a majority of clocks says, not what the leader's does.
    MajorityClock,
    /// A replica that takes part in an election counts as reachable: a missing leader is not a lost quorum.
    VotersHeard,
    /// A leader confirms its leadership with a majority before it answers a read.
    ReadsConfirmed,
    /// A leader gives up its lease when it transfers leadership.
    LeaseEnds,
    /// An acknowledgement prolongs a lease only by the promise that it carries.
    LeaseByPromise,
    /// The candidate of an early election waits until its own promise has ended.
    CandidateKeepsPromise,
    /// A voter in an early election waits until its promise has ended.
    VoterKeepsPromise,
    /// A replica that has joined an early election promises the old leader nothing more.
    PromisesStop,
    /// The vote requests of an early election differ from those of a leadership transfer.
    EarlyVotesMarked,
    /// An early election needs the suspicion of a majority.
    MajoritySuspects,
    /// An entry is applied at its logged time, not at the replica's local time.
    LoggedTime,
    /// The lease is checked after the read; having been the leader before the read is not enough.
    LeaseAfterRead,
    /// A voter confirms a leader by the vote in its log, not by what a watch has published of it.
    ConfirmedByVote,
    /// A replica whose log is shortened gives a forwarded read no confirmation.
    CarriedWholeLog,
    /// A carried confirmation counts only if it names the leader's own vote.
    CarriedSameVote,
    /// A carried confirmation counts only while the leader's log holds that vote.
    CarriedOwnVote,
    /// A carried confirmation counts only once the leader has applied an entry of its term.
    CarriedOwnTerm,
    /// A carried confirmation counts only if its replica and the leader are a majority of the voters.
    CarriedMajority,
    /// In a joint membership, a carried confirmation needs its replica and the leader to be a majority of both voter sets.
    CarriedBothSets,
    /// A carried confirmation counts only once the leader has applied the commit index that it announced.
    CarriedAnnouncedCommit,
    /// Reads change the eviction order through the log, not only at the leader.
    LoggedTouches,
    /// A change of members asks for a majority of all new voters.
    NewMajority,
    /// An append is acknowledged after its flush.
    FlushFirst,
    /// Scripts run when all earlier entries are applied.
    ScriptsWait,
    /// A leader puts back the pops that their node does not confirm.
    UnconfirmedPopsReturn,
    /// A shard with a prepared batch grants no hold before that batch is overdue.
    NoHoldWhilePrepared,
    /// An overlay on a local replica waits until that has applied the held index.
    LocalReplicaApplied,
    /// Requests that waited for a batch go before the next hold.
    WaitersFirst,
    /// A silent participant never counts as a "no".
    NoAbortOnTimeout,
    /// A shard votes for no other generation.
    OwnGeneration,
    /// A barrier serves only the reads that were queued before it began.
    BarrierServesEarlierReads,
    /// No newer entry starts while a script or a hold waits for those in flight.
    WaitingScriptStopsEntries,
    /// A group waits a bounded time for the entries of other groups.
    BeatWaitEnds,
    /// A group does not wait for one whose rounds are much longer.
    SlowGroupLeavesBeat,
    /// Only a leader answers a `WATCH` without a barrier.
    WatchAtLeader,
    /// A leader answers a `WATCH` without a barrier only once it has applied an entry of its term.
    WatchOwnTerm,
}
