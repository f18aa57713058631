//! The layout of a cache entry in a cell of the slab. It exists in memory only, so it is no format.
//!
//! | bytes | contents |
//! | --- | --- |
//! | 0 | flags |
//! | 1 | bytes of the cell behind the data |
//! | 2 | low byte of the key length |
//! | 3..8 | low five bytes of the version |
//! | 8..12 | low half of the data hash |
//! | 12..28 | the eviction policy's `Link` |
//! | 28..32 | only in a wide header: the high byte of the key length, and the high three of the version |
//! | then | key and value; in a cell with a handle, the key hash and the high half of the data hash |
//! | last 8 | deadline, if there is one |

use super::cache_entry::{EntryRef, Hashes, NEVER};
use super::entry_data::EntryData;
use super::shape::Shape;
use super::slab::{CELL_BYTES_MIN, CELL_STEP, CellClass};
use crate::shard::eviction::Link;
use crate::shard::tiered::SPILLED_BYTES_MIN;
use crate::types::ValueKind;

/// Most bytes of key and value within a cell. A read copies these, and shares larger ones. A value in a cell cannot spill,
/// so none that may spill fits, even under the empty key.
pub const PACKED_BYTES_MAX: usize = SPILLED_BYTES_MIN - 1;

const NARROW_HEADER: usize = 28;
const WIDE_HEADER: usize = 32;
const NARROW_VERSION_BITS: u32 = 40;

const KEPT: u8 = 1;
/// The next two bits hold the tag of the kind.
const KIND_SHIFT: u32 = 1;
const EXPIRES: u8 = 1 << 3;
/// The next three bits hold the shape. None is 0, because the slab takes a first byte of 0 for a free cell.
const SHAPE_SHIFT: u32 = 4;
const WIDE: u8 = 1 << 7;

/// The class of entries whose data has an allocation of its own. Their header is wide.
pub const WITH_HANDLE: CellClass = CellClass { bytes: WIDE_HEADER as u16 + 16, has_handle: true };

#[inline(always)]
fn header_for(entry: &EntryRef<'_>) -> usize {
    let is_narrow = entry.key_len >> 8 == 0 && entry.version >> NARROW_VERSION_BITS == 0;
    if is_narrow { NARROW_HEADER } else { WIDE_HEADER }
}

/// The smallest class that holds the entry.
#[inline]
pub fn class_for(entry: &EntryRef<'_>) -> CellClass {
    if entry.data.len() > PACKED_BYTES_MAX || matches!(entry.shared, Some(EntryData::Split(_))) {
        return WITH_HANDLE;
    }
    let deadline = if entry.deadline_ms == NEVER { 0 } else { 8 };
    let bytes = (header_for(entry) + entry.data.len() + deadline).max(CELL_BYTES_MIN);
    // Larger cells come in coarser steps: each class in use costs up to a few pages.
    let spare = match bytes {
        ..=128 => CELL_STEP - 1,
        129..=256 => 2 * CELL_STEP - 1,
        _ => 8 * CELL_STEP - 1,
    };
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
        Shape::Plain => 1,
        Shape::Lock => 2,
        Shape::Filled => 3,
        Shape::Collection => 4,
        Shape::Tree => 5,
        Shape::Edited => 6,
    };
    let data_hash = entry.data_hash();
    let kept = if entry.is_kept_string { KEPT } else { 0 };
    let flags = kept | entry.kind.tag() << KIND_SHIFT | of_shape << SHAPE_SHIFT;
    let [key_low, key_high] = entry.key_len.to_le_bytes();
    put(cell, 0, (entry.version << 24 | u64::from(key_low) << 16 | u64::from(flags)).to_le_bytes());
    put(cell, 8, (data_hash as u32).to_le_bytes());
    let header = if handle.is_some() { WIDE_HEADER } else { header_for(entry) };
    if header == WIDE_HEADER {
        cell[0] |= WIDE;
        let version_high = (entry.version >> NARROW_VERSION_BITS) as u32;
        put(cell, NARROW_HEADER, (version_high << 8 | u32::from(key_high)).to_le_bytes());
    }
    if entry.deadline_ms != NEVER {
        cell[0] |= EXPIRES;
        put(cell, cell.len() - 8, entry.deadline_ms.to_le_bytes());
    }
    if let Some(handle) = handle {
        *handle = entry.data_handle();
        put(cell, WIDE_HEADER, entry.hash().to_le_bytes());
        put(cell, WIDE_HEADER + 4, ((data_hash >> 32) as u32).to_le_bytes());
    } else {
        let end = header + entry.data.len();
        cell[1] = u8::try_from(cell.len() - end).expect("`fits` bounds the waste");
        cell[header..end].copy_from_slice(entry.data);
    }
}

