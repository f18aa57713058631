//! The layout of a cache entry in a cell of the slab. It exists in memory only, so it is no format.
//!
//! | bytes | contents |
//! | --- | --- |
//! | 0 | flags |
//! | 1 | bytes of the cell behind the data |
//! | 2..4 | key length |
//! | 4..8 | low half of the data hash |
//! | 8..16 | version |
//! | 16..32 | the eviction policy's `Link` |
//! | 32.. | key and value; in a cell with a handle, the key hash and the high half of the data hash |
//! | last 8 | deadline, if there is one |

use super::cache_entry::{EntryRef, Hashes, NEVER};
use super::entry_data::EntryData;
use super::eviction::Link;
use super::shape::Shape;
use super::slab::{CELL_BYTES_MIN, CELL_STEP, CellClass};
use crate::types::ValueKind;

/// Most bytes of key and value within a cell. A read copies these, and shares larger ones.
pub const PACKED_BYTES_MAX: usize = 512;

const HEADER: usize = CELL_BYTES_MIN;
/// Larger cells come in coarser steps: each class in use costs up to a few pages.
const FINE_BYTES_MAX: usize = 256;

const USED: u8 = 1;
/// The next two bits hold the tag of the kind.
const KIND_SHIFT: u32 = 1;
const EXPIRES: u8 = 1 << 3;
/// The highest bits of the flags hold the shape.
const SHAPE_SHIFT: u32 = 4;

/// The class of entries whose data has an allocation of its own.
pub const WITH_HANDLE: CellClass = CellClass { bytes: HEADER as u16 + 16, has_handle: true };

/// The smallest class that holds the entry.
#[inline]
pub fn class_for(entry: &EntryRef<'_>) -> CellClass {
    if entry.data.len() > PACKED_BYTES_MAX || matches!(entry.shared, Some(EntryData::Split(_))) {
        return WITH_HANDLE;
    }
    let bytes = HEADER + entry.data.len() + if entry.deadline_ms == NEVER { 0 } else { 8 };
    let spare = if bytes <= FINE_BYTES_MAX { CELL_STEP - 1 } else { 4 * CELL_STEP - 1 };
    CellClass { bytes: ((bytes + spare) & !spare) as u16, has_handle: false }
}

/// Whether an entry that needs the class `needed` may stay in a cell of `held`: it wastes a fifth at most.
#[inline]
pub fn fits(needed: CellClass, held: CellClass) -> bool {
    needed.has_handle == held.has_handle
        && needed.bytes <= held.bytes
        && held.bytes <= needed.bytes + needed.bytes / 4
}

#[inline(always)]
fn get<const N: usize>(cell: &[u8], at: usize) -> [u8; N] {
    *cell[at..].first_chunk().expect("a field lies within its cell")
}

#[inline(always)]
fn put<const N: usize>(cell: &mut [u8], at: usize, field: [u8; N]) {
    *cell[at..].first_chunk_mut().expect("a field lies within its cell") = field;
}

/// Writes all but the link.
#[inline]
pub fn write((cell, handle): (&mut [u8], Option<&mut EntryData>), entry: &EntryRef<'_>) {
    let of_shape = match entry.shape {
        Shape::Plain => 0,
        Shape::Lock => 1,
        Shape::Filled => 2,
        Shape::Collection => 3,
        Shape::Tree => 4,
    };
    let data_hash = entry.data_hash();
    cell[0] = USED | entry.kind.tag() << KIND_SHIFT | of_shape << SHAPE_SHIFT;
    put(cell, 2, entry.key_len.to_le_bytes());
    put(cell, 4, (data_hash as u32).to_le_bytes());
    put(cell, 8, entry.version.to_le_bytes());
    if entry.deadline_ms != NEVER {
        cell[0] |= EXPIRES;
        put(cell, cell.len() - 8, entry.deadline_ms.to_le_bytes());
    }
    if let Some(handle) = handle {
        *handle = entry.data_handle();
        put(cell, HEADER, entry.hash().to_le_bytes());
        put(cell, HEADER + 4, ((data_hash >> 32) as u32).to_le_bytes());
    } else {
        let end = HEADER + entry.data.len();
        cell[1] = u8::try_from(cell.len() - end).expect("`fits` bounds the waste");
        cell[HEADER..end].copy_from_slice(entry.data);
    }
}

#[inline(always)]
pub fn read<'a>((cell, shared): (&'a [u8], Option<&'a EntryData>), seed: u64) -> EntryRef<'a> {
    let (flags, data_low) = (cell[0], u32::from_le_bytes(get(cell, 4)));
    let (data, hashes) = match shared {
        None => {
            (&cell[HEADER..cell.len() - usize::from(cell[1])], Hashes::Packed { seed, data_low })
        }
        Some(data) => {
            let key = u32::from_le_bytes(get(cell, HEADER));
            let high = u64::from(u32::from_le_bytes(get(cell, HEADER + 4)));
            (data.bytes(), Hashes::Known { key, data: high << 32 | u64::from(data_low) })
        }
    };
    let expires = flags & EXPIRES != 0;
    EntryRef {
        data,
        shared,
        deadline_ms: if expires { u64::from_le_bytes(get(cell, cell.len() - 8)) } else { NEVER },
        version: u64::from_le_bytes(get(cell, 8)),
        hashes,
        key_len: u16::from_le_bytes(get(cell, 2)),
        kind: match flags >> KIND_SHIFT & 3 {
            0 => ValueKind::Bytes,
            1 => ValueKind::Text,
            2 => ValueKind::CompressedBytes,
            _ => ValueKind::CompressedText,
        },
        shape: match flags >> SHAPE_SHIFT {
            0 => Shape::Plain,
            1 => Shape::Lock,
            2 => Shape::Filled,
            3 => Shape::Collection,
            _ => Shape::Tree,
        },
    }
}

/// The stored key alone.
#[inline(always)]
pub fn key<'a>((cell, shared): (&'a [u8], Option<&'a EntryData>)) -> &'a [u8] {
    let data = if let Some(data) = shared { data.bytes() } else { &cell[HEADER..] };
    &data[..usize::from(u16::from_le_bytes(get(cell, 2)))]
}

#[inline(always)]
pub fn link(cell: &[u8]) -> Link {
    Link {
        mark: u64::from_le_bytes(get(cell, 16)),
        older: u32::from_le_bytes(get(cell, 24)),
        newer: u32::from_le_bytes(get(cell, 28)),
    }
}

#[inline(always)]
pub fn set_link(cell: &mut [u8], link: Link) {
    put(cell, 16, link.mark.to_le_bytes());
    put(cell, 24, link.older.to_le_bytes());
    put(cell, 28, link.newer.to_le_bytes());
}
