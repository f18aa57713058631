//! The log records of a cross-shard batch (docs/adr/0019-cross-shard.md). Each is answered with the shard's vote.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use crate::types::batch_commit::{
    CommitDecision, CommitId, Participant, get_commit_ids, get_participants, get_shards,
    put_commit_ids, put_participants, put_shards,
};
use crate::types::commands::body::CommandBody;
use crate::types::commands::fields::{get_bool, get_count, get_option, put_option};
use crate::types::commands::transaction::decode_unnested;
use crate::types::commands::{Command, PutBack};
use crate::types::idempotency::get_fingerprint;
use crate::types::reply::reply_record::{get_reply, get_slot, put_reply, reply_bytes_max};
use crate::types::wire::{Error, get_u8, get_u128, get_varint, put_varint};
use crate::types::{
    IdempotencyKey, Origin, Reply, RequestId, RoutingEpoch, SLOTS, ShardId, Slot, SlotSet,
};

/// Tag of these records among the commands.
pub(in crate::types::commands) const BATCH_TAG: u8 = 51;
const WHAT: &str = "record of a cross-shard batch";
/// Bounds the fixed fields of a record, a body or a reply.
const FIXED_BYTES: usize = 80;
/// Far above any shard's limits, so that sums cannot overflow.
const GROWTH_MAX: u64 = 1 << 48;
/// The flags of a body. With the second, the fields of level 4 follow.
const IS_LONG: u8 = 1;
const IS_EXTENDED: u8 = 2;
/// Bounds those fields.
const EXTENSION_BYTES: usize = 40;
/// With this flag, `beside` follows.
const IS_BESIDE: u8 = 16;
/// The flags of a reply. With the second, `put_backs` follows.
const IS_POP: u8 = 1;
const HAS_PUT_BACKS: u8 = 2;
/// From level 6 on, in place of the origin of a reply's id: it is a caller's, and its fingerprint follows.
const HAS_FINGERPRINT: u8 = 2;

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CommitRecord {
    /// It counts only as the first write of its entry.
    Prepare(Arc<Prepare>),
    /// Its entry takes the index that a late `Prepare` needs. A prepared shard records the lost participants.
    Inquire { batch: CommitId, lost: Vec<ShardId> },
    /// At a shard that votes `Committing`, it runs the next step.
    Finish { batch: CommitId, decision: CommitDecision },
}

/// One shard's part of a batch. With a single participant it commits at once.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Prepare {
    pub batch: CommitId,
    pub participants: Vec<Participant>,
    /// The epoch of a routing table that has all participants. An older table cannot tell that one is lost.
    pub epoch: RoutingEpoch,
    pub body: PrepareBody,
}

/// What the requests of a batch did on one shard's overlay.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PrepareBody {
    /// The held index. Only parts may come between that and the entry.
    pub after_index: u64,
    /// The overlay's clock. The entry must lead to the same.
    pub log_time_ms: u64,
    pub wall_offset_ms: Option<i64>,
    /// The last version that the overlay assigned.
    pub last_version: u64,
    /// The slots that were read or written, and the anchors.
    pub slots: SlotSet,
    /// Logical bytes and keys that the writes add.
    pub growth_bytes: u64,
    pub growth_keys: u64,
    /// The writes exceed the budget of an ordinary entry.
    pub is_long: bool,
    /// The last time that `TIME` gave a request, microseconds since the Unix epoch; 0 for none. Level 4.
    pub script_time_us: u64,
    /// Level 4.
    pub credit: RoomCredit,
    /// The batches that any participant had prepared at its held index. Level 4.
    pub beside: Vec<CommitId>,
    pub requests: Vec<PreparedRequest>,
}

/// Room that requests free in other shards and fill in this one. The shard raises its limits by it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RoomCredit {
    /// Logical bytes.
    pub bytes: u64,
    pub keys: u64,
    /// Logical bytes that cannot spill to the disk tier.
    pub unspillable: u64,
}

