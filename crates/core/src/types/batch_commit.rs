//! The terms of the commit over shards (docs/adr/0019-cross-shard.md). `shard::batch_ledger` has its rules.

use std::fmt;

use bytes::{BufMut, Bytes, BytesMut};

use super::commands::fields::get_count;
use super::limits::SHARDS_MAX;
use super::wire::{Error, get_u8, get_u128, get_varint, put_varint};
use super::{Generation, ShardId, SlotSet};

const WHAT: &str = "commit over shards";
/// Emptied shards take part until they are removed.
const PARTICIPANTS_MAX: usize = 2 * SHARDS_MAX as usize;
/// The prepared batches of one shard. An outage leaves about one, because later batches avoid the silent shard.
pub const PREPARED_MAX: usize = 8;

/// Names the commit of one cross-shard batch. Invariant: never used twice.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct CommitId {
    /// Chosen at random by each coordinator.
    pub seed: u128,
    pub counter: u64,
}

impl CommitId {
    pub const ENCODED_BYTES_MAX: usize = 26;

    pub fn encode(&self, out: &mut BytesMut) {
        out.put_u128_le(self.seed);
        put_varint(out, self.counter);
    }

    pub fn decode(input: &mut Bytes) -> Result<Self, Error> {
        Ok(CommitId { seed: get_u128(input, WHAT)?, counter: get_varint(input, WHAT)? })
    }
}

impl fmt::Display for CommitId {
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
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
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

/// The batches that a held shard still has prepared (docs/adr/0019-cross-shard.md). Level 4.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OverdueBatches {
    /// Each with its participants.
    pub batches: Vec<(CommitId, ShardMask)>,
    pub locked: SlotSet,
}

impl OverdueBatches {
    pub fn encode(&self, out: &mut BytesMut) {
        put_varint(out, self.batches.len() as u64);
        for (batch, shards) in &self.batches {
            batch.encode(out);
            put_varint(out, shards.0);
        }
        self.locked.encode(out);
    }

    pub fn decode(input: &mut Bytes) -> Result<Self, Error> {
        let mut batches = Vec::new();
        for _ in 0..get_count(input, WHAT, PREPARED_MAX)? {
            batches.push((CommitId::decode(input)?, ShardMask(get_varint(input, WHAT)?)));
        }
        Ok(OverdueBatches { batches, locked: SlotSet::decode(input)? })
    }
}

/// The state of a batch at one participant, after a record was applied.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum CommitVote {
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
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum NoCause {
    /// It was never prepared, was aborted, or has finished at all participants.
    NotPrepared = 1,
    /// Another entry or write followed the held index.
    Overtaken = 2,
    /// The batch cannot be prepared beside another one.
    OtherBatch = 3,
    /// The entry has another log time or wall offset than the overlay had.
    OtherStamp = 4,
    /// The slots or versions do not fit the shard or the writes.
    Invalid = 5,
}

impl CommitVote {
    pub fn encode(&self, out: &mut BytesMut) {
        match self {
            CommitVote::No(cause) => out.put_u8(*cause as u8),
            CommitVote::Committed => out.put_u8(16),
            CommitVote::Committing => out.put_u8(18),
            CommitVote::Prepared { lost } => {
                out.put_u8(17);
                put_shards(out, lost);
            }
        }
    }

    pub fn decode(input: &mut Bytes) -> Result<Self, Error> {
        Ok(match get_u8(input, WHAT)? {
            1 => CommitVote::No(NoCause::NotPrepared),
            2 => CommitVote::No(NoCause::Overtaken),
            3 => CommitVote::No(NoCause::OtherBatch),
            4 => CommitVote::No(NoCause::OtherStamp),
            5 => CommitVote::No(NoCause::Invalid),
            16 => CommitVote::Committed,
            17 => CommitVote::Prepared { lost: get_shards(input)? },
            18 => CommitVote::Committing,
            tag => return Err(Error::Tag { what: WHAT, tag: tag.into() }),
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum CommitDecision {
    Commit {
        /// A participant that has committed.
        witness: Option<ShardId>,
    },
    Abort,
}

impl CommitDecision {
    pub fn encode(&self, out: &mut BytesMut) {
        match self {
            CommitDecision::Abort => out.put_u8(0),
            CommitDecision::Commit { witness: None } => out.put_u8(1),
            CommitDecision::Commit { witness: Some(shard) } => {
                out.put_u8(2);
                put_varint(out, shard.0.into());
            }
        }
    }

    pub fn decode(input: &mut Bytes) -> Result<Self, Error> {
        Ok(match get_u8(input, WHAT)? {
            0 => CommitDecision::Abort,
            1 => CommitDecision::Commit { witness: None },
            2 => CommitDecision::Commit { witness: Some(get_shard(input)?) },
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

pub fn put_commit_ids(out: &mut BytesMut, batches: &[CommitId]) {
    put_varint(out, batches.len() as u64);
    batches.iter().for_each(|batch| batch.encode(out));
}

pub fn get_commit_ids(input: &mut Bytes) -> Result<Vec<CommitId>, Error> {
    (0..get_varint(input, WHAT)?).map(|_| CommitId::decode(input)).collect()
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
