//! The messages to a participant's leader, and their frames (`FrameKind::CrossShard`, level 3).
//!
//! ```text
//! message  = timeout in ms varint | tag u8 | batch | other fields; touches fill the rest of the frame
//! response = 0 | error  or  tag u8 | fields
//! ```

use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use raftcache_core::codec::forward_error::{get_error, put_error};
use raftcache_core::codec::log_record::{get_clock, put_clock};
use raftcache_core::shard::machine::{OverlayAnswer, OverlayRequest};
use raftcache_core::text::units::time::millis;
use raftcache_core::types::batch_commit::{
    CommitDecision, CommitId, CommitVote, OverdueBatches, get_shards, put_shards,
};
use raftcache_core::types::commands::{Prepare, TransferValue, ValuePage};
use raftcache_core::types::reply::reply_record::{get_reply, put_reply};
use raftcache_core::types::wire::{self, get_u8, get_u32, get_varint, put_varint};
use raftcache_core::types::{ClockUpdate, Command, Error, Generation, NodeId, Reply, ShardId};

const WHAT: &str = "cross-shard frame";
/// Precedes a response, with `Held::early_commits` unless that is 0.
const EARLY_COMMITS: u8 = 48;

/// Asks a leader to stop proposing. A batch gets at most one hold from a leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HoldRequest {
    pub batch: CommitId,
    /// Its replica gets the held index at once.
    pub coordinator: NodeId,
    /// The coordinator's longest silence, during the hold and after `Prepare`.
    pub lapse_ms: u32,
    /// Logical bytes that the batch is expected to add. The hold first waits for that quota, as a write does.
    pub growth: u64,
}

/// The state of a held shard, and the stamp of its `Prepare`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Held {
    pub generation: Generation,
    pub term: u64,
    pub index: u64,
    pub stamp_ms: u64,
    pub clock: ClockUpdate,
    /// Grows when a batch may have committed before its coordinator sent its messages. 0 below level 6.
    pub early_commits: u64,
}

impl Held {
    fn encode(&self, out: &mut BytesMut) {
        out.put_u32_le(self.generation.0);
        put_varint(out, self.term);
        put_varint(out, self.index);
        put_varint(out, self.stamp_ms);
        put_clock(out, &self.clock);
    }

    fn decode(input: &mut Bytes, early_commits: u64) -> Result<Self, wire::Error> {
        Ok(Held {
            generation: Generation(get_u32(input, WHAT)?),
            term: get_varint(input, WHAT)?,
            index: get_varint(input, WHAT)?,
            stamp_ms: get_varint(input, WHAT)?,
            clock: get_clock(input)?,
            early_commits,
        })
    }
}

/// All but `Overlay` and `ConfirmReads` may be repeated. A `generation` is that of the receiver.
#[derive(Clone, Debug)]
pub enum Message {
    Hold(HoldRequest),
    Renew(CommitId),
    Release(CommitId),
    Overlay(CommitId, OverlayRequest),
    Prepare {
        prepare: Arc<Prepare>,
        touches: Vec<u32>,
    },
    Inquire {
        generation: Generation,
        batch: CommitId,
        lost: Vec<ShardId>,
    },
    Finish {
        generation: Generation,
        batch: CommitId,
        decision: CommitDecision,
    },
    AnnounceBackup(CommitId),
    BeginBackup {
        generation: Generation,
        batch: CommitId,
        index: u64,
        total_bytes: u64,
    },
    // Level 4. These need no hold, and their `CommitId` only names the transfer.
    Transfer(CommitId, Box<TransferValue>),
    ReadPage {
        transfer: CommitId,
        id: u64,
        number: u64,
    },
    // Level 5. It also ends the hold.
    ConfirmCut {
        generation: Generation,
        batch: CommitId,
        term: u64,
        index: u64,
    },
    // Level 6. It ends the hold of a batch that changes nothing, in the place of `Prepare`.
    ConfirmReads {
        generation: Generation,
        batch: CommitId,
        term: u64,
        stamp_ms: u64,
        touches: Vec<u32>,
    },
}

#[derive(Clone, Debug)]
pub enum Response {
    Held(Held),
    /// A hold of a shard that has locked slots. Level 4.
    HeldBeside(Held, Arc<OverdueBatches>),
    /// To `Renew`, `Release`, `BeginBackup` and `ConfirmReads`.
    Done,
    /// The batch has no hold here. This is no vote: an earlier `Prepare` may have ended the hold.
    Lapsed,
    /// To `Hold`: a batch is overdue here, and the shard can prepare none beside it.
    Blocked,
    Overlay(OverlayAnswer),
    Vote(CommitVote),
    /// To `AnnounceBackup`, which gets `Blocked` during a snapshot: owned slots and logical bytes.
    Contents {
        slots: u32,
        bytes: u64,
    },
    /// To `Transfer`.
    Written(Reply),
    /// To `ReadPage`, which gets `Lapsed` if this replica lacks the value.
    Page(ValuePage),
    /// To `ConfirmCut`: the owned slots and the digest at its index.
    CutState {
        slots: u32,
        digest: u64,
    },
}

