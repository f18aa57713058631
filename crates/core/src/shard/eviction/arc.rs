//! ARC (Megiddo and Modha 2003). T1 is rank 0, T2 is all other ranks, and B1 and B2 are the ghosts. The capacity is
//! the number of entries held.

use super::policy::{Eviction, EvictionHistory, Resident, Reuse, has_aged};
use super::queues::{Grade, RankedQueues};
use crate::shard::keyspace::EntryRef;

const FREQUENT: Grade = Grade::ranked(1);

pub(super) struct AdaptiveReplacement;

impl Eviction for AdaptiveReplacement {
    fn admit(
        &self,
        queues: &RankedQueues,
        history: &mut EvictionHistory,
        entry: &EntryRef<'_>,
    ) -> Grade {
        let EvictionHistory { ghosts: [recent, frequent], target } = history;
        let (b1, b2, hash) = (recent.count(), frequent.count(), entry.hash());
        if recent.take(hash) {
            *target = target.saturating_add((b2 / b1).max(1)).min(queues.len);
        } else if frequent.take(hash) {
            *target = queues.len.min(*target).saturating_sub((b1 / b2).max(1));
        } else {
            return Grade::default();
        }
        FREQUENT
    }

    fn reuse(&self, _: &RankedQueues, _: &Resident<'_>) -> Reuse {
        Reuse::Requeue(FREQUENT)
    }

    fn wants_touch(&self, queues: &RankedQueues, resident: &Resident<'_>) -> bool {
        resident.grade.rank == 0 || has_aged(queues, resident.age)
    }

    fn score(
        &self,
        queues: &RankedQueues,
        history: &EvictionHistory,
        oldest: &Resident<'_>,
    ) -> i128 {
        ((oldest.grade.rank == 0) == (queues.unranked() > history.target)).into()
    }

    fn on_evict(
        &self,
        queues: &RankedQueues,
        history: &mut EvictionHistory,
        victim: &Resident<'_>,
    ) {
        history.ghosts[usize::from(victim.grade.rank > 0)].push(victim.entry.hash());
        let [recent, frequent] = &mut history.ghosts;
        recent.trim(queues.len - queues.unranked(), queues.len);
        frequent.trim(queues.len.saturating_sub(recent.count()), queues.len);
    }
}
