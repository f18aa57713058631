//! Safeguards that a test can disable, to show that the failure they prevent then happens. The switch exists only with
//! the feature `testing`, and only `disable` sets it.

/// A safeguard that a test can disable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Safeguard {
    /// A restarted replica stays silent for one election time-out.
    RestartGuard,
    /// Peers are asked for their pre-vote; openraft's default grants it unasked.
    PreVote,
    /// A leader whose majority is silent renews the promise of no follower, not even of one that answers.
    CheckQuorum,
    /// A node that lags far behind a majority hands its leaderships over.
    SlowNodeYields,
    /// The Sentinels name a master without waiting until it is a preferred leader.
    MasterNamedAtOnce,
    /// While its preferred leader is away, a shard is led by the master.
    MasterLeads,
    /// A leader at the node of most operations does not go back to a preferred replica that returns.
    LeaderStaysWithClients,
    /// A leader that an operator chose goes back to its node, wherever the clients are.
    ChosenLeaderReturns,
    /// A leader that has moved for its clients does not move again soon.
    LeaderCooldown,
    /// A node is slow only in comparison with its peers.
    SlowByComparison,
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
    /// Remembered replies age by a clock that cannot jump, and a retry is looked up before any reply is dropped.
    RetryBeforeExpiry,
    /// A node reports the replica ids that ran on it and whose logs are gone, not all that the table
    /// places on it.
    LostReplicaIds,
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
    /// A snapshot holds the replies that are remembered.
    SnapshotReplies,
    /// With `wait`, a shard that restarts after the loss of its majority is closed.
    LostShardCloses,
    /// A closed shard gives no quota away.
    ClosedShardKeepsQuota,
    /// A recovery drops the keys that an earlier one has left in the closed shard.
    RecoveryBeginsEmpty,
    /// The routing table names the replicas of an open shard's lost generation.
    LostGenerationNamed,
    /// A group serves only the slots that it owns.
    OwnedSlots,
    /// A follower cluster serves no slot that it has copied in part, and drops old keys to fit a new copy.
    WholeSlots,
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
    /// A shard may exceed its part of the entries and its shard memory with keys that a move left there.
    MovedKeysKept,
    /// An eviction passes over the kept keys that an earlier policy has queued.
    KeptKeysStay,
    /// An integer outlives the other cache entries.
    NumbersWait,
    /// Beside a prepared batch, the eviction by deadline takes no kept key.
    KeptKeysStayBesideBatches,
    /// A volatile policy finds the keys with a deadline that `volatile-cache-lru` has set apart.
    FormerlyKeptKeysGo,
    /// A short conditional write stores a kept string.
    ConditionalWritesKept,
    /// A short plain write leaves a key kept.
    RenewalsKept,
    /// A string that was incremented or edited is kept.
    EditsKept,
    /// A string has the flag that its write or its source states.
    KeptByMark,
    /// A write that does not fit beside the kept keys is refused.
    KeptKeysBounded,
    /// Only the kept keys of an incoming migration count against a write.
    StagedCacheEntriesFree,
    /// No claim takes the quota that another shard's kept keys need.
    KeptQuotaStays,
    /// An append is acknowledged after its flush.
    FlushFirst,
    /// The results of scripts are applied only in the entry that follows the state which they ran on.
    ScriptIndex,
    /// The results of an entry's scripts are applied only if all their request ids are new.
    ScriptIdsNew,
    /// Nothing is evicted before the last script of an entry, or the end of a call.
    EvictAfterScripts,
    /// Scripts run when all earlier entries are applied.
    ScriptsWait,
    /// The reply of a script that wrote nothing is logged and remembered too.
    ScriptReplyLogged,
    /// The pop of a client that has left is not retried, and its elements are put back.
    AbandonedPops,
    /// A leader puts back the pops that their node does not confirm.
    UnconfirmedPopsReturn,
    /// Unconfirmed pops migrate with their slots.
    UnconfirmedPopsMove,
    /// A confirmation is sent again until the owner of its slot has applied it.
    ConfirmationRetries,
    /// A node confirms a pop only after it has written the reply to the socket.
    ConfirmAfterWrite,
    /// A node tells a peer of a delivered pop, ahead of the log.
    PopNotices,
    /// A leader asks the nodes about a pop before it puts it back.
    PopInquiries,
    /// A node renews the pops whose replies wait for the socket.
    PopRenewals,
    /// A node writes no reply whose pops a leader may have put back.
    PopLeases,
    /// A confirmation waits for the shard's next entry.
    ConfirmationsRide,
    /// A connection with many unwritten pops starts no further one.
    UnwrittenPopsBound,
    /// The reply of an unconfirmed pop never yields to new pops.
    HeldPopReplies,
    /// A read of a hot key never joins one that has begun.
    RoundCloses,
    /// Reads that one frame leaves unanswered continue in their order.
    ReadsInOrder,
    /// The reads of one command start over if they take several rounds.
    CommandReadsAtOnce,
    /// By default, a pipeline of plain commands keeps its order over shards.
    OrderedPipelines,
    /// The commands of a pipeline that need no unavailable shard are sent again without the others.
    OutageFailsOwnCommands,
    /// `KEYS` and `DBSIZE` check that no shard has changed while they read.
    ListingsAtOnce,
    /// `KEYS` and `DBSIZE` lock their slots if they follow a write of their batch.
    ListingAfterWriteLocks,
    /// A repeated check of a read over shards first expires the hash fields that have come due.
    DueFieldsProbed,
    /// A transaction runs as a read only if it watches no key.
    ReadTransactionsUnwatched,
    /// A transaction that runs as a read shows one point in time, whatever `resp.cross_shard` says.
    ReadTransactionsAtOnce,
    /// A transaction that runs as a read is linearizable, whatever its connection allows for other reads.
    ReadTransactionsAtLeader,
    /// The refusal of one read fails its whole transaction.
    ReadTransactionsFailWhole,
    /// A follower returns its copy of a hot key only if the leader has the same version.
    CopyVersion,
    /// A shard with a prepared batch grants no hold before that batch is overdue.
    NoHoldWhilePrepared,
    /// The prepared batches of a shard lock different slots.
    DisjointLocks,
    /// A `Prepare` counts only if it names all other prepared batches of its shard.
    PrepareNamesOthers,
    /// A commit replaces none of the commits that its `Prepare` names.
    NamedCommitsStay,
    /// A commit replaces none of the commits that followed its `Prepare`.
    LaterCommitsStay,
    /// A retry gets its remembered reply only if no shard still has the first run prepared.
    RetryWaitsForFirstRun,
    /// A batch takes no request after its first hold was sent.
    CloseBeforeHold,
    /// An overlay on a local replica waits until that has applied the held index.
    LocalReplicaApplied,
    /// A command over all keys runs only if the held shards own all slots.
    AllSlotsHeld,
    /// A shard's log names only its own keys.
    OwnKeysOnly,
    /// `Prepare` counts only if nothing but parts followed the held index.
    HeldIndex,
    /// A batch also locks the slots that it only read.
    ReadSlotsLocked,
    /// A batch locks the anchor of each request.
    AnchorLocked,
    /// Writes of a locked slot wait.
    LockedWritesWait,
    /// Linearizable reads of a locked slot wait.
    LockedReadsWait,
    /// Keys of a locked slot are neither evicted nor reaped.
    LockedKeysStay,
    /// A migration's fence waits for the prepared batch.
    FenceWaits,
    /// Requests that waited for a batch go before the next hold.
    WaitersFirst,
    /// A batch commits only if all participants have prepared it.
    AllPrepared,
    /// A repeated `Prepare` is answered with the state of its batch.
    VoteIsState,
    /// `Finish` acts only on the batch that it names.
    FinishNamesBatch,
    /// `Finish` runs its writes at the log time and wall offset of `Prepare`.
    PreparedTime,
    /// No limit refuses a prepared write.
    FinishNeverRefuses,
    /// The replies of a batch are remembered under fresh versions, not reserved ones.
    FreshReplyVersions,
    /// A request is answered only after every participant has committed.
    AnswerAfterCommit,
    /// A silent participant never counts as a "no".
    NoAbortOnTimeout,
    /// `Inquire` goes through the log.
    InquireLogged,
    /// A shard keeps its last commit with each other shard, not only its very last one.
    LastCommits,
    /// After a lost majority, a batch commits if a survivor has committed it.
    SurvivorDecides,
    /// A batch is aborted for a lost majority only after all survivors have recorded the loss.
    LossRecorded,
    /// A shard that has recorded a loss commits only after a survivor has.
    CommitWitness,
    /// A shard votes for no other generation.
    OwnGeneration,
    /// An emptied shard is removed only when no batch is prepared with it.
    RemovalWaits,
    /// A request is never `Rejected` after its `Prepare` was sent.
    UnknownAfterPrepare,
    /// A remembered reply of a batch is returned only through a batch with its shards.
    RememberedShards,
    /// A retry that may predate a loss of its anchor is `Unknown`.
    AnchorLossUnknown,
    /// The baselines of a read over shards are fixed before it reads any.
    BaselinesFirst,
    /// A fill is checked against a version below those that a prepared batch has reserved.
    MarkExcludesReserved,
    /// Evictions and expiries count as changes after a mark.
    MarkRemovals,
    /// The items of a connection never travel in parallel, neither to one shard nor to several.
    OneSequenceInFlight,
    /// An item that must wait ends the prefix of its sequence. No later item passes it.
    PrefixEndsAtWait,
    /// The error of a stopped script goes to no other item of its sequence.
    OwnItemLimits,
    /// The reply of a sequence is remembered even if only some of its items ran, or none.
    PrefixRemembered,
    /// All attempts at a sequence have one request id.
    SequenceKeepsId,
    /// After an unknown outcome, no item of the sequence is sent again.
    UnknownCoversSequence,
    /// A pop that can be put back joins no sequence.
    PopsRunAlone,
    /// After its client has left, a pipeline ends before its first item that may pop.
    NoPopAfterLeaving,
    /// A transaction that watches keys, or changes its connection, joins no sequence.
    SessionChangesRunAlone,
    /// A barrier serves only the reads that were queued before it began.
    BarrierServesEarlierReads,
    /// No newer entry starts while a script or a hold waits for those in flight.
    WaitingScriptStopsEntries,
    /// A waiter under a caller's request id is woken only after the push is applied.
    CallerIdWakesLate,
    /// Only a leader answers a `WATCH` without a barrier.
    WatchAtLeader,
    /// A leader answers a `WATCH` without a barrier only once it has applied an entry of its term.
    WatchOwnTerm,
    /// Only the first attempt at a transaction is aborted without a log entry.
    EarlyAbortFirstAttempt,
    /// A transaction is aborted without a log entry only if a watched key has a higher version.
    EarlyAbortHigherVersion,
    /// The batches of Redis connections wait in a queue before they are read and planned.
    BatchQueue,
    /// The batches of Redis connections shrink while many of them wait.
    BatchesShrink,
    /// The origin retries the request of a Redis client that a queue has refused.
    RefusalsRetried,
    /// The deadline of a Redis client stands still while its request waits for room.
    DeadlineStandsStill,
    /// The deadline of a Redis client grows while every shard has a quorum.
    Overtime,
    /// The requests of Redis clients take none of the permits that forwarded frames need.
    SeparatePermits,
    /// The reply to a Redis client waits for the node's budget.
    RepliesWait,
    /// A connection reads on while its client reads no replies.
    InputBacklog,
    /// An error invites a retry only if no later write of its connection can take effect.
    SafeRetryCodes,
    /// After a stall of the node, a write waits until its front end has checked that the client is still connected.
    ClientCheckAfterStall,
    /// A write that has outlasted a failover is retried only if its client is still connected.
    ClientCheckAfterOutage,
    /// A write stops waiting for room if its client has left.
    ClientCheckWhileWaiting,
    /// Writes that were queued before a stall go back to their senders.
    QueuesReturnAfterStall,
}

