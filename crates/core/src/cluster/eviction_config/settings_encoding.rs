//! The postcard encoding of the eviction settings. Postcard has no optional fields, and later ones must add no
//! bytes while they are unused.

use std::fmt;

use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{EvictionChange, EvictionConfig};
use crate::types::{BudgetShare, EvictionPolicy, SizeLimits};

/// Stands in the place of the policy's name, and announces `shard_memory` before the other fields.
const WITH_SHARD_MEMORY: &str = "";
/// Likewise for `maxmemory`, `sizes` and `shard_memory`.
const WITH_SIZES: &str = "3";
/// Likewise for `budget`, and then those three.
const WITH_BUDGET: &str = "4";
const FIELDS_MAX: usize = 8;

impl Serialize for EvictionConfig {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let EvictionConfig { policy, entries_max, shard_memory, epoch, maxmemory, sizes, budget } =
            *self;
        match shard_memory {
            _ if budget != BudgetShare::NONE => {
                (WITH_BUDGET, budget, maxmemory, sizes, shard_memory, policy, entries_max, epoch)
                    .serialize(out)
            }
            _ if maxmemory > 0 || sizes != SizeLimits::NONE => {
                (WITH_SIZES, maxmemory, sizes, shard_memory, policy, entries_max, epoch)
                    .serialize(out)
            }
            0 => (policy, entries_max, epoch).serialize(out),
            _ => (WITH_SHARD_MEMORY, shard_memory, policy, entries_max, epoch).serialize(out),
        }
    }
}

impl<'de> Deserialize<'de> for EvictionConfig {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_tuple(FIELDS_MAX, ConfigVisitor)
    }
}

struct ConfigVisitor;

impl<'de> Visitor<'de> for ConfigVisitor {
    type Value = EvictionConfig;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("eviction settings")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<EvictionConfig, A::Error> {
        let first: String = next(&mut fields)?;
        let budget = if first == WITH_BUDGET { next(&mut fields)? } else { BudgetShare::NONE };
        let (maxmemory, sizes) = match first.as_str() {
            WITH_BUDGET | WITH_SIZES => (next(&mut fields)?, next(&mut fields)?),
            _ => (0, SizeLimits::NONE),
        };
        let (shard_memory, policy) = match first.as_str() {
            WITH_BUDGET | WITH_SIZES | WITH_SHARD_MEMORY => {
                (next(&mut fields)?, next(&mut fields)?)
            }
            name => (0, name.parse::<EvictionPolicy>().map_err(A::Error::custom)?),
        };
        let (entries_max, epoch) = (next(&mut fields)?, next(&mut fields)?);
        Ok(EvictionConfig { policy, entries_max, shard_memory, epoch, maxmemory, sizes, budget })
    }
}

fn next<'de, T: Deserialize<'de>, A: SeqAccess<'de>>(fields: &mut A) -> Result<T, A::Error> {
    fields.next_element()?.ok_or_else(|| A::Error::custom("too few eviction settings"))
}

/// `entries_max` and `shard_bytes`.
type ChangedLimits = (Option<u64>, Option<u64>);

/// The first two variants have the bytes of an optional policy before the limits.
#[derive(Serialize, Deserialize)]
pub(super) enum ChangeRecord {
    Limits(ChangedLimits),
    Policy(EvictionPolicy, ChangedLimits),
    ShardMemory(u64, Option<EvictionPolicy>, ChangedLimits),
    Maxmemory(u64, Option<u64>, Option<EvictionPolicy>, ChangedLimits),
}

impl From<EvictionChange> for ChangeRecord {
    fn from(change: EvictionChange) -> Self {
        let limits = (change.entries_max, change.shard_bytes);
        if let Some(bytes) = change.maxmemory {
            return ChangeRecord::Maxmemory(bytes, change.shard_memory, change.policy, limits);
        }
        match (change.shard_memory, change.policy) {
            (None, None) => ChangeRecord::Limits(limits),
            (None, Some(policy)) => ChangeRecord::Policy(policy, limits),
            (Some(bytes), policy) => ChangeRecord::ShardMemory(bytes, policy, limits),
        }
    }
}

impl From<ChangeRecord> for EvictionChange {
    fn from(record: ChangeRecord) -> Self {
        let maxmemory =
            if let ChangeRecord::Maxmemory(bytes, ..) = record { Some(bytes) } else { None };
        let (shard_memory, policy, (entries_max, shard_bytes)) = match record {
            ChangeRecord::Limits(limits) => (None, None, limits),
            ChangeRecord::Policy(policy, limits) => (None, Some(policy), limits),
            ChangeRecord::ShardMemory(bytes, policy, limits) => (Some(bytes), policy, limits),
            ChangeRecord::Maxmemory(_, bytes, policy, limits) => (bytes, policy, limits),
        };
        EvictionChange { policy, entries_max, shard_bytes, shard_memory, maxmemory }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::RoutingEpoch;

    fn check<T: Serialize + Deserialize<'static> + PartialEq + fmt::Debug>(
        value: T,
        bytes: &'static [u8],
    ) {
        assert_eq!(postcard::to_vec(&value).unwrap(), bytes);
        assert_eq!(postcard::from_bytes(bytes), Ok(value));
    }

    #[test]
    fn golden_bytes_with_and_without_shard_memory() {
        let config =
            EvictionConfig { entries_max: 1, epoch: RoutingEpoch(2), ..Default::default() };
        check((config, 9u8), b"\x03lru\x01\x02\x09");
        check(EvictionConfig { shard_memory: 7, ..config }, b"\0\x07\x03lru\x01\x02");
        let change = EvictionChange { shard_bytes: Some(4), ..Default::default() };
        check(change, b"\0\0\x01\x04");
        check(EvictionChange { policy: Some(config.policy), ..change }, b"\x01\x03lru\0\x01\x04");
        check(EvictionChange { shard_memory: Some(7), ..change }, b"\x02\x07\0\0\x01\x04");
        check(EvictionChange { maxmemory: Some(8), ..change }, b"\x03\x08\0\0\0\x01\x04");
        let budget = BudgetShare { slots: 7, gathered_shards: 6 };
        check(EvictionConfig { budget, ..config }, b"\x014\x07\x06\0\0\0\0\0\x03lru\x01\x02");
        let sizes = SizeLimits { node_bytes: 4, value_bytes: 5, request_bytes: 6 };
        check(
            EvictionConfig { maxmemory: 8, sizes, ..config },
            b"\x013\x08\x04\x05\x06\0\x03lru\x01\x02",
        );
    }
}
