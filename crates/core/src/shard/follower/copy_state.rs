//! How far a shard has copied its source. Replicated.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_64;

use super::update_record::chain_after;
use crate::feed::Cursor;
use crate::shard::digest::fold;
use crate::types::commands::fields::{get_option, put_option};
use crate::types::limits::UPDATE_BYTES_MAX;
use crate::types::wire::{Error, finish, get_u64, get_varint, put_varint};
use crate::types::{Replicate, ShardRole, Slot, SlotSet};

const WHAT: &str = "state of a follower";

#[derive(Debug)]
pub struct CopyState {
    pub role: ShardRole,
    /// The position in the source's feed. A slot without one is listed from the start.
    pub cursor: Cursor,
    /// Slots that the source may have lost. They keep their keys and their cursor.
    pub halted: SlotSet,
    /// Slots that are being listed again. A key whose eviction tick stays at or below this one is gone at the source.
    pub unswept: BTreeMap<Slot, u64>,
    /// Slots whose keys are no state that the source had. Reads wait until they are listed. Only from level 3 on.
    pub incomplete: SlotSet,
    /// The `Replicate::after` of the next update's first part.
    pub chain: u64,
    /// The parts of an incomplete update. Invariant: at most `UPDATE_BYTES_MAX`.
    parts: Vec<Bytes>,
    /// The `Replicate::after` of its next part.
    parts_chain: u64,
}

impl Default for CopyState {
    fn default() -> Self {
        CopyState::new(ShardRole::default())
    }
}

impl CopyState {
    pub fn new(role: ShardRole) -> Self {
        CopyState {
            cursor: Cursor::new(role.source.as_ref().map_or(0, |source| source.cluster_id)),
            halted: SlotSet::empty(),
            unswept: BTreeMap::new(),
            incomplete: SlotSet::empty(),
            chain: role.epoch.0,
            parts: Vec::new(),
            parts_chain: 0,
            role,
        }
    }

    /// Whether the cluster has ever been a follower. Until then, snapshots and digests leave this state out.
    pub fn is_used(&self) -> bool {
        self.role != ShardRole::default()
    }

    /// Makes every command of the running feeders fail.
    pub fn fence_feeders(&mut self) {
        self.chain = fold(&[self.chain, self.role.epoch.0]);
        self.parts.clear();
    }

    /// Keeps a part if it is the next one.
    pub fn push_part(&mut self, replicate: &Replicate) -> bool {
        let held: usize = self.parts.iter().map(Bytes::len).sum();
        let is_next = match replicate.is_first {
            true => replicate.after == self.chain,
            false => {
                replicate.after == self.parts_chain
                    && (1..=UPDATE_BYTES_MAX - replicate.part.len()).contains(&held)
            }
        };
        if !is_next || !self.role.is_fed || replicate.part.is_empty() {
            return false;
        }
        if replicate.is_first {
            self.parts.clear();
        }
        self.parts.push(replicate.part.clone());
        self.parts_chain = chain_after(replicate);
        true
    }

    pub fn parts(&self) -> &[Bytes] {
        &self.parts
    }

    /// The complete update, and the value of `chain` once it is applied.
    pub fn take_update(&mut self) -> (Bytes, u64) {
        let update = match &self.parts[..] {
            [only] => only.clone(),
            all => all.concat().into(),
        };
        self.parts.clear();
        (update, self.parts_chain)
    }

    /// Forgets all other slots.
    pub fn retain(&mut self, slots: &SlotSet) {
        self.cursor = self.cursor.restrict(slots);
        self.halted = self.halted.intersection(slots);
        self.incomplete = self.incomplete.intersection(slots);
        self.unswept.retain(|slot, _| slots.contains(*slot));
    }

    /// The cursor for the target of a migration. Eviction ticks do not move, so unswept slots are listed again.
    pub fn cursor_to_move(&self, slots: &SlotSet) -> Cursor {
        let mut cursor = self.cursor.restrict(slots);
        cursor.relist(&self.unswept.keys().copied().filter(|slot| slots.contains(*slot)).collect());
        cursor
    }

