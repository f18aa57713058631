//! A voter's promises not to vote, as far as early elections are concerned (docs/adr/0004-reads-and-elections.md).
//!
//! openraft keeps them in an ordinary election, unless the candidate is the leader that got the promise. That leader's
//! lease has ended with its new vote. The votes of an early election bypass openraft's check.

use raftcache_core::testing::mutant::{Safeguard, is_disabled};

use crate::safeguards::RaftSafeguards as _;

/// What one replica has promised since its start. `T` is a time of its own clock.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Promises<T> {
    /// Invariant: only grows.
    until: T,
    /// The newest term whose early election this replica has joined; 0 if none. Invariant: only grows.
    early_term: u64,
}

impl<T: Copy + Ord> Promises<T> {
    pub fn new(now: T) -> Self {
        Promises { until: now, early_term: 0 }
    }

    /// Promises the leader of `term` not to vote before `until`. False if its successor is being elected.
    pub fn grant(&mut self, term: u64, until: T) -> bool {
        let is_granted = term >= self.early_term || is_disabled(Safeguard::PromisesStop);
        if is_granted {
            self.until = self.until.max(until);
        }
        is_granted
    }

    /// Stops promising to leaders before `term`. Returns the time from which this replica may vote in `term`.
    pub fn join_early_election(&mut self, term: u64) -> T {
        self.early_term = self.early_term.max(term);
        self.until
    }

    /// The end of the last promise.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn until(&self) -> T {
        self.until
    }

    /// Whether this replica has joined an early election of `term`, or of a later one.
    pub fn has_joined(&self, term: u64) -> bool {
        term <= self.early_term
    }
}
