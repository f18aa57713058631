//! Linearizable reads of slots that a prepared batch has locked. Another shard may already show the batch, so they wait
//! for `Finish` (INV-9). Test the locks under the same machine lock as the read.

use futures_util::future::BoxFuture;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::shard::machine::{Due, Machine};
use raftcache_core::types::{Answer, Error, Query, Version};
use tokio::time::sleep_until;

use super::{ShardGroup, late};
use crate::cross_shard::link::ReaderTurn;
use crate::reads::late_answers::LateAnswers;

/// Why a leader cannot answer a read yet.
pub(super) enum ReadWait {
    /// See `Due`.
    Tick(u64),
    Unlock,
}

impl From<Due> for ReadWait {
    fn from(Due(due_ms): Due) -> Self {
        ReadWait::Tick(due_ms)
    }
}

/// Replaces the answers that an overdue lock forbids. Their senders retry with back-off.
#[cold]
pub(super) fn refuse_locked(
    machine: &Machine,
    queries: &[Query],
    answers: &mut [Answer],
    late: &mut LateAnswers,
) {
    late.list.retain(|late| !machine.locks_query(&queries[late.index()]));
    for (query, answer) in queries.iter().zip(answers) {
        if machine.locks_query(query) && *answer != Answer::Deferred {
            *answer = Answer::NotOwner(machine.ownership().epoch());
        }
    }
}

/// The version for a read that ignores locks. Every later write of its keys has a higher one, even with a reserved version.
pub(super) fn shown_version(machine: &Machine, queries: &[Query]) -> Version {
    if machine.prepared().is_none() {
        return machine.version();
    }
    let keys = queries.iter().filter_map(Query::key);
    keys.map(|key| machine.version_for(key)).fold(machine.version(), Ord::min)
}

impl ShardGroup {
    /// Whether a read of a locked slot waits. Otherwise it is refused.
    pub(super) fn waits_for_locks(&self, machine: &Machine) -> bool {
        self.inner.queue.link.waits_until(machine).is_some()
    }

    /// Waits until the locks may have changed. Keep the result until the read is done. Boxed: every read would carry its
    /// size.
    pub(super) fn wait_for_unlock(
        &self,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ReaderTurn<'_>, Error>> {
        Box::pin(async move {
            let (replica, link) = (&self.inner.replica, &self.inner.queue.link);
            let (turn, leader, index) =
                (link.reader_turn(), replica.leader(), replica.applied_index());
            self.check_leader()?;
            if now() >= deadline {
                return Err(late());
            }
            if let Some(until) =
                replica.try_with_machine(|machine| link.waits_until(machine)).flatten()
            {
                tokio::select! {
                    biased;
                    _ = replica.applied_past(index) => {}
                    _ = replica.leader_changed(leader) => {}
                    () = sleep_until(until.min(deadline)) => {}
                }
            }
            Ok(turn)
        })
    }
}
