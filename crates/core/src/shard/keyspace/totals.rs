//! The totals over the entries of a keyspace, which every change keeps current.

use super::entry_sizes::{EntrySizes, TRACKED_BYTES_MIN};
use super::{EntryRef, LARGE_BYTES, NEVER, logical_bytes};
use crate::shard::tiered::SPILLED_BYTES_MIN;
use crate::types::database::DATABASES;

/// Totals over the entries of one database, expired ones included.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DatabaseTotals {
    pub keys: usize,
    pub keys_with_deadline: usize,
    /// The sum of these deadlines, log time.
    pub deadlines_ms: u128,
}

/// Totals over the entries that `EntryRef::is_kept`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct KeptTotals {
    /// Without the locks.
    pub keys: u64,
    /// Logical bytes.
    pub bytes: u64,
    /// The part of `bytes` that can spill to the disk tier.
    pub spillable_bytes: u64,
}

/// Totals over all entries.
#[derive(Debug, Default)]
pub(super) struct KeyspaceTotals {
    /// Logical bytes.
    pub(super) bytes: u64,
    /// How many entries are locks, and their logical bytes.
    pub(super) locks: (usize, u64),
    /// Entries with more than `LARGE_BYTES` of key and plain value.
    pub(super) large: usize,
    pub(super) sizes: EntrySizes,
    /// The part of `sizes` that is not kept.
    pub(super) unkept_sizes: EntrySizes,
    pub(super) kept: KeptTotals,
    /// The sum of `EntryRef::saved_bytes`.
    pub(super) saved_bytes: u64,
    /// Logical bytes of the entries with a deadline, other than locks.
    pub(super) volatile_bytes: u64,
    /// The parts of `bytes` and `volatile_bytes` that can spill to the disk tier.
    pub(super) spillable_bytes: u64,
    pub(super) volatile_spillable_bytes: u64,
    pub(super) databases: Box<[DatabaseTotals; DATABASES]>,
}

impl KeyspaceTotals {
    /// Adds an entry if `sign` is 1, and subtracts it if it is -1.
    #[inline(always)]
    pub(super) fn count(&mut self, entry: &EntryRef<'_>, sign: i8) {
        let add = |count: &mut usize| *count = count.strict_add_signed(sign.into());
        let client_bytes = entry.client_bytes();
        let bytes =
            logical_bytes(client_bytes + entry.tree_bytes()).cast_signed() * i64::from(sign);
        self.bytes = self.bytes.strict_add_signed(bytes);
        let size = (bytes * i64::from(sign)).cast_unsigned();
        let is_kept = entry.is_kept();
        if size >= TRACKED_BYTES_MIN {
            self.sizes.count(size, sign);
            if !is_kept {
                self.unkept_sizes.count(size, sign);
            }
        }
        if is_kept {
            self.kept.bytes = self.kept.bytes.strict_add_signed(bytes);
            if entry.is_lock() {
                add(&mut self.locks.0);
                self.locks.1 = self.locks.1.strict_add_signed(bytes);
            } else {
                self.kept.keys = self.kept.keys.strict_add_signed(sign.into());
            }
        }
        let saved_bytes = entry.saved_bytes();
        if saved_bytes > 0 {
            let change = (saved_bytes as u64).cast_signed() * i64::from(sign);
            self.saved_bytes = self.saved_bytes.strict_add_signed(change);
        }
        if client_bytes + saved_bytes > LARGE_BYTES || entry.is_paged() {
            add(&mut self.large);
        }
        if client_bytes >= SPILLED_BYTES_MIN {
            let spillable = bytes - entry.unspillable_bytes().cast_signed() * i64::from(sign);
            self.spillable_bytes = self.spillable_bytes.strict_add_signed(spillable);
            if is_kept {
                self.kept.spillable_bytes = self.kept.spillable_bytes.strict_add_signed(spillable);
            }
            if entry.deadline_ms != NEVER {
                self.volatile_spillable_bytes =
                    self.volatile_spillable_bytes.strict_add_signed(spillable);
            }
        }
        let database = &mut self.databases[usize::from(entry.database().number())];
        add(&mut database.keys);
        if entry.deadline_ms != NEVER {
            if !entry.is_lock() {
                self.volatile_bytes = self.volatile_bytes.strict_add_signed(bytes);
            }
            add(&mut database.keys_with_deadline);
            let deadline_ms = i128::from(entry.deadline_ms) * i128::from(sign);
            database.deadlines_ms = database.deadlines_ms.strict_add_signed(deadline_ms);
        }
    }
}
