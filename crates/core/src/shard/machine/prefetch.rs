//! Prefetches the memory of several keys into the processor's cache.
//!
//! A look-up is a chain of cache misses: index, then record. Done one key at a time, each miss stalls. Here one link
//! of the chain is read for many keys in a short loop, so the misses overlap (group prefetching: Chen, Ailamaki,
//! Gibbons and Mowry 2004). Prefetching changes no state and no result.

use bytes::Bytes;

use super::Machine;
use crate::types::{Command, TransactionStep, Write};

/// Keys at a time: about as many misses as a processor keeps in flight.
pub(super) const GROUP: usize = 16;

impl Machine {
    pub(super) fn prefetch_writes(&self, writes: &[Write]) {
        self.prefetch(writes.iter().flat_map(|write| {
            let (key, steps) = match &write.command {
                Command::Transaction(transaction) => (None, &transaction.steps[..]),
                Command::ScriptResult(result) => {
                    (result.writes.first().and_then(Command::key), &[][..])
                }
                command => (command.key(), &[][..]),
            };
            key.into_iter().chain(steps.iter().filter_map(TransactionStep::key))
        }));
    }

    /// Prefetches the index and the records of these keys.
    pub(super) fn prefetch<'a>(&self, mut keys: impl Iterator<Item = &'a Bytes>) {
        loop {
            let (mut hashes, mut count) = ([0; GROUP], 0);
            for key in keys.by_ref().take(GROUP) {
                hashes[count] = self.keyspace.hash_of(key);
                count += 1;
            }
            if count < 2 {
                return;
            }
            self.prefetch_group(&hashes[..count]);
        }
    }

    /// Prefetches the index and the records of at most `GROUP` keys, given their hashes.
    pub(super) fn prefetch_group(&self, hashes: &[u32]) {
        let (mut ids, mut found) = ([0; GROUP], 0);
        for id in hashes.iter().filter_map(|hash| self.keyspace.candidate(*hash)) {
            ids[found] = id;
            found += 1;
        }
        ids[..found].iter().for_each(|id| self.keyspace.prefetch(*id));
    }
}
