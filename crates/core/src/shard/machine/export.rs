//! Exports the contents of a machine that is no longer served, as entries that another group can import.

use std::convert::identity;
use std::iter::Peekable;
use std::ops::Range;

use bytes::Bytes;

use super::Machine;
use crate::collection::{CollectionRef, Large, ValueClock};
use crate::shard::keyspace::{EntryId, EntryRef, NEVER};
use crate::shard::pieces::{CollectionPiece, PieceSource};
use crate::shard::unfilled::{Unfilled, ValueHoles};
use crate::types::Value;
use crate::types::limits::TRANSFER_PAGE_BYTES;
use crate::types::slot::slot_of;

/// A cache entry outside its group. Its times are milliseconds since the Unix epoch, so they stay the same however long
/// the import takes. The `ValueClock` of its value takes these in place of log time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExportedEntry {
    /// The stored key, which names the database.
    pub key: Bytes,
    pub value: Value,
    pub form: ExportedForm,
    /// When it expires; `None` if never.
    pub expire_at_ms: Option<u64>,
    /// When a filled value becomes stale; `None` if not before it expires.
    pub stale_at_ms: Option<u64>,
    /// How long a filled value took to compute, milliseconds; 0 for other values.
    pub cost_ms: u32,
    /// It is a kept string.
    pub is_kept: bool,
}

/// How an exported entry carries its value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ExportedForm {
    String,
    /// The value is an encoded `CollectionPiece`.
    Piece,
    /// The value is empty. The collection needs several pieces, which `PieceSource` makes.
    Tree(Large),
}

impl ExportedEntry {
    /// The entry that carries one piece of this one.
    pub fn with_piece(&self, data: Bytes) -> Self {
        ExportedEntry {
            value: Value { data, ..self.value },
            form: ExportedForm::Piece,
            ..self.clone()
        }
    }
}

/// Leaves out a flat string's bytes, which may be cold.
fn exported_value(
    entry: &EntryRef<'_>,
    to_wall_time: impl FnOnce(ValueClock) -> ValueClock,
) -> (Bytes, ExportedForm) {
    match entry.tree().map(Large::view).or(entry.collection()) {
        None => (Bytes::new(), ExportedForm::String),
        Some(CollectionRef::Small(_)) => {
            (CollectionPiece::Small(entry.value()).encode(), ExportedForm::Piece)
        }
        Some(CollectionRef::Large(tree)) => {
            let tree = tree.clone().with_clock(to_wall_time);
            let mut pieces = PieceSource::new(tree.clone());
            match (tree.logical_bytes() <= TRANSFER_PAGE_BYTES as u64).then(|| pieces.piece(0)) {
                Some(Ok(piece)) if pieces.is_done() => (piece, ExportedForm::Piece),
                _ => (Bytes::new(), ExportedForm::Tree(tree)),
            }
        }
    }
}

/// The size of one export batch. It holds at least one entry, and an `ExportedForm::Tree` alone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ExportLimits {
    /// Most entries.
    pub writes_max: usize,
    /// Most bytes of keys and values.
    pub bytes_max: usize,
}

/// Converts between wall time and the log time of a saved state. Uses the wall offset if the group knew it, else the
/// time elapsed since `taken_ms`.
#[derive(Clone, Copy, Debug)]
pub struct ExportClock {
    pub log_time_ms: u64,
    pub wall_offset_ms: Option<i64>,
    /// The wall time at which the state was saved.
    pub taken_ms: u64,
}

impl ExportClock {
    /// Never below `log_time_ms`.
    pub fn log_time_at(self, wall_ms: u64) -> u64 {
        let by_wall = self
            .wall_offset_ms
            .and_then(|wall_offset_ms| wall_ms.checked_sub_signed(wall_offset_ms));
        let guessed_ms = self.log_time_ms.saturating_add(wall_ms.saturating_sub(self.taken_ms));
        by_wall.map_or(guessed_ms, |now_ms| now_ms.max(self.log_time_ms))
    }

    pub fn wall_time_at(self, log_ms: u64) -> u64 {
        match self.wall_offset_ms {
            Some(wall_offset_ms) => log_ms.saturating_add_signed(wall_offset_ms),
            None => log_ms.saturating_add(self.taken_ms).saturating_sub(self.log_time_ms),
        }
    }

