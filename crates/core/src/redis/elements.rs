//! Replies made of the elements of a hash, list or set. Each element is charged before it is copied.

use bytes::Bytes;

use super::arguments::{MATCH_NOT_TRIED, ScanOptions};
use super::call::View;
use crate::collection::elements_bytes;
use crate::types::{CollectionType, FlatBuilder, FlatShape, RespValue};

/// A union removes repeated members once it has so many.
const UNMERGED_MEMBERS_MIN: usize = 32 * 1024;

/// A number of elements, or a rank.
pub(super) fn number(count: usize) -> RespValue {
    RespValue::Integer(count as i64)
}

/// 1 or 0.
pub(super) fn flag(is_true: bool) -> RespValue {
    RespValue::Integer(is_true.into())
}

/// One element, or nil.
pub(super) fn optional(db: &dyn View, element: Option<&[u8]>) -> Result<RespValue, RespValue> {
    element.map_or(Ok(RespValue::Null), |element| db.bulk(element))
}

/// An aggregate of elements. It stops at the reply budget, so `elements` may be endless.
pub(super) fn aggregate(
    db: &dyn View,
    shape: FlatShape,
    elements: &mut dyn Iterator<Item = &[u8]>,
) -> Result<RespValue, RespValue> {
    /// The buffer starts with room for this many short elements at most.
    const RESERVED_ELEMENTS_MAX: usize = 1_024;
    const SHORT_ELEMENT_BYTES: usize = 16;
    let reserved = elements.size_hint().0.min(RESERVED_ELEMENTS_MAX);
    let mut reply = FlatBuilder::with_capacity(shape, reserved * SHORT_ELEMENT_BYTES);
    for element in elements {
        db.charge_reply(1, element.len())?;
        reply.bulk(element);
    }
    Ok(reply.finish())
}

/// Charges the memory of an element that is about to be added to a computed collection.
pub(super) fn charge_element(
    view: &dyn View,
    of: CollectionType,
    bytes: usize,
) -> Result<(), RespValue> {
    view.charge_memory(elements_bytes(of, 1, bytes as u64) as usize)
}

/// Collects the members of a union, each of which takes `member_bytes` of scratch memory. `merge` sorts them and removes
/// repeated ones. It also runs on the way, so that memory follows the result and not the operands.
pub(super) fn merged<T>(
    view: &dyn View,
    all: impl Iterator<Item = Result<T, RespValue>>,
    member_bytes: usize,
    merge: impl Fn(&mut Vec<T>),
) -> Result<Vec<T>, RespValue> {
    let mut members = Vec::new();
    let mut charged = 0;
    let mut merge_at = UNMERGED_MEMBERS_MIN;
    for member in all {
        if members.len() == merge_at {
            merge(&mut members);
            merge_at = merge_at.max(2 * members.len());
        }
        if members.len() == charged {
            view.charge_scratch(member_bytes)?;
            charged += 1;
        }
        members.push(member?);
    }
    merge(&mut members);
    Ok(members)
}

/// Whether a scan returns this field or member. Charges the match.
pub(super) fn is_scanned(
    db: &dyn View,
    options: &ScanOptions<'_>,
    name: &[u8],
) -> Result<bool, RespValue> {
    let (matches, steps) = options.matches(name);
    db.charge_scan(1, steps as usize)?;
    if steps == MATCH_NOT_TRIED {
        // Whatever the limit is, the scan must fail, or it would skip the element.
        db.charge_scan(0, usize::MAX)?;
    }
    Ok(matches)
}

/// The length of all arguments together.
pub(super) fn total_bytes(args: &[Bytes]) -> usize {
    args.iter().map(Bytes::len).sum()
}
