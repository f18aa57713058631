//! `SetRole`, and what the role of a follower means for other commands (docs/adr/0025-change-feed.md).
//!
//! A client could write after the command has checked for keys. So without `--replace-keys`, a shard takes the role
//! only if it is empty when it applies `SetRole`. If one shard declines, all shards accept writes again.

use bytes::Bytes;

use crate::shard::follower::{CopyState, FollowPoint, MovedCursor};
use crate::shard::keyspace::EntryRef;
use crate::shard::machine::{Machine, versions_from};
use crate::shard::snapshot::record::follower_record;
use crate::types::slot::slot_of;
use crate::types::{
    Command, Expiry, Flush, FlushTarget, MigrationId, Refusal, Reply, ShardRole, SlotSet,
    TransactionStep, Write,
};

/// Whether a follower refuses the command. A script is judged by the writes that it makes.
fn changes_keys(command: &Command) -> bool {
    match command {
        Command::Transaction(transaction) => {
            transaction.steps.iter().filter_map(TransactionStep::write).any(changes_keys)
        }
        // `TOUCH` is a read in Redis.
        Command::Expire(expire) => expire.expiry != Expiry::Keep,
        Command::Script(_) | Command::KillScript => false,
        Command::PutValue(_) | Command::TransferValue(_) | Command::SwapDatabases(_) => true,
        other => other.kind().is_client_operation(),
    }
}

impl Machine {
    /// Sets the role that a new group begins with.
    pub fn with_role(self, role: ShardRole) -> Self {
        Machine { copy: CopyState::new(role), ..self }
    }

    pub fn role(&self) -> &ShardRole {
        &self.copy.role
    }

    /// Whether the shard belongs to a follower cluster. It then neither expires nor evicts keys.
    #[inline]
    pub fn is_follower(&self) -> bool {
        self.copy.role.source.is_some()
    }

    /// The slots that are not copied, because the source may have lost them.
    pub fn halted_slots(&self) -> SlotSet {
        self.copy.halted.intersection(self.ownership.owned())
    }

    /// The slots of a follower whose listing is not complete.
    pub fn copying_slots(&self) -> SlotSet {
        let (mut copying, mut listed) = (self.ownership.owned().clone(), self.copy.cursor.slots());
        listed.remove_all(&self.copy.cursor.listing_slots());
        copying.remove_all(&listed);
        copying
    }

    pub(super) fn fed_slots(&self) -> SlotSet {
        let mut slots = self.ownership.owned().clone();
        slots.remove_all(&self.copy.halted);
        slots
    }

    /// `None` unless the shard is fed.
    pub fn follow_point(&self) -> Option<FollowPoint> {
        self.role().is_fed.then(|| {
            let slots = self.fed_slots();
            let cursor = self.copy.cursor.restrict(&slots);
            FollowPoint {
                role_epoch: self.role().epoch,
                level: self.level,
                slots,
                cursor,
                chain: self.copy.chain,
            }
        })
    }

    /// Whether a feeder that began at `point` still has the right role, level and slots.
    pub fn is_followed_from(&self, point: &FollowPoint) -> bool {
        self.role().epoch == point.role_epoch
            && self.level == point.level
            && self.fed_slots() == point.slots
    }

