//! Rare states that a simulation must reach, counted where they occur: a fault test that never reaches a state proves
//! nothing about it. (FoundationDB's `CODE_PROBE`.)
//!
//! Only builds with the feature `testing` count. Counts are per thread, because a simulation runs in one thread.

/// A state that is reached rarely.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Probe {
    /// A retry got its first reply from memory.
    RetryAnswered,
    /// A retry came whose first reply had been forgotten.
    ReplyForgotten,
    /// A session was dropped because nobody had used it for long.
    SessionForgotten,
    /// A read barrier ended because its leader lost the leadership or its quorum.
    BarrierLost,
    /// A lock was renewed or released with a token that is not its holder's.
    FenceRefused,
    /// A fill was refused because its token was outdated.
    FillRefused,
    /// A caller waited for another's fill and was woken by it.
    FillAwaited,
    /// A transaction was aborted because a watched key had changed.
    TransactionAborted,
    /// A read waited for a tick that brought log time to its deadline.
    TickForRead,
    /// A replica was too old for the bound of a read.
    TooStale,
    /// A read was served by the leader's lease.
    LeaseRead,
    /// A leader echoed a clock reading from an earlier incarnation of the follower.
    StaleEchoDropped,
    /// A replica found its log shorter than what it had acknowledged.
    ShortLogFound,
    /// A snapshot was installed.
    SnapshotInstalled,
    /// A batch was assembled from parts and applied.
    PartsRun,
    /// The parts of an unfinished batch were dropped.
    PartsDropped,
    /// A part was read from a snapshot.
    PartRestored,
    /// A batch without parts was applied as long work.
    LongBatch,
    /// A replica took an incoming value from its node, and skipped its pages.
    ValueShared,
    /// A `RESTORE` used a value that was built outside the lock.
    PrebuiltUsed,
    /// Leadership was handed over on request.
    HandedOver,
    /// A replica campaigned before its election time-out.
    EarlyElection,
    /// A shard lost a minority of its replicas and went on.
    MinorityLost,
    /// A shard started again empty, in a new generation.
    NewGeneration,
    /// A leader is about to replace a replica, and the controller has confirmed the replacement.
    ReplacementConfirmed,
    /// The new replica was added as a learner.
    LearnerAdded,
    /// The group entered the joint configuration of old and new voters.
    VotersJoint,
    /// The group left the joint configuration.
    VotersChanged,
    /// The controller recorded and published the replacement.
    ReplacementTold,
    /// The old replica's data was deleted.
    MovedDeleted,
    /// The target of a migration staged slots.
    SlotsStaged,
    /// The source stopped serving the slots.
    SlotsFenced,
    /// The target has all data of the slots.
    SlotsSealed,
    /// The target serves the slots.
    SlotsCame,
    /// The source deleted the slots.
    SlotsGone,
    /// A migration was aborted.
    MigrationAborted,
}

impl Probe {
    /// Those that the general workload reaches. The others have simulations of their own.
    pub const ALL: [Probe; 34] = [
        Probe::RetryAnswered,
        Probe::ReplyForgotten,
        Probe::SessionForgotten,
        Probe::BarrierLost,
        Probe::FenceRefused,
        Probe::FillRefused,
        Probe::FillAwaited,
        Probe::TransactionAborted,
        Probe::TickForRead,
        Probe::TooStale,
        Probe::LeaseRead,
        Probe::StaleEchoDropped,
        Probe::ShortLogFound,
        Probe::SnapshotInstalled,
        Probe::PartsRun,
        Probe::PartsDropped,
        Probe::PartRestored,
        Probe::LongBatch,
        Probe::HandedOver,
        Probe::EarlyElection,
        Probe::MinorityLost,
        Probe::NewGeneration,
        Probe::ReplacementConfirmed,
        Probe::LearnerAdded,
        Probe::VotersJoint,
        Probe::VotersChanged,
        Probe::ReplacementTold,
        Probe::MovedDeleted,
        Probe::SlotsStaged,
        Probe::SlotsFenced,
        Probe::SlotsSealed,
        Probe::SlotsCame,
        Probe::SlotsGone,
        Probe::MigrationAborted,
    ];
}

/// Does nothing without the feature `testing`.
#[cfg(not(any(test, feature = "testing")))]
pub const fn reached(_: Probe) {}

#[cfg(any(test, feature = "testing"))]
pub use counted::{at, reached, take};

#[cfg(any(test, feature = "testing"))]
mod counted {
    use std::cell::RefCell;
    use std::collections::BTreeMap;
    use std::fs::File;
    use std::path::PathBuf;
    use std::sync::LazyLock;
    use std::time::Duration;

    use super::Probe;

    type Action = Box<dyn FnOnce()>;

    thread_local! {
        static COUNTS: RefCell<BTreeMap<Probe, u64>> = const { RefCell::new(BTreeMap::new()) };
        static NEXT: RefCell<Option<(Probe, Action)>> = const { RefCell::new(None) };
    }

    /// Counts a state as reached on this thread.
    pub fn reached(probe: Probe) {
        COUNTS.with_borrow_mut(|counts| *counts.entry(probe).or_default() += 1);
        let next = NEXT.with_borrow_mut(|next| next.take_if(|(wanted, _)| *wanted == probe));
        if let Some((_, action)) = next {
            action();
        }
        wait_at_failpoint(probe);
    }

    /// A failpoint for process tests, which name a directory in `FAILPOINTS_OF_RAFTCACHE`. The thread blocks while that
    /// directory has a file named like the probe, and sets the file's length to 1 to signal that it is blocked.
    fn wait_at_failpoint(probe: Probe) {
        static DIRECTORY: LazyLock<Option<PathBuf>> =
            LazyLock::new(|| std::env::var_os("FAILPOINTS_OF_RAFTCACHE").map(PathBuf::from));
        let Some(path) = DIRECTORY.as_ref().map(|dir| dir.join(format!("{probe:?}"))) else {
            return;
        };
        while File::options().write(true).open(&path).and_then(|file| file.set_len(1)).is_ok() {
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// Runs `action` inline the next time that this thread reaches `probe`. Replaces any earlier action.
    pub fn at(probe: Probe, action: impl FnOnce() + 'static) {
        NEXT.set(Some((probe, Box::new(action))));
    }

    /// Returns and resets this thread's counts.
    pub fn take() -> BTreeMap<Probe, u64> {
        COUNTS.take()
    }

    #[cfg(test)]
    #[test]
    fn each_is_counted_and_listed_once() {
        drop(take());
        for probe in Probe::ALL {
            reached(probe);
        }
        let counts = take();
        assert_eq!(counts.len(), Probe::ALL.len());
        assert!(counts.values().all(|count| *count == 1), "{counts:?}");
        assert!(take().is_empty());
        let done = std::rc::Rc::new(std::cell::Cell::new(0));
        let counts = std::rc::Rc::clone(&done);
        at(Probe::VotersJoint, move || counts.set(counts.get() + 1));
        for probe in [Probe::LeaseRead, Probe::VotersJoint, Probe::VotersJoint] {
            reached(probe);
        }
        assert_eq!(done.get(), 1);
    }
}
