//! Writes and reads of many binary keys, for measurements.

use std::time::Duration;

use bytes::Bytes;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::types::{
    Answer, Command, Condition, Consistency, Error, Expiry, Found, Get, Query, Set, Value,
    ValueKind, Write,
};

use crate::shard_group::ShardGroup;

pub fn set(key: impl Into<Bytes>, value: impl Into<Bytes>, expiry: Expiry) -> Write {
    let value = Value { data: value.into(), kind: ValueKind::Bytes };
    let set = Set::new(key.into(), value, expiry, Condition::Always);
    Write { request_id: None, command: Command::Set(set) }
}

pub fn within(seconds: u64) -> Instant {
    now() + Duration::from_secs(seconds)
}

pub async fn read(
    group: &ShardGroup,
    keys: &[Bytes],
    consistency: Consistency,
) -> Result<Vec<Option<Found>>, Error> {
    let queries: Vec<_> = keys.iter().map(|key| Query::Get(Get { key: key.clone() })).collect();
    let (answers, _) = group.read(queries, consistency, within(5)).await?;
    Ok(answers.into_iter().map(Answer::into_found).collect())
}

/// SplitMix64, Steele et al. 2014.
pub struct Random(pub u64);

impl Random {
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub fn below(&mut self, end: u64) -> u64 {
        self.next_u64() % end
    }

    pub fn unit(&mut self) -> f64 {
        (self.next_u64() >> 11) as f64 / (1u64 << 53) as f64
    }
}
