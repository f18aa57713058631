//! Where apply meets the change feed. Without a lease, each hook is one branch.

use super::Machine;
use crate::collection::Large;
use crate::feed::{Effect, EffectKind, Point, RecordBody};
use crate::redis::cause::Cause;
use crate::redis::command_table::call_row;
use crate::shard::keyspace::{EntryId, EntryRef, slot_of_position};
use crate::shard::migration::ownership::{Ownership, SlotState};
use crate::shard::recording::effect_ring::{Attachment, EffectHeader};
use crate::shard::recording::recorder::Recorder;
use crate::shard::recording::recording_lease::FeedLease;
use crate::shard::recording::value_changes::{tree_patch, value_edit};
use crate::types::limits::FEED_RING_BYTES_DEFAULT;
use crate::types::{
    Call, Command, Deadline, Expiry, FeedMode, Flush, MigrationId, RecordFeed, Reply, Version,
};

/// The machine's part of the change feed. Only the lease is replicated.
#[derive(Debug)]
pub(super) struct MachineFeed {
    pub(super) lease: FeedLease,
    /// Starts and stops only between log entries, so an entry is recorded whole or not at all.
    pub(super) recorder: Option<Box<Recorder>>,
    pub(super) bytes_max: usize,
    /// The index of the last log entry. Invariant: only grows.
    pub(super) applied: u64,
}

impl MachineFeed {
    pub(super) fn new() -> Self {
        let (lease, bytes_max) = (FeedLease::default(), FEED_RING_BYTES_DEFAULT);
        MachineFeed { lease, recorder: None, bytes_max, applied: 0 }
    }
}

/// The state of a replica's ring.
#[cfg(test)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct FeedStats {
    pub bytes: u64,
    /// The oldest log index that can be read; 0 while nothing is recorded.
    pub floor: u64,
    pub applied: u64,
}

impl Machine {
    #[inline]
    pub fn is_recording(&self) -> bool {
        self.feed.recorder.is_some()
    }

    /// The log time until which the group records in this mode; 0 if it does not.
    pub fn feed_lease_ms(&self, mode: FeedMode) -> u64 {
        self.feed.lease.deadline_ms(mode)
    }

    /// While the group records: the log time at which a tick would expire a key or end the lease.
    pub fn feed_due_ms(&self) -> Option<u64> {
        let lease_ms = self.feed_lease_ms(FeedMode::Changes);
        self.is_recording().then(|| self.next_deadline_ms().map_or(lease_ms, |ms| ms.min(lease_ms)))
    }

    /// Sets the size of this replica's ring.
    pub fn set_feed_bytes_max(&mut self, bytes: usize) {
        self.feed.bytes_max = bytes;
        self.if_recording(|recorder| recorder.ring.set_bytes_max(bytes));
    }

    #[cfg(test)]
    pub fn feed_stats(&self) -> FeedStats {
        let ring = self.feed.recorder.as_ref().map(|recorder| &recorder.ring);
        let (bytes, floor) = ring.map_or((0, 0), |ring| (ring.bytes() as u64, ring.floor().index));
        FeedStats { bytes, floor, applied: self.feed.applied }
    }

    /// States that the log is applied up to `index`. Call it for a log entry that holds no batch, and after a restore.
    #[inline]
    pub fn feed_applied(&mut self, index: u64) {
        self.feed.applied = self.feed.applied.max(index);
        if self.feed.lease.is_active() {
            self.update_recorder();
        }
    }

    /// Starts or stops recording as the lease says.
    fn update_recorder(&mut self) {
        let feed = &mut self.feed;
        let end = Point::after_entry(feed.applied);
        feed.lease.expire(self.log_time_ms);
        let recorder =
            feed.recorder.get_or_insert_with(|| Box::new(Recorder::new(end, feed.bytes_max)));
        recorder.ring.expire_overdrafts(self.log_time_ms);
        if feed.lease.deadline_ms(FeedMode::Replication) > 0 {
            recorder.replication_floor.get_or_insert(end);
            let unpinned =
                recorder.pins().trim(feed.bytes_max as u64, self.bytes_max, self.log_time_ms);
            self.garbage.trees.extend(unpinned);
        } else if recorder.replication_floor.take().is_some() {
            self.garbage.trees.extend(recorder.pins().clear());
        }
        if !feed.lease.is_active() {
            feed.recorder = None;
        }
    }

