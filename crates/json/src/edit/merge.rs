//! Sets members by name, and applies merge patches (RFC 7396).

use smallvec::SmallVec;

use super::container::{ChildOutcome, ContainerUpdate, NewEntries};
use super::paging::{free, put_string, put_value};
use crate::budget::{EDIT_WORK, Error, copy_work};
use crate::packed::{self, Contents, Kind, Sequence};
use crate::sequence::read_string;
use crate::store::PageStore;
use crate::tree::Layout;

/// Up to so many members of a patch are looked up one by one, and need no allocation.
const FEW_MEMBERS: usize = 4;
/// A look-up in a paged object costs about as much as a scan of so many members.
const MEMBERS_PER_LOOKUP: usize = 64;
/// Memory for each member of a patch.
const PATCH_MEMBER_BYTES: usize = 80;
/// The memory of a shorter patch is not charged: each match frees it again.
const UNCHARGED_MEMBERS_MAX: usize = 32;

const NULL: &[u8] = &[packed::NULL];

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum MemberMode {
    Replace,
    /// Values are merge patches, and `null` removes.
    Merge,
}

pub struct PatchMember<'p> {
    name: &'p [u8],
    /// A part of a `Value`.
    value: &'p [u8],
    /// The member's position in the target, once it is found there.
    position: Option<usize>,
}

impl<'p> PatchMember<'p> {
    pub fn new(name: &'p [u8], value: &'p [u8]) -> Self {
        PatchMember { name, value, position: None }
    }
}

/// Appends the result of patching `old`.
pub fn merge(
    store: &mut PageStore<'_>,
    old: &[u8],
    depth: usize,
    patch: &[u8],
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    let Some(Sequence { len, contents: Contents::Inline(mut entries), .. }) =
        packed::decode_as(patch, Kind::Object)?
    else {
        return replace(store, old, depth, patch, out);
    };
    store.budget.charge_work(len * EDIT_WORK + copy_work(old.len()))?;
    store.budget.charge_scratch(len.saturating_sub(UNCHARGED_MEMBERS_MAX) * PATCH_MEMBER_BYTES)?;
    let mut members = SmallVec::<_, FEW_MEMBERS>::with_capacity(len);
    for _ in 0..len {
        let member = Layout::Members.take(&mut entries)?;
        let name = packed::decode_as(member.name, Kind::String)?.map(|name| name.contents);
        let Some(Contents::Inline(name)) = name else { return Err(Error::InvalidEdit) };
        store.budget.charge_work(copy_work(name.len()))?;
        members.push(PatchMember::new(name, member.value));
    }
    let object = match packed::decode_as(old, Kind::Object)? {
        Some(object) => object,
        None => {
            free(store, old, depth)?;
            Sequence { kind: Kind::Object, len: 0, contents: Contents::Inline(&[]) }
        }
    };
    set_members(store, object, depth, &mut members, MemberMode::Merge, out)
}

/// Frees `old`, and appends `new`, which is a part of a `Value`.
pub fn replace(
    store: &mut PageStore<'_>,
    old: &[u8],
    depth: usize,
    new: &[u8],
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    free(store, old, depth)?;
    put_value(store, new, out)
}

/// The names of `members` are distinct. New ones go to the end of the object, in their order.
pub fn set_members(
    store: &mut PageStore<'_>,
    object: Sequence<'_>,
    depth: usize,
    members: &mut [PatchMember<'_>],
    mode: MemberMode,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    let removes = |member: &PatchMember<'_>| mode == MemberMode::Merge && member.value == NULL;
    let write = if mode == MemberMode::Merge { merge } else { replace };
    find_positions(store, object, members)?;

    let mut added = NewEntries::default();
    for member in members.iter().filter(|member| member.position.is_none() && !removes(member)) {
        let start = added.bytes.len();
        put_string(store, member.name, &mut added.bytes)?;
        write(store, NULL, depth + 1, member.value, &mut added.bytes)?;
        added.count(store, start)?;
    }

    members.sort_unstable_by_key(|member| member.position);
    let positions: SmallVec<usize, FEW_MEMBERS> =
        members.iter().filter_map(|member| member.position).collect();
    let mut found = members[members.len() - positions.len()..].iter();
    let mut edit = |store: &mut PageStore<'_>, old: &[u8], out: &mut Vec<u8>| {
        let member = found.next().ok_or(Error::InvalidEdit)?;
        match removes(member) {
            true => free(store, old, depth + 1).map(|()| ChildOutcome::Removed),
            false => {
                write(store, old, depth + 1, member.value, out).map(|()| ChildOutcome::Written)
            }
        }
    };
    ContainerUpdate { container: object, depth, positions: &positions, added: &added }
        .apply(store, &mut edit, out)
}

fn find_positions(
    store: &PageStore<'_>,
    object: Sequence<'_>,
    members: &mut [PatchMember<'_>],
) -> Result<(), Error> {
    let reader = store.reader();
    if object.len == 0 || members.len() <= FEW_MEMBERS.max(object.len / MEMBERS_PER_LOOKUP) {
        for member in members {
            member.position = object.find(reader, member.name)?.map(|(position, _)| position);
        }
        return Ok(());
    }
    let search_work = members.len().ilog2() as usize;
    let mut by_name: Vec<_> = members.iter_mut().collect();
    by_name.sort_unstable_by_key(|member| member.name);
    let mut cursor = object.cursor(reader);
    while let Some(entry) = cursor.next_entry()? {
        store.budget.charge_work(search_work)?;
        let name = read_string(reader, entry.name)?;
        if let Ok(at) = by_name.binary_search_by(|member| member.name.cmp(name.as_bytes())) {
            by_name[at].position = Some(cursor.position() - 1);
        }
    }
    Ok(())
}
