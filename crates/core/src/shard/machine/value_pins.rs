//! Finds and pins the tiered values that commands may read, so that the node can load them before apply.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

use super::Machine;
use crate::feed::Content;
use crate::shard::follower::{key_effect, next_step};
use crate::shard::keyspace::position;
use crate::shard::migration::staging::Staging;
use crate::shard::tiered::{PinnedValue, TierLink, TierUsage, WeakValue};
use crate::types::commands::CommitRecord;
use crate::types::{
    Batch, Call, CallEffect, Command, Condition, MigrationStep, Query, Replicate, TransactionStep,
    Watch,
};

/// Stored bytes that one log entry pins. Commands may name far more values than their budgets let them read. If they do
/// read further ones, those are loaded one at a time, by the backstop.
const PINNED_BYTES_MAX: usize = 64 << 20;
/// Stored bytes of a migration's filled values that are loaded at a time.
const REHASHED_BYTES_MAX: usize = if cfg!(test) { 2 << 10 } else { 8 << 20 };

/// The pins for some commands, taken in the state before the first. A value that they create is in memory anyway.
pub(super) struct ValuePins<'a> {
    machine: &'a Machine,
    /// The migrations whose keys the commands so far bring into the keyspace.
    arriving: Vec<&'a Staging>,
    keys: BTreeSet<&'a [u8]>,
    /// The parts of an update from the source, if the commands so far have added any.
    parts: Option<Vec<Bytes>>,
    pub(super) bytes: usize,
    pub(super) pins: Vec<PinnedValue>,
}

impl<'a> ValuePins<'a> {
    #[inline]
    pub(super) fn new(machine: &'a Machine) -> Self {
        let (arriving, keys, bytes, pins) = Default::default();
        ValuePins { machine, arriving, keys, parts: None, bytes, pins }
    }

    pub(super) fn add_key(&mut self, key: &[u8]) {
        if self.bytes >= PINNED_BYTES_MAX || self.keys.contains(key) {
            return;
        }
        let machine = self.machine;
        let staged =
            |staging: &&'a Staging| staging.entry(position(key, machine.hash_of(key)), key);
        for entry in self.arriving.iter().filter_map(staged).chain(machine.entry(key)) {
            if let Some(value) = entry.tiered() {
                self.keys.insert(entry.key());
                self.bytes += value.stored_len();
                self.pins.push(value.pin());
            }
        }
    }

    fn add_condition(&mut self, key: &Bytes, condition: &Condition) {
        if condition.reads_value() {
            self.add_key(key);
        }
    }

    pub(super) fn add_watches(&mut self, watches: &[Watch]) {
        watches.iter().for_each(|watch| self.add_condition(&watch.key, &watch.condition));
    }

    pub(super) fn add_call(&mut self, call: &Call) {
        if matches!(call.effect, CallEffect::Strings | CallEffect::Dumps) {
            call.keys.iter().for_each(|key| self.add_key(key));
        }
    }

    pub(super) fn add_step(&mut self, step: &TransactionStep) {
        match step {
            TransactionStep::Write(command) => self.add_command(command),
            TransactionStep::Read(Query::Get(get)) => self.add_key(&get.key),
            TransactionStep::Read(Query::GetRange(range)) => self.add_key(&range.key),
            TransactionStep::Read(Query::Call(call)) => self.add_call(call),
            TransactionStep::Read(
                Query::Inspect(_)
                | Query::Scan(_)
                | Query::Size(_)
                | Query::LastChange(_)
                | Query::Length(_)
                | Query::IdleTime(_)
                | Query::ListLocks(_)
                | Query::MarkUsed(_),
            ) => {}
        }
    }

