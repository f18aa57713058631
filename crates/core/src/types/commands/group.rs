//! Commands on a whole group.

use bytes::{Bytes, BytesMut};

use super::body::{CommandBody, Extended, OVERHEAD_BYTES};
use crate::types::limits::VERSION_IMPORTED_MAX;
use crate::types::wire::{self, get_varint, put_varint};
use crate::types::{
    BudgetShare, Database, EvictionPolicy, Level, RoutingEpoch, SizeLimits, SlotSet, Version,
};

/// Change the byte limit of the group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SetLimit {
    /// New limit in logical bytes.
    pub bytes_max: u64,
}

/// Change the group's eviction policy, and its limits other than the quota.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SetEviction {
    pub policy: EvictionPolicy,
    /// Most cache entries of this shard; 0 for no limit.
    pub entries_max: u64,
    /// The size of a shard before quotas, logical bytes; 0 keeps it. It bounds new values and staged data.
    pub shard_bytes: u64,
    /// Most logical bytes of this shard that cannot spill to the disk tier; 0 for no limit.
    pub shard_memory: u64,
    /// The routing table that asks for it. Apply ignores an older one: a leader with a stale table must not undo
    /// `noeviction`.
    pub epoch: RoutingEpoch,
    /// In a command, the most that the shard may keep. In a machine, the overdraft in force.
    pub overdraft: Overdraft,
    pub sizes: SizeLimits,
    pub budget: BudgetShare,
}

/// How far a shard may exceed its part of the limits, so that a move evicts nothing (docs/adr/0020-quotas.md).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Overdraft {
    /// Above `SetEviction::entries_max`.
    pub entries: u64,
    /// Above `SetEviction::shard_memory`, logical bytes.
    pub memory: u64,
}

impl Overdraft {
    pub const NONE: Self = Overdraft { entries: 0, memory: 0 };
    /// An overdraft as large as the shard's keys need.
    pub const ANY: Self = Overdraft { entries: u64::MAX, memory: u64::MAX };
}

/// Set in the policy's tag if `SetEviction::shard_memory` follows the other fields.
const HAS_SHARD_MEMORY: u64 = 0x40;
/// Likewise for `SetEviction::overdraft`.
const HAS_OVERDRAFT: u64 = 0x80;
/// Likewise for `SetEviction::sizes`.
const HAS_SIZES: u64 = 0x100;
/// Likewise for `SetEviction::budget`, which comes last.
const HAS_BUDGET: u64 = 0x200;

impl SetEviction {
    pub fn level(&self) -> Level {
        if self.policy.spares_kept_keys() {
            Level::KEPT_KEYS
        } else if self.budget != BudgetShare::NONE {
            Level::BUDGET_SHARES
        } else if self.overdraft == Overdraft::NONE && self.sizes == SizeLimits::NONE {
            Level::TWO
        } else {
            Level::THREE
        }
    }

    /// The fields, as logs, snapshots and digests hold them.
    pub fn numbers(&self) -> Vec<u64> {
        let mut numbers =
            vec![self.policy.tag().into(), self.entries_max, self.shard_bytes, self.epoch.0];
        if self.shard_memory > 0 {
            numbers[0] |= HAS_SHARD_MEMORY;
            numbers.push(self.shard_memory);
        }
        if self.overdraft != Overdraft::NONE {
            numbers[0] |= HAS_OVERDRAFT;
            numbers.extend([self.overdraft.entries, self.overdraft.memory]);
        }
        if self.sizes != SizeLimits::NONE {
            let SizeLimits { node_bytes, value_bytes, request_bytes } = self.sizes;
            numbers[0] |= HAS_SIZES;
            numbers.extend([node_bytes, u64::from(value_bytes), u64::from(request_bytes)]);
        }
        if self.budget != BudgetShare::NONE {
            numbers[0] |= HAS_BUDGET;
            numbers.extend([self.budget.slots, self.budget.gathered_shards].map(u64::from));
        }
        numbers
    }

    /// Reads `numbers` as varints.
    ///
    /// # Errors
    /// If the input is short, or names no policy.
    pub fn read(input: &mut Bytes) -> Result<Self, wire::Error> {
        let what = "eviction policy";
        let tag = get_varint(input, what)?;
        let policy =
            u8::try_from(tag & !(HAS_SHARD_MEMORY | HAS_OVERDRAFT | HAS_SIZES | HAS_BUDGET))
                .ok()
                .and_then(EvictionPolicy::from_tag);
        Ok(SetEviction {
            policy: policy.ok_or(wire::Error::Tag { what, tag })?,
            entries_max: get_varint(input, what)?,
            shard_bytes: get_varint(input, what)?,
            epoch: RoutingEpoch(get_varint(input, what)?),
            shard_memory: match tag & HAS_SHARD_MEMORY {
                0 => 0,
                _ => Some(get_varint(input, what)?)
                    .filter(|bytes| *bytes > 0)
                    .ok_or(wire::Error::Malformed { what })?,
            },
            overdraft: match tag & HAS_OVERDRAFT {
                0 => Overdraft::NONE,
                _ => Some(Overdraft {
                    entries: get_varint(input, what)?,
                    memory: get_varint(input, what)?,
                })
                .filter(|overdraft| *overdraft != Overdraft::NONE)
                .ok_or(wire::Error::Malformed { what })?,
            },
            sizes: if tag & HAS_SIZES == 0 { SizeLimits::NONE } else { read_sizes(input)? },
            budget: if tag & HAS_BUDGET == 0 { BudgetShare::NONE } else { read_budget(input)? },
        })
    }
}

