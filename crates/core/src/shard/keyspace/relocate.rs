//! Moves the memory of a keyspace to new allocations, in steps. Ids stay the same.

use super::Keyspace;
use super::entry_data::{EntryData, SplitData};
use super::slab::{EntryId, Slab};
use crate::collection::Relocator;

/// Where the next step starts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyspaceCursor {
    /// An id, and the place in its large value.
    Entry(EntryId, usize),
    IndexTable(usize),
    /// The number of a database, and a place in its set.
    Place((usize, u64)),
}

impl Keyspace {
    /// Returns the next cursor, or `None` at the end.
    pub fn relocate(
        &mut self,
        from: KeyspaceCursor,
        step: &mut Relocator,
    ) -> Option<KeyspaceCursor> {
        use KeyspaceCursor::{Entry, IndexTable, Place};
        match from {
            Entry(id, within) => Some(self.relocate_entries(id, within, step)),
            IndexTable(first) => {
                Some(self.index.relocate(first, step).map_or(Place((0, 0)), IndexTable))
            }
            Place(first) => self.places.relocate(first, step).map(Place),
        }
    }

    fn relocate_entries(
        &mut self,
        mut id: EntryId,
        mut within: usize,
        step: &mut Relocator,
    ) -> KeyspaceCursor {
        while id < self.ids_end() {
            if step.is_spent() {
                return KeyspaceCursor::Entry(id, within);
            }
            if within == 0 {
                self.slab.relocate_page_from(id, step);
            }
            let Some(data) = self.slab.handle_mut(id) else {
                (id, within) = (Slab::next_page(id), 0);
                continue;
            };
            if let Some(within) = data.relocate(within, step) {
                return KeyspaceCursor::Entry(id, within);
            }
            (id, within) = (id + 1, 0);
        }
        KeyspaceCursor::IndexTable(0)
    }
}

impl EntryData {
    /// Returns the place to continue with in a large value.
    fn relocate(&mut self, within: usize, step: &mut Relocator) -> Option<usize> {
        let moved_before = step.counts.moved_blocks;
        let next = match self {
            // The handle of a free cell.
            EntryData::Flat(data) if data.is_empty() => {
                step.charge(0);
                return None;
            }
            EntryData::Flat(data) => {
                step.move_bytes(data);
                None
            }
            EntryData::Split(SplitData::Tiered { value, .. }) => {
                value.relocate(step);
                None
            }
            EntryData::Split(SplitData::Tree { key, tree }) => {
                step.move_arc(key);
                tree.relocate(within, step)
            }
        };
        if within == 0 {
            let has_moved = step.counts.moved_blocks > moved_before;
            step.counts.moved_keys += u64::from(has_moved);
            step.counts.unmoved_keys += u64::from(!has_moved);
        }
        next
    }
}