    /// Exports one entry. Blocks on a cold value.
    pub fn export(self, entry: EntryRef<'_>) -> ExportedEntry {
        let mut exported = self.export_without_string(entry);
        if exported.form == ExportedForm::String {
            exported.value.data = Bytes::copy_from_slice(&entry.stored_bytes());
        }
        exported
    }

    fn export_without_string(self, entry: EntryRef<'_>) -> ExportedEntry {
        let wall_ms = |log_ms| self.wall_time_at(log_ms);
        let soft_ms = entry.refill().map(|refill| refill.soft_ms);
        let (data, form) = exported_value(&entry, |clock| {
            clock.carried(self.log_time_ms, wall_ms(self.log_time_ms))
        });
        ExportedEntry {
            key: Bytes::copy_from_slice(entry.key()),
            value: Value { data, kind: entry.kind },
            form,
            expire_at_ms: (entry.deadline_ms != NEVER).then(|| wall_ms(entry.deadline_ms)),
            stale_at_ms: soft_ms.filter(|soft_ms| *soft_ms < entry.deadline_ms).map(wall_ms),
            cost_ms: entry.refill().map_or(0, |refill| refill.cost_ms),
            is_kept: entry.is_kept_string,
        }
    }
}

impl Machine {
    /// `ExportClock::log_time_at`, for a state taken at wall time `taken_ms`.
    pub fn log_time_at(&self, wall_ms: u64, taken_ms: u64) -> u64 {
        self.export_clock(taken_ms).log_time_at(wall_ms)
    }

    /// The inverse of `log_time_at`.
    pub fn wall_time_at(&self, log_ms: u64, taken_ms: u64) -> u64 {
        self.export_clock(taken_ms).wall_time_at(log_ms)
    }

