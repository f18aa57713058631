//! One limit on what a request allocates, over all its steps and shards (INV-8, docs/adr/0021-request-memory.md).
//!
//! A step is charged before it allocates: for padding, copies and computed results. Its arguments have their own limit.
//! A deleted value gives nothing back, because trees are dropped only after their log entry. The scratch memory of a call
//! counts while the call runs.
//!
//! Entries below level 4 replay without the limit.
//!
//! A transaction or script is also charged a copy of each edited value of up to 1 MiB. Of a string that was edited
//! before, only some chunks count, unless a node has a disk tier.
//!
//! The operands of one step, and the replies of one `MGET` in a script, are limited on each shard before their sum is
//! checked.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::shard::keyspace::EntryRef;
use crate::shard::keyspace::edited::EDITED_CHUNK_BYTES;
use crate::shard::machine::Machine;
use crate::shard::machine::overlay::ShardSource;
use crate::types::limits::{FLAT_VALUE_BYTES_MAX, ORDINARY_MEMORY_BYTES_MAX};
use crate::types::{Command, Postponed, Refusal, RequestLimits, TransactionStep};

/// On a node with much memory, a request may allocate one part in this many of the node's data.
const NODE_DATA_SHARE: u64 = 4;

/// The refusal of a request that has allocated `bytes`.
pub(in crate::shard::machine) fn check_memory(
    bytes: usize,
    bytes_max: usize,
) -> Result<(), Refusal> {
    match bytes > bytes_max {
        true => Err(Refusal::TooMuchWork { bytes: bytes as u64, bytes_max: bytes_max as u64 }),
        false => Ok(()),
    }
}

impl Machine {
    /// The limits of a long entry, an overlay or a large read.
    pub fn long_limits(&self) -> RequestLimits {
        let limits = self.request_limits();
        let data_bytes = self.eviction().sizes.node_bytes.min(self.unspillable_max());
        let of_node = usize::try_from(data_bytes / NODE_DATA_SHARE).unwrap_or(usize::MAX);
        RequestLimits { memory_bytes: limits.memory_bytes.max(of_node), ..limits }
    }

    /// Charges a typed write that is no step of a transaction.
    #[inline]
    pub(in crate::shard::machine) fn charge_alone(
        &mut self,
        command: &Command,
    ) -> Result<(), Refusal> {
        match self.allocation_of(command) {
            0 => Ok(()),
            _ if self.budget.is_memory_full() => Err(Refusal::EntryFull),
            bytes => {
                self.budget.request_memory = 0;
                self.charge_memory(bytes).map_err(|refusal| self.or_needs_long(refusal))
            }
        }
    }

    /// Charges a typed step. A call charges itself while it runs.
    #[inline]
    pub(in crate::shard::machine) fn charge_step(
        &mut self,
        command: &Command,
    ) -> Result<(), Refusal> {
        match self.allocation_of(command) {
            0 => Ok(()),
            bytes => self.charge_memory(bytes),
        }
    }

    fn charge_memory(&mut self, bytes: usize) -> Result<(), Refusal> {
        let total = self.budget.request_memory.saturating_add(bytes);
        check_memory(total, self.budget_limits().memory_bytes)?;
        self.count_memory(total);
        Ok(())
    }

    /// Records that the current request has allocated `total` bytes.
    #[inline]
    pub(in crate::shard::machine) fn count_memory(&mut self, total: usize) {
        if self.level.has_request_memory_limit() {
            self.budget.entry_memory += total - self.budget.request_memory;
        }
        self.budget.request_memory = total;
    }

    /// The bytes that a typed write allocates now, besides its arguments.
    #[inline]
    fn allocation_of(&self, command: &Command) -> usize {
        match command {
            Command::Append(append) => self.saved_bytes(&append.key) as usize,
            Command::SetRange(range) if !range.value.data.is_empty() => {
                self.padding(&range.key, range.offset) + self.saved_bytes(&range.key) as usize
            }
            Command::Copy(copy) => self.copied_bytes(&copy.key, &copy.to),
            _ => 0,
        }
    }