    pub(super) fn record_feed(&mut self, record: RecordFeed) -> Reply {
        self.feed.lease.extend(record, self.log_time_ms);
        Reply::Done
    }

    pub(in crate::shard) fn restore_feed_lease(&mut self, lease: FeedLease) {
        self.feed.lease = lease;
    }

    pub(super) fn inherit_feed(&mut self, old: &Machine) {
        self.set_feed_bytes_max(old.feed.bytes_max);
    }

    #[inline(always)]
    pub(super) fn if_recording(&mut self, change: impl FnOnce(&mut Recorder)) {
        if let Some(recorder) = &mut self.feed.recorder {
            change(recorder);
        }
    }

    /// An entry whose index is unknown counts as the next one.
    #[inline]
    pub(super) fn feed_entry(&mut self, index: u64) {
        let index = index.max(self.feed.applied + 1);
        self.feed.applied = index;
        self.if_recording(|recorder| recorder.begin_entry(index));
    }

    /// Begins an atomic group.
    #[inline]
    pub(super) fn feed_group(&mut self) {
        self.if_recording(|recorder| recorder.begin_group(true));
    }

    /// Names the cause of the next changes.
    #[inline]
    pub(super) fn feed_cause(&mut self, cause: Cause) {
        self.if_recording(|recorder| recorder.cause = cause);
    }

    /// Names the cause of a typed command. Sets, copies and calls name their own.
    #[inline]
    pub(super) fn feed_command(&mut self, command: &Command) {
        let Some(recorder) = &mut self.feed.recorder else { return };
        recorder.cause = match command {
            Command::Delete(_) | Command::GetDelete(_) | Command::Unlock(_) => Cause::DEL,
            Command::Expire(expire) | Command::GetExpire(expire)
                if expire.expiry == Expiry::Never =>
            {
                Cause::PERSIST
            }
            Command::Expire(_) | Command::GetExpire(_) | Command::Renew(_) => Cause::EXPIRE,
            Command::Increment(_) => Cause::INCRBY,
            Command::IncrementFloat(_) => Cause::INCRBYFLOAT,
            Command::Append(_) => Cause::APPEND,
            Command::SetRange(_) => Cause::SETRANGE,
            Command::Lock(_) => Cause::SET_EXPIRE,
            Command::Fill(fill) => Cause::of_set(fill.expiry),
            Command::RestorePiece(_) => Cause::RESTORE,
            // These may remove more keys than one message holds, and promise no atomicity.
            Command::Tick
            | Command::SetLimit(_)
            | Command::SetEviction(_)
            | Command::Migrate(_) => {
                return recorder.begin_group(false);
            }
            _ => Cause::SET,
        };
    }

    #[inline]
    pub(super) fn feed_call(&mut self, call: &Call) {
        self.if_recording(|recorder| {
            recorder.cause = call_row(call.id).and_then(|row| row.cause).unwrap_or_default();
        });
    }

    /// Runs `change`, and leaves its inserts out of the feed.
    pub(super) fn skipping_inserts<T>(&mut self, change: impl FnOnce(&mut Self) -> T) -> T {
        self.if_recording(|recorder| recorder.skips_inserts = true);
        let result = change(self);
        self.if_recording(|recorder| recorder.skips_inserts = false);
        result
    }

    /// Records an entry that is about to be inserted, or to replace the one at `old`.
    #[inline(never)]
    pub(super) fn record_put(&mut self, entry: &EntryRef<'_>, old: Option<EntryId>) {
        self.record_set(entry, old.is_none(), self.change_of(entry, old));
    }

    /// The entry's value as a change of the one at `old`, if a follower cluster can use that.
    fn change_of(&self, entry: &EntryRef<'_>, old: Option<EntryId>) -> Option<Attachment> {
        let recorder =
            self.feed.recorder.as_ref().filter(|recorder| {
                recorder.replication_floor.is_some() && !recorder.skips_inserts
            })?;
        let old = old.map(|id| self.keyspace.get(id));
        match (entry.tree(), recorder.cause) {
            // A diff against an unrelated collection would compare all elements.
            (Some(new), _) => tree_patch(old?.tree().filter(|old| old.is_same(new))?, new),
            // The whole value is the change.
            (None, Cause::SET | Cause::SET_EXPIRE) => None,
            (None, _) if !self.level.has_extended_follow_stream() => None,
            (None, _) => value_edit(old, entry),
        }
    }

