//! The commands of a follower cluster's shards (docs/adr/0025-change-feed.md). Only nodes propose them.

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use crate::types::RoutingEpoch;
use crate::types::commands::body::{CommandBody, OVERHEAD_BYTES};
use crate::types::commands::fields::{get_bounded, put_bounded};
use crate::types::limits::{SOURCE_NAME_BYTES_MAX, TRANSFER_RECORD_BYTES_MAX, VERSION_EPOCH_MAX};
use crate::types::wire::{self, get_bytes, get_u8, get_varint, put_bytes, put_varint};

/// The cluster that a follower copies.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FollowedSource {
    pub cluster_id: u128,
    /// Its gRPC addresses, separated by commas. From level 3 on, a space and its address for Redis clients may follow.
    pub name: String,
}

impl FollowedSource {
    /// The gRPC addresses in a `name`, and the address for Redis clients.
    pub fn split_name(name: &str) -> (&str, Option<&str>) {
        name.split_once(' ').map_or((name, None), |(grpc, redis)| (grpc, Some(redis)))
    }

    pub fn grpc_addrs(&self) -> &str {
        Self::split_name(&self.name).0
    }

    pub fn redis_addr(&self) -> Option<&str> {
        Self::split_name(&self.name).1
    }
}

/// Whether a shard takes the writes of clients or those of a source. The default takes those of clients.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ShardRole {
    /// The routing epoch at which the cluster began to copy this source, or was promoted.
    pub since: RoutingEpoch,
    /// The routing epoch of the last change.
    pub epoch: RoutingEpoch,
    pub source: Option<FollowedSource>,
    /// The shard applies `Replicate`.
    pub is_fed: bool,
    /// A shard declines the role if that would delete a live key. No shard is fed until all have taken it.
    pub if_empty: bool,
    /// The routing epoch at which an operator last accepted the source's losses.
    pub accepted: RoutingEpoch,
    /// The shard's own versions are of this epoch or a later one.
    pub version_epoch: u32,
}

impl ShardRole {
    /// `since` counts first. So a forced controller that has forgotten a promotion cannot undo it by resuming.
    pub fn is_newer_than(&self, other: &ShardRole) -> bool {
        (self.since, self.epoch) > (other.since, other.epoch)
    }

    /// Checks a role from the network or the disk.
    pub fn is_valid(&self) -> bool {
        let is_short = |source: &FollowedSource| source.name.len() <= SOURCE_NAME_BYTES_MAX;
        self.version_epoch < VERSION_EPOCH_MAX
            && self.source.as_ref().map_or(!self.is_fed, is_short)
    }

    pub fn write(&self, out: &mut BytesMut) {
        put_bytes(out, &postcard::to_vec(self).expect("plain data into a vector cannot fail"));
    }

    /// # Errors
    /// If the input is not what `write` wrote of a valid role.
    pub fn read(input: &mut Bytes) -> Result<Self, wire::Error> {
        let what = "role of a shard";
        match postcard::take_from_bytes::<Self>(&get_bytes(input, what)?) {
            Ok((role, [])) if role.is_valid() => Ok(role),
            _ => Err(wire::Error::Malformed { what }),
        }
    }
}

impl CommandBody for ShardRole {
    fn key(&self) -> Option<&Bytes> {
        None
    }

    fn encoded_bytes(&self) -> usize {
        OVERHEAD_BYTES + 64 + self.source.as_ref().map_or(0, |source| source.name.len())
    }

    fn encode(&self, out: &mut BytesMut) {
        self.write(out);
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        Self::read(input)
    }
}

/// One part of an update from the source. The shard collects the parts, and applies the update with the last one.
/// `shard::follower::UpdatePacker` makes them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Replicate {
    /// Compare-and-set: a hash of all that the shard must have applied before.
    pub after: u64,
    pub is_first: bool,
    pub is_last: bool,
    /// Upper bound of the logical bytes that the update adds. The leader asks for that much quota.
    pub growth: u32,
    pub part: Bytes,
}

impl CommandBody for Replicate {
    fn key(&self) -> Option<&Bytes> {
        None
    }

    fn value_bytes(&self) -> usize {
        self.part.len()
    }

    fn encode(&self, out: &mut BytesMut) {
        out.put_u64_le(self.after);
        out.put_u8(u8::from(self.is_first) | u8::from(self.is_last) << 1);
        put_varint(out, self.growth.into());
        put_bounded(out, &self.part, TRANSFER_RECORD_BYTES_MAX);
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        let what = "replicated update";
        let after = wire::get_u64(input, what)?;
        let (flags @ 0..4, Ok(growth)) =
            (get_u8(input, what)?, u32::try_from(get_varint(input, what)?))
        else {
            return Err(wire::Error::Malformed { what });
        };
        let part = get_bounded(input, what, TRANSFER_RECORD_BYTES_MAX)?;
        Ok(Replicate { after, is_first: flags & 1 != 0, is_last: flags & 2 != 0, growth, part })
    }
}