    /// The zeros that make a key's string `length` long; 0 if that is refused.
    fn padding(&self, key: &[u8], length: u64) -> usize {
        let length = usize::try_from(length).unwrap_or(usize::MAX);
        match self.live_entry(key) {
            _ if !self.may_have_length(key, length) => 0,
            None => length,
            Some(entry) if entry.is_string() => length.saturating_sub(entry.value_len()),
            Some(_) => 0,
        }
    }

    /// A tree shares its pages with its copy until later steps edit them. So one tree of any size may be copied.
    pub(in crate::shard::machine) fn copied_bytes(&self, from: &[u8], to: &[u8]) -> usize {
        let Some(source) = self.live_entry(from) else { return 0 };
        let bytes = (source.bytes() as usize).saturating_sub(freed_at_once(self.live_entry(to)));
        match self.is_long() && source.tree().is_some() {
            true => bytes.min(self.budget_limits().memory_bytes / 2 + 1),
            false => bytes,
        }
    }

    /// Whether steps without calls stay within the limit, whatever their conditions decide.
    pub(super) fn allocations_surely_fit(&self, steps: &[TransactionStep]) -> bool {
        if !self.level.has_request_memory_limit() {
            return true;
        }
        let writes = || steps.iter().filter_map(TransactionStep::write);
        let sets_compressed = |command: &Command| match command {
            Command::Set(set) | Command::GetSet(set) => set.value.kind.is_compressed(),
            Command::Fill(fill) => fill.value.kind.is_compressed(),
            _ => false,
        };
        let has_compressed = self.keyspace.saved_bytes() > 0 || writes().any(sets_compressed);
        let inflation = if has_compressed { FLAT_VALUE_BYTES_MAX as u64 } else { 0 };
        let bytes_max = |command: &Command| match command {
            Command::Append(_) => inflation,
            Command::SetRange(range) => range.offset.saturating_add(inflation),
            Command::Copy(_) => u64::MAX,
            _ => 0,
        };
        let total = writes().map(bytes_max).fold(0, u64::saturating_add);
        total <= self.budget_limits().memory_bytes as u64
    }

    /// On the copy of a trial, charges what these steps allocate beyond their real run.
    pub(in crate::shard::machine) fn charge_trial(
        &mut self,
        steps: &[TransactionStep],
    ) -> Result<(), Refusal> {
        if !self.level.has_request_memory_limit() {
            return Ok(());
        }
        let (mut keys, mut copies, mut bytes) = (BTreeSet::new(), ValueCopies::default(), 0);
        let has_tier = self.unspillable_max() < u64::MAX;
        for command in steps.iter().filter_map(TransactionStep::write) {
            let Some(key) = rewritten_key(command) else { continue };
            if keys.insert(key) {
                bytes += copies.first_write(key, self.live_entry(key), has_tier);
            }
            bytes += copies.write(key, command);
        }
        self.budget.trial_memory = bytes;
        check_memory(self.budget.trial_memory, self.budget_limits().memory_bytes)
    }
}

/// The key whose value a write builds anew from stored data.
pub(in crate::shard::machine) fn rewritten_key(command: &Command) -> Option<&Bytes> {
    match command {
        Command::Set(_)
        | Command::GetSet(_)
        | Command::Fill(_)
        | Command::Delete(_)
        | Command::GetDelete(_)
        | Command::PutValue(_) => None,
        Command::Copy(copy) => Some(&copy.to),
        Command::Call(call) => call.target().or(call.keys.first()),
        other => other.key(),
    }
}

/// Counts what the writes of an overlay or a trial copy of stored strings, while the shard keeps the old ones.
#[derive(Default)]
pub(in crate::shard::machine) struct ValueCopies {
    /// The logical bytes of each edited string that no write is charged for yet.
    uncharged: BTreeMap<Bytes, usize>,
}

