//! The payloads of `FrameKind::Broadcast` and `FrameKind::Publish`, and their answers. Numbers are varints.
//!
//! ```text
//! broadcast    status | number of the first batch | batch ...
//! status       run u64 | uptime_ms | last | done | dropped | dropped_ms_ago | is_skipped | pending_ms | count | shard ...
//! batch        age_ms | count | predecessor ... | tag u8 | length | message ..., or silent node ..., or nothing
//! predecessor  node | run u64 | number
//! message      flags u8 | retry id u128, if flagged | channel | payload
//! publish      run u64 | number u64 | message ...
//! answer       for each message, its receivers
//! report       status | count | predecessor ...
//! ```
//!
//! An empty broadcast is a heartbeat, and its answer is a report. Nodes send `publish` below level 6.

use bytes::{BufMut as _, Bytes};
use raftcache_core::redis::pubsub::ChannelMessage;
use raftcache_core::types::limits::CHANNEL_BYTES_MAX;
use raftcache_core::types::wire::{
    self, get_bytes, get_narrow, get_u8, get_u64, get_varint, put_bytes, put_varint,
};
use raftcache_core::types::{NodeId, RequestLimits, ShardId};

const WHAT: &str = "published messages";
const SHARDED: u8 = 1;
const HAS_RETRY_ID: u8 = 2;
const MESSAGES: u8 = 0;
const LOSS: u8 = 1;
const FAREWELL: u8 = 2;

/// A batch's place among those of its sender.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct BatchId {
    /// Drawn at each start of the sender.
    pub(super) run: u64,
    /// From 1 in each run.
    pub(super) number: u64,
}

/// The newest batch of another node that a sender knew of. Receivers deliver it first.
pub(super) type Predecessor = (NodeId, BatchId);

