//! The safeguards of this crate that a test can disable. See [`raftcache_core::testing::mutant`].

raftcache_core::safeguards! {
    pub trait FrontSafeguards;

    /// The Sentinels name a master without waiting until it is a preferred leader.
    MasterNamedAtOnce,
    /// A node confirms a pop only after it has written the reply to the socket.
    ConfirmAfterWrite,
    /// A connection pops only while its socket has room for the reply.
    UnwrittenPopsBound,
    /// By default, a pipeline of plain commands keeps its order over shards.
    OrderedPipelines,
    /// The error of a stopped script goes to no other item of its sequence.
    OwnItemLimits,
    /// After an unknown outcome, no item of the sequence is sent again.
    UnknownCoversSequence,
    /// A pop that can be put back joins no sequence.
    PopsRunAlone,
    /// After its client has left, a pipeline ends before its first item that may pop.
    NoPopAfterLeaving,
    /// A transaction that watches keys, or changes its connection, joins no sequence.
    SessionChangesRunAlone,
    /// The batches of Redis connections wait in a queue before they are read and planned.
    BatchQueue,
    /// A batch that has waited in that queue during an outage runs only if its client is still connected.
    DoubtBehindOutage,
    /// A connection reads on while its client reads no replies.
    InputBacklog,
    /// An error invites a retry only if no later write of its connection can take effect.
    SafeRetryCodes,
}