/// The header's length, the key's length and the version.
#[inline(always)]
fn read_header(cell: &[u8]) -> (usize, u16, u64) {
    let low = u64::from_le_bytes(get(cell, 0));
    let (key_len, version) = ((low >> 16) as u16 & 0xff, low >> 24);
    if low as u8 & WIDE == 0 {
        return (NARROW_HEADER, key_len, version);
    }
    let high = u32::from_le_bytes(get(cell, NARROW_HEADER));
    let version_high = u64::from(high >> 8) << NARROW_VERSION_BITS;
    (WIDE_HEADER, (high as u16) << 8 | key_len, version_high | version)
}

#[inline(always)]
pub fn read<'a>((cell, shared): (&'a [u8], Option<&'a EntryData>), seed: u64) -> EntryRef<'a> {
    let (flags, data_low) = (cell[0], u32::from_le_bytes(get(cell, 8)));
    let (header, key_len, version) = read_header(cell);
    let (data, hashes) = match shared {
        None => {
            (&cell[header..cell.len() - usize::from(cell[1])], Hashes::Packed { seed, data_low })
        }
        Some(data) => {
            let key = u32::from_le_bytes(get(cell, WIDE_HEADER));
            let high = u64::from(u32::from_le_bytes(get(cell, WIDE_HEADER + 4)));
            (data.bytes(), Hashes::Known { key, data: high << 32 | u64::from(data_low) })
        }
    };
    let expires = flags & EXPIRES != 0;
    EntryRef {
        data,
        shared,
        deadline_ms: if expires { u64::from_le_bytes(get(cell, cell.len() - 8)) } else { NEVER },
        version,
        hashes,
        key_len,
        is_kept_string: flags & KEPT != 0,
        kind: match flags >> KIND_SHIFT & 3 {
            0 => ValueKind::Bytes,
            1 => ValueKind::Text,
            2 => ValueKind::CompressedBytes,
            _ => ValueKind::CompressedText,
        },
        shape: match flags >> SHAPE_SHIFT & 7 {
            1 => Shape::Plain,
            2 => Shape::Lock,
            3 => Shape::Filled,
            4 => Shape::Collection,
            5 => Shape::Tree,
            _ => Shape::Edited,
        },
    }
}

/// `EntryRef::is_kept` of a plain string; `None` for another shape.
#[inline(always)]
pub fn is_kept(cell: &[u8]) -> Option<bool> {
    (cell[0] >> SHAPE_SHIFT & 7 == 1).then_some(cell[0] & KEPT != 0)
}

/// The stored key alone.
#[inline(always)]
pub fn key<'a>((cell, shared): (&'a [u8], Option<&'a EntryData>)) -> &'a [u8] {
    let (header, key_len, _) = read_header(cell);
    let data = if let Some(data) = shared { data.bytes() } else { &cell[header..] };
    &data[..usize::from(key_len)]
}

#[inline(always)]
pub fn link(cell: &[u8]) -> Link {
    Link {
        mark: u64::from_le_bytes(get(cell, 12)),
        older: u32::from_le_bytes(get(cell, 20)),
        newer: u32::from_le_bytes(get(cell, 24)),
    }
}

#[inline(always)]
pub fn set_link(cell: &mut [u8], link: Link) {
    put(cell, 12, link.mark.to_le_bytes());
    put(cell, 20, link.older.to_le_bytes());
    put(cell, 24, link.newer.to_le_bytes());
}