/// What a sender tells one receiver about its batches. Times are ages, so that clocks need not agree.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct SenderStatus {
    pub(super) run: u64,
    pub(super) uptime_ms: u64,
    /// The newest batch.
    pub(super) last: u64,
    /// The receiver gets no batch up to this one any more.
    pub(super) done: u64,
    /// The newest batch that the receiver has not confirmed, and will not get; else 0.
    pub(super) dropped: u64,
    /// The age of that batch.
    pub(super) dropped_ms_ago: u64,
    /// Publishers do not wait for the receiver.
    pub(super) is_skipped: bool,
    /// The age of the oldest `PendingCommit`.
    pub(super) pending_ms: u64,
    /// The shards of all of them.
    pub(super) pending_shards: Vec<ShardId>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum BatchContent {
    /// Consecutive messages of one publisher or one commit.
    Messages(Vec<ChannelMessage>),
    /// The messages of a commit may be lost. These nodes may still hold some, which would now be out of order.
    Loss(Vec<NodeId>),
    /// The sender stops, and has no further batch.
    Farewell,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct BroadcastFrame {
    pub(super) status: SenderStatus,
    pub(super) first: u64,
    pub(super) batches: Vec<FrameBatch>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct FrameBatch {
    /// How long it has waited at its sender.
    pub(super) age_ms: u64,
    pub(super) predecessors: Vec<Predecessor>,
    pub(super) content: BatchContent,
}

/// A batch as all outboxes share it.
#[derive(Clone, Debug)]
pub(super) struct EncodedBatch {
    predecessors: Bytes,
    tag: u8,
    content: Bytes,
    pub(super) messages: usize,
}

impl EncodedBatch {
    pub(super) fn of_messages(messages: &[ChannelMessage]) -> Self {
        EncodedBatch { messages: messages.len(), ..Self::new(MESSAGES, encode_messages(messages)) }
    }

    pub(super) fn of(content: &BatchContent) -> Self {
        match content {
            BatchContent::Messages(messages) => Self::of_messages(messages),
            BatchContent::Loss(silent) => {
                let mut out = Vec::new();
                silent.iter().for_each(|node| put_varint(&mut out, node.0));
                Self::new(LOSS, out.into())
            }
            BatchContent::Farewell => Self::new(FAREWELL, Bytes::new()),
        }
    }

    fn new(tag: u8, content: Bytes) -> Self {
        EncodedBatch { predecessors: Bytes::from_static(&[0]), tag, content, messages: 0 }
    }

    pub(super) fn after(self, predecessors: &[Predecessor]) -> Self {
        let mut out = Vec::new();
        put_predecessors(&mut out, predecessors);
        EncodedBatch { predecessors: out.into(), ..self }
    }

    pub(super) fn bytes(&self) -> usize {
        self.predecessors.len() + self.content.len()
    }
}

impl SenderStatus {
    fn encode(&self) -> Vec<u8> {
        let mut out = self.run.to_le_bytes().to_vec();
        let SenderStatus { uptime_ms, last, done, dropped, dropped_ms_ago, pending_ms, .. } = *self;
        let (skipped, shards) = (u64::from(self.is_skipped), self.pending_shards.len() as u64);
        for number in [uptime_ms, last, done, dropped, dropped_ms_ago, skipped, pending_ms, shards]
        {
            put_varint(&mut out, number);
        }
        self.pending_shards.iter().for_each(|shard| put_varint(&mut out, shard.0.into()));
        out
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        Ok(SenderStatus {
            run: get_u64(input, WHAT)?,
            uptime_ms: get_varint(input, WHAT)?,
            last: get_varint(input, WHAT)?,
            done: get_varint(input, WHAT)?,
            dropped: get_varint(input, WHAT)?,
            dropped_ms_ago: get_varint(input, WHAT)?,
            is_skipped: get_varint(input, WHAT)? != 0,
            pending_ms: get_varint(input, WHAT)?,
            pending_shards: (0..get_varint(input, WHAT)?)
                .map(|_| get_narrow(input, WHAT).map(ShardId))
                .collect::<Result<_, _>>()?,
        })
    }
}

/// Each batch comes with its `age_ms`.
pub(super) fn encode_broadcast<'a>(
    status: &SenderStatus,
    first: u64,
    batches: impl Iterator<Item = (u64, &'a EncodedBatch)>,
) -> Bytes {
    let mut out = status.encode();
    put_varint(&mut out, first);
    for (age_ms, batch) in batches {
        put_varint(&mut out, age_ms);
        out.put_slice(&batch.predecessors);
        out.put_u8(batch.tag);
        put_bytes(&mut out, &batch.content);
    }
    out.into()
}

pub(super) fn decode_broadcast(mut frame: Bytes) -> Result<BroadcastFrame, wire::Error> {
    let input = &mut frame;
    let (status, first) = (SenderStatus::decode(input)?, get_varint(input, WHAT)?);
    let mut batches = Vec::new();
    while !input.is_empty() {
        let (age_ms, predecessors) = (get_varint(input, WHAT)?, get_predecessors(input)?);
        batches.push(FrameBatch { age_ms, predecessors, content: decode_content(input)? });
    }
    first.checked_add(batches.len() as u64).ok_or(wire::Error::Malformed { what: WHAT })?;
    Ok(BroadcastFrame { status, first, batches })
}

/// The answer to a heartbeat, with the predecessors of the sender's next batch.
pub(super) fn encode_report(status: &SenderStatus, predecessors: &[Predecessor]) -> Bytes {
    let mut out = status.encode();
    put_predecessors(&mut out, predecessors);
    out.into()
}

pub(super) fn decode_report(
    mut answer: Bytes,
) -> Result<(SenderStatus, Vec<Predecessor>), wire::Error> {
    Ok((SenderStatus::decode(&mut answer)?, get_predecessors(&mut answer)?))
}

fn put_predecessors(out: &mut Vec<u8>, predecessors: &[Predecessor]) {
    put_varint(out, predecessors.len() as u64);
    for (node, id) in predecessors {
        put_varint(out, node.0);
        out.put_u64_le(id.run);
        put_varint(out, id.number);
    }
}

fn get_predecessors(input: &mut Bytes) -> Result<Vec<Predecessor>, wire::Error> {
    let get = |input: &mut Bytes| -> Result<Predecessor, wire::Error> {
        let node = NodeId(get_varint(input, WHAT)?);
        Ok((node, BatchId { run: get_u64(input, WHAT)?, number: get_varint(input, WHAT)? }))
    };
    (0..get_varint(input, WHAT)?).map(|_| get(input)).collect()
}

fn decode_content(input: &mut Bytes) -> Result<BatchContent, wire::Error> {
    let (tag, mut content) = (get_u8(input, WHAT)?, get_bytes(input, WHAT)?);
    match tag {
        MESSAGES => decode_messages(content).map(BatchContent::Messages),
        LOSS => {
            let next = || (!content.is_empty()).then(|| get_varint(&mut content, WHAT).map(NodeId));
            std::iter::from_fn(next).collect::<Result<_, _>>().map(BatchContent::Loss)
        }
        FAREWELL => wire::finish(&content, WHAT).map(|()| BatchContent::Farewell),
        tag => Err(wire::Error::Tag { what: WHAT, tag: tag.into() }),
    }
}

/// Joins batches of messages, of which `last` is the newest.
pub(super) fn encode_publish<'a>(
    last: BatchId,
    batches: impl Iterator<Item = &'a EncodedBatch>,
) -> Bytes {
    let mut out = [last.run.to_le_bytes(), last.number.to_le_bytes()].concat();
    batches.for_each(|batch| out.put_slice(&batch.content));
    out.into()
}

pub(super) fn decode_publish(
    mut frame: Bytes,
) -> Result<(BatchId, Vec<ChannelMessage>), wire::Error> {
    let last = BatchId { run: get_u64(&mut frame, WHAT)?, number: get_u64(&mut frame, WHAT)? };
    Ok((last, decode_messages(frame)?))
}

fn encode_messages(messages: &[ChannelMessage]) -> Bytes {
    let mut out = Vec::with_capacity(messages.iter().map(ChannelMessage::bytes).sum());
    for ChannelMessage { is_sharded, channel, payload, retry_id } in messages {
        out.put_u8(u8::from(*is_sharded) * SHARDED + u8::from(retry_id.is_some()) * HAS_RETRY_ID);
        if let Some(id) = retry_id {
            out.put_u128_le(*id);
        }
        put_bytes(&mut out, channel);
        put_bytes(&mut out, payload);
    }
    out.into_boxed_slice().into()
}

fn decode_messages(mut encoded: Bytes) -> Result<Vec<ChannelMessage>, wire::Error> {
    let (input, mut messages) = (&mut encoded, Vec::new());
    while !input.is_empty() {
        let flags = get_u8(input, WHAT)?;
        let retry_id = match flags & HAS_RETRY_ID {
            0 => None,
            _ => Some(u128::from(get_u64(input, WHAT)?) | u128::from(get_u64(input, WHAT)?) << 64),
        };
        let (channel, payload) = (get_bytes(input, WHAT)?, get_bytes(input, WHAT)?);
        if flags > SHARDED + HAS_RETRY_ID
            || channel.len() > CHANNEL_BYTES_MAX
            || payload.len() > RequestLimits::CEILING.value_bytes
        {
            return Err(wire::Error::Malformed { what: WHAT });
        }
        messages.push(ChannelMessage {
            is_sharded: flags & SHARDED != 0,
            channel,
            payload,
            retry_id,
        });
    }
    Ok(messages)
}

pub(super) fn encode_counts(counts: &[u64]) -> Bytes {
    let mut out = Vec::with_capacity(counts.len());
    counts.iter().for_each(|count| put_varint(&mut out, *count));
    out.into()
}

/// Reads the counts of the next `messages` messages.
pub(super) fn decode_counts(answer: &mut Bytes, messages: usize) -> Result<Vec<u64>, wire::Error> {
    (0..messages).map(|_| get_varint(answer, WHAT)).collect()
}