    fn add_command(&mut self, command: &Command) {
        match command {
            Command::Set(set) => self.add_condition(&set.key, &set.condition),
            Command::Delete(delete) => self.add_condition(&delete.key, &delete.condition),
            Command::Copy(copy) | Command::Rename(copy) => {
                self.add_key(&copy.key);
                self.add_condition(&copy.to, &copy.condition);
            }
            Command::Call(call) => self.add_call(call),
            Command::Transaction(transaction) => {
                self.add_watches(&transaction.watches);
                transaction.steps.iter().for_each(|step| self.add_step(step));
            }
            Command::ScriptResult(result) => {
                result.writes.iter().for_each(|command| self.add_command(command));
            }
            Command::CrossShard(record) => {
                let machine = self.machine;
                let finished = match **record {
                    CommitRecord::Finish { batch, .. } => machine.batches.get(batch),
                    CommitRecord::Prepare(_) | CommitRecord::Inquire { .. } => None,
                };
                if let Some(prepared) = finished {
                    machine
                        .next_swapped(prepared)
                        .0
                        .iter()
                        .flatten()
                        .for_each(|key| self.add_key(key));
                }
                let body = record.body().or(finished.map(|prepared| &prepared.prepare.body));
                for write in body.into_iter().flat_map(|body| body.writes()) {
                    self.add_command(&write.command);
                }
            }
            Command::Migrate(migrate) if matches!(migrate.step, MigrationStep::Own) => {
                self.arriving
                    .extend(self.machine.stagings.get(&migrate.migration).map(Arc::as_ref));
            }
            Command::Replicate(replicate) => self.add_update_part(replicate),
            // The effect of a new deadline carries the value.
            Command::Expire(_) if !self.machine.is_recording() => {}
            Command::Fill(_)
            | Command::RestorePiece(_)
            | Command::PutValue(_)
            | Command::TransferValue(_) => {}
            _ => command.keys().for_each(|key| self.add_key(key)),
        }
    }

    /// A delta needs the value that it edits.
    fn add_update_part(&mut self, replicate: &Replicate) {
        let parts = self.parts.get_or_insert_with(|| self.machine.copy.parts().to_vec());
        if let Some(step) = next_step(parts, replicate) {
            for effect in step.events.iter().filter_map(key_effect) {
                if let Content::Delta(delta) = &effect.content
                    && (!delta.keeps_value() || self.machine.is_recording())
                {
                    self.add_key(&effect.key);
                }
            }
        }
    }

    /// A filled entry's hash covers its value and a time that changes on arrival. Computes the new hashes of the values
    /// in memory, and pins some of the others.
    fn rehash_arrivals(&mut self, tier: &TierLink, wall_offset_ms: Option<i64>) {
        let (seed, mut cold_bytes) = (self.machine.keyspace.seed(), 0);
        for staging in &self.arriving {
            let Some(clock) = staging.arrival_clock(wall_offset_ms) else { continue };
            let mut hashes = tier.arrival_hashes();
            for staged in staging.entries_from(0).flat_map(|(_, staged)| staged) {
                let entry = staged.entry.view();
                let Some((value, soft_ms)) = entry.tiered().zip(clock.soft_ms(&entry)) else {
                    continue;
                };
                let arriving = (entry.version, entry.data_hash(), soft_ms);
                if hashes.contains_key(&arriving) {
                    continue;
                }
                let pin = value.pin();
                if pin.is_loaded() {
                    hashes.insert(arriving, entry.hash_with_soft_ms(soft_ms, seed));
                    continue;
                }
                self.pins.push(pin);
                cold_bytes += value.stored_len();
                if cold_bytes >= REHASHED_BYTES_MAX {
                    return;
                }
            }
        }
    }

    pub(super) fn are_loaded(&self) -> bool {
        self.pins.iter().all(PinnedValue::is_loaded)
    }

    pub(super) fn note_reads(&self) {
        self.pins.iter().for_each(|pin| pin.value().note_read());
    }
}

impl Machine {
    /// Lets the long strings that are stored from now on spill. Call it on a new machine.
    pub fn set_tier(&mut self, usage: Arc<TierUsage>) {
        self.keyspace.set_tier(usage);
    }

    /// The tiered values that were created since the last call. They stay in memory until the caller demotes them.
    pub fn take_new_values(&mut self) -> Vec<WeakValue> {
        self.keyspace.take_new_values()
    }

    /// Pins the values that `batch` may read as the next log entry. If all are loaded, apply it while the pins are held.
    /// Otherwise fill them, and call again before they are dropped.
    pub fn pin_values(&self, batch: &Batch) -> Vec<PinnedValue> {
        let Some(tier) = self.keyspace.tier() else { return Vec::new() };
        let mut needed = ValuePins::new(self);
        batch.writes.iter().for_each(|write| needed.add_command(&write.command));
        needed.rehash_arrivals(tier, self.wall_offset_after(&batch.clock));
        if needed.are_loaded() {
            needed.note_reads();
        }
        needed.pins
    }
}