fn read_budget(input: &mut Bytes) -> Result<BudgetShare, wire::Error> {
    let what = "budget share";
    let narrow = |count: u64| u16::try_from(count).map_err(|_| wire::Error::Malformed { what });
    let budget = BudgetShare {
        slots: narrow(get_varint(input, what)?)?,
        gathered_shards: narrow(get_varint(input, what)?)?,
    };
    if budget.slots == 0 { Err(wire::Error::Malformed { what }) } else { Ok(budget) }
}

fn read_sizes(input: &mut Bytes) -> Result<SizeLimits, wire::Error> {
    let what = "size limits";
    let narrow = |bytes: u64| u32::try_from(bytes).map_err(|_| wire::Error::Malformed { what });
    let sizes = SizeLimits {
        node_bytes: get_varint(input, what)?,
        value_bytes: narrow(get_varint(input, what)?)?,
        request_bytes: narrow(get_varint(input, what)?)?,
    };
    if sizes == SizeLimits::NONE { Err(wire::Error::Malformed { what }) } else { Ok(sizes) }
}

/// Raise the group's level. Proposed only after every node has a build and a data directory of that level.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SetLevel {
    pub level: Level,
}

/// Raise the group's version counter before a backup with higher versions is restored.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RaiseVersions {
    /// The next version is above this one.
    pub above: Version,
}

/// Remove the keys of some slots. Refused as a whole if the group does not own all of them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Flush {
    pub slots: SlotSet,
    pub target: FlushTarget,
}

/// The databases that a flush empties.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FlushTarget {
    /// The flush of level 1, where database 0 is the only one. It does not say whether its sender meant that database
    /// or all. So a group that holds keys of another one refuses it, and the sender retries with a newer table.
    Unspecified,
    All,
    Database(Database),
}

impl FlushTarget {
    /// `None` for all databases.
    pub fn database(self) -> Option<Database> {
        match self {
            FlushTarget::Database(database) => Some(database),
            FlushTarget::All | FlushTarget::Unspecified => None,
        }
    }

    pub(super) fn level(self) -> Level {
        if self == FlushTarget::Unspecified { Level::ONE } else { Level::TWO }
    }
}

impl Flush {
    /// The flush of level 1.
    pub fn of(slots: SlotSet) -> Self {
        Flush { slots, target: FlushTarget::Unspecified }
    }

    /// The flush of level 1, for all slots.
    pub fn all() -> Self {
        Flush::of(SlotSet::all())
    }
}

/// The extension for `FlushTarget::All`. Otherwise it is the database.
const ALL_DATABASES: u64 = 0xff;

impl Extended for Flush {
    fn extension(&self) -> Option<u64> {
        match self.target {
            FlushTarget::Unspecified => None,
            FlushTarget::All => Some(ALL_DATABASES),
            FlushTarget::Database(database) => Some(database.number().into()),
        }
    }

    fn extend(&mut self, extension: u64) -> Result<(), wire::Error> {
        self.target = match Database::new(extension) {
            _ if extension == ALL_DATABASES => FlushTarget::All,
            Some(database) => FlushTarget::Database(database),
            None => return Err(wire::Error::Malformed { what: "flush" }),
        };
        Ok(())
    }
}

impl CommandBody for SetLimit {
    fn key(&self) -> Option<&Bytes> {
        None
    }

    fn encode(&self, out: &mut BytesMut) {
        put_varint(out, self.bytes_max);
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        Ok(SetLimit { bytes_max: get_varint(input, "limit")? })
    }
}

impl CommandBody for SetEviction {
    fn key(&self) -> Option<&Bytes> {
        None
    }

    fn encode(&self, out: &mut BytesMut) {
        self.numbers().into_iter().for_each(|number| put_varint(out, number));
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        Self::read(input)
    }
}

impl CommandBody for SetLevel {
    fn key(&self) -> Option<&Bytes> {
        None
    }

    fn encode(&self, out: &mut BytesMut) {
        put_varint(out, self.level.0.into());
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        Ok(SetLevel { level: Level::decode(get_varint(input, "level")?)? })
    }
}

impl CommandBody for RaiseVersions {
    fn key(&self) -> Option<&Bytes> {
        None
    }

    fn encode(&self, out: &mut BytesMut) {
        put_varint(out, self.above.0);
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        const WHAT: &str = "version";
        match get_varint(input, WHAT)? {
            above if above <= VERSION_IMPORTED_MAX => Ok(RaiseVersions { above: Version(above) }),
            _ => Err(wire::Error::Malformed { what: WHAT }),
        }
    }
}

impl CommandBody for Flush {
    fn key(&self) -> Option<&Bytes> {
        None
    }

    fn encoded_bytes(&self) -> usize {
        OVERHEAD_BYTES + self.slots.encoded_bytes()
    }

    fn encode(&self, out: &mut BytesMut) {
        self.slots.encode(out);
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        SlotSet::decode(input).map(Flush::of)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Found by `tests/fuzz/guided`: the next write had no version.
    #[test]
    fn a_group_never_comes_to_the_end_of_its_versions() {
        let raised = |above| {
            let mut bytes = BytesMut::new();
            RaiseVersions { above: Version(above) }.encode(&mut bytes);
            RaiseVersions::decode(&mut bytes.freeze())
        };
        assert!(raised(VERSION_IMPORTED_MAX).is_ok());
        assert!(raised(VERSION_IMPORTED_MAX + 1).is_err() && raised(u64::MAX).is_err());
    }
}