impl Message {
    pub fn batch(&self) -> CommitId {
        match self {
            Message::Hold(HoldRequest { batch, .. })
            | Message::Renew(batch)
            | Message::Release(batch)
            | Message::AnnounceBackup(batch)
            | Message::BeginBackup { batch, .. }
            | Message::ConfirmCut { batch, .. }
            | Message::ConfirmReads { batch, .. }
            | Message::Transfer(batch, _)
            | Message::ReadPage { transfer: batch, .. }
            | Message::Overlay(batch, _)
            | Message::Inquire { batch, .. }
            | Message::Finish { batch, .. } => *batch,
            Message::Prepare { prepare, .. } => prepare.batch,
        }
    }

    pub fn encode(&self, timeout: Duration) -> Bytes {
        let mut frame = BytesMut::new();
        let out = &mut frame;
        put_varint(out, millis(timeout));
        let mut begin = |tag: u8| {
            out.put_u8(tag);
            self.batch().encode(out);
        };
        match self {
            Message::Hold(request) => {
                begin(1);
                put_varint(out, request.coordinator.0);
                out.put_u32_le(request.lapse_ms);
                put_varint(out, request.growth);
            }
            Message::Renew(_) => begin(2),
            Message::Release(_) => begin(3),
            Message::Overlay(_, request) => {
                begin(4);
                request.encode(out);
            }
            Message::Prepare { prepare, touches } => {
                begin(5);
                prepare.encode(out);
                touches.iter().for_each(|hash| out.put_u32_le(*hash));
            }
            Message::Inquire { generation, lost, .. } => {
                begin(6);
                out.put_u32_le(generation.0);
                put_shards(out, lost);
            }
            Message::Finish { generation, decision, .. } => {
                begin(7);
                out.put_u32_le(generation.0);
                decision.encode(out);
            }
            Message::Transfer(_, step) => {
                begin(32);
                Command::TransferValue(step.clone()).encode(out);
            }
            Message::ReadPage { id, number, .. } => {
                begin(33);
                put_varint(out, *id);
                put_varint(out, *number);
            }
            Message::AnnounceBackup(_) => begin(16),
            Message::BeginBackup { generation, index, total_bytes, .. } => {
                begin(17);
                out.put_u32_le(generation.0);
                put_varint(out, *index);
                put_varint(out, *total_bytes);
            }
            Message::ConfirmCut { generation, term, index, .. } => {
                begin(18);
                out.put_u32_le(generation.0);
                put_varint(out, *term);
                put_varint(out, *index);
            }
            Message::ConfirmReads { generation, term, stamp_ms, touches, .. } => {
                begin(8);
                out.put_u32_le(generation.0);
                put_varint(out, *term);
                put_varint(out, *stamp_ms);
                touches.iter().for_each(|hash| out.put_u32_le(*hash));
            }
        }
        frame.freeze()
    }

    /// Also returns the sender's timeout.
    pub fn decode(mut payload: Bytes) -> Result<(Message, Duration), wire::Error> {
        let input = &mut payload;
        let timeout = Duration::from_millis(get_varint(input, WHAT)?);
        let (tag, batch) = (get_u8(input, WHAT)?, CommitId::decode(input)?);
        let message = match tag {
            1 => Message::Hold(HoldRequest {
                batch,
                coordinator: NodeId(get_varint(input, WHAT)?),
                lapse_ms: get_u32(input, WHAT)?,
                growth: get_varint(input, WHAT)?,
            }),
            2 => Message::Renew(batch),
            3 => Message::Release(batch),
            4 => Message::Overlay(batch, OverlayRequest::decode(input)?),
            5 => Message::Prepare {
                prepare: Arc::new(Prepare::decode(input)?),
                touches: get_rest(input)?,
            },
            6 => {
                let generation = Generation(get_u32(input, WHAT)?);
                Message::Inquire { generation, batch, lost: get_shards(input)? }
            }
            7 => {
                let generation = Generation(get_u32(input, WHAT)?);
                Message::Finish { generation, batch, decision: CommitDecision::decode(input)? }
            }
            8 => Message::ConfirmReads {
                generation: Generation(get_u32(input, WHAT)?),
                batch,
                term: get_varint(input, WHAT)?,
                stamp_ms: get_varint(input, WHAT)?,
                touches: get_rest(input)?,
            },
            32 => match Command::decode(input)? {
                Command::TransferValue(step) => Message::Transfer(batch, step),
                _ => return Err(wire::Error::Malformed { what: WHAT }),
            },
            33 => Message::ReadPage {
                transfer: batch,
                id: get_varint(input, WHAT)?,
                number: get_varint(input, WHAT)?,
            },
            16 => Message::AnnounceBackup(batch),
            17 => Message::BeginBackup {
                generation: Generation(get_u32(input, WHAT)?),
                batch,
                index: get_varint(input, WHAT)?,
                total_bytes: get_varint(input, WHAT)?,
            },
            18 => Message::ConfirmCut {
                generation: Generation(get_u32(input, WHAT)?),
                batch,
                term: get_varint(input, WHAT)?,
                index: get_varint(input, WHAT)?,
            },
            tag => return Err(wire::Error::Tag { what: WHAT, tag: tag.into() }),
        };
        wire::finish(input, WHAT)?;
        Ok((message, timeout))
    }
}

