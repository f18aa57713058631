//! S3-FIFO (Yang, Zhang, Qiu, Yue and Rashmi 2023). The small queue is rank 0, and the main queue is all other ranks.
//! Their shares count entries.

use super::policy::{Eviction, EvictionHistory, Resident, Reuse};
use super::queues::{Grade, RankedQueues, USES_MAX};
use crate::shard::keyspace::EntryRef;

const MAIN: Grade = Grade::ranked(1);
const SMALL_PERCENT: u64 = 10;
/// Uses that take an entry from the small queue to the main one.
const USES_TO_STAY: u8 = 2;

pub(super) struct S3Fifo;

impl Eviction for S3Fifo {
    fn admit(
        &self,
        _: &RankedQueues,
        history: &mut EvictionHistory,
        entry: &EntryRef<'_>,
    ) -> Grade {
        if history.ghosts[0].take(entry.hash()) { MAIN } else { Grade::default() }
    }

    fn reuse(&self, _: &RankedQueues, _: &Resident<'_>) -> Reuse {
        Reuse::Count
    }

    fn wants_touch(&self, _: &RankedQueues, resident: &Resident<'_>) -> bool {
        resident.grade.uses < if resident.grade.rank == 0 { USES_TO_STAY } else { USES_MAX }
    }

    fn score(&self, queues: &RankedQueues, _: &EvictionHistory, oldest: &Resident<'_>) -> i128 {
        ((oldest.grade.rank == 0) == (100 * queues.unranked() >= SMALL_PERCENT * queues.len)).into()
    }

    fn second_chance(&self, _: &RankedQueues, victim: &Resident<'_>) -> Option<Grade> {
        match victim.grade {
            Grade { rank: 0, uses } => (uses >= USES_TO_STAY).then_some(MAIN),
            Grade { uses, .. } => uses.checked_sub(1).map(|uses| Grade { uses, ..MAIN }),
        }
    }

    fn on_evict(
        &self,
        queues: &RankedQueues,
        history: &mut EvictionHistory,
        victim: &Resident<'_>,
    ) {
        if victim.grade.rank == 0 {
            history.ghosts[0].push(victim.entry.hash());
        }
        history.ghosts[0].trim(queues.len * (100 - SMALL_PERCENT) / 100, queues.len);
    }
}
