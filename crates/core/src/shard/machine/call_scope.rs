//! The machine as the function of one call sees and changes it.

use std::cell::{Cell, RefCell};
use std::ops::Deref;
use std::sync::Arc;

use bytes::BytesMut;

use super::Machine;
use super::budgets::call_budget::{CallMeter, collection_too_large, new_collection_bytes_max};
use super::budgets::record_growth::RecordGrowth;
use super::budgets::request_memory::freed_at_once;
use crate::collection::{Collection, CollectionRef, Form, StringValue};
use crate::rdb::PrebuiltPayload;
use crate::redis::TOO_LONG;
use crate::redis::call::{Db, Ttl, View, wrong_type};
use crate::redis::cause::Cause;
use crate::shard::digest::fold;
use crate::shard::keyspace::edited::EDITED_CHUNK_BYTES;
use crate::shard::keyspace::{Entry, EntryId, EntryParts, LARGE_BYTES, NEVER, Shape};
use crate::shard::replies::popped_keys::PoppedKey;
use crate::types::limits::{
    DRAIN_RESERVE_SHARE, ORDINARY_COMPUTATION_BYTES_MAX, WORK_LOOKUP_BYTES, WORK_SCAN_BYTES,
};
use crate::types::{
    Call, CallEffect, CallOrigin, CollectionType, Condition, Level, Refusal, RespValue, ValueKind,
};

/// The elements of a reply share buffers of this size.
const REPLY_BUFFER_BYTES: usize = 1024;
/// Scratch memory of one element in a reply that is a tree of values, with its part of the arrays.
const REPLY_VALUE_BYTES: usize = 64;

pub(super) struct CallScope<'a, M> {
    machine: M,
    call: &'a Call,
    meter: &'a CallMeter,
    /// The version that was set aside for the call. Its first write takes it.
    version: u64,
    pub(super) has_written: bool,
    draws: Cell<u64>,
    reply_buffer: RefCell<BytesMut>,
    reserved: Cell<Option<RecordGrowth>>,
}

impl<'a, M> CallScope<'a, M> {
    pub(super) fn new(machine: M, call: &'a Call, meter: &'a CallMeter, version: u64) -> Self {
        let (draws, reply_buffer, reserved) = Default::default();
        CallScope {
            machine,
            call,
            meter,
            version,
            has_written: false,
            draws,
            reply_buffer,
            reserved,
        }
    }
}

