//! Decides which strings are kept, and how much room the kept keys need (docs/adr/0007-eviction-and-expiry.md).
//!
//! From level 6 on, the flag is set under every policy. So `volatile-cache-lru` protects a key from its first entry on.
//!
//! The flag is a bit of the entry, which every format carries. The bit of the volatile policies cannot serve: touches
//! recompute it, and moves drop it. Strings from before level 6 are cache entries until their next write.
//!
//! A write is refused only if the kept keys that it would leave, plus its largest cache entry, exceed the limit. The
//! shard claims quota for them a step ahead. Neither another claim nor memory pressure takes the kept part.

use super::evict::Footprint;
use crate::shard::keyspace::entry_sizes::TRACKED_BYTES_MIN;
use crate::shard::keyspace::{EntryId, logical_bytes};
use crate::shard::machine::Machine;
use crate::testing::mutant::{Safeguard, is_disabled};
use crate::types::limits::FLOAT_BYTES_MAX;
use crate::types::{CallEffect, Command, Condition, Keep, Set, TransactionStep, Write};

impl Machine {
    /// The flag of a string whose write or source states it.
    #[inline]
    pub(in crate::shard::machine) fn keeps_marked(&self, is_kept: bool) -> bool {
        is_kept && self.level.has_kept_keys() && !is_disabled(Safeguard::KeptByMark)
    }

    /// The flag of a string that is incremented, edited, or computed by a call.
    #[inline]
    pub(in crate::shard::machine) fn keeps_edited(&self) -> bool {
        self.level.has_kept_keys() && !is_disabled(Safeguard::EditsKept)
    }

    /// The flag of the string that `set` stores in place of `found`.
    #[inline]
    pub(in crate::shard::machine) fn keeps_set(&self, set: &Set, found: Option<EntryId>) -> bool {
        if set.keep != Keep::ByWrite {
            return self.keeps_marked(set.keep == Keep::Always);
        }
        let is_token = match set.condition {
            Condition::Always | Condition::WithPrevious => {
                found.is_some_and(|id| self.keyspace.is_kept(id))
                    && !is_disabled(Safeguard::RenewalsKept)
            }
            _ => !is_disabled(Safeguard::ConditionalWritesKept),
        };
        is_token && set.is_short() && self.level.has_kept_keys()
    }

    /// Logical bytes of the collections, locks and kept strings, at every level and under every policy.
    pub fn kept_bytes(&self) -> u64 {
        self.keyspace.kept().bytes
    }

    #[inline]
    pub(super) fn kept_footprint(&self) -> Footprint {
        let kept = self.keyspace.kept();
        Footprint {
            bytes: kept.bytes,
            keys: kept.keys,
            unspillable: kept.bytes - kept.spillable_bytes,
        }
    }

    /// Whether `volatile-cache-lru` is in force. A follower cluster evicts nothing.
    #[inline]
    pub fn spares_kept_keys(&self) -> bool {
        self.eviction().policy.spares_kept_keys() && !self.is_follower()
    }

    /// Whether a frequent kind of write fits beside the kept keys, so that it needs no closer look.
    #[inline]
    pub(in crate::shard::machine) fn plainly_fits(&self, command: &Command) -> bool {
        if !self.spares_kept_keys() || self.is_staging() || self.uploads.bytes() > 0 {
            return false;
        }
        let added = match command {
            Command::Transaction(transaction) => {
                let mut writes = transaction.steps.iter().filter_map(TransactionStep::write);
                writes.try_fold(0, |bytes, write| Some(bytes + self.plain_growth(write)?))
            }
            _ => self.plain_growth(command),
        };
        // A step adds one key at most.
        let keys = command.positions() as u64;
        added.is_some_and(|bytes| {
            self.kept_footprint().plus(Footprint::in_memory(bytes, keys)).fits(self.footprint_max())
        })
    }

    /// Upper bound of the logical bytes that a write needs beside the kept keys; `None` if that is not obvious.
    #[inline]
    fn plain_growth(&self, command: &Command) -> Option<u64> {
        match command {
            Command::Set(set) | Command::GetSet(set) => Some(stored_bytes(set)),
            Command::Delete(_) | Command::Expire(_) => Some(0),
            Command::Increment(increment) => {
                Some(logical_bytes(increment.key.len() + FLOAT_BYTES_MAX))
            }
            Command::Call(call) => match call.effect {
                CallEffect::Removes | CallEffect::Pops => Some(0),
                CallEffect::Adds | CallEffect::Moves => Some(self.growth_of(command, 0)),
                _ => None,
            },
            _ => None,
        }
    }

    /// Upper bound of the logical bytes of a key that is not kept.
    pub(super) fn unkept_bytes_max(&self) -> u64 {
        self.keyspace.largest_unkept_bytes().max(TRACKED_BYTES_MIN)
    }

    /// The part of the `growth` of these writes that must fit beside the kept keys. Cache entries evict each other, so
    /// only the largest counts.
    pub fn room_for(writes: &[Write], growth: u64) -> u64 {
        let commands = writes.iter().flat_map(|Write { command, .. }| {
            let steps = if let Command::Transaction(all) = command { &all.steps[..] } else { &[] };
            steps.iter().filter_map(TransactionStep::write).chain([command])
        });
        let (mut total, mut largest) = (0, 0);
        for command in commands {
            if let Command::Set(set) = command
                && set.keep != Keep::Always
                && (set.condition.always_holds() || !set.is_short())
            {
                (total, largest) = (total + stored_bytes(set), largest.max(stored_bytes(set)));
            }
        }
        growth.saturating_sub(total) + largest
    }
}

/// Upper bound of the logical bytes of the entry.
#[inline]
fn stored_bytes(set: &Set) -> u64 {
    logical_bytes(set.key.len() + set.value.data.len())
}
