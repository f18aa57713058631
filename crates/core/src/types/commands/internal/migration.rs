//! The steps that migrate slots between groups (docs/adr/0017-slot-migration.md). Each step is a log entry of the
//! source or the target. Only nodes propose them.

use bytes::{BufMut, Bytes, BytesMut};

use crate::types::commands::body::{CommandBody, OVERHEAD_BYTES};
use crate::types::commands::fields::{get_bounded, put_bounded};
use crate::types::limits::{
    MIGRATION_POSITIONS_MAX, TRANSFER_RECORD_BYTES_MAX, VERSION_IMPORTED_MAX,
};
use crate::types::wire::{self, get_u8, get_u64, get_varint, put_varint};
use crate::types::{MigrationId, RoutingEpoch, SlotSet};

const WHAT: &str = "migration";
/// Set above the 32 bits of a manifest's number of parts, if the time of scripts follows.
const HAS_SCRIPT_TIME: u64 = 1 << 32;

/// One step of a migration, at the source or the target. A step applies to all of its slots or to none, and only if
/// they are in the state that it expects for this migration. So a late or repeated step changes nothing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Migrate {
    pub migration: MigrationId,
    pub slots: SlotSet,
    /// The newest routing epoch that the sender knows. The group returns it when it refuses a request for these slots.
    pub epoch: RoutingEpoch,
    pub step: MigrationStep,
}

/// The steps of a migration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MigrationStep {
    /// The target starts to stage data, which clients do not see.
    Begin,
    /// The target stages a part.
    Stage(Part),
    /// The source stops serving the slots and waits for the controller's decision.
    Fence,
    /// All parts have arrived: the target accepts no more, and checks its data against the source's manifest.
    Seal(Manifest),
    /// After the commit: the target serves the slots.
    Own,
    /// After the commit: the source deletes the slots.
    Drop,
    /// After an abort: the source serves the slots again.
    Unfence,
    /// After an abort: the target deletes the staged data.
    Discard,
}

/// The source's complete data at some key positions (see `Scan`).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Part {
    /// Sequence number within the migration, from 0. The target stages parts in this order.
    pub number: u32,
    /// Inclusive ranges of positions, at most `MIGRATION_POSITIONS_MAX`.
    pub positions: Vec<(u32, u32)>,
    /// The entries are added to those already staged at these positions, instead of replacing them.
    pub adds: bool,
    /// Cache entries and remembered replies, in the snapshot's encoding. Large collections are staged by key,
    /// whatever the positions.
    pub records: Bytes,
}

/// A summary of the source's data at the time it was fenced.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Manifest {
    /// Parts that were sent.
    pub parts: u32,
    /// Cache entries.
    pub keys: u64,
    /// Order-independent hash of the cache entries.
    pub digest: u64,
    /// Log time of the source between the fence and the seal, milliseconds: deadlines count from there.
    pub log_time_ms: u64,
    /// The last version that the source assigned.
    pub version: u64,
    /// Age of the source, then the ages up to which it has forgotten the requests of nodes and of callers;
    /// milliseconds.
    pub ages_ms: [u64; 3],
    /// The last time that a script of the source has seen, microseconds since the Unix epoch; 0 below level 4.
    pub script_time_us: u64,
}

impl MigrationStep {
    fn tag(&self) -> u8 {
        match self {
            MigrationStep::Begin => 1,
            MigrationStep::Stage(_) => 2,
            MigrationStep::Fence => 3,
            MigrationStep::Seal(_) => 4,
            MigrationStep::Own => 5,
            MigrationStep::Drop => 6,
            MigrationStep::Unfence => 7,
            MigrationStep::Discard => 8,
        }
    }
}