    /// A clone of the large collection that is about to change, if the feed needs its patch.
    #[inline]
    pub(super) fn patch_base(&self, id: EntryId) -> Option<Large> {
        self.feed.recorder.as_ref()?.replication_floor?;
        self.keyspace.get(id).tree().cloned()
    }

    /// Records a large collection that has changed in place.
    #[inline(never)]
    pub(super) fn record_tree_change(
        &mut self,
        entry: &EntryRef<'_>,
        old_version: u64,
        base: Option<Large>,
    ) {
        if entry.tree().is_some_and(|tree| tree.view().is_storable()) {
            let patch = base.zip(entry.tree()).and_then(|(old, new)| tree_patch(&old, new));
            self.record_set(entry, false, patch);
        } else {
            self.if_recording(|recorder| recorder.emptied = Some(Version(old_version)));
        }
    }

    fn record_set(&mut self, entry: &EntryRef<'_>, is_new: bool, change: Option<Attachment>) {
        let Some(recorder) = &mut self.feed.recorder else { return };
        if !recorder.skips_inserts {
            let mut header = EffectHeader::of(entry, self.wall_offset_ms);
            (header.cause, header.is_new) = (recorder.cause, is_new);
            record(recorder, &self.ownership, header, entry, change, self.log_time_ms);
        }
    }

    /// Records an entry that is about to be removed. Without a `cause`, the current command removes it.
    #[inline(never)]
    pub(super) fn record_removal(&mut self, id: EntryId, cause: Option<Cause>) {
        let Some(recorder) = &mut self.feed.recorder else { return };
        let entry = self.keyspace.get(id);
        let mut header = EffectHeader::of(&entry, self.wall_offset_ms);
        header.version = recorder.emptied.take().unwrap_or(header.version);
        header.cause = cause.unwrap_or(recorder.cause).for_removal();
        header.kind = match header.cause {
            Cause::EXPIRED | Cause::HEXPIRED => EffectKind::Expire,
            Cause::EVICTED => EffectKind::Evict,
            _ => EffectKind::Delete,
        };
        record(recorder, &self.ownership, header, &entry, None, self.log_time_ms);
    }

    /// Records an entry of a migration that expired on its way.
    pub(super) fn record_expired_arrival(&mut self, entry: &EntryRef<'_>) {
        let Some(recorder) = &mut self.feed.recorder else { return };
        let mut header = EffectHeader::of(entry, None);
        (header.kind, header.cause) = (EffectKind::Expire, Cause::EXPIRED);
        // The entry's deadline is in the source's log time.
        header.deadline = Deadline::new(self.log_time_ms, self.wall_offset_ms);
        recorder.record_key(header, entry, None, self.log_time_ms);
    }

    pub(super) fn record_flush(&mut self, flush: &Flush) {
        let database = flush.target.database();
        self.if_recording(|recorder| {
            recorder.record_slots(RecordBody::Effect(Effect::Flush {
                slots: flush.slots.clone(),
                database,
            }));
        });
    }

    /// Runs a step of an outgoing migration, and records the change of state. A repeated step has none.
    pub(super) fn recording_move<T>(
        &mut self,
        migration: MigrationId,
        step: impl FnOnce(&mut Ownership) -> T,
    ) -> T {
        let before = self.ownership.slot_state(migration);
        let result = step(&mut self.ownership);
        let Some(recorder) = &mut self.feed.recorder else { return result };
        match (before, self.ownership.slot_state(migration).zip(self.ownership.moving(migration))) {
            (None, Some((SlotState::Fenced, slots))) => recorder.fenced(migration, slots.clone()),
            (Some(SlotState::Fenced), Some((SlotState::Dropping, slots))) => {
                recorder.moved(migration, slots.clone())
            }
            (Some(SlotState::Fenced), None) => recorder.unfenced(migration),
            _ => {}
        }
        result
    }
}

fn record(
    recorder: &mut Recorder,
    ownership: &Ownership,
    header: EffectHeader,
    entry: &EntryRef<'_>,
    change: Option<Attachment>,
    log_time_ms: u64,
) {
    if ownership.owned().contains(slot_of_position(header.scan_position)) {
        recorder.record_key(header, entry, change, log_time_ms);
    } else {
        recorder.hold_back(header, entry.key());
    }
}
