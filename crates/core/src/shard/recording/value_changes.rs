//! Describes a new value by the previous one, so that an effect costs about what its change does.

use bytes::Bytes;

use super::effect_ring::Attachment;
use crate::collection::{Large, StringValue};
use crate::feed::{Content, ValueDelta};
use crate::shard::keyspace::{EntryRef, ValueBytes};
use crate::types::Version;
use crate::types::limits::{FEED_INLINE_TREE_BYTES_MAX, FEED_PATCH_BYTES_MAX, TRANSFER_PAGE_BYTES};

/// Bounds the time that apply spends on one patch.
const PATCH_PAGES_MAX: usize = 32;
/// A shorter value takes less of the ring than its delta would.
const EDITED_BYTES_MIN: usize = 192;

/// The change of a large collection since its earlier clone; `None` if that is too long for an effect.
pub fn tree_patch(old: &Large, new: &Large) -> Option<Attachment> {
    // Watchers get the value of such a string.
    if new.is_string() && new.logical_bytes() <= FEED_INLINE_TREE_BYTES_MAX {
        return None;
    }
    let (mut pages, mut bytes) = (Vec::with_capacity(1), 0);
    if !old.is_same(new) {
        for page in Large::diff(old, new, TRANSFER_PAGE_BYTES) {
            bytes += page.len();
            if bytes > FEED_PATCH_BYTES_MAX || pages.len() == PATCH_PAGES_MAX {
                return None;
            }
            pages.push(page);
        }
    }
    Some(Attachment::Content(Content::Patch(pages)))
}

/// The change of a string or a small collection; `None` if the whole value is about as short. Never waits for a cold
/// `old`, so replicas may differ in the result.
pub fn value_edit(old: Option<EntryRef<'_>>, new: &EntryRef<'_>) -> Option<Attachment> {
    let has_base = old.map_or(new.is_string(), |old| {
        old.shape() == new.shape() || (old.is_string() && !old.is_paged() && new.is_string())
    });
    if !has_base || new.is_lock() || new.stored_len() < EDITED_BYTES_MIN {
        return None;
    }
    let _pin = match old.and_then(|old| old.tiered()).map(|value| value.pin()) {
        Some(pin) if !pin.is_loaded() => return None,
        pin => pin,
    };
    let (edits, whole) = match old.and_then(|old| old.paged()).zip(new.paged()) {
        Some((base, string)) => {
            let is_alike =
                old.is_some_and(|old| old.kind == new.kind) && base.len() == string.len();
            let is_same = is_alike && string.unshared_chunks(&base).all(|(_, old, new)| old == new);
            let edits = match is_same {
                true => Bytes::new(),
                false => ValueDelta::edits_in_place(string.unshared_chunks(&base), string.len())?,
            };
            (edits, StringValue::Paged(string))
        }
        None => {
            let stored = new.stored_value().into_stored();
            (flat_edits(old, new, &stored)?, StringValue::Flat(stored))
        }
    };
    let delta = ValueDelta {
        base: old.map(|old| Version(old.version)),
        kind: new.kind,
        value_bytes: whole.len() as u32,
        added_bytes: whole.len().saturating_sub(old.map_or(0, |old| old.stored_len())) as u32,
        edits,
    };
    Some(Attachment::Edited { delta, whole: Some(whole) })
}

/// Compares the whole values. `stored` are the bytes of `new`.
fn flat_edits(old: Option<EntryRef<'_>>, new: &EntryRef<'_>, stored: &[u8]) -> Option<Bytes> {
    // A new deadline keeps the allocation, and its work counts no comparison.
    let is_same = |old: &[u8]| std::ptr::eq(old, stored) || old == stored;
    match old {
        Some(old) if old.kind == new.kind && is_same(&old.stored_bytes()) => Some(Bytes::new()),
        _ if new.is_compressed() => None,
        _ => {
            let base = old.map_or(ValueBytes::EMPTY, |old| old.value_bytes());
            ValueDelta::edits_between(&base, stored)
        }
    }
}
