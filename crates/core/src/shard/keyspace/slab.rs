//! Cells of a few sizes, in pages of one size. See docs/adr/0008.
//!
//! A page holds cells of one class. New cells come from the lowest page of their class that has room, and an empty
//! page goes back to the allocator. When a class has many holes, `next_move` names the cells whose move empties a page.
//!
//! An id is valid within one log entry. `shard recover` can still use ids as cursors, because one program loads the
//! same files alike. The memory check can miss a moving entry until its next pass. Above 64 GiB of pages, new entries
//! get their own allocations to save ids, so a replica can hold over a billion.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicU16;

use super::entry_data::EntryData;
use super::idle_clock::{IdleClock, SWEEP_TICKS};
use crate::collection::Relocator;

/// Page and cell of a cache entry. It is local to a replica, and changes when the entry moves.
pub type EntryId = u32;

const PAGE_BYTES: usize = 16 * 1024;
/// Every cell size is a multiple of this.
pub const CELL_STEP: usize = 4;
pub const CELL_BYTES_MIN: usize = 32;
const CELL_BITS: u32 = (PAGE_BYTES / CELL_BYTES_MIN).ilog2();
/// The last page is left out, so that no id is `EntryId::MAX`.
const PAGES_MAX: usize = (EntryId::MAX >> CELL_BITS) as usize;
/// A class tolerates one hole for this many used cells, besides two pages of holes.
const CELLS_PER_HOLE: usize = 16;
const NO_CELL: u16 = u16::MAX;

/// The kind of a cell.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CellClass {
    pub bytes: u16,
    /// Whether the cell has a handle on data outside the page.
    pub has_handle: bool,
}

impl CellClass {
    fn index(self) -> usize {
        2 * (usize::from(self.bytes) / CELL_STEP) + usize::from(self.has_handle)
    }

    fn per_page(self) -> usize {
        PAGE_BYTES / usize::from(self.bytes)
    }
}

/// Invariant: the first byte of a cell is 0 if and only if it is free. Its next two bytes then name the next free cell.
#[derive(Debug, Default)]
struct SlabPage {
    /// The cells that were ever used.
    cells: Vec<u8>,
    /// One for each of these cells, if the class has handles.
    handles: Vec<EntryData>,
    /// The last use of each cell.
    stamps: Box<[AtomicU16]>,
    class: CellClass,
    room: u16,
    first_free: u16,
}

#[derive(Debug, Default)]
struct ClassPages {
    with_room: BTreeSet<u32>,
    per_page: usize,
    used: usize,
    /// Invariant: the sum of `room` over `with_room`.
    holes: usize,
}

impl ClassPages {
    fn is_sparse(&self) -> bool {
        self.holes > 2 * self.per_page + self.used / CELLS_PER_HOLE
    }
}

#[derive(Debug, Default)]
pub struct Slab {
    pages: Vec<SlabPage>,
    /// Numbers of the pages without memory.
    vacant: BTreeSet<u32>,
    classes: Vec<ClassPages>,
    /// Includes every sparse class.
    sparse: BTreeSet<usize>,
    /// The last answer of `next_move`.
    moved: EntryId,
    pub clock: IdleClock,
}

#[inline(always)]
fn split(id: EntryId) -> (usize, usize) {
    ((id >> CELL_BITS) as usize, id as usize % (1 << CELL_BITS))
}

impl Slab {
    /// The bytes and the handle of a used cell.
    #[inline(always)]
    pub fn peek(&self, id: EntryId) -> Option<(&[u8], Option<&EntryData>)> {
        let (page, cell) = split(id);
        let page = self.pages.get(page)?;
        let size = usize::from(page.class.bytes);
        match page.cells.get(cell * size..(cell + 1) * size)? {
            bytes @ [1..=u8::MAX, ..] => Some((bytes, page.handles.get(cell))),
            _ => None,
        }
    }

    /// Loads both ends and the second cache line of a cell into the processor's cache.
    #[inline]
    pub fn prefetch(&self, id: EntryId) {
        if let Some((cell, _)) = self.peek(id) {
            let last = cell.len() - 1;
            std::hint::black_box(cell[last.min(64)] ^ cell[last]);
        }
    }

    /// The cell must be allocated, and its first byte must not become 0.
    #[inline(always)]
    pub fn cell_mut(&mut self, id: EntryId) -> (&mut [u8], Option<&mut EntryData>) {
        let (page, cell) = split(id);
        let page = &mut self.pages[page];
        let size = usize::from(page.class.bytes);
        (&mut page.cells[cell * size..(cell + 1) * size], page.handles.get_mut(cell))
    }

    #[inline]
    pub fn class_of(&self, id: EntryId) -> CellClass {
        self.pages[split(id).0].class
    }

    #[inline(always)]
    pub fn stamp(&self, id: EntryId) -> &AtomicU16 {
        let (page, cell) = split(id);
        &self.pages[page].stamps[cell]
    }

    /// Advances the clock, and sweeps the stamps of some pages.
    pub fn tick(&self) {
        let first = self.clock.tick() % SWEEP_TICKS;
        for page in self.pages.iter().skip(first as usize).step_by(SWEEP_TICKS as usize) {
            page.stamps.iter().for_each(|stamp| self.clock.sweep(stamp));
        }
    }

    /// All used ids are below this one.
    pub fn ids_end(&self) -> EntryId {
        (self.pages.len() as EntryId) << CELL_BITS
    }

    /// Whether half of all page numbers are in use: 64 GiB.
    #[inline]
    pub fn is_short_of_ids(&self) -> bool {
        self.pages.len() > PAGES_MAX / 2
    }