impl<M: Deref<Target = Machine>> View for CallScope<'_, M> {
    fn string(&self, key: &[u8]) -> Result<Option<StringValue>, RespValue> {
        match self.machine.live_entry(key) {
            Some(entry) if !entry.is_string() => Err(wrong_type()),
            found => Ok(found.map(|entry| self.machine.string_of(&entry))),
        }
    }

    fn distinct_count(
        &self,
        key: &[u8],
        estimate: &dyn Fn() -> Result<i64, RespValue>,
    ) -> Result<i64, RespValue> {
        let Some(entry) = self.machine.live_entry(key) else { return estimate() };
        self.machine.distinct_counts.get_or_estimate(&entry, estimate)
    }

    fn any_collection(&self, key: &[u8]) -> Result<Option<CollectionRef<'_>>, RespValue> {
        self.machine
            .live_entry(key)
            .map(|entry| entry.collection().ok_or_else(wrong_type))
            .transpose()
    }

    fn charge_reply(&self, elements: usize, bytes: usize) -> Result<(), RespValue> {
        self.meter.charge_reply(elements, bytes)
    }

    fn bulk(&self, element: &[u8]) -> Result<RespValue, RespValue> {
        self.meter.charge_reply(1, element.len())?;
        self.meter.charge_scratch(REPLY_VALUE_BYTES)?;
        let mut buffer = self.reply_buffer.borrow_mut();
        if buffer.capacity() < element.len() {
            *buffer = BytesMut::with_capacity(element.len().max(REPLY_BUFFER_BYTES));
        }
        buffer.extend_from_slice(element);
        Ok(RespValue::Bulk(buffer.split().freeze()))
    }

    fn charge_scan(&self, elements: usize, bytes: usize) -> Result<(), RespValue> {
        self.meter.charge_work(elements, WORK_SCAN_BYTES, bytes)
    }

    fn charge_json(&self, bytes: usize) -> Result<(), RespValue> {
        self.meter.charge_work(bytes, self.meter.json_weight(), 0)?;
        let (bytes, bytes_max) = (self.meter.work() as u64, ORDINARY_COMPUTATION_BYTES_MAX);
        // A long read has its limits only in its meter.
        if bytes > bytes_max
            && self.machine.may_go_long()
            && self.meter.work_max < self.machine.long_limits().work_bytes
        {
            return Err(self.meter.refuse(Refusal::TooMuchWork { bytes, bytes_max }));
        }
        Ok(())
    }

    fn charge_lookups(&self, elements: usize, bytes: usize) -> Result<(), RespValue> {
        self.meter.charge_work(elements, WORK_LOOKUP_BYTES, bytes)
    }

    fn charge_memory(&self, bytes: usize) -> Result<(), RespValue> {
        self.meter.charge_memory(bytes)
    }

    fn charge_scratch(&self, bytes: usize) -> Result<(), RespValue> {
        self.meter.charge_scratch(bytes)
    }

    fn random_below(&self, bound: usize) -> usize {
        let source = match self.call.origin {
            // An overlay has other versions than its shard.
            CallOrigin::Script { seed } => seed.into(),
            CallOrigin::Request | CallOrigin::Pipeline => self.version,
        };
        // Two shards can have the same seed, log time and version.
        let source = match self.call.keys.first() {
            Some(key) if self.machine.level.has_keyed_randomness() => {
                fold(&[source, self.machine.keyspace.hash_of(key).into()])
            }
            _ => source,
        };
        let draw = self.draws.replace(self.draws.get() + 1);
        let random = fold(&[self.seed(), self.machine.log_time_ms, source, draw]);
        ((u128::from(random) * bound as u128) >> u64::BITS) as usize
    }

    fn call_level(&self) -> Level {
        self.call.level
    }

    fn shard_level(&self) -> Level {
        self.machine.level
    }

    fn seed(&self) -> u64 {
        self.machine.keyspace.seed()
    }

    fn log_time_ms(&self) -> u64 {
        self.machine.log_time_ms
    }

    fn now_ms(&self) -> u64 {
        self.machine.log_time_ms.max(self.meter.leader_now_ms)
    }

    fn wall_ms(&self) -> Result<u64, RespValue> {
        let log_time_ms = self.machine.log_time_ms;
        let wall_ms = self.machine.wall_offset_ms.and_then(|ms| log_time_ms.checked_add_signed(ms));
        wall_ms.ok_or_else(|| self.meter.refuse(Refusal::NoWallTime))
    }
}

