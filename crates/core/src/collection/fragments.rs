//! The fragments of an edit that is too large for a page, from level 3 on.
//!
//! An incomplete value keeps them until a page joins them. So snapshots, migrations, restores and followers carry elements
//! of any size in small records, and need no state of their own for that.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::types::RequestLimits;
use crate::types::limits::{MIGRATION_PART_BYTES, SHORT_KEY_BYTES_MAX, TRANSACTION_BYTES_MAX};

/// The largest element that a page holds. No command of level 2 makes a larger one.
pub const UNSPLIT_BYTES_MAX: usize = TRANSACTION_BYTES_MAX + 1024;
/// Part of the format. With framing, a fragment fills one part of a migration, which a long key may exceed.
pub const FRAGMENT_BYTES: usize = MIGRATION_PART_BYTES - 2 * SHORT_KEY_BYTES_MAX;

/// The fragments of one edit so far.
#[derive(Clone, Default)]
pub struct Fragments {
    /// Invariant: all but the last have `FRAGMENT_BYTES`.
    pub all: Vec<Bytes>,
    /// Invariant: the sum of their lengths.
    pub bytes: usize,
    pub digest: u64,
}

impl Fragments {
    /// Whether another fragment may follow.
    pub fn is_open(&self) -> bool {
        self.bytes.is_multiple_of(FRAGMENT_BYTES)
            && self.bytes <= RequestLimits::CEILING.request_bytes
    }

    pub fn push(&mut self, fragment: &[u8]) {
        self.all.push(Bytes::copy_from_slice(fragment));
        self.bytes += fragment.len();
        self.digest = xxh3_64_with_seed(fragment, self.digest);
    }
}

/// Appends the fragment at `offset` of the concatenated `fields`. Returns its length, which is 0 at the end.
pub fn put_fragment(out: &mut Vec<u8>, fields: &[&[u8]], mut offset: usize) -> usize {
    let mut written = 0;
    for field in fields {
        let rest = &field[offset.min(field.len())..];
        let taken = rest.len().min(FRAGMENT_BYTES - written);
        out.extend_from_slice(&rest[..taken]);
        (offset, written) = (offset.saturating_sub(field.len()), written + taken);
    }
    written
}
