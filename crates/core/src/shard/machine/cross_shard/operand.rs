//! A key's value on its way to another shard.

use bytes::Bytes;

use crate::collection::{Large, ValueClock, change_page_clock};
use crate::redis::cause::Cause;
use crate::redis::command_table::call_row;
use crate::shard::keyspace::{Entry, NEVER, Shape};
use crate::shard::machine::Machine;
use crate::types::commands::{PutValue, WholeValue};
use crate::types::limits::TRANSFER_PAGE_BYTES;
use crate::types::{Command, TransactionStep, Value, ValueKind};

#[derive(Clone, Debug)]
pub(super) struct KeyOperand {
    pub(super) key: Bytes,
    pub(super) value: OperandValue,
    /// Shards differ in their log time, so no deadline travels. For the clock of `value`, log time 0 is now.
    pub(super) ttl_ms: Option<u64>,
    pub(super) is_lock: bool,
    /// See `EntryRef::is_kept_string`.
    pub(super) is_kept: bool,
}

#[derive(Clone, Debug)]
pub(super) enum OperandValue {
    Copied(WholeValue),
    /// Within a node, a tree shares its pages.
    Shared(Large),
}

impl OperandValue {
    pub(super) fn to_whole(&self) -> WholeValue {
        match self {
            OperandValue::Copied(value) => value.clone(),
            OperandValue::Shared(tree) => {
                // A page's buffer may have twice its length, and a request holds all of them.
                let pages = tree.pages(TRANSFER_PAGE_BYTES);
                WholeValue::Pages(pages.map(|page| Bytes::copy_from_slice(&page)).collect())
            }
        }
    }
}

impl KeyOperand {
    /// A tiered value must be pinned.
    pub(super) fn of(machine: &Machine, key: Bytes) -> Self {
        let entry = machine.live_entry(&key);
        let value = match entry.map(|entry| (entry, entry.tree())) {
            None => OperandValue::Copied(WholeValue::Absent),
            Some((_, Some(tree))) => {
                let tree = tree.clone().with_clock(|clock| clock.carried(machine.log_time_ms, 0));
                OperandValue::Shared(tree.with_refill(None))
            }
            Some((entry, None)) => {
                let data = Bytes::copy_from_slice(&entry.stored_bytes());
                OperandValue::Copied(match entry.is_collection() {
                    true => WholeValue::Packed(data),
                    false => WholeValue::String(Value { data, kind: entry.kind }),
                })
            }
        };
        let deadline_ms = entry.map(|entry| entry.deadline_ms).filter(|ms| *ms != NEVER);
        let ttl_ms = deadline_ms.map(|ms| ms - machine.log_time_ms);
        KeyOperand {
            key,
            value,
            ttl_ms,
            is_lock: entry.is_some_and(|entry| entry.is_lock()),
            is_kept: entry.is_some_and(|entry| entry.is_kept_string),
        }
    }

    /// Stands for a value that has not arrived, to learn whether a step would store it.
    pub(super) fn placeholder(key: Bytes) -> Self {
        let empty = WholeValue::String(Value { data: Bytes::new(), kind: ValueKind::Bytes });
        KeyOperand {
            key,
            value: OperandValue::Copied(empty),
            ttl_ms: None,
            is_lock: false,
            is_kept: false,
        }
    }

    /// The id of the transfer that the value needs.
    pub(super) fn base(&self) -> Option<u64> {
        if let OperandValue::Copied(value) = &self.value { value.base() } else { None }
    }

    /// Replaces a tree by its edits since `old`, the value of the transfer `base`. False if they exceed `bytes_max`.
    pub(super) fn make_patch(&mut self, base: u64, old: &Large, bytes_max: usize) -> bool {
        let OperandValue::Shared(tree) = &self.value else { return false };
        let (mut pages, mut bytes) = (Vec::new(), 0);
        for page in Large::diff(old, tree, TRANSFER_PAGE_BYTES) {
            bytes += page.len();
            if bytes > bytes_max {
                return false;
            }
            pages.push(Bytes::copy_from_slice(&page));
        }
        self.value = OperandValue::Copied(WholeValue::Patched { base, pages });
        true
    }

