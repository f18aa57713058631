//! The safeguards of this crate that a test can disable. See [`raftcache_core::testing::mutant`].

raftcache_core::safeguards! {
    pub trait ControllerSafeguards;

    /// While its preferred leader is away, a shard is led by the master.
    MasterLeads,
    /// A leader at the node of most operations does not go back to a preferred replica that returns.
    LeaderStaysWithClients,
    /// A leader that an operator chose goes back to its node, wherever the clients are.
    ChosenLeaderReturns,
    /// A leader that has moved for its clients does not move again soon.
    LeaderCooldown,
    /// An emptied shard is removed only when no batch is prepared with it.
    RemovalWaits,
}
