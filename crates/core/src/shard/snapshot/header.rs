//! The header of a snapshot, which its first chunk begins with (`snapshot::record`).

use bytes::{BufMut, Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_64;

use crate::shard::migration::ownership::Ownership;
use crate::shard::replies::retry_memory::Ages;
use crate::types::Level;
use crate::types::wire::{Error, get_u8, get_u64};

/// The machine's scalar state, and the totals that a restore checks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Header {
    /// The group's level. The format of each chunk states it.
    pub level: Level,
    /// Log time, milliseconds.
    pub log_time_ms: u64,
    /// Wall time less log time, milliseconds, if the group knows it.
    pub wall_offset_ms: Option<i64>,
    /// The last time that a script has seen, microseconds since the Unix epoch. From level 4 on.
    pub script_time_us: u64,
    /// Limit of logical bytes.
    pub bytes_max: u64,
    /// Seed of the key hash.
    pub hash_seed: u64,
    /// Ticks of the eviction order.
    pub tick: u64,
    /// The number of cache entries.
    pub keys: u64,
    /// Their logical bytes.
    pub bytes: u64,
    /// The number of sessions.
    pub sessions: u64,
    pub ages: Ages,
    /// Digest of the machine.
    pub digest: u64,
    /// The last version assigned.
    pub version: u64,
    /// The number of incoming migrations.
    pub stagings: u64,
    /// Limit of logical bytes that the group began with.
    pub first_bytes_max: u64,
    pub ownership: Ownership,
}

impl Header {
    pub(in crate::shard) fn encode(&self, out: &mut BytesMut) {
        for value in [
            self.log_time_ms,
            self.bytes_max,
            self.hash_seed,
            self.tick,
            self.keys,
            self.bytes,
            self.sessions,
            self.ages.age_ms,
            self.ages.nodes_forgotten_ms,
            self.ages.callers_forgotten_ms,
            self.ages.inherited_forgotten_ms[0],
            self.ages.inherited_forgotten_ms[1],
            self.digest,
            self.version,
            self.stagings,
            self.first_bytes_max,
        ] {
            out.put_u64_le(value);
        }
        out.put_u8(u8::from(self.wall_offset_ms.is_some()));
        out.put_i64_le(self.wall_offset_ms.unwrap_or(0));
        self.ownership.encode(out);
        if self.level.has_script_clock() {
            out.put_u64_le(self.script_time_us);
        }
    }

    /// Reads a header off the front of chunk 0's records.
    pub fn decode(input: &mut Bytes, level: Level) -> Result<Self, Error> {
        let what = "snapshot header";
        Ok(Header {
            level,
            log_time_ms: get_u64(input, what)?,
            bytes_max: get_u64(input, what)?,
            hash_seed: get_u64(input, what)?,
            tick: get_u64(input, what)?,
            keys: get_u64(input, what)?,
            bytes: get_u64(input, what)?,
            sessions: get_u64(input, what)?,
            ages: Ages {
                age_ms: get_u64(input, what)?,
                nodes_forgotten_ms: get_u64(input, what)?,
                callers_forgotten_ms: get_u64(input, what)?,
                inherited_forgotten_ms: [get_u64(input, what)?, get_u64(input, what)?],
            },
            digest: get_u64(input, what)?,
            version: get_u64(input, what)?,
            stagings: get_u64(input, what)?,
            first_bytes_max: get_u64(input, what)?,
            wall_offset_ms: get_wall_offset(input)?,
            ownership: Ownership::decode(input)?,
            script_time_us: if level.has_script_clock() { get_u64(input, what)? } else { 0 },
        })
    }

    /// Identifies the snapshot: the hash of its header.
    pub fn tag(&self) -> u64 {
        let mut out = BytesMut::new();
        self.encode(&mut out);
        xxh3_64(&out)
    }
}

fn get_wall_offset(input: &mut Bytes) -> Result<Option<i64>, Error> {
    let what = "snapshot clock";
    let known = get_u8(input, what)?;
    let wall_offset_ms = get_u64(input, what)?.cast_signed();
    match known {
        0 if wall_offset_ms == 0 => Ok(None),
        1 => Ok(Some(wall_offset_ms)),
        tag => Err(Error::Tag { what, tag: tag.into() }),
    }
}