impl RoomCredit {
    pub const NONE: Self = RoomCredit { bytes: 0, keys: 0, unspillable: 0 };

    pub(crate) fn encode(&self, out: &mut BytesMut) {
        for amount in [self.bytes, self.keys, self.unspillable] {
            put_varint(out, amount);
        }
    }

    pub(crate) fn decode(input: &mut Bytes) -> Result<Self, Error> {
        let mut amount = || get_varint(input, WHAT).map(|amount| amount.min(GROWTH_MAX));
        Ok(RoomCredit { bytes: amount()?, keys: amount()?, unspillable: amount()? })
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PreparedRequest {
    pub writes: Vec<PreparedWrite>,
    /// At the shard of the request's anchor. Pops that can be put back have an anchor on each of their shards.
    pub reply: Option<AnchoredReply>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PreparedWrite {
    /// The version that it had on the overlay, which a reply may name.
    pub version: u64,
    /// A flush, a swap, or a command with keys.
    pub command: Command,
}

/// The reply that a shard remembers at the commit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AnchoredReply {
    pub id: IdempotencyKey,
    pub anchor: Slot,
    /// All declared slots, as a retry on a single shard names them.
    pub slots: Vec<Slot>,
    /// The request removed elements, on any shard.
    pub is_pop: bool,
    /// For this shard's keys, if the request is a pop that needs a confirmation. Level 5.
    pub put_backs: Vec<PutBack>,
    pub reply: Reply,
}

impl CommitRecord {
    /// The bytes of `Prepare::encode`, if this encoded command has them.
    pub fn encoded_prepare(command: &Bytes) -> Option<Bytes> {
        command.starts_with(&[BATCH_TAG, 1]).then(|| command.slice(2..))
    }

    /// `None` unless it is a `Prepare`.
    pub fn body(&self) -> Option<&PrepareBody> {
        if let CommitRecord::Prepare(prepare) = self { Some(&prepare.body) } else { None }
    }
}

impl From<CommitRecord> for Command {
    fn from(record: CommitRecord) -> Self {
        Command::CrossShard(Box::new(record))
    }
}

impl CommandBody for CommitRecord {
    fn key(&self) -> Option<&Bytes> {
        None
    }

    fn value_bytes(&self) -> usize {
        let Some(body) = self.body() else { return 0 };
        let replies: usize = body.replies().map(|one| one.reply.payload_bytes()).sum();
        replies + body.writes().map(|write| write.command.payload_bytes()).sum::<usize>()
    }

    fn encoded_bytes(&self) -> usize {
        FIXED_BYTES
            + match self {
                CommitRecord::Prepare(one) => 8 * one.participants.len() + one.body.encoded_bytes(),
                CommitRecord::Inquire { lost, .. } => 3 * lost.len(),
                CommitRecord::Finish { .. } => 0,
            }
    }

    fn encode(&self, out: &mut BytesMut) {
        match self {
            CommitRecord::Prepare(prepare) => {
                out.put_u8(1);
                prepare.encode(out);
            }
            CommitRecord::Inquire { batch, lost } => {
                out.put_u8(2);
                batch.encode(out);
                put_shards(out, lost);
            }
            CommitRecord::Finish { batch, decision } => {
                out.put_u8(3);
                batch.encode(out);
                decision.encode(out);
            }
        }
    }

    fn decode(input: &mut Bytes) -> Result<Self, Error> {
        Ok(match get_u8(input, WHAT)? {
            1 => CommitRecord::Prepare(Arc::new(Prepare::decode(input)?)),
            2 => {
                CommitRecord::Inquire { batch: CommitId::decode(input)?, lost: get_shards(input)? }
            }
            3 => CommitRecord::Finish {
                batch: CommitId::decode(input)?,
                decision: CommitDecision::decode(input)?,
            },
            tag => return Err(Error::Tag { what: WHAT, tag: tag.into() }),
        })
    }
}

impl Prepare {
    pub fn encode(&self, out: &mut BytesMut) {
        self.batch.encode(out);
        put_participants(out, &self.participants);
        put_varint(out, self.epoch.0);
        self.body.encode(out);
    }

    pub fn decode(input: &mut Bytes) -> Result<Self, Error> {
        Ok(Prepare {
            batch: CommitId::decode(input)?,
            participants: get_participants(input)?,
            epoch: RoutingEpoch(get_varint(input, WHAT)?),
            body: PrepareBody::decode(input)?,
        })
    }
}

impl PrepareBody {
    pub fn writes(&self) -> impl DoubleEndedIterator<Item = &PreparedWrite> {
        self.requests.iter().flat_map(|request| &request.writes)
    }

    /// Whether it has a field of level 4.
    pub fn is_extended(&self) -> bool {
        self.script_time_us > 0 || self.credit != RoomCredit::NONE || !self.beside.is_empty()
    }

    /// Whether the commit takes several log entries.
    pub fn has_swap(&self) -> bool {
        self.writes().any(|write| matches!(write.command, Command::SwapDatabases(_)))
    }

    pub fn replies(&self) -> impl Iterator<Item = &AnchoredReply> {
        self.requests.iter().filter_map(|request| request.reply.as_ref())
    }

    /// Upper bound of the encoded size.
    pub fn encoded_bytes(&self) -> usize {
        let writes: usize = self.writes().map(|write| 10 + write.command.encoded_bytes()).sum();
        let of_reply =
            |one: &AnchoredReply| FIXED_BYTES + one.lists_bytes() + reply_bytes_max(&one.reply);
        let replies: usize = self.replies().map(of_reply).sum();
        let fixed = FIXED_BYTES + if self.is_extended() { EXTENSION_BYTES } else { 0 };
        let beside = CommitId::ENCODED_BYTES_MAX * self.beside.len();
        fixed + beside + self.slots.encoded_bytes() + 6 * self.requests.len() + writes + replies
    }

    fn flags(&self) -> u8 {
        let flag = |is_set, flag| if is_set { flag } else { 0 };
        flag(self.is_long, IS_LONG)
            | flag(self.is_extended(), IS_EXTENDED)
            | flag(!self.beside.is_empty(), IS_BESIDE)
    }

    pub fn encode(&self, out: &mut BytesMut) {
        put_varint(out, self.after_index);
        put_varint(out, self.log_time_ms);
        put_option(out, self.wall_offset_ms.map(i64::cast_unsigned));
        put_varint(out, self.last_version);
        self.slots.encode(out);
        put_varint(out, self.growth_bytes);
        put_varint(out, self.growth_keys);
        out.put_u8(self.flags());
        if self.is_extended() {
            put_varint(out, self.script_time_us);
            self.credit.encode(out);
        }
        if !self.beside.is_empty() {
            put_commit_ids(out, &self.beside);
        }
        put_varint(out, self.requests.len() as u64);
        self.requests.iter().for_each(|request| request.encode(out));
    }

    pub fn decode(input: &mut Bytes) -> Result<Self, Error> {
        let mut body = PrepareBody {
            after_index: get_varint(input, WHAT)?,
            log_time_ms: get_varint(input, WHAT)?,
            wall_offset_ms: get_option(input, WHAT)?.map(u64::cast_signed),
            last_version: get_varint(input, WHAT)?,
            slots: SlotSet::decode(input)?,
            growth_bytes: get_varint(input, WHAT)?.min(GROWTH_MAX),
            growth_keys: get_varint(input, WHAT)?.min(GROWTH_MAX),
            ..PrepareBody::default()
        };
        let flags = get_u8(input, WHAT)?;
        body.is_long = flags & IS_LONG != 0;
        if flags & IS_EXTENDED != 0 {
            body.script_time_us = get_varint(input, WHAT)?;
            body.credit = RoomCredit::decode(input)?;
        }
        if flags & IS_BESIDE != 0 {
            body.beside = get_commit_ids(input)?;
        }
        if flags != body.flags() {
            return Err(Error::Tag { what: WHAT, tag: flags.into() });
        }
        body.requests = (0..get_varint(input, WHAT)?)
            .map(|_| PreparedRequest::decode(input))
            .collect::<Result<_, _>>()?;
        Ok(body)
    }
}

impl PreparedRequest {
    fn encode(&self, out: &mut BytesMut) {
        put_varint(out, self.writes.len() as u64);
        for write in &self.writes {
            put_varint(out, write.version);
            write.command.encode(out);
        }
        out.put_u8(self.reply.is_some().into());
        if let Some(reply) = &self.reply {
            reply.encode(out);
        }
    }

    fn decode(input: &mut Bytes) -> Result<Self, Error> {
        let mut writes = Vec::new();
        for _ in 0..get_varint(input, WHAT)? {
            let version = get_varint(input, WHAT)?;
            writes.push(PreparedWrite { version, command: decode_unnested(input)? });
        }
        let reply = get_bool(input, WHAT)?.then(|| AnchoredReply::decode(input)).transpose()?;
        Ok(PreparedRequest { writes, reply })
    }
}

impl AnchoredReply {
    /// Upper bound of the encoded size of the slots and the put-backs.
    pub fn lists_bytes(&self) -> usize {
        2 * self.slots.len() + PutBack::total_bytes(&self.put_backs)
    }

    pub fn encode(&self, out: &mut BytesMut) {
        let IdempotencyKey { id, part, origin, age_ms_max, fingerprint } = self.id;
        out.put_u128_le(id.session);
        put_varint(out, id.sequence);
        put_varint(out, part.into());
        match fingerprint {
            Some(fingerprint) => {
                out.put_u8(HAS_FINGERPRINT);
                out.put_u32_le(fingerprint.get());
            }
            None => out.put_u8((origin == Origin::Caller).into()),
        }
        put_option(out, age_ms_max);
        put_varint(out, self.anchor.0.into());
        put_varint(out, self.slots.len() as u64);
        self.slots.iter().for_each(|slot| put_varint(out, slot.0.into()));
        let flags = if self.is_pop { IS_POP } else { 0 };
        if self.put_backs.is_empty() {
            out.put_u8(flags);
        } else {
            out.put_u8(flags | HAS_PUT_BACKS);
            put_varint(out, self.put_backs.len() as u64);
            self.put_backs.iter().for_each(|put_back| put_back.put(out));
        }
        put_reply(out, &self.reply);
    }

    pub fn decode(input: &mut Bytes) -> Result<Self, Error> {
        let id = RequestId { session: get_u128(input, WHAT)?, sequence: get_varint(input, WHAT)? };
        let part = get_count(input, WHAT, u16::MAX.into())? as u16;
        let (origin, fingerprint) = match get_u8(input, WHAT)? {
            0 => (Origin::Node, None),
            1 => (Origin::Caller, None),
            HAS_FINGERPRINT => (Origin::Caller, Some(get_fingerprint(input)?)),
            tag => return Err(Error::Tag { what: WHAT, tag: tag.into() }),
        };
        let age_ms_max = get_option(input, WHAT)?;
        let id = IdempotencyKey { id, part, origin, age_ms_max, fingerprint };
        let anchor = get_slot(input)?;
        let count = get_count(input, WHAT, SLOTS.into())?;
        let slots = (0..count).map(|_| get_slot(input)).collect::<Result<_, _>>()?;
        let flags = get_u8(input, WHAT)?;
        let count = match flags & !IS_POP {
            0 => 0,
            HAS_PUT_BACKS => get_varint(input, WHAT)?,
            _ => return Err(Error::Tag { what: WHAT, tag: flags.into() }),
        };
        let put_backs = (0..count).map(|_| PutBack::get(input)).collect::<Result<_, _>>()?;
        let mut reply = get_reply(input)?;
        // The reply is remembered, and must not keep the bytes of all writes alive.
        reply.detach(usize::MAX);
        Ok(AnchoredReply { id, anchor, slots, is_pop: flags & IS_POP != 0, put_backs, reply })
    }
}