    /// Every entry, also locks, expired keys and keys of slots that are not served.
    pub fn entries(&self) -> impl Iterator<Item = EntryRef<'_>> {
        self.keyspace.entries().map(|(_, entry)| entry)
    }

    /// The entries with these slab ids, which end at `places`. Leaves out the keys of slots that are not served.
    pub fn served_entries(&self, ids: Range<EntryId>) -> impl Iterator<Item = EntryRef<'_>> {
        let entries = ids.filter_map(|id| self.keyspace.peek(id));
        entries.filter(|entry| self.ownership.owned().contains(slot_of(entry.key())))
    }

    /// Exports the next batch of `places` that are alive at log time `at_ms`; `taken_ms` as for `log_time_at`.
    /// Locks are left out: in an open shard, another owner may have acquired them since.
    pub fn export(
        &self,
        places: &mut Peekable<impl Iterator<Item = EntryId>>,
        at_ms: u64,
        taken_ms: u64,
        portion: ExportLimits,
    ) -> Unfilled<Vec<ExportedEntry>> {
        let (mut writes, mut bytes, mut holes) = (Vec::new(), 0, ValueHoles::default());
        while let Some(entry) = places.peek().map(|id| self.keyspace.peek(*id)) {
            let Some(entry) = entry.filter(|entry| !entry.is_lock() && entry.is_alive(at_ms))
            else {
                places.next();
                continue;
            };
            let mut exported = self.export_clock(taken_ms).export_without_string(entry);
            let is_alone = matches!(exported.form, ExportedForm::Tree(_));
            let is_flat = exported.form == ExportedForm::String;
            let value_len = if is_flat { entry.stored_len() } else { exported.value.data.len() };
            let len = exported.key.len() + value_len;
            let is_full =
                is_alone || writes.len() >= portion.writes_max || bytes + len > portion.bytes_max;
            if is_full && !writes.is_empty() {
                break;
            }
            places.next();
            bytes += len;
            if is_flat && let Some(stored) = holes.stored_or_hole(&entry, writes.len()) {
                exported.value.data = stored;
            }
            writes.push(exported);
            if is_alone {
                break;
            }
        }
        holes.in_draft(writes, |writes, index, stored| writes[index].value.data = stored, identity)
    }

    fn export_clock(&self, taken_ms: u64) -> ExportClock {
        ExportClock { log_time_ms: self.log_time_ms, wall_offset_ms: self.wall_offset_ms, taken_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::machine::MachineConfig;
    use crate::types::Level;
    use crate::types::slot_set::SlotSet;
    use crate::types::{Batch, ClockUpdate, Command, Condition, Expiry, Fill, Lock, Set, Write};

    fn set(key: &'static str, value: &'static str, expiry: Expiry) -> Command {
        Command::Set(Set::new(
            Bytes::from(key),
            Value { data: Bytes::from(value), kind: crate::types::ValueKind::Text },
            expiry,
            Condition::Always,
        ))
    }

    fn machine() -> Machine {
        Machine::new(MachineConfig {
            bytes_max: 1 << 20,
            hash_seed: 1,
            owned: SlotSet::all(),
            versions_from: 0,
            migrations_after: Default::default(),
            level: Level::ONE,
        })
    }

    #[test]
    fn times_are_exported_as_wall_time() {
        const OFFSET_MS: u64 = 1_800_000_000_000;
        const YEAR_2100_MS: u64 = 4_102_444_800_000;
        let mut machine = machine();
        let fill = Command::Fill(Fill {
            key: Bytes::from("filled"),
            value: Value { data: Bytes::from("v"), kind: crate::types::ValueKind::Bytes },
            soft_ms: Some(500),
            expiry: Expiry::Never,
            cost_ms: 70,
            token: 1,
            since: Some(machine.version()),
        });
        let writes = vec![set("far", "v", Expiry::AtMs(YEAR_2100_MS)).into(), fill.into()];
        let clock =
            ClockUpdate { wall_offset_ms: Some(OFFSET_MS.cast_signed()), ..ClockUpdate::default() };
        let batch = Batch { stamp_ms: 1_000, clock, writes, ..Batch::default() };
        machine.apply(&batch, &mut Vec::new());
        let portion = ExportLimits { writes_max: 9, bytes_max: 1_000 };
        let entries = machine
            .export(&mut (0..machine.places()).peekable(), 9_000, 7, portion)
            .fill_blocking();
        let times = entries.iter().map(|e| (e.expire_at_ms, e.stale_at_ms, e.cost_ms));
        let expected = [(Some(YEAR_2100_MS), None, 0), (None, Some(OFFSET_MS + 1_500), 70)];
        assert_eq!(times.collect::<Vec<_>>(), expected);
        assert_eq!(entries[1].value.data, "v");
    }

    #[test]
    fn live_entries_are_exported_in_portions() {
        let mut machine = machine();
        let lock = Command::Lock(Lock {
            key: Bytes::from("lock"),
            owner: Bytes::from("me"),
            ttl_ms: 60_000,
            locks_max: 9,
        });
        let writes = [
            set("a", "1", Expiry::Never),
            set("gone", "2", Expiry::AfterMs(500)),
            set("large", "333333", Expiry::AfterMs(2_000)),
            lock,
            set("b", "4", Expiry::Never),
        ];
        let writes: Vec<Write> = writes.into_iter().map(Write::from).collect();
        let batch = Batch { stamp_ms: 1_000, writes, ..Batch::default() };
        machine.apply(&batch, &mut Vec::new());
        let all = |portion: ExportLimits| {
            let lock = machine.keyspace.entries().find(|(_, entry)| entry.is_lock()).unwrap().0;
            let mut places = machine.ids_in_eviction_order().into_iter().chain([lock]).peekable();
            let mut portions = Vec::new();
            while places.peek().is_some() {
                let writes = machine.export(&mut places, 1_600, 50_000, portion).fill_blocking();
                let told = |entry: ExportedEntry| {
                    (String::from_utf8(entry.key.to_vec()).unwrap(), entry.expire_at_ms)
                };
                portions.push(writes.into_iter().map(told).collect::<Vec<_>>());
            }
            portions
        };
        let a = ("a".to_owned(), None);
        let large = ("large".to_owned(), Some(52_000));
        let b = ("b".to_owned(), None);
        let portion = |writes_max, bytes_max| ExportLimits { writes_max, bytes_max };
        assert_eq!(all(portion(9, 1_000)), [vec![a.clone(), large.clone(), b.clone()]]);
        assert_eq!(all(portion(2, 1_000)), [vec![a.clone(), large.clone()], vec![b.clone()]]);
        assert_eq!(all(portion(9, 3)), [vec![a], vec![large], vec![b]], "one is more than that");
    }
}