    /// Bytes of all pages.
    #[cfg(test)]
    pub fn bytes(&self) -> usize {
        (self.pages.len() - self.vacant.len()) * PAGE_BYTES
    }

    /// Takes a cell. The caller writes all of it.
    pub fn allocate(&mut self, class: CellClass) -> EntryId {
        let lowest = self.classes.get(class.index()).and_then(|pages| pages.with_room.first());
        let number = lowest.copied().unwrap_or_else(|| self.add_page(class));
        let (page, pages) = (&mut self.pages[number as usize], &mut self.classes[class.index()]);
        let size = usize::from(class.bytes);
        let mut cell = usize::from(page.first_free);
        if page.first_free == NO_CELL {
            cell = pages.per_page - usize::from(page.room);
            page.cells.resize((cell + 1) * size, 0);
            page.handles.extend(class.has_handle.then(EntryData::default));
        } else {
            let at = cell * size;
            page.first_free = u16::from_le_bytes([page.cells[at + 1], page.cells[at + 2]]);
        }
        (page.room, pages.used, pages.holes) = (page.room - 1, pages.used + 1, pages.holes - 1);
        if page.room == 0 {
            pages.with_room.pop_first();
        }
        self.clock.mark(&page.stamps[cell]);
        number << CELL_BITS | cell as EntryId
    }

    fn add_page(&mut self, class: CellClass) -> u32 {
        let number = self.vacant.pop_first().unwrap_or_else(|| {
            assert!(self.pages.len() < PAGES_MAX, "a shard holds fewer than a billion entries");
            self.pages.push(SlabPage::default());
            self.pages.len() as u32 - 1
        });
        self.pages[number as usize] = SlabPage {
            cells: Vec::with_capacity(PAGE_BYTES),
            handles: Vec::with_capacity(if class.has_handle { class.per_page() } else { 0 }),
            stamps: (0..class.per_page()).map(|_| AtomicU16::new(0)).collect(),
            class,
            room: class.per_page() as u16,
            first_free: NO_CELL,
        };
        if self.classes.len() <= class.index() {
            self.classes.resize_with(class.index() + 1, ClassPages::default);
        }
        let pages = &mut self.classes[class.index()];
        (pages.per_page, pages.holes) = (class.per_page(), pages.holes + class.per_page());
        pages.with_room.insert(number);
        number
    }

    pub fn free(&mut self, id: EntryId) {
        let (number, cell) = split(id);
        let page = &mut self.pages[number];
        let pages = &mut self.classes[page.class.index()];
        let [low, high] = std::mem::replace(&mut page.first_free, cell as u16).to_le_bytes();
        let bytes = &mut page.cells[cell * usize::from(page.class.bytes)..][..3];
        assert!(bytes[0] != 0, "a cell is freed once");
        bytes.copy_from_slice(&[0, low, high]);
        if let Some(handle) = page.handles.get_mut(cell) {
            *handle = EntryData::default();
        }
        (page.room, pages.used, pages.holes) = (page.room + 1, pages.used - 1, pages.holes + 1);
        if page.room == 1 {
            pages.with_room.insert(number as u32);
        }
        if pages.is_sparse() {
            self.sparse.insert(page.class.index());
        }
        if usize::from(page.room) == pages.per_page {
            pages.with_room.remove(&(number as u32));
            pages.holes -= pages.per_page;
            *page = SlabPage::default();
            self.vacant.insert(number as u32);
            while self.vacant.last().is_some_and(|last| *last as usize + 1 == self.pages.len()) {
                self.vacant.pop_last();
                self.pages.pop();
            }
        }
    }

    /// A used cell of the highest page with room in a sparse class. The lower pages have room for all of that page.
    pub fn next_move(&mut self) -> Option<EntryId> {
        while !self.classes[*self.sparse.first()?].is_sparse() {
            self.sparse.pop_first();
        }
        let pages = &self.classes[*self.sparse.first()?];
        let first = pages.with_room.last()? << CELL_BITS;
        let end = first + pages.per_page as EntryId;
        let from = self.moved.clamp(first, end);
        self.moved = (from..end).chain(first..from).find(|id| self.peek(*id).is_some())?;
        Some(self.moved)
    }

    /// The first id of the page after that of `id`.
    pub fn next_page(id: EntryId) -> EntryId {
        ((id >> CELL_BITS) + 1) << CELL_BITS
    }

    /// The handle of a cell, used or free. `None` behind the last handle of its page.
    pub fn handle_mut(&mut self, id: EntryId) -> Option<&mut EntryData> {
        let (page, cell) = split(id);
        self.pages[page].handles.get_mut(cell)
    }

    /// Moves a page to new allocations, if `id` is its first.
    pub fn relocate_page_from(&mut self, id: EntryId, step: &mut Relocator) {
        if let (number, 0) = split(id) {
            let page = &mut self.pages[number];
            step.move_vec(&mut page.cells);
            step.move_vec(&mut page.handles);
            step.move_boxed(&mut page.stamps);
        }
    }

    /// Moves the contents of a cell to another of its class.
    pub fn move_cell(&mut self, from: EntryId) -> EntryId {
        let class = self.class_of(from);
        let to = self.allocate(class);
        let ((from_page, from_cell), (to_page, to_cell)) = (split(from), split(to));
        let [source, target] =
            self.pages.get_disjoint_mut([from_page, to_page]).expect("a lower page has room");
        let size = usize::from(class.bytes);
        target.cells[to_cell * size..][..size]
            .copy_from_slice(&source.cells[from_cell * size..][..size]);
        target.stamps[to_cell] = std::mem::take(&mut source.stamps[from_cell]);
        if class.has_handle {
            target.handles[to_cell] = std::mem::take(&mut source.handles[from_cell]);
        }
        self.free(from);
        to
    }
}