impl Part {
    fn encode(&self, out: &mut BytesMut) {
        assert!(self.positions.len() <= MIGRATION_POSITIONS_MAX, "positions of a part are bounded");
        put_varint(out, self.number.into());
        put_varint(out, self.positions.len() as u64);
        for (first, last) in &self.positions {
            out.put_u32_le(*first);
            out.put_u32_le(*last);
        }
        out.put_u8(self.adds.into());
        put_bounded(out, &self.records, TRANSFER_RECORD_BYTES_MAX);
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        let number: u32 = wire::get_narrow(input, WHAT)?;
        let count = get_varint(input, WHAT)?;
        if count > MIGRATION_POSITIONS_MAX as u64 {
            return Err(wire::Error::Malformed { what: WHAT });
        }
        let mut positions = Vec::with_capacity(count as usize);
        for _ in 0..count {
            positions.push((wire::get_u32(input, WHAT)?, wire::get_u32(input, WHAT)?));
        }
        let adds = match wire::get_u8(input, WHAT)? {
            0 => false,
            1 => true,
            tag => return Err(wire::Error::Tag { what: WHAT, tag: tag.into() }),
        };
        let records = get_bounded(input, WHAT, TRANSFER_RECORD_BYTES_MAX)?;
        Ok(Part { number, positions, adds, records })
    }
}

impl Manifest {
    pub fn encode(&self, out: &mut BytesMut) {
        if self.script_time_us == 0 {
            put_varint(out, self.parts.into());
        } else {
            put_varint(out, u64::from(self.parts) | HAS_SCRIPT_TIME);
            out.put_u64_le(self.script_time_us);
        }
        for number in [self.keys, self.digest, self.log_time_ms, self.version] {
            out.put_u64_le(number);
        }
        self.ages_ms.iter().for_each(|ms| out.put_u64_le(*ms));
    }

    pub fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        let flagged = get_varint(input, WHAT)?;
        let parts = u32::try_from(flagged & !HAS_SCRIPT_TIME)
            .map_err(|_| wire::Error::Malformed { what: WHAT })?;
        let has_script_time = flagged & HAS_SCRIPT_TIME != 0;
        let mut next = || get_u64(input, WHAT);
        let script_time_us = if has_script_time { next()? } else { 0 };
        let manifest = Manifest {
            parts,
            keys: next()?,
            digest: next()?,
            log_time_ms: next()?,
            version: next()?,
            ages_ms: [next()?, next()?, next()?],
            script_time_us,
        };
        let is_sound =
            manifest.version <= VERSION_IMPORTED_MAX && has_script_time == (script_time_us > 0);
        is_sound.then_some(manifest).ok_or(wire::Error::Malformed { what: WHAT })
    }
}

impl CommandBody for Migrate {
    fn key(&self) -> Option<&Bytes> {
        None
    }

    fn value_bytes(&self) -> usize {
        match &self.step {
            MigrationStep::Stage(part) => part.records.len(),
            _ => 0,
        }
    }

    fn encoded_bytes(&self) -> usize {
        let step = match &self.step {
            MigrationStep::Stage(part) => 8 * part.positions.len() + part.records.len(),
            _ => 0,
        };
        OVERHEAD_BYTES + 96 + self.slots.encoded_bytes() + step
    }

    fn encode(&self, out: &mut BytesMut) {
        put_varint(out, self.migration.0);
        self.slots.encode(out);
        put_varint(out, self.epoch.0);
        out.put_u8(self.step.tag());
        match &self.step {
            MigrationStep::Stage(part) => part.encode(out),
            MigrationStep::Seal(manifest) => manifest.encode(out),
            MigrationStep::Begin
            | MigrationStep::Fence
            | MigrationStep::Own
            | MigrationStep::Drop
            | MigrationStep::Unfence
            | MigrationStep::Discard => {}
        }
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        let migration = MigrationId(get_varint(input, WHAT)?);
        let slots = SlotSet::decode(input)?;
        let epoch = RoutingEpoch(get_varint(input, WHAT)?);
        let step = match get_u8(input, WHAT)? {
            1 => MigrationStep::Begin,
            2 => MigrationStep::Stage(Part::decode(input)?),
            3 => MigrationStep::Fence,
            4 => MigrationStep::Seal(Manifest::decode(input)?),
            5 => MigrationStep::Own,
            6 => MigrationStep::Drop,
            7 => MigrationStep::Unfence,
            8 => MigrationStep::Discard,
            tag => return Err(wire::Error::Tag { what: WHAT, tag: tag.into() }),
        };
        Ok(Migrate { migration, slots, epoch, step })
    }
}
