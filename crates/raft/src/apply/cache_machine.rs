//! The cache's machine behind a shard's group: decode, apply, snapshot.

use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;
use raftcache_core::codec::log_record::encode_batch;
use raftcache_core::codec::part_record::{ShardEntry, check_entry_format};
use raftcache_core::shard::machine::Machine;
use raftcache_core::shard::snapshot::record::Chunk;
use raftcache_core::shard::snapshot::restore::MachineRestorer;
use raftcache_core::shard::tiered::{PinnedValue, TierUsage, WeakValue};
use raftcache_core::shard::unfilled::Unfilled;
use raftcache_core::types::batch_commit::CommitDecision;
use raftcache_core::types::commands::CommitRecord;
use raftcache_core::types::{Batch, Command, Level, wire};

use crate::apply::state_machine::{Applied, Removed, Restorer, StateMachine};
use crate::apply::summary::Summary;

/// The bug that `Safeguard::LoggedTime` prevents: a replica applies an entry by its own clock.
#[cfg(any(test, feature = "testing"))]
fn stamped_by_own_clock(mut entry: ShardEntry) -> ShardEntry {
    use raftcache_base::runtime::clock::{Instant, now};
    use raftcache_core::testing::mutant::{Safeguard, is_disabled};

    use crate::safeguards::RaftSafeguards as _;

    thread_local!(static BEGAN: Instant = now());
    if is_disabled(Safeguard::LoggedTime)
        && let ShardEntry::Batch(batch) = &mut entry
    {
        let elapsed = BEGAN.with(|began| now().saturating_duration_since(*began));
        batch.stamp_ms += u64::from(elapsed.subsec_millis());
    }
    entry
}

#[inline]
fn apply_decoded(
    machine: &mut Machine,
    index: u64,
    entry: ShardEntry,
) -> Result<Applied, wire::Error> {
    #[cfg(any(test, feature = "testing"))]
    let entry = stamped_by_own_clock(entry);
    let writes = entry.batch().map_or(0, |batch| batch.writes.len());
    let mut replies = Vec::with_capacity(writes);
    machine.apply_entry(index, entry, &mut replies)?;
    assert_eq!(replies.len(), writes, "one reply for each write");
    Ok(Applied::Replies(replies))
}

impl StateMachine for Machine {
    type Restorer = MachineRestorer;

    fn apply(&mut self, index: u64, payload: Bytes) -> Result<Applied, wire::Error> {
        apply_decoded(self, index, ShardEntry::decode(payload)?)
    }

    fn apply_if_short(
        &mut self,
        index: u64,
        payload: Bytes,
    ) -> Result<Option<Applied>, wire::Error> {
        match ShardEntry::decode(payload)? {
            ShardEntry::Batch(batch) if self.takes_long(&batch) => Ok(None),
            entry => apply_decoded(self, index, entry).map(Some),
        }
    }

    fn is_long_entry(payload: &Bytes) -> bool {
        raftcache_core::codec::part_record::is_long(payload)
    }

    fn prebuild<G: Deref<Target = Self>>(
        read: impl Fn() -> G,
        payload: Bytes,
    ) -> Option<Box<dyn Send>> {
        let parts = read().restore_parts();
        // `apply` reports a payload that cannot be decoded.
        let writes = parts.writes_of(ShardEntry::decode(payload).ok()?)?;
        let builder = read().prebuilder(&writes)?;
        Some(Box::new(builder.build()))
    }

    fn summary(&self) -> Summary {
        Summary {
            digest: Machine::digest(self),
            live_bytes: StateMachine::live_bytes(self),
            log_time_ms: Machine::log_time_ms(self),
            wall_offset_ms: Machine::wall_offset_ms(self),
            is_recording: Machine::is_recording(self),
            level: self.level(),
            hash_seed: self.hash_seed(),
            stats: self.stats(),
            values: self.keys(),
            databases: self.database_stats(),
            unspillable_bytes: self.unspillable_bytes(),
            copying_slots: self.copying_slots().len(),
            halted_slots: self.halted_slots().len(),
        }
    }

    fn pin_values(&self, payload: &Bytes) -> Vec<PinnedValue> {
        // `apply` reports a payload that cannot be decoded.
        ShardEntry::decode(payload.clone())
            .and_then(|entry| self.pin_entry(entry))
            .unwrap_or_default()
    }

    fn take_new_values(&mut self) -> Vec<WeakValue> {
        Machine::take_new_values(self)
    }

    fn skip_to(&mut self, index: u64) {
        self.feed_applied(index);
        self.note_all_changed();
    }

    fn owed_entry(&self) -> Option<Bytes> {
        let decision = CommitDecision::Commit { witness: None };
        let finish = Command::from(CommitRecord::Finish { batch: self.committing()?, decision });
        Some(encode_batch(&Batch { writes: vec![finish.into()], ..Batch::default() }))
    }

    fn begin_term(&mut self) {
        self.drop_parts();
        self.mark_all_used();
    }

    fn level(&self) -> Level {
        Machine::level(self)
    }

    fn is_recording(&self) -> bool {
        Machine::is_recording(self)
    }

    fn check_format(payload: &Bytes) -> Result<(), wire::Newer> {
        wire::only_newer(check_entry_format(payload))
    }

    fn snapshot_begin(&mut self) {
        Machine::snapshot_begin(self);
    }

    fn snapshot_chunk(&mut self, bytes_max: usize) -> Option<Unfilled<Bytes>> {
        self.snapshot_chunk_lazily(bytes_max)
    }

    fn snapshot_end(&mut self) {
        Machine::snapshot_end(self);
    }

    fn take_over(&mut self, old: &Self) {
        Machine::take_over(self, old);
    }

    fn defer_indexes(&mut self) {
        self.defer_places();
    }

    fn build_indexes(&self) {
        self.build_places();
    }

    fn vacant(&self) -> Option<Self> {
        Some(Machine::vacant(self))
    }

    fn digest(&self) -> u64 {
        Machine::digest(self)
    }

    fn log_time_ms(&self) -> u64 {
        Machine::log_time_ms(self)
    }

    fn wall_offset_ms(&self) -> Option<i64> {
        Machine::wall_offset_ms(self)
    }

    fn take_garbage(&mut self) -> Option<Box<dyn Send>> {
        let dropped = Machine::take_garbage(self);
        if dropped.is_empty() { None } else { Some(Box::new(dropped)) }
    }

    fn removed(&self) -> Removed {
        let (evicted, expired) = Machine::removed(self);
        Removed { evicted, expired, expired_fields: self.expired_fields() }
    }

    fn live_bytes(&self) -> u64 {
        self.stats().bytes + self.assembled_bytes() as u64
    }
}

impl Restorer for MachineRestorer {
    type Machine = Machine;

    fn push(&mut self, chunk: Bytes) -> Result<(), wire::Error> {
        MachineRestorer::push(self, chunk)
    }

    fn check(chunk: Bytes) -> Result<(), wire::Error> {
        Chunk::open(chunk).map(drop)
    }

    fn set_tier(&mut self, usage: Arc<TierUsage>) {
        MachineRestorer::set_tier(self, usage);
    }

    fn take_new_values(&mut self) -> Vec<WeakValue> {
        MachineRestorer::take_new_values(self)
    }

    fn finish(self) -> Result<Machine, wire::Error> {
        MachineRestorer::finish(self)
    }
}