/// Always false without the feature `testing`.
#[cfg(not(any(test, feature = "testing")))]
pub const fn is_disabled(_: Safeguard) -> bool {
    false
}

/// Whether an append stream to this node fails before it took a request. Always false without the feature `testing`.
#[cfg(not(any(test, feature = "testing")))]
pub const fn fails_early(_: crate::types::ids::NodeId) -> bool {
    false
}

#[cfg(any(test, feature = "testing"))]
pub use switched::{
    DisabledGuard, EARLY_FAILURES_MAX, FailsEarly, disable, early_failures, fail_early,
    fails_early, inherit, is_disabled,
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
        /// Whether each safeguard is disabled.
        static OUT: [Cell<bool>; 256] = const { [const { Cell::new(false) }; 256] };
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

    /// Enables the safeguard again when dropped.
    #[derive(Debug)]
    pub struct DisabledGuard(Safeguard);

    impl Drop for DisabledGuard {
        fn drop(&mut self) {
            OUT.with(|out| out[self.0 as usize].set(false));
        }
    }

    /// Disables one safeguard on this thread until the guard is dropped.
    pub fn disable(which: Safeguard) -> DisabledGuard {
        OUT.with(|out| out[which as usize].set(true));
        DisabledGuard(which)
    }

    /// Lets `work` run on another thread without the safeguards that are disabled on this one.
    pub fn inherit(work: impl FnOnce() + Send) -> impl FnOnce() + Send {
        let disabled = OUT.with(Clone::clone);
        move || {
            OUT.with(|out| out.iter().zip(&disabled).for_each(|(own, other)| own.swap(other)));
            work();
        }
    }

    /// Whether a test has disabled the safeguard on this thread.
    pub fn is_disabled(which: Safeguard) -> bool {
        OUT.with(|out| out[which as usize].get())
    }
}