    /// An older role changes nothing. `ConditionFailed` declines a role with `if_empty`.
    pub(super) fn set_role(&mut self, role: &ShardRole, version: u64) -> Reply {
        if !role.is_newer_than(self.role()) {
            return Reply::Done;
        }
        if role.source.is_none() {
            self.copy = CopyState::new(role.clone());
        } else if role.since != self.role().since {
            if self.ownership.moves().next().is_some() {
                return Reply::Refused(self.not_owner());
            }
            if role.if_empty && self.keyspace.len() > self.deadlines.due(self.log_time_ms).count() {
                return Reply::ConditionFailed { current: None };
            }
            // Keys keep the source's versions, which must never be compared with those of another cluster.
            let slots = self.ownership.owned().clone();
            self.flush(&Flush { slots, target: FlushTarget::All }, version);
            // Followers of this cluster must not read that flush after a promotion either.
            self.if_recording(|recorder| recorder.replication_floor = None);
            self.copy = CopyState::new(role.clone());
        } else {
            let accepts = role.accepted > self.role().accepted;
            if accepts {
                self.copy.cursor.remove(&self.copy.halted);
            }
            // A slot that keeps its cursor halts again, unless the new addresses lead to its data.
            if accepts || role.is_fed {
                self.copy.halted = SlotSet::empty();
            }
            self.copy.role = role.clone();
            // `shard recover` replays the log without its genesis, and must get the same chain.
            self.copy.chain = role.epoch.0;
        }
        self.copy.fence_feeders();
        self.uploads.expire(u64::MAX, &mut self.garbage.trees);
        // Such a start may still be cancelled, and followers of this cluster would take a new epoch for a loss.
        if !role.if_empty {
            self.version = self.version.max(versions_from(role.version_epoch));
        }
        Reply::Done
    }

    /// Refuses the writes of clients on a follower.
    pub(in crate::shard::machine) fn check_writable(
        &self,
        commands: &[Command],
    ) -> Result<(), Refusal> {
        match &self.role().source {
            Some(source) if commands.iter().any(changes_keys) => {
                Err(Refusal::ReadOnly { source_addrs: source.name.as_str().into() })
            }
            _ => Ok(()),
        }
    }

    /// Upper bound of the logical bytes that these writes add on a follower: see `growth`.
    pub(in crate::shard::machine) fn replicated_growth(writes: &[Write]) -> u64 {
        let growth = |write: &Write| match &write.command {
            Command::Replicate(replicate) => u64::from(replicate.growth),
            _ => 0,
        };
        writes.iter().map(growth).sum()
    }

    /// Whether reads may promote keys. During a sweep's listing, a promotion means that the source has the key.
    #[inline]
    pub(in crate::shard::machine) fn takes_touches(&self) -> bool {
        self.copy.unswept.is_empty()
    }

    /// The record with the cursor of fenced slots, which no update changes any more.
    pub(in crate::shard::machine) fn cursor_to_send(
        &self,
        migration: MigrationId,
    ) -> Option<Bytes> {
        let slots = self.ownership.moving(migration).filter(|_| self.is_follower())?;
        let (cursor, wall_offset_ms) = (self.copy.cursor_to_move(slots), self.wall_offset_ms);
        let incomplete = self.copy.incomplete.intersection(slots);
        Some(follower_record(&MovedCursor { cursor, wall_offset_ms, incomplete }.encode()))
    }

    /// Takes the cursor of arriving slots.
    pub(super) fn adopt_cursor(&mut self, moved: &MovedCursor) {
        if self.is_follower() && moved.cursor.cluster_id() == self.copy.cursor.cluster_id() {
            self.copy.cursor.merge(&moved.cursor);
            self.copy.incomplete.insert_all(&moved.incomplete);
            // A feeder may have read these slots before they left and came back.
            self.copy.fence_feeders();
        }
    }

    /// Whether an entry of arriving slots is dropped. A follower keeps due entries, unless a faulty source has given two
    /// of them one version.
    pub(super) fn ends_on_arrival(&self, entry: &EntryRef<'_>, deadline_ms: u64) -> bool {
        match self.is_follower() {
            true => self.deadlines.find(deadline_ms, slot_of(entry.key()), entry.version).is_some(),
            false => deadline_ms <= self.log_time_ms,
        }
    }

    /// Forgets the cursors of slots that have left.
    pub(super) fn drop_cursors(&mut self) {
        if self.is_follower() {
            let mut held = self.ownership.hidden();
            held.insert_all(self.ownership.owned());
            self.copy.retain(&held);
        }
    }
}
