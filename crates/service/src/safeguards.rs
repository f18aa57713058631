//! The safeguards of this crate that a test can disable. See [`raftcache_core::testing::mutant`].

raftcache_core::safeguards! {
    pub trait ServiceSafeguards;

    /// The pop of a client that has left is not retried, and its elements are put back.
    AbandonedPops,
    /// A confirmation is sent again until the owner of its slot has applied it.
    ConfirmationRetries,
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
    /// A read of a hot key never joins one that has begun.
    RoundCloses,
    /// Reads that one frame leaves unanswered continue in their order.
    ReadsInOrder,
    /// The reads of one command start over if they take several rounds.
    CommandReadsAtOnce,
    /// The commands of a pipeline that need no unavailable shard are sent again without the others.
    OutageFailsOwnCommands,
    /// `KEYS` and `DBSIZE` check that no shard has changed while they read.
    ListingsAtOnce,
    /// A repeated check of a read over shards first expires the hash fields that have come due.
    DueFieldsProbed,
    /// A transaction that runs as a read checks its watches.
    ReadTransactionsWatched,
    /// A transaction that runs as a read shows one point in time, whatever `resp.cross_shard` says.
    ReadTransactionsAtOnce,
    /// A transaction that runs as a read is linearizable, whatever its connection allows for other reads.
    ReadTransactionsAtLeader,
    /// The refusal of one read fails its whole transaction.
    ReadTransactionsFailWhole,
    /// A transaction watches the keys that its node has read ahead of it.
    EarlyReadsWatched,
    /// A follower returns its copy of a hot key only if the leader has the same version.
    CopyVersion,
    /// A batch takes no request after its first hold was sent.
    CloseBeforeHold,
    /// A request is answered only after every participant has committed.
    AnswerAfterCommit,
    /// A request is never `Rejected` after its `Prepare` was sent.
    UnknownAfterPrepare,
    /// A retry that may predate a loss of its anchor is `Unknown`.
    AnchorLossUnknown,
    /// The baselines of a read over shards are fixed before it reads any.
    BaselinesFirst,
    /// The items of a connection never travel in parallel, neither to one shard nor to several.
    OneSequenceInFlight,
    /// All attempts at a sequence have one request id.
    SequenceKeepsId,
    /// A waiter under a caller's request id is woken only after the push is applied.
    CallerIdWakesLate,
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
    /// After a stall of the node, a write waits until its front end has checked that the client is still connected.
    ClientCheckAfterStall,
    /// A write that has outlasted a failover is retried only if its client is still connected.
    ClientCheckAfterOutage,
    /// A write stops waiting for room if its client has left.
    ClientCheckWhileWaiting,
    /// Writes that were queued before a stall go back to their senders.
    QueuesReturnAfterStall,
}
