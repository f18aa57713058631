//! Sends a large value to another shard before the batch that stores it (docs/adr/0015-large-requests.md). Level 4.

use bytes::{BufMut, Bytes, BytesMut};

use crate::types::ShardId;
use crate::types::commands::body::CommandBody;
use crate::types::commands::fields::{get_bool, get_bounded, get_key, put_bounded, put_key};
use crate::types::limits::TRANSFER_RECORD_BYTES_MAX;
use crate::types::wire::{self, get_u8, get_u64, get_varint, put_varint};

const WHAT: &str = "transfer of a value";
/// Bounds the numbers of a `ValuePage`.
const PAGE_FRAMING_BYTES: usize = 34;

/// A step of a transfer. Each may be repeated, and none changes a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TransferValue {
    /// The source keeps a clone of a tree. Replies `Integer` with the transfer's id, or `NotFound`.
    Lend { origin: ValueOrigin, nonce: u64 },
    /// The target takes a page. Replies `Done`, or `NotFound` if it lacks an earlier one. `copy_to` is the destination of
    /// a `COPY`, which needs room. A `RENAME` brings its room with the commit.
    Receive { id: u64, page: ValuePage, copy_to: Option<Bytes> },
    /// Postpones the expiry of a transfer, at either shard.
    Renew(u64),
    /// Ends a transfer, at either shard.
    Release(u64),
}

/// Where a shard has the value to lend, before the request that needs it has run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ValueOrigin {
    Key(Bytes),
    /// An earlier transfer of the request has brought it.
    Received(u64),
}

/// A key whose value another shard needs. It names no destination key, because a script may choose another in each run.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct TransferRoute {
    pub key: Bytes,
    pub target: ShardId,
}

/// The transfer that a request waits for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NeededTransfer {
    pub route: TransferRoute,
    pub origin: ValueOrigin,
    /// See `TransferValue::Receive`.
    pub copy_to: Option<Bytes>,
}

impl ValueOrigin {
    pub(crate) fn encode(&self, out: &mut BytesMut) {
        out.put_u8(matches!(self, ValueOrigin::Received(_)).into());
        match self {
            ValueOrigin::Key(key) => put_key(out, key),
            ValueOrigin::Received(id) => out.put_u64_le(*id),
        }
    }

    pub(crate) fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        match get_bool(input, WHAT)? {
            false => get_key(input).map(ValueOrigin::Key),
            true => get_u64(input, WHAT).map(ValueOrigin::Received),
        }
    }
}

/// A page, with the digest and the size of its whole value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ValuePage {
    pub digest: u64,
    pub logical_bytes: u64,
    /// From 0.
    pub number: u64,
    pub is_last: bool,
    pub bytes: Bytes,
}

impl ValuePage {
    pub fn encode(&self, out: &mut BytesMut) {
        out.put_u64_le(self.digest);
        put_varint(out, self.logical_bytes);
        put_varint(out, self.number);
        out.put_u8(self.is_last.into());
        put_bounded(out, &self.bytes, TRANSFER_RECORD_BYTES_MAX);
    }

    /// # Errors
    /// If the input is malformed.
    pub fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        Ok(ValuePage {
            digest: get_u64(input, WHAT)?,
            logical_bytes: get_varint(input, WHAT)?,
            number: get_varint(input, WHAT)?,
            is_last: get_bool(input, WHAT)?,
            bytes: get_bounded(input, WHAT, TRANSFER_RECORD_BYTES_MAX)?,
        })
    }
}

impl CommandBody for TransferValue {
    fn key(&self) -> Option<&Bytes> {
        match self {
            TransferValue::Lend { origin: ValueOrigin::Key(key), .. } => Some(key),
            _ => None,
        }
    }

    fn value_bytes(&self) -> usize {
        match self {
            TransferValue::Receive { page, copy_to, .. } => {
                PAGE_FRAMING_BYTES + page.bytes.len() + copy_to.as_ref().map_or(0, Bytes::len)
            }
            _ => 0,
        }
    }

    fn encode(&self, out: &mut BytesMut) {
        let mut begin = |tag: u8, number: u64| {
            out.put_u8(tag);
            out.put_u64_le(number);
        };
        match self {
            TransferValue::Lend { origin, nonce } => {
                begin(1, *nonce);
                origin.encode(out);
            }
            TransferValue::Receive { id, page, copy_to } => {
                begin(2, *id);
                page.encode(out);
                out.put_u8(copy_to.is_some().into());
                copy_to.iter().for_each(|key| put_key(out, key));
            }
            TransferValue::Renew(id) => begin(3, *id),
            TransferValue::Release(id) => begin(4, *id),
        }
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        Ok(match (get_u8(input, WHAT)?, get_u64(input, WHAT)?) {
            (1, nonce) => TransferValue::Lend { origin: ValueOrigin::decode(input)?, nonce },
            (2, id) => TransferValue::Receive {
                id,
                page: ValuePage::decode(input)?,
                copy_to: get_bool(input, WHAT)?.then(|| get_key(input)).transpose()?,
            },
            (3, id) => TransferValue::Renew(id),
            (4, id) => TransferValue::Release(id),
            (tag, _) => return Err(wire::Error::Tag { what: WHAT, tag: tag.into() }),
        })
    }
}