    /// Adds this state to the digest of the rest of the machine.
    pub fn digest(&self, rest: u64) -> u64 {
        match self.is_used() {
            true => fold(&[rest, xxh3_64(&self.encode_head()), self.parts.len() as u64]),
            false => rest,
        }
    }

    /// All but the parts.
    fn encode_head(&self) -> Bytes {
        let mut out = BytesMut::new();
        self.role.write(&mut out);
        self.cursor.encode(&mut out);
        self.halted.encode(&mut out);
        self.unswept.keys().copied().collect::<SlotSet>().encode(&mut out);
        self.unswept.values().for_each(|tick| put_varint(&mut out, *tick));
        out.put_u64_le(self.chain);
        out.put_u64_le(self.parts_chain);
        put_incomplete(&mut out, &self.incomplete);
        out.freeze()
    }

    /// The records of a snapshot.
    pub fn export(&self) -> impl Iterator<Item = Bytes> {
        self.is_used().then(|| self.encode_head()).into_iter().chain(self.parts.iter().cloned())
    }

    /// Adds the next item of `export`.
    ///
    /// # Errors
    /// If it is malformed.
    pub fn import(&mut self, mut record: Bytes) -> Result<(), Error> {
        if self.is_used() {
            self.parts.push(record);
            let fits = self.parts.iter().map(Bytes::len).sum::<usize>() <= UPDATE_BYTES_MAX;
            return fits.then_some(()).ok_or(Error::Malformed { what: WHAT });
        }
        let input = &mut record;
        self.role = ShardRole::read(input)?;
        self.cursor = Cursor::decode(input)?;
        self.halted = SlotSet::decode(input)?;
        for slot in SlotSet::decode(input)?.iter() {
            self.unswept.insert(slot, get_varint(input, WHAT)?);
        }
        (self.chain, self.parts_chain) = (get_u64(input, WHAT)?, get_u64(input, WHAT)?);
        self.incomplete = get_incomplete(input)?;
        finish(input, WHAT)
    }
}

/// The slots that a snapshot holds only in part, by its first `Record::Follower`.
///
/// # Errors
/// If the record is malformed.
pub fn incomplete_slots(record: Bytes) -> Result<SlotSet, Error> {
    let mut state = CopyState::default();
    state.import(record)?;
    Ok(state.incomplete)
}

/// The last field of a record. It is left out if empty, as it always is at level 2.
fn put_incomplete(out: &mut BytesMut, slots: &SlotSet) {
    if !slots.is_empty() {
        slots.encode(out);
    }
}

fn get_incomplete(input: &mut Bytes) -> Result<SlotSet, Error> {
    if input.is_empty() { Ok(SlotSet::empty()) } else { SlotSet::decode(input) }
}

/// What slots take along when they migrate within a follower cluster.
#[derive(Clone, Debug)]
pub struct MovedCursor {
    pub cursor: Cursor,
    /// The wall offset of the shard that the slots leave. Their deadlines keep their wall time.
    pub wall_offset_ms: Option<i64>,
    pub incomplete: SlotSet,
}

impl MovedCursor {
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        self.cursor.encode(&mut out);
        put_option(&mut out, self.wall_offset_ms.map(i64::cast_unsigned));
        put_incomplete(&mut out, &self.incomplete);
        out.freeze()
    }

    /// # Errors
    /// If the input is malformed.
    pub fn decode(mut input: Bytes) -> Result<Self, Error> {
        let cursor = Cursor::decode(&mut input)?;
        let wall_offset_ms = get_option(&mut input, WHAT)?.map(u64::cast_signed);
        let incomplete = get_incomplete(&mut input)?;
        finish(&input, WHAT).map(|()| MovedCursor { cursor, wall_offset_ms, incomplete })
    }
}
