//! Idle times and frequencies under an overlay. Its copies of the keys have neither, and apply does not repeat its reads.

use bytes::Bytes;

use super::{Overlay, ShardSource};
use crate::shard::machine::Machine;
use crate::types::commands::MarkUsed;
use crate::types::{Answer, Query};

impl Overlay {
    /// Ends the idle times of the shard's keys.
    pub(in crate::shard::machine) fn mark_used<'a>(
        &mut self,
        source: &impl ShardSource,
        keys: impl Iterator<Item = &'a Bytes>,
    ) {
        source.with_machine(|shard| keys.for_each(|key| self.mark_used_in(shard, key)));
    }

    pub(super) fn mark_used_in(&mut self, shard: &Machine, key: &[u8]) {
        let Some(used) = &mut self.used else { return shard.mark_used(key) };
        let hash = shard.hash_of(key);
        // A full list stands for all keys.
        if used.len() < MarkUsed::HASHES_MAX && used.insert(hash) {
            self.newly_used.push(hash);
        }
    }

    /// The hashes for `Machine::touches_of_batch` since the last call.
    pub(in crate::shard::machine) fn take_touches(&mut self) -> Vec<u32> {
        let wanted = std::mem::take(&mut self.touches);
        if self.used.is_some() { std::mem::take(&mut self.newly_used) } else { wanted }
    }

    /// Tells the shard of a read, or adds to its answer what only the shard knows: how the key was used.
    pub(super) fn share_uses(
        &mut self,
        source: &impl ShardSource,
        query: &Query,
        answer: &mut Answer,
    ) {
        match (query, answer) {
            (Query::IdleTime(inspect), answer @ Answer::Size(_)) => {
                source.on_idle_time();
                *answer = source.with_machine(|shard| self.idle_time(shard, &inspect.key));
            }
            (Query::Inspect(inspect), Answer::Meta(Some(meta))) if self.is_lfu => {
                let frequency = source.with_machine(|shard| {
                    shard.order.frequency(&shard.keyspace, shard.id_of(&inspect.key)?)
                });
                meta.frequency = frequency.or(Some(0));
            }
            (_, answer) if query.is_use() && answer.hit() != Some(false) => {
                self.mark_used(source, query.keys())
            }
            _ => {}
        }
    }

    fn idle_time(&self, shard: &Machine, key: &[u8]) -> Answer {
        let is_used = self.used.as_ref().is_some_and(|used| {
            used.len() == MarkUsed::HASHES_MAX || used.contains(&shard.hash_of(key))
        });
        let version_in = |machine: &Machine| machine.entry(key).map(|entry| entry.version);
        let is_idle = !is_used && version_in(shard) == version_in(&self.machine);
        shard.idle_time(shard.id_of(key).filter(|_| is_idle))
    }
}