impl CallScope<'_, &mut Machine> {
    /// A slot and a version name one entry, so no two writes share one.
    fn next_version(&self) -> u64 {
        if self.has_written { self.machine.version + 1 } else { self.version }
    }

    fn take_version(&mut self) -> u64 {
        match std::mem::replace(&mut self.has_written, true) {
            true => self.machine.extra_version(),
            false => self.version,
        }
    }

    /// Finds a value of any type.
    fn find(&mut self, key: &[u8]) -> Result<Option<EntryId>, RespValue> {
        let found = self.machine.find_alive(key);
        if self.machine.wrong_kind_for(found, &Condition::Always) {
            Err(wrong_type())
        } else {
            Ok(found)
        }
    }

    fn deadline_ms(&self, kept: Option<EntryId>) -> u64 {
        match kept {
            Some(id) => self.machine.keyspace.get(id).deadline_ms,
            None => self.machine.deadline_after(self.call.new_ttl_ms),
        }
    }

    fn deadline_by(&self, ttl: Ttl, found: Option<EntryId>) -> u64 {
        match ttl {
            Ttl::Keep => self.deadline_ms(found),
            Ttl::Reset => self.deadline_ms(None),
            Ttl::AfterMs(ttl_ms) => self.machine.deadline_after(Some(ttl_ms)),
            Ttl::Never => NEVER,
        }
    }

    fn check_size(&self, key: &[u8], value_bytes: u64) -> Result<(), RespValue> {
        let bytes_max = match self.call.origin {
            // The overlay decides, and apply follows it.
            CallOrigin::Script { .. } => {
                self.machine.budget.shard_collection_bytes_max.unwrap_or(u64::MAX)
            }
            CallOrigin::Request | CallOrigin::Pipeline => self.machine.collection_bytes_max(),
        };
        // Consumers must be able to drain a stream that its producers have filled.
        let reserve = match self.call.effect {
            CallEffect::Delivers => bytes_max / DRAIN_RESERVE_SHARE,
            _ => 0,
        };
        collection_too_large(key, value_bytes, bytes_max.saturating_add(reserve))
            .map_or(Ok(()), |refusal| Err(self.meter.refuse(refusal)))
    }

    fn remove(&mut self, key: &[u8], found: Option<EntryId>) {
        let version = self.take_version();
        let (popped, deadline_ms) = (self.machine.popped.remove(key), self.deadline_ms(found));
        self.machine.note_removal(key, version);
        if let Some(id) = found {
            self.machine.remove(id);
        }
        // A key that only loses its last element can still take a popped one back.
        if let Some(popped) = popped
            && matches!(
                self.call.effect,
                CallEffect::Pops | CallEffect::Moves | CallEffect::Removes
            )
        {
            self.machine.popped.insert(PoppedKey { deadline_ms, ..popped });
        }
    }

    fn put(
        &mut self,
        key: &[u8],
        found: Option<EntryId>,
        value: CollectionRef<'_>,
        deadline_ms: u64,
    ) {
        if !value.is_storable() {
            if found.is_some() {
                self.remove(key, found);
            }
            return;
        }
        // INV-4: with its popped elements, the key would have expired before this new one.
        let now_ms = self.machine.log_time_ms;
        if found.is_none()
            && self.machine.popped.get(key).is_some_and(|old| old.deadline_ms <= now_ms)
        {
            self.machine.popped.remove(key);
        }
        let version = self.take_version();
        match value {
            CollectionRef::Small(value) => {
                let parts =
                    EntryParts::not_kept(key, value, ValueKind::Bytes, deadline_ms, version);
                let hash = self.machine.keyspace.hash_of(key);
                self.machine.put_shaped(found, hash, parts, Shape::Collection);
            }
            CollectionRef::Large(tree) => {
                let entry = Entry::of_tree(self.seed(), key, tree.clone(), deadline_ms, version);
                self.machine.put(found, &entry.view());
            }
        }
    }

    /// Checks and charges a string of `length`. `put` then stores it, and gets its entry without the value.
    fn store_string<'k>(
        &mut self,
        key: &'k [u8],
        length: usize,
        ttl: Ttl,
        put: impl FnOnce(&mut Machine, Option<EntryId>, EntryParts<'k>),
    ) -> Result<(), RespValue> {
        self.check_length(key, length as u64)?;
        let found = self.find(key)?;
        let kept = found.filter(|_| ttl == Ttl::Keep);
        if self.machine.wrong_kind(kept) {
            return Err(wrong_type());
        }
        let old = found.map(|id| self.machine.keyspace.get(id));
        let was_paged = old.is_some_and(|old| old.is_paged());
        let freed = match old {
            Some(old) if was_paged && self.machine.budget.stored_strings.contains(&old.version) => {
                old.value_len()
            }
            other => freed_at_once(other),
        };
        self.meter.charge_memory(length.saturating_sub(freed))?;
        let (kind, deadline_ms, version) =
            (ValueKind::Bytes, self.deadline_by(ttl, found), self.take_version());
        let is_kept = self.machine.keeps_edited();
        let parts = EntryParts { key, value: &[], kind, deadline_ms, version, is_kept };
        let garbage = self.machine.garbage.trees.len();
        if self.machine.needs_pages(length) {
            self.machine.budget.stored_strings.push(version);
        }
        put(self.machine, found, parts);
        // The old string is freed now, so that a request can reuse one scratch key.
        if was_paged {
            self.machine.garbage.trees.truncate(garbage);
        }
        Ok(())
    }

    /// Charges an edit of chunks. It goes by the entry's shape, because the form in memory differs between replicas.
    fn charge_edit(
        &self,
        key: &[u8],
        length: usize,
        bytes: &[(usize, u8)],
    ) -> Result<(), RespValue> {
        let old = self.machine.live_entry(key);
        let old_len = old.map_or(0, |old| old.value_len());
        let is_paged = self.machine.needs_pages(length);
        let has_chunks =
            old.is_some_and(|old| if is_paged { old.is_paged() } else { old.is_edited() });
        let size = usize::from(EDITED_CHUNK_BYTES);
        let copied = match has_chunks {
            true => size * bytes.chunk_by(|a, b| a.0 / size == b.0 / size).count(),
            false => old_len,
        };
        if copied > LARGE_BYTES && self.machine.level.has_edited_strings() {
            self.charge_scan(0, copied)?;
        }
        let kept = match (has_chunks, is_paged) {
            (true, _) => old_len,
            (false, true) => 0,
            (false, false) => freed_at_once(old),
        };
        self.meter.charge_memory(length.saturating_sub(kept))
    }

    pub(super) fn mark_used(&self, key: &[u8]) {
        self.machine.mark_used(key);
    }

    fn promote_unchanged(&mut self, id: EntryId) {
        let version = self.machine.keyspace.get(id).version;
        self.machine.before_change(id);
        self.machine.promote(id, version, version);
    }

    fn update_tree(
        &mut self,
        key: &[u8],
        id: EntryId,
        change: &mut dyn FnMut(&mut Collection) -> bool,
    ) {
        let (seed, new_version) = (self.seed(), self.next_version());
        let old_version = self.machine.keyspace.get(id).version;
        let (mut is_changed, mut is_emptied) = (false, false);
        self.machine.change_tree(id, |tree| {
            let mut value = Collection::from_form(Form::Large(tree), seed);
            is_changed = change(&mut value) || value.is_changed();
            is_emptied = !value.view().is_storable();
            let Form::Large(tree) = value.into_form() else {
                unreachable!("a large collection stays large")
            };
            (tree, if is_changed { new_version } else { old_version })
        });
        if is_emptied {
            self.remove(key, Some(id));
        } else if is_changed {
            self.take_version();
        }
    }
}

