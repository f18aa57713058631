//! Safeguards that a test can disable, to show that the failure they prevent then happens. The switch exists only with
//! the feature `testing`, and only `disable` sets it.
//!
//! Each crate declares its own in a module `safeguards`, so that a new one rebuilds no crate below it.

/// A safeguard that a test can disable. It holds the path of its constant.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Safeguard(#[doc(hidden)] pub &'static str);

impl std::fmt::Debug for Safeguard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.0.rsplit(':').next().unwrap_or(self.0))
    }
}

/// Declares each name as a constant of `Safeguard`. Other crates can add constants only through a trait, which they name
/// first. Code that uses such a constant imports its trait.
#[macro_export]
macro_rules! safeguards {
    (pub trait $group:ident; $($(#[$doc:meta])* $name:ident,)+) => {
        /// Adds the safeguards of this crate to `Safeguard`.
        #[allow(non_upper_case_globals, reason = "named like the variants of an enum")]
        pub trait $group {
            $($(#[$doc])* const $name: $crate::testing::mutant::Safeguard =
                $crate::testing::mutant::Safeguard(concat!(module_path!(), "::", stringify!($name)));)+
        }

        impl $group for $crate::testing::mutant::Safeguard {}
    };
    ($($(#[$doc:meta])* $name:ident,)+) => {
        #[allow(non_upper_case_globals, reason = "named like the variants of an enum")]
        impl $crate::testing::mutant::Safeguard {
            $($(#[$doc])* pub const $name: Self = Self(concat!(module_path!(), "::", stringify!($name)));)+
        }
    };
}

safeguards! {
    /// Remembered replies age by a clock that cannot jump, and a retry is looked up before any reply is dropped.
    RetryBeforeExpiry,
    /// A node reports the replica ids that ran on it and whose logs are gone, not all that the table
    /// places on it.
    LostReplicaIds,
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
    /// The results of scripts are applied only in the entry that follows the state which they ran on.
    ScriptIndex,
    /// The results of an entry's scripts are applied only if all their request ids are new.
    ScriptIdsNew,
    /// Nothing is evicted before the last script of an entry, or the end of a call.
    EvictAfterScripts,
    /// The reply of a script that wrote nothing is logged and remembered too.
    ScriptReplyLogged,
    /// Unconfirmed pops migrate with their slots.
    UnconfirmedPopsMove,
    /// The reply of an unconfirmed pop never yields to new pops.
    HeldPopReplies,
    /// `KEYS` and `DBSIZE` lock their slots if they follow a write of their batch.
    ListingAfterWriteLocks,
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
    /// A remembered reply of a batch is returned only through a batch with its shards.
    RememberedShards,
    /// A fill is checked against a version below those that a prepared batch has reserved.
    MarkExcludesReserved,
    /// Evictions and expiries count as changes after a mark.
    MarkRemovals,
    /// An item that must wait ends the prefix of its sequence. No later item passes it.
    PrefixEndsAtWait,
    /// The reply of a sequence is remembered even if only some of its items ran, or none.
    PrefixRemembered,
    /// Only the first attempt at a transaction is aborted without a log entry.
    EarlyAbortFirstAttempt,
    /// A transaction is aborted without a log entry only if a watched key has a higher version.
    EarlyAbortHigherVersion,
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
    use std::cell::{Cell, RefCell};

    use super::Safeguard;
    use crate::types::ids::NodeId;

    /// Early failures after which a stream behaves again: a spin of this length is proof enough.
    pub const EARLY_FAILURES_MAX: u64 = 20_000;

    thread_local! {
        // A simulation runs in one thread.
        static DISABLED: RefCell<Vec<Safeguard>> = const { RefCell::new(Vec::new()) };
        /// Whether `DISABLED` holds any. Instructions are counted with the feature `testing`, so the usual check reads only this.
        static HAS_DISABLED: Cell<bool> = const { Cell::new(false) };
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
            change(|disabled| disabled.retain(|other| *other != self.0));
        }
    }

    fn change(edit: impl FnOnce(&mut Vec<Safeguard>)) {
        DISABLED.with_borrow_mut(|disabled| {
            edit(disabled);
            HAS_DISABLED.set(!disabled.is_empty());
        });
    }

    /// Disables one safeguard on this thread until the guard is dropped.
    pub fn disable(which: Safeguard) -> DisabledGuard {
        change(|disabled| disabled.push(which));
        DisabledGuard(which)
    }

    /// Lets `work` run on another thread without the safeguards that are disabled on this one.
    pub fn inherit(work: impl FnOnce() + Send) -> impl FnOnce() + Send {
        let inherited = DISABLED.with_borrow(Vec::clone);
        move || {
            change(|disabled| *disabled = inherited);
            work();
        }
    }

    /// Whether a test has disabled the safeguard on this thread.
    pub fn is_disabled(which: Safeguard) -> bool {
        HAS_DISABLED.get() && is_listed(which)
    }

    #[cold]
    fn is_listed(which: Safeguard) -> bool {
        DISABLED.with_borrow(|disabled| disabled.contains(&which))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_safeguard_is_off_only_for_its_guard_and_the_work_that_inherits_it() {
        let namesake = Safeguard("another_crate::safeguards::OwnedSlots");
        let guard = disable(Safeguard::OwnedSlots);
        drop(disable(Safeguard::WholeSlots));
        assert!(is_disabled(Safeguard::OwnedSlots));
        assert!(!is_disabled(Safeguard::WholeSlots) && !is_disabled(namesake));
        let inherited = inherit(|| assert!(is_disabled(Safeguard::OwnedSlots)));
        drop(guard);
        assert!(!is_disabled(Safeguard::OwnedSlots));
        std::thread::spawn(inherited).join().unwrap();
        assert_eq!(format!("{:?}", Safeguard::OwnedSlots), "OwnedSlots");
    }
}
