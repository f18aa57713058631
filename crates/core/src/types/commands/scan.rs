//! Queries on many keys: scan and count.

use bytes::{BufMut, Bytes, BytesMut};

use super::body::{CommandBody, Extended, OVERHEAD_BYTES};
use super::fields::{Limits, get_bounded, invalid, put_bounded};
use crate::types::limits::PATTERN_BYTES_MAX;
use crate::types::wire::{self, get_u8, put_varint};
use crate::types::{Database, Error, KeyType, Slot, SlotSet};

/// One page of a scan over a group's keys, in the order of their positions. A key's position is its slot (14 bits)
/// followed by the highest 18 bits of its seeded hash. It is the same on every replica and in every group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Scan {
    pub database: Database,
    /// First position, inclusive.
    pub first: u32,
    /// Last position, inclusive.
    pub last: u32,
    /// The slots to scan. Refused unless the group owns all of them.
    pub slots: SlotSet,
    /// Keys to examine; exceeded only if several share the last position.
    pub keys_max: u32,
    /// Glob pattern that keys must match (`text::glob`), at most `PATTERN_BYTES_MAX` bytes.
    pub pattern: Option<Bytes>,
    /// The type that keys must have. Level 2.
    pub key_type: Option<KeyType>,
}

/// Count the live keys.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Size {
    pub database: Database,
    /// Refused unless the group owns all of these slots.
    pub slots: SlotSet,
}

impl Size {
    /// Counts database 0.
    pub fn of(slots: SlotSet) -> Self {
        Size { database: Database::ZERO, slots }
    }

    /// Counts database 0.
    pub fn of_slot(slot: Slot) -> Self {
        Size::of([slot].into_iter().collect())
    }
}

/// The database in the lowest byte, and above it the tag of the type. Level 1 has neither.
impl Extended for Scan {
    fn extension(&self) -> Option<u64> {
        let of_type = u64::from(self.key_type.map_or(0, KeyType::tag));
        Some(of_type << 8 | u64::from(self.database.number())).filter(|number| *number != 0)
    }

    fn extend(&mut self, number: u64) -> Result<(), wire::Error> {
        self.database =
            Database::new(number & 0xff).ok_or(wire::Error::Malformed { what: "database" })?;
        self.key_type = KeyType::all().find(|of| u64::from(of.tag()) == number >> 8);
        match self.extension() == Some(number) {
            true => Ok(()),
            false => Err(wire::Error::Malformed { what: "scan" }),
        }
    }
}

/// A database other than 0.
impl Extended for Size {
    fn extension(&self) -> Option<u64> {
        (self.database != Database::ZERO).then(|| self.database.number().into())
    }

    fn extend(&mut self, number: u64) -> Result<(), wire::Error> {
        let other = Database::new(number).filter(|database| *database != Database::ZERO);
        self.database = other.ok_or(wire::Error::Malformed { what: "database" })?;
        Ok(())
    }
}

/// Refuses a scan that looks at too many keys or has too long a pattern.
///
/// # Errors
/// `InvalidArgument` with the field and its limit.
pub fn check_scan(limits: &Limits, count: u32, pattern: Option<&Bytes>) -> Result<(), Error> {
    let (count_max, len) = (limits.scan_keys_max, pattern.map_or(0, Bytes::len));
    if !(1..=count_max).contains(&count) {
        return invalid("count", format!("is {count}; 1 to {count_max} are allowed"));
    }
    if len > PATTERN_BYTES_MAX {
        return invalid("pattern", format!("{len} bytes, at most {PATTERN_BYTES_MAX}"));
    }
    Ok(())
}

impl CommandBody for Scan {
    fn key(&self) -> Option<&Bytes> {
        None
    }

    fn value_bytes(&self) -> usize {
        self.pattern.as_ref().map_or(0, Bytes::len)
    }

    fn check(&self, limits: &Limits) -> Result<(), Error> {
        check_scan(limits, self.keys_max, self.pattern.as_ref())
    }

    fn encoded_bytes(&self) -> usize {
        OVERHEAD_BYTES + self.slots.encoded_bytes() + self.value_bytes()
    }

    fn encode(&self, out: &mut BytesMut) {
        self.slots.encode(out);
        [self.first, self.last, self.keys_max]
            .into_iter()
            .for_each(|n| put_varint(out, u64::from(n)));
        out.put_u8(u8::from(self.pattern.is_some()));
        if let Some(pattern) = &self.pattern {
            put_bounded(out, pattern, PATTERN_BYTES_MAX);
        }
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        let number = |input: &mut Bytes| wire::get_narrow::<u32>(input, "scan");
        Ok(Scan {
            database: Database::ZERO,
            slots: SlotSet::decode(input)?,
            first: number(input)?,
            last: number(input)?,
            keys_max: number(input)?,
            key_type: None,
            pattern: match get_u8(input, "pattern")? {
                0 => None,
                1 => Some(get_bounded(input, "pattern", PATTERN_BYTES_MAX)?),
                tag => return Err(wire::Error::Tag { what: "pattern", tag: u64::from(tag) }),
            },
        })
    }
}

impl CommandBody for Size {
    fn key(&self) -> Option<&Bytes> {
        None
    }

    /// A client asks for one slot, or for all shards at once (`service::api::Operation::Size`).
    fn check(&self, _limits: &Limits) -> Result<(), Error> {
        match self.slots.len() {
            1 => Ok(()),
            many => invalid("slot", format!("{many} are named, and one is allowed")),
        }
    }

    fn encoded_bytes(&self) -> usize {
        OVERHEAD_BYTES + self.slots.encoded_bytes()
    }

    fn encode(&self, out: &mut BytesMut) {
        self.slots.encode(out);
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        SlotSet::decode(input).map(Size::of)
    }
}
