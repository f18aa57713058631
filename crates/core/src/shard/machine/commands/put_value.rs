//! `PutValue`: stores a value that was computed from keys of several shards.

use bytes::Bytes;

use crate::collection::{Large, validate_small};
use crate::redis::cause::Cause;
use crate::shard::keyspace::{Entry, EntryParts, Shape};
use crate::shard::machine::Machine;
use crate::shard::machine::budgets::work::ApplyWork;
use crate::types::commands::{PutValue, WholeValue};
use crate::types::limits::{BATCH_WORK_BYTES_MAX, FLAT_VALUE_BYTES_MAX};
use crate::types::{Condition, Refusal, Reply, ValueKind, Version};

/// Building a tree costs as much as copying its pages this many times.
const WORK_PER_BYTE: usize = 8;

impl Machine {
    pub(super) fn put_value(&mut self, put: &PutValue, version: u64) -> Reply {
        if let Some(refusal) = self.check_key(&put.key) {
            return Reply::Refused(refusal);
        }
        let found = self.find_alive(&put.key);
        let entry = self.entry_of(&put.key, &put.value, self.deadline_after(put.ttl_ms), version);
        let is_malformed = entry.is_none() && put.value != WholeValue::Absent;
        if is_malformed || self.wrong_kind_for(found, &Condition::Always) {
            return Reply::Refused(Refusal::WrongKind);
        }
        self.feed_cause(Cause::from_tag(put.cause).unwrap_or_default());
        let Some(entry) = entry.filter(|entry| entry.deadline_ms > self.log_time_ms) else {
            self.note_removal(&put.key, version);
            found.into_iter().for_each(|id| self.remove(id));
            return Reply::Done;
        };
        let entry = entry.with_kept(self.keeps_marked(put.is_kept));
        self.popped.remove(&put.key);
        self.evicting_others_after(Some(&put.key[..]), |machine| machine.put(found, &entry.view()));
        Reply::Set { version: Version(version), created: found.is_none() }
    }

    pub(super) fn work_of_put_value(&self, put: &PutValue, work: &mut ApplyWork<'_>) {
        work.touch(WORK_PER_BYTE * put.value.bytes());
        // A received tree is not built again, but as many bytes may be evicted for it.
        let base = put.value.base().and_then(|id| self.received_value(id));
        work.touch(base.map_or(0, |tree| tree.logical_bytes() as usize).min(BATCH_WORK_BYTES_MAX));
    }

    /// `None` if the value is absent, malformed, or of a type that the shard's level lacks.
    pub(in crate::shard::machine) fn entry_of(
        &self,
        key: &[u8],
        value: &WholeValue,
        deadline_ms: u64,
        version: u64,
    ) -> Option<Entry> {
        let flat = |value: &[u8], kind| {
            self.keyspace.make(EntryParts::not_kept(key, value, kind, deadline_ms, version))
        };
        match value {
            WholeValue::Absent => None,
            WholeValue::String(value) => {
                (value.plain_len() <= FLAT_VALUE_BYTES_MAX).then(|| flat(&value.data, value.kind))
            }
            WholeValue::Packed(packed) => {
                validate_small(packed).ok().filter(|of| of.level() <= self.level)?;
                Some(flat(packed, ValueKind::Bytes).with_shape(Shape::Collection))
            }
            WholeValue::Pages(pages) => {
                let empty = Large::for_page(pages.first()?, self.keyspace.seed())
                    .ok()
                    .filter(|empty| empty.collection_type().level() <= self.level)?;
                Some(self.entry_of_tree(key, with_pages(empty, pages)?, deadline_ms, version))
            }
            WholeValue::Patched { base, pages } => {
                let tree = with_pages(self.received_value(*base)?.clone(), pages)?;
                Some(self.entry_of_tree(key, tree, deadline_ms, version))
            }
        }
    }

    /// The clock of `tree` counts from log time 0, as a time to live does.
    pub(in crate::shard::machine) fn entry_of_tree(
        &self,
        key: &[u8],
        tree: Large,
        deadline_ms: u64,
        version: u64,
    ) -> Entry {
        let tree = tree.with_clock(|clock| clock.carried(0, self.log_time_ms));
        Entry::of_tree(self.keyspace.seed(), key, tree, deadline_ms, version)
    }
}

fn with_pages(mut tree: Large, pages: &[Bytes]) -> Option<Large> {
    let is_complete = pages.iter().try_fold(false, |_, page| tree.absorb(page)).ok()?;
    (is_complete && tree.view().is_storable()).then_some(tree)
}
