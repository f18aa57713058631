//! Loads what several keys will need into the processor's cache, side by side.
//!
//! A look-up is a chain of cache misses: index, slab, key. One after the other, each is waited for. Here one link of the
//! chain is read for many keys in a short loop, so the misses overlap (group prefetching: Chen, Ailamaki, Gibbons and
//! Mowry 2004). Nothing is changed and nothing is decided by it.

use std::hint::black_box;

use bytes::Bytes;

use super::Machine;
use crate::types::{Command, TransactionStep, Write};

/// Keys at a time: about as many misses as a processor keeps in flight.
const GROUP: usize = 16;

impl Machine {
    /// For the keys of these writes.
    pub(super) fn prefetch_writes(&self, writes: &[Write]) {
        self.prefetch(writes.iter().flat_map(|write| {
            let (key, steps) = match &write.command {
                Command::Transaction(transaction) => (None, &transaction.steps[..]),
                command => (command.key(), &[][..]),
            };
            key.into_iter().chain(steps.iter().filter_map(TransactionStep::key))
        }));
    }

    /// See the module's text.
    pub fn prefetch<'a>(&self, mut keys: impl Iterator<Item = &'a Bytes>) {
        loop {
            let (mut hashes, mut ids, mut count) = ([0; GROUP], [None; GROUP], 0);
            for key in keys.by_ref().take(GROUP) {
                hashes[count] = self.keyspace.hash_of(key);
                count += 1;
            }
            if count < 2 {
                return;
            }
            for (id, hash) in ids.iter_mut().zip(&hashes[..count]) {
                *id = self.keyspace.candidate(*hash);
            }
            let ids = || ids[..count].iter().flatten().copied();
            for id in ids() {
                black_box(self.keyspace.get(id).version);
                self.order.prefetch(id);
            }
            for id in ids() {
                black_box(self.keyspace.get(id).data.first().copied());
            }
        }
    }
}