impl ValueCopies {
    /// The logical bytes that a key's first write copies at once. An edited string can come back flat from a tier.
    pub(in crate::shard::machine) fn first_write(
        &mut self,
        key: &Bytes,
        entry: Option<EntryRef<'_>>,
        has_tier: bool,
    ) -> usize {
        if has_tier || !entry.is_some_and(|entry| entry.is_edited()) {
            return freed_at_once(entry);
        }
        self.uncharged.insert(key.clone(), freed_at_once(entry));
        0
    }

    /// Upper bound of the chunks that a write copies of an edited string, bytes.
    pub(in crate::shard::machine) fn write(&mut self, key: &Bytes, command: &Command) -> usize {
        let Some(uncharged) = self.uncharged.get_mut(key) else { return 0 };
        let chunk = usize::from(EDITED_CHUNK_BYTES);
        let bytes = (*uncharged).min(match command {
            Command::Expire(_) => 0,
            Command::Append(_) | Command::SetRange(_) => command.payload_bytes() + 2 * chunk,
            Command::Call(call) if call.keys.len() == 1 => (1 + call.args.len()) * chunk,
            _ => usize::MAX,
        });
        *uncharged -= bytes;
        bytes
    }
}

/// The logical bytes of a flat entry, whose memory the write that replaces it frees.
pub(in crate::shard::machine) fn freed_at_once(replaced: Option<EntryRef<'_>>) -> usize {
    replaced.filter(|entry| entry.tree().is_none()).map_or(0, |entry| entry.bytes() as usize)
}

/// What the other shards of a request leave to one overlay.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(in crate::shard::machine) struct MemoryElsewhere {
    /// What the request has allocated on them.
    pub(in crate::shard::machine) bytes: usize,
    /// How many of them run steps at the same time. Each gets an equal share of the rest.
    pub(in crate::shard::machine) parallel_shards: usize,
}

/// What one request has allocated on one overlay.
pub(in crate::shard::machine) struct OverlayMemory {
    pub(in crate::shard::machine) allocated: usize,
    /// The most that `allocated` may reach beside the other shards.
    allowed: usize,
    bytes_max: usize,
    /// What the node has set aside. The budget of an ordinary entry needs no reservation.
    reserved: usize,
}

impl OverlayMemory {
    pub(in crate::shard::machine) fn new(bytes_max: usize) -> Self {
        let is_unlimited = bytes_max == RequestLimits::SMALL.memory_bytes;
        let reserved = if is_unlimited { bytes_max } else { ORDINARY_MEMORY_BYTES_MAX };
        OverlayMemory { allocated: 0, allowed: bytes_max, bytes_max, reserved }
    }

    pub(in crate::shard::machine) fn share_with(&mut self, others: MemoryElsewhere) {
        let left = self.bytes_max.saturating_sub(others.bytes);
        let unused = left.saturating_sub(self.allocated);
        self.allowed = left - unused + unused / (others.parallel_shards + 1);
    }

    /// The part of the limit that is used or not available. A step's count starts here.
    pub(in crate::shard::machine) fn taken(&self) -> usize {
        self.bytes_max - self.allowed.min(self.reserved) + self.allocated
    }

    pub(in crate::shard::machine) fn check(&self) -> Result<(), Refusal> {
        check_memory(self.taken(), self.bytes_max)
    }

    /// After a refusal, asks the node for at least twice the memory, if that may help. Returns whether it has.
    ///
    /// # Errors
    /// `Postponed`: other requests have that memory.
    pub(in crate::shard::machine) fn reserve_for(
        &mut self,
        refusal: &Refusal,
        source: &impl ShardSource,
    ) -> Result<bool, Refusal> {
        let Refusal::TooMuchWork { bytes, bytes_max } = *refusal else { return Ok(false) };
        if bytes_max != self.bytes_max as u64 {
            return Ok(false);
        }
        let needed = self.reserved.saturating_add((bytes - bytes_max) as usize);
        if needed > self.allowed {
            return Ok(false);
        }
        self.reserved = needed.max(2 * self.reserved).min(self.bytes_max);
        match source.reserve_memory(self.reserved, self.bytes_max) {
            true => Ok(true),
            false => Err(Refusal::Postponed(Postponed::OverlayMemory)),
        }
    }
}
