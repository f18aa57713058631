//! Keeps an ordered pipeline from the coordinator if it writes to one shard, and reads the others only before or only after
//! that. Its two runs then go in turn, and take one log entry instead of two on every shard.

use std::ops::Range;

use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::TransactionStep;
use raftcache_core::types::slot::slot_of;

use super::{command_start, reads_one_key};
use crate::dispatch::indexed::Indexed;

/// The first step of the second run, if there are two. It is never inside one of `commands`.
pub(super) fn border(
    table: &RoutingTable,
    steps: &Indexed<TransactionStep>,
    commands: &[Range<usize>],
) -> Option<usize> {
    let Indexed { indices, items } = steps;
    let first_write = items.iter().position(|step| step.write().is_some())?;
    let shard = table.owner(slot_of(items[first_write].key()?));
    let is_foreign =
        |step: &TransactionStep| step.keys().any(|key| table.owner(slot_of(key)) != shard);
    let start_of = |at: usize| command_start(indices, commands, at);
    let first_foreign = items.iter().position(is_foreign)?;
    if first_write < first_foreign {
        let border = start_of(first_foreign);
        return items[border..].iter().all(reads_one_key).then_some(border);
    }
    let last_foreign = items.iter().rposition(is_foreign)?;
    let border = (last_foreign + 1..=first_write).find(|at| start_of(*at) == *at)?;
    items[..border].iter().all(reads_one_key).then_some(border)
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::{Command, Condition, Delete, Get, Query, SLOTS, ShardId};

    use super::*;

    /// A small letter reads its key, and a capital deletes it. `a` and `b` belong to different shards.
    fn border_of(letters: &str, command: Option<Range<usize>>) -> Option<usize> {
        let slots = (0..SLOTS).map(|slot| ShardId(slot % 2)).collect();
        let table = RoutingTable { slots, ..RoutingTable::default() };
        let step = |letter: u8| {
            let key = vec![letter.to_ascii_lowercase()].into();
            match letter.is_ascii_lowercase() {
                true => TransactionStep::Read(Query::Get(Get { key })),
                false => TransactionStep::Write(Command::Delete(Delete {
                    key,
                    condition: Condition::Always,
                })),
            }
        };
        border(&table, &Indexed::whole(letters.bytes().map(step).collect()), command.as_slice())
    }

    #[test]
    fn only_reads_at_one_end_leave_the_writes() {
        assert_eq!(border_of("abaAa", None), Some(2));
        assert_eq!(border_of("aAaba", None), Some(3));
        for whole in ["aAa", "bAb", "AB", "AbA", "ab"] {
            assert_eq!(border_of(whole, None), None, "{whole}");
        }
    }

    #[test]
    fn a_command_stays_whole() {
        assert_eq!(border_of("abaA", Some(0..3)), Some(3));
        assert_eq!(border_of("Aaba", Some(1..4)), Some(1));
        assert_eq!(border_of("bA", Some(0..2)), None);
        assert_eq!(border_of("Ab", Some(0..2)), None);
    }
}
