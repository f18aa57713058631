//! The safeguards of this crate that a test can disable. See [`raftcache_core::testing::mutant`].

raftcache_core::safeguards! {
    pub trait NodeSafeguards;

    /// A node that lags far behind a majority hands its leaderships over.
    SlowNodeYields,
    /// A node is slow only in comparison with its peers.
    SlowByComparison,
}