fn get_rest(input: &mut Bytes) -> Result<Vec<u32>, wire::Error> {
    (0..input.len() / 4).map(|_| get_u32(input, WHAT)).collect()
}

impl Response {
    pub fn encode(result: &Result<Response, Error>) -> Bytes {
        let mut frame = BytesMut::new();
        let out = &mut frame;
        if let Ok(Response::Held(held) | Response::HeldBeside(held, _)) = result
            && held.early_commits > 0
        {
            out.put_u8(EARLY_COMMITS);
            put_varint(out, held.early_commits);
        }
        match result {
            Err(error) => {
                out.put_u8(0);
                put_error(out, error);
            }
            Ok(Response::Held(held)) => {
                out.put_u8(1);
                held.encode(out);
            }
            Ok(Response::HeldBeside(held, overdue)) => {
                out.put_u8(7);
                held.encode(out);
                overdue.encode(out);
            }
            Ok(Response::Done) => out.put_u8(2),
            Ok(Response::Lapsed) => out.put_u8(3),
            Ok(Response::Blocked) => out.put_u8(4),
            Ok(Response::Overlay(answer)) => {
                out.put_u8(5);
                answer.encode(out);
            }
            Ok(Response::Vote(vote)) => {
                out.put_u8(6);
                vote.encode(out);
            }
            Ok(Response::Contents { slots, bytes }) => {
                out.put_u8(16);
                out.put_u32_le(*slots);
                put_varint(out, *bytes);
            }
            Ok(Response::CutState { slots, digest }) => {
                out.put_u8(18);
                out.put_u32_le(*slots);
                put_varint(out, *digest);
            }
            Ok(Response::Written(reply)) => {
                out.put_u8(32);
                put_reply(out, reply);
            }
            Ok(Response::Page(page)) => {
                out.put_u8(33);
                page.encode(out);
            }
        }
        frame.freeze()
    }

    pub fn decode(mut payload: Bytes) -> Result<Result<Response, Error>, wire::Error> {
        let input = &mut payload;
        let (early_commits, tag) = match get_u8(input, WHAT)? {
            EARLY_COMMITS => (get_varint(input, WHAT)?, get_u8(input, WHAT)?),
            tag => (0, tag),
        };
        let result = match tag {
            0 => Err(get_error(input)?),
            1 => Ok(Response::Held(Held::decode(input, early_commits)?)),
            2 => Ok(Response::Done),
            3 => Ok(Response::Lapsed),
            4 => Ok(Response::Blocked),
            5 => Ok(Response::Overlay(OverlayAnswer::decode(input)?)),
            6 => Ok(Response::Vote(CommitVote::decode(input)?)),
            7 => Ok(Response::HeldBeside(
                Held::decode(input, early_commits)?,
                Arc::new(OverdueBatches::decode(input)?),
            )),
            16 => Ok(Response::Contents {
                slots: get_u32(input, WHAT)?,
                bytes: get_varint(input, WHAT)?,
            }),
            18 => Ok(Response::CutState {
                slots: get_u32(input, WHAT)?,
                digest: get_varint(input, WHAT)?,
            }),
            32 => Ok(Response::Written(get_reply(input)?)),
            33 => Ok(Response::Page(ValuePage::decode(input)?)),
            tag => return Err(wire::Error::Tag { what: WHAT, tag: tag.into() }),
        };
        wire::finish(input, WHAT)?;
        Ok(result)
    }
}
