//! The terms of the commit over shards (docs/adr/0038-cross-shard.md). `shard::batch_ledger` has its rules.

use std::fmt;

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use super::commands::fields::get_count;
use super::limits::SHARDS_MAX;
use super::wire::{Error, get_u8, get_u64, get_varint, put_varint};
use super::{Generation, ShardId};

const WHAT: &str = "commit over shards";
/// Emptied shards take part until they are removed.
const PARTICIPANTS_MAX: usize = 2 * SHARDS_MAX as usize;

/// Names a cross-shard batch. Invariant: never used twice.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct BatchId {
    /// Chosen at random by each coordinator.
    pub seed: u128,
    pub counter: u64,
}

impl BatchId {
    pub fn encode(&self, out: &mut BytesMut) {
        out.put_u128_le(self.seed);
        put_varint(out, self.counter);
    }

    pub fn decode(input: &mut Bytes) -> Result<Self, Error> {
        Ok(BatchId { seed: get_u128(input)?, counter: get_varint(input, WHAT)? })
    }
}

impl fmt::Display for BatchId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}-{}", self.seed as u32, self.counter)
    }
}

/// A shard of a batch. No other generation votes for it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Participant {
    pub shard: ShardId,
    pub generation: Generation,
}

impl Participant {
    pub fn encode(&self, out: &mut BytesMut) {
        put_varint(out, self.shard.0.into());
        put_varint(out, self.generation.0.into());
    }

    pub fn decode(input: &mut Bytes) -> Result<Self, Error> {
        let shard = get_shard(input)?;
        let generation = Generation(get_count(input, WHAT, u32::MAX as usize)? as u32);
        Ok(Participant { shard, generation })
    }
}

/// A superset of some shards, in constant space.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardMask(pub u64);

impl ShardMask {
    pub fn of(participants: &[Participant]) -> Self {
        ShardMask(participants.iter().fold(0, |mask, one| mask | Self::bit(one.shard)))
    }

    pub fn contains(self, shard: ShardId) -> bool {
        self.0 & Self::bit(shard) != 0
    }

    fn bit(shard: ShardId) -> u64 {
        1 << (shard.0 % 64)
    }
}

/// The state of a batch at one participant, after a record was applied.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum BatchVote {
    Prepared {
        /// The participants that the shard has recorded as lost.
        lost: Vec<ShardId>,
    },
    Committed,
    /// Final: the shard will never prepare the batch.
    No(NoCause),
    /// The batch is committed, but a swap of databases is still running, and the slots are still locked.
    Committing,
}

/// Why a shard votes no. It decides nothing. The numbers are tags between nodes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum NoCause {
    /// It was never prepared, was aborted, or has finished at all participants.
    NotPrepared = 1,
    /// Another entry or write followed the held index.
    Overtaken = 2,
    OtherBatch = 3,
    /// The entry has another log time or wall offset than the overlay had.
    OtherStamp = 4,
    /// The slots or versions do not fit the shard or the writes.
    Invalid = 5,
}

impl BatchVote {
    pub fn encode(&self, out: &mut BytesMut) {
        match self {
            BatchVote::No(cause) => out.put_u8(*cause as u8),
            BatchVote::Committed => out.put_u8(16),
            BatchVote::Committing => out.put_u8(18),
            BatchVote::Prepared { lost } => {
                out.put_u8(17);
                put_shards(out, lost);
            }
        }
    }

    pub fn decode(input: &mut Bytes) -> Result<Self, Error> {
        Ok(match get_u8(input, WHAT)? {
            1 => BatchVote::No(NoCause::NotPrepared),
            2 => BatchVote::No(NoCause::Overtaken),
            3 => BatchVote::No(NoCause::OtherBatch),
            4 => BatchVote::No(NoCause::OtherStamp),
            5 => BatchVote::No(NoCause::Invalid),
            16 => BatchVote::Committed,
            17 => BatchVote::Prepared { lost: get_shards(input)? },
            18 => BatchVote::Committing,
            tag => return Err(Error::Tag { what: WHAT, tag: tag.into() }),
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum BatchDecision {
    Commit {
        /// A participant that has committed.
        witness: Option<ShardId>,
    },
    Abort,
}

impl BatchDecision {
    pub fn encode(&self, out: &mut BytesMut) {
        match self {
            BatchDecision::Abort => out.put_u8(0),
            BatchDecision::Commit { witness: None } => out.put_u8(1),
            BatchDecision::Commit { witness: Some(shard) } => {
                out.put_u8(2);
                put_varint(out, shard.0.into());
            }
        }
    }

    pub fn decode(input: &mut Bytes) -> Result<Self, Error> {
        Ok(match get_u8(input, WHAT)? {
            0 => BatchDecision::Abort,
            1 => BatchDecision::Commit { witness: None },
            2 => BatchDecision::Commit { witness: Some(get_shard(input)?) },
            tag => return Err(Error::Tag { what: WHAT, tag: tag.into() }),
        })
    }
}

pub fn put_participants(out: &mut BytesMut, participants: &[Participant]) {
    assert!(participants.len() <= PARTICIPANTS_MAX, "participants are bounded");
    put_varint(out, participants.len() as u64);
    participants.iter().for_each(|participant| participant.encode(out));
}

pub fn get_participants(input: &mut Bytes) -> Result<Vec<Participant>, Error> {
    (0..get_count(input, WHAT, PARTICIPANTS_MAX)?).map(|_| Participant::decode(input)).collect()
}

pub fn put_shards(out: &mut BytesMut, shards: &[ShardId]) {
    assert!(shards.len() <= PARTICIPANTS_MAX, "participants are bounded");
    put_varint(out, shards.len() as u64);
    shards.iter().for_each(|shard| put_varint(out, shard.0.into()));
}

pub fn get_shards(input: &mut Bytes) -> Result<Vec<ShardId>, Error> {
    (0..get_count(input, WHAT, PARTICIPANTS_MAX)?).map(|_| get_shard(input)).collect()
}

fn get_shard(input: &mut Bytes) -> Result<ShardId, Error> {
    Ok(ShardId(get_count(input, WHAT, u16::MAX.into())? as u16))
}

pub(super) fn get_u128(input: &mut Bytes) -> Result<u128, Error> {
    let (low, high) = (get_u64(input, WHAT)?, get_u64(input, WHAT)?);
    Ok(u128::from(low) | (u128::from(high) << 64))
}
