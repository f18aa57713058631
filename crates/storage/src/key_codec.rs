//! The bytes of a log key in stored files and records: the group and the replica, each a varint.

use bytes::{BufMut, Bytes};
use raftcache_core::types::wire::{self, get_varint, put_varint};
use raftcache_core::types::{GroupId, LogKey, ReplicaId};

pub(crate) fn put_key(out: &mut impl BufMut, key: LogKey) {
    put_varint(out, key.group.0.into());
    put_varint(out, key.replica.0);
}

pub(crate) fn get_key(input: &mut Bytes) -> Result<LogKey, wire::Error> {
    let group = u32::try_from(get_varint(input, "group")?)
        .map_err(|_| wire::Error::Malformed { what: "group" })?;
    Ok(LogKey { group: GroupId(group), replica: ReplicaId(get_varint(input, "replica")?) })
}
