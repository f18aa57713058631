//! The state that a shard's batcher shares with its readers and its recovery task.

use std::sync::atomic::{AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::watch;
use raftcache_core::shard::machine::Machine;
use raftcache_core::types::batch_commit::CommitId;
use raftcache_core::types::commands::Prepare;
use raftcache_core::types::{Generation, ShardId};
use tokio::sync::Notify;

use super::Participants;

/// How long requests wait for a lock once its recovery is due. Then they are refused, and their senders retry: a
/// forwarded frame also carries requests for free slots.
pub(crate) const LOCK_WAIT_MAX: Duration = Duration::from_secs(1);
/// Longer than an election.
const ALARM_AFTER: Duration = Duration::from_secs(5);

/// A prepared batch, as its shard's leader sees it.
#[derive(Clone, Debug)]
pub struct LockedCommit {
    pub prepare: Arc<Prepare>,
    /// When this leader first saw it.
    pub since: Instant,
    /// The participants that did not vote in the last round of recovery.
    pub silent: Vec<ShardId>,
    pub(crate) recover_at: Instant,
    /// It is committed, and its swap needs no other shard. So it is never overdue.
    pub(crate) is_committing: bool,
}

impl LockedCommit {
    /// The text of the alarm `transactions_blocked` of `shard`, if it is due.
    pub fn alarm(&self, shard: ShardId) -> Option<String> {
        (self.since.elapsed() >= ALARM_AFTER && !self.silent.is_empty()).then(|| {
            let silent = Vec::from_iter(self.silent.iter().map(|of| format!("shard {}", of.0)));
            let (slots, silent) = (self.prepare.body.slots.len(), silent.join(" and "));
            format!(
                "a transaction locks {slots} slots of shard {}, and waits for {silent}",
                shard.0
            )
        })
    }

    /// The batch, and whether it is committing.
    pub(crate) fn phase(&self) -> (CommitId, bool) {
        (self.prepare.batch, self.is_committing)
    }

    pub(crate) fn overdue_at(&self) -> Instant {
        self.recover_at + LOCK_WAIT_MAX
    }
}

#[derive(Debug, Default)]
pub(crate) struct BatchLink {
    /// When a batch last needed an idle time, which this follower does not know.
    pub(crate) needed_leader_at: parking_lot::Mutex<Option<Instant>>,
    /// When this replica began to lead, or of the last `on_early_commit`. The next entry with messages takes it.
    pub(crate) taken_over_at: parking_lot::Mutex<Option<Instant>>,
    /// See `Held::early_commits`.
    pub(crate) early_commits: AtomicU64,
    pub(crate) generation: OnceLock<Generation>,
    pub(crate) participants: OnceLock<Weak<dyn Participants>>,
    /// Empty unless this replica leads. It lags the machine, so it only decides how long to wait.
    pub(crate) locked: watch::Sender<Vec<LockedCommit>>,
    /// So many further holds reserve the assembly first, because a large `Prepare` found it taken.
    pub(crate) reserving_holds: AtomicU8,
    readers: AtomicUsize,
    pub(crate) readers_left: Notify,
}

/// Delays the next hold, so that a read that waited for a lock finds its slots free.
pub(crate) struct ReaderTurn<'a>(&'a BatchLink);

impl Drop for ReaderTurn<'_> {
    fn drop(&mut self) {
        if self.0.readers.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.0.readers_left.notify_one();
        }
    }
}

impl BatchLink {
    /// A batch may commit here before its coordinator has sent its messages. Later messages must follow those.
    pub(crate) fn on_early_commit(&self) {
        *self.taken_over_at.lock() = Some(now());
        self.early_commits.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn reader_turn(&self) -> ReaderTurn<'_> {
        self.readers.fetch_add(1, Ordering::AcqRel);
        ReaderTurn(self)
    }

    pub(crate) fn has_readers(&self) -> bool {
        self.readers.load(Ordering::Acquire) > 0
    }

    /// Until when requests wait for the machine's locks; `None` if it has none, or all are overdue.
    pub(crate) fn waits_until(&self, machine: &Machine) -> Option<Instant> {
        let until = |prepare: &Arc<Prepare>| match self
            .locked
            .borrow()
            .iter()
            .find(|one| one.phase() == (prepare.batch, false))
        {
            Some(locked) => locked.overdue_at(),
            None => now() + LOCK_WAIT_MAX,
        };
        machine.all_prepared().map(until).max().filter(|until| now() < *until)
    }
}