impl Db for CallScope<'_, &mut Machine> {
    fn set_cause(&mut self, cause: Cause) {
        self.machine.feed_cause(cause);
    }

    fn charge_trim(&self, work_bytes: usize) -> Result<(), RespValue> {
        self.meter.charge_trim(work_bytes, self.machine.is_long())
    }

    fn require_long(&self) -> Result<(), RespValue> {
        let bytes_max = self.meter.work_max as u64;
        match self.machine.may_go_long() {
            true => {
                Err(self.meter.refuse(Refusal::TooMuchWork { bytes: bytes_max + 1, bytes_max }))
            }
            false => Ok(()),
        }
    }

    fn check_length(&self, key: &[u8], length: u64) -> Result<(), RespValue> {
        let bytes_max = self.call.value_bytes_max as u64;
        let refusal = match length > bytes_max {
            true => Some(Refusal::TooLarge { bytes: length, bytes_max }),
            false => self.machine.too_large(key, length as usize),
        };
        match refusal {
            None => Ok(()),
            Some(refusal) if self.machine.budget.refuses_long_strings => {
                Err(self.meter.refuse(refusal))
            }
            Some(_) => Err(RespValue::error(TOO_LONG)),
        }
    }

    fn set_string(&mut self, key: &[u8], value: &[u8], ttl: Ttl) -> Result<(), RespValue> {
        self.store_string(key, value.len(), ttl, |machine, found, parts| {
            let parts = EntryParts { value, ..parts };
            match machine.needs_pages(value.len()) {
                true => machine.put_paged(found, parts, None),
                false => machine.put_parts(found, parts),
            }
        })
    }

    fn build_string(
        &mut self,
        key: &[u8],
        length: usize,
        fill: &dyn Fn(usize, &mut [u8]),
    ) -> Result<(), RespValue> {
        if self.machine.needs_pages(length) {
            return self.store_string(key, length, Ttl::Reset, |machine, found, parts| {
                machine.build_paged(found, parts, length, fill);
            });
        }
        self.check_length(key, length as u64)?;
        self.charge_scratch(length)?;
        let mut value = vec![0; length];
        fill(0, &mut value);
        self.set_string(key, &value, Ttl::Reset)
    }

    fn edit_string(
        &mut self,
        key: &[u8],
        old: StringValue,
        length: usize,
        bytes: &[(usize, u8)],
    ) -> Result<(), RespValue> {
        self.check_length(key, length as u64)?;
        if !self.machine.edits_chunks(length) {
            let mut value = Vec::with_capacity(length);
            old.slices(0..length).for_each(|slice| value.extend_from_slice(slice));
            value.resize(length, 0);
            bytes.iter().for_each(|(at, byte)| value[*at] = *byte);
            return self.set_string(key, &value, Ttl::Keep);
        }
        self.charge_edit(key, length, bytes)?;
        // While a clone exists, a write copies its path through the tree.
        drop(old);
        let found = self.find(key)?;
        let (kind, deadline_ms, version) =
            (ValueKind::Bytes, self.deadline_ms(found), self.take_version());
        let is_kept = self.machine.keeps_edited();
        let parts = EntryParts { key, value: &[], kind, deadline_ms, version, is_kept };
        self.machine.edit_paged(found, parts, length, |string| {
            string.grow(length);
            string.set_bytes(bytes);
        });
        Ok(())
    }

    fn has_deadline(&self, key: &[u8]) -> bool {
        self.machine.live_entry(key).is_some_and(|entry| entry.deadline_ms != NEVER)
    }

    fn touch(&mut self, key: &[u8]) {
        if let Some(id) = self.machine.find_alive(key) {
            self.promote_unchanged(id);
        }
    }

    fn delete(&mut self, key: &[u8]) -> Result<(), RespValue> {
        let found = self.find(key)?;
        self.remove(key, found);
        Ok(())
    }

    fn check_growth(&self, key: &[u8], elements: usize, bytes: usize) -> Result<(), RespValue> {
        let after = match self.any_collection(key)? {
            Some(held) => held.bytes_after_max(elements, bytes),
            None => new_collection_bytes_max(elements, bytes),
        };
        self.check_size(key, after)
    }

    fn reserve(&self, key: &[u8], bytes_after: u64, written_bytes: usize) -> Result<(), RespValue> {
        // A key above a lowered limit can still be pruned.
        let may_grow = self.call.effect != CallEffect::Prunes;
        if may_grow {
            self.check_size(key, bytes_after)?;
        }
        let held = self.any_collection(key)?.map_or(0, CollectionRef::logical_bytes);
        let mut growth = self.reserved.get().unwrap_or_else(|| RecordGrowth::new(self.call));
        let charged = growth.memory_bytes();
        growth.add(held, bytes_after, written_bytes);
        if may_grow && self.machine.may_go_long() {
            growth.check_expected().map_err(|refusal| self.meter.refuse(refusal))?;
        }
        self.reserved.set(Some(growth));
        self.meter.charge_memory(growth.memory_bytes() - charged)
    }

    fn update(
        &mut self,
        key: &[u8],
        of: CollectionType,
        change: &mut dyn FnMut(&mut Collection) -> bool,
    ) -> Result<(), RespValue> {
        let (seed, found) = (self.seed(), self.machine.find_alive(key));
        let machine = &mut *self.machine;
        let mut value = match found.map(|id| (id, machine.keyspace.get(id).collection())) {
            None => Collection::new(of, seed),
            Some((_, None)) => return Err(wrong_type()),
            Some((_, Some(held))) if held.collection_type() != of => return Err(wrong_type()),
            Some((id, Some(CollectionRef::Large(_)))) => {
                self.update_tree(key, id, change);
                return Ok(());
            }
            Some((_, Some(CollectionRef::Small(packed)))) => {
                let mut buffer = std::mem::take(&mut machine.small_form);
                packed.clone_into(&mut buffer);
                Collection::from_form(Form::Small(buffer), seed)
            }
        };
        if change(&mut value) || value.is_changed() {
            self.put(key, found, value.view(), self.deadline_ms(found));
        } else if let Some(id) = found {
            self.promote_unchanged(id);
        }
        if let (Some(_), Form::Small(buffer)) = (found, value.into_form()) {
            self.machine.small_form = buffer;
        }
        Ok(())
    }

    fn check_collection_bytes(&self, key: &[u8], bytes: u64) -> Result<(), RespValue> {
        self.check_size(key, bytes)
    }

    fn value_bytes_max(&self) -> usize {
        self.call.value_bytes_max
    }

    fn prebuilt(&self, payload: &[u8]) -> Option<Arc<PrebuiltPayload>> {
        let shared = self.machine.shared_values.as_ref()?;
        shared.prebuilt.find(|built| built.is_of(payload, self.call.value_bytes_max, self.seed()))
    }

    fn set_frequency(&mut self, key: &[u8], frequency: u8) {
        if let Some(grade) = self.machine.order.grade_of_frequency(frequency)
            && let Some(id) = self.machine.find_alive(key)
        {
            self.machine.requeue(id, grade);
        }
    }

    fn store_with(&mut self, key: &[u8], value: Collection, ttl: Ttl) -> Result<(), RespValue> {
        let found = self.find(key)?;
        if value.view().is_storable() {
            self.check_size(key, value.view().logical_bytes())?;
        }
        self.machine.popped.remove(key);
        self.put(key, found, value.view(), self.deadline_by(ttl, found));
        Ok(())
    }
}