    /// The key and its fields expire `shift_ms` later, or earlier if that is negative. A live key arrives alive.
    pub(super) fn shifted(self, shift_ms: i64) -> Self {
        let ttl_ms = self.ttl_ms.map(|ms| ms.saturating_add_signed(shift_ms).max(1));
        KeyOperand { ttl_ms, ..self.with_clock(|clock| clock.delayed(shift_ms)) }
    }

    fn with_clock(mut self, change: impl Fn(ValueClock) -> ValueClock) -> Self {
        match &mut self.value {
            OperandValue::Shared(tree) => *tree = tree.clone().with_clock(change),
            OperandValue::Copied(WholeValue::Pages(pages) | WholeValue::Patched { pages, .. }) => {
                if let Some(last) = pages.last_mut()
                    && let Some(changed) = change_page_clock(last, change)
                {
                    *last = changed;
                }
            }
            OperandValue::Copied(_) => {}
        }
        self
    }

    /// The size of a copy; an estimate for a tree.
    pub(super) fn bytes(&self) -> usize {
        match &self.value {
            OperandValue::Copied(value) => value.bytes(),
            OperandValue::Shared(tree) => tree.logical_bytes() as usize,
        }
    }

    pub(super) fn copied_bytes(&self) -> usize {
        if matches!(self.value, OperandValue::Shared(_)) { 0 } else { self.bytes() }
    }

    /// Gives a scratch machine the key. False if the value is malformed.
    pub(super) fn insert_into(&self, scratch: &mut Machine) -> bool {
        if matches!(self.value, OperandValue::Copied(WholeValue::Absent)) {
            return true;
        }
        let version = scratch.extra_version();
        let mut entry = self.entry_in(scratch, version);
        // The shift has ended the last field of a hash that its shard still shows.
        if entry.as_ref().is_some_and(|entry| !entry.view().is_alive(scratch.log_time_ms)) {
            entry = self.clone().with_clock(ValueClock::without_lead).entry_in(scratch, version);
        }
        scratch.reset_key(&self.key, entry.as_ref());
        entry.is_some()
    }

    fn entry_in(&self, scratch: &Machine, version: u64) -> Option<Entry> {
        let deadline_ms = scratch.deadline_after(self.ttl_ms);
        let entry = match &self.value {
            OperandValue::Copied(value) => scratch.entry_of(&self.key, value, deadline_ms, version),
            OperandValue::Shared(tree) if tree.collection_type().level() > scratch.level => None,
            OperandValue::Shared(tree) => {
                Some(scratch.entry_of_tree(&self.key, tree.clone(), deadline_ms, version))
            }
        };
        entry.map(|entry| match entry.view().shape() {
            Shape::Plain if self.is_lock => entry.with_shape(Shape::Lock),
            _ => entry.with_kept(scratch.keeps_marked(self.is_kept)),
        })
    }

    /// The write that stores this result of `step`.
    pub(super) fn into_write(self, step: &TransactionStep) -> TransactionStep {
        let cause = match step.write() {
            Some(Command::Rename(copy)) if copy.key == self.key => Cause::RENAME_FROM,
            Some(Command::Rename(_)) => Cause::RENAME_TO,
            Some(Command::Copy(_)) => Cause::COPY_TO,
            _ => step.call().and_then(|call| call_row(call.id)?.cause).unwrap_or_default(),
        };
        let (value, ttl_ms) = (self.value.to_whole(), self.ttl_ms);
        let put =
            PutValue { key: self.key, value, ttl_ms, cause: cause.tag(), is_kept: self.is_kept };
        TransactionStep::Write(Command::PutValue(Box::new(put)))
    }
}
