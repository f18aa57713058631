//! The binary form of effects, events, requests and replies. Tags are append only.
//!
//! Fields follow each other in the order given here. Numbers are varints, an option begins with a flag, a list with
//! its length, and an enum with its tag.

use bytes::{BufMut, Bytes, BytesMut};

use super::{
    Cause, Content, Detail, Effect, EffectKind, FeedEvent, FeedHead, FeedPosition, FeedRead,
    FeedRecord, FeedReply, FeedRequest, Filter, KeyEffect, KeyMatch, ListPage, ListRequest, Point,
    ReadFrom, RecordBody, ResyncReason, TreeReply, TreeRequest, ValueDelta, ValueType,
};
use crate::types::commands::fields::{get_bool, get_key, put_key};
use crate::types::wire::{Error, get_bytes, get_narrow, get_u8, get_varint, put_bytes, put_varint};
use crate::types::{
    CollectionType, Database, Deadline, Generation, MigrationId, ShardId, SlotSet, Value,
    ValueKind, Version,
};

const WHAT: &str = "change feed";
const MALFORMED: Error = Error::Malformed { what: WHAT };
const VARINT_BYTES_MAX: usize = 10;
/// Upper bound of a `KeyEffect` without its key and the bytes of its content.
const KEY_EFFECT_FIXED_BYTES: usize = 68;
/// Upper bound of an event's tag with its position or reason.
const EVENT_FIXED_BYTES: usize = 24;

/// A value with a self-delimiting binary form.
pub(super) trait FeedField: Sized {
    fn put(&self, out: &mut BytesMut);
    fn get(input: &mut Bytes) -> Result<Self, Error>;
}

macro_rules! field {
    ($type:ty, |$value:ident, $out:ident| $put:expr, |$input:ident| $get:expr) => {
        impl FeedField for $type {
            fn put(&self, $out: &mut BytesMut) {
                let $value = self;
                $put;
            }

            fn get($input: &mut Bytes) -> Result<Self, Error> {
                $get
            }
        }
    };
}

macro_rules! structs {
    ($($type:ident { $($name:ident),* })*) => {$(
        field!($type, |value, out| { $(value.$name.put(out);)* }, |input| {
            Ok($type { $($name: FeedField::get(input)?),* })
        });
    )*};
}

macro_rules! enums {
    ($($type:ident { $($tag:literal $variant:ident $(($inner:ident))? $({ $($name:ident),* })?,)* })*) => {$(
        field!($type, |value, out| match value {
            $($type::$variant $(($inner))? $({ $($name),* })? => {
                out.put_u8($tag);
                $($inner.put(out);)?
                $($($name.put(out);)*)?
            })*
        }, |input| match get_u8(input, WHAT)? {
            $($tag => {
                $(let $inner = FeedField::get(input)?;)?
                Ok($type::$variant $(($inner))? $({ $($name: FeedField::get(input)?),* })?)
            })*
            tag => Err(Error::Tag { what: WHAT, tag: tag.into() }),
        });
    )*};
}

macro_rules! public_codecs {
    ($($type:ident),*) => {$(
        impl $type {
            pub fn encode(&self, out: &mut BytesMut) {
                self.put(out);
            }

            /// Reads what `encode` wrote, and leaves the rest of the input.
            ///
            /// # Errors
            /// If the input is truncated or malformed.
            pub fn decode(input: &mut Bytes) -> Result<Self, Error> {
                FeedField::get(input)
            }
        }
    )*};
}

fn tagged<T>(input: &mut Bytes, from_tag: fn(u8) -> Option<T>) -> Result<T, Error> {
    let tag = get_u8(input, WHAT)?;
    from_tag(tag).ok_or(Error::Tag { what: WHAT, tag: tag.into() })
}

field!(bool, |flag, out| out.put_u8((*flag).into()), |input| get_bool(input, WHAT));
field!(u32, |number, out| put_varint(out, (*number).into()), |input| get_narrow(input, WHAT));
field!(u64, |number, out| put_varint(out, *number), |input| get_varint(input, WHAT));
field!(Bytes, |bytes, out| put_bytes(out, bytes), |input| get_bytes(input, WHAT));
field!(SlotSet, |slots, out| slots.encode(out), |input| SlotSet::decode(input));
field!(ShardId, |id, out| put_varint(out, id.0.into()), |input| get_narrow(input, WHAT)
    .map(ShardId));
field!(Generation, |id, out| id.0.put(out), |input| get_narrow(input, WHAT).map(Generation));
field!(MigrationId, |id, out| id.0.put(out), |input| get_narrow(input, WHAT).map(MigrationId));
field!(Version, |id, out| id.0.put(out), |input| get_narrow(input, WHAT).map(Version));
field!(Database, |of, out| out.put_u8(of.number()), |input| tagged(input, Self::new));
field!(Cause, |of, out| out.put_u8(of.tag()), |input| tagged(input, Self::from_tag));
field!(ValueKind, |of, out| out.put_u8(of.tag()), |input| tagged(input, Self::from_tag));
field!(CollectionType, |of, out| out.put_u8(of.tag()), |input| tagged(input, Self::from_tag));
field!(ResyncReason, |of, out| out.put_u8(of.tag()), |input| tagged(input, Self::from_tag));

field!(Box<ValueDelta>, |delta, out| (**delta).put(out), |input| ValueDelta::get(input)
    .map(Box::new));

structs! {
    Value { kind, data }
    ValueDelta { base, kind, value_bytes, added_bytes, edits }
    Point { index, group }
    FeedPosition { shard, generation, point }
    Filter { database, keys, detail }
    ListRequest { slots, first }
    FeedRequest { shard, generation, confirm, from, slots, filter, list, bytes_max }
    FeedRecord { point, body }
    ListPage { keys, next }
    FeedHead { served, version_epoch, page }
    FeedRead { records, next, head }
}

enums! {
    EffectKind { 0 Set, 1 Delete, 2 Expire, 3 Evict, }
    ValueType { 0 String, 1 Lock, 2 Collection(of), }
    Content {
        0 None, 1 String(string), 2 Small(packed), 3 Patch(pages), 4 Tree { digest, logical_bytes }, 5 Delta(delta),
    }
    Effect { 0 Key(effect), 1 Flush { slots, database }, }
    KeyMatch { 0 All, 1 Key(key), 2 Prefix(prefix), }
    Detail { 0 Keys, 1 Values, 2 Replication, 3 Deltas, }
    ReadFrom { 0 Now, 1 Owned(migration), 2 Point(point), }
    RecordBody { 0 Effect(effect), 1 Moved { migration, slots }, }
    FeedReply { 0 Read(read), 1 Behind, 2 TooOld, 3 NotRecording, }
    TreeReply { 0 Page { piece, is_last }, 1 Gone, }
    FeedEvent {
        0 Change { position, effect },
        1 ListingBegan { slots },
        2 Listed(key),
        3 ListingEnded { slots },
        4 Resync { slots, reason },
        5 Halted { slots, reason },
    }
}

public_codecs!(
    Effect,
    KeyEffect,
    Filter,
    FeedRequest,
    FeedReply,
    TreeRequest,
    TreeReply,
    FeedEvent
);

impl<T: FeedField> FeedField for Option<T> {
    fn put(&self, out: &mut BytesMut) {
        self.is_some().put(out);
        if let Some(value) = self {
            value.put(out);
        }
    }

    fn get(input: &mut Bytes) -> Result<Self, Error> {
        bool::get(input)?.then(|| T::get(input)).transpose()
    }
}

impl<T: FeedField> FeedField for Vec<T> {
    fn put(&self, out: &mut BytesMut) {
        put_varint(out, self.len() as u64);
        self.iter().for_each(|item| item.put(out));
    }

    /// Reserves nothing for the stated length, which may be false.
    fn get(input: &mut Bytes) -> Result<Self, Error> {
        (0..u64::get(input)?).map(|_| T::get(input)).collect()
    }
}

impl FeedField for Deadline {
    fn put(&self, out: &mut BytesMut) {
        self.log_ms().put(out);
        self.wall_offset_ms().map(|offset_ms| offset_ms as u64).put(out);
    }

    fn get(input: &mut Bytes) -> Result<Self, Error> {
        let log_ms = Option::get(input)?.unwrap_or(u64::MAX);
        Ok(Deadline::with_offset(
            log_ms,
            Option::<u64>::get(input)?.map(|offset_ms| offset_ms as i64),
        ))
    }
}

impl FeedField for KeyEffect {
    fn put(&self, out: &mut BytesMut) {
        self.kind.put(out);
        put_key(out, &self.key);
        self.scan_position.put(out);
        self.version.put(out);
        self.value_type.put(out);
        self.deadline.put(out);
        out.put_u8(u8::from(self.is_new) | u8::from(self.is_kept) << 1);
        self.cause.put(out);
        self.content.put(out);
    }

    fn get(input: &mut Bytes) -> Result<Self, Error> {
        let kind = FeedField::get(input)?;
        let key = get_key(input)?;
        let scan_position = FeedField::get(input)?;
        let version = FeedField::get(input)?;
        let value_type = FeedField::get(input)?;
        let deadline = FeedField::get(input)?;
        let flags @ 0..4 = get_u8(input, WHAT)? else { return Err(MALFORMED) };
        Ok(KeyEffect {
            kind,
            key,
            scan_position,
            version,
            value_type,
            deadline,
            is_new: flags & 1 != 0,
            is_kept: flags & 2 != 0,
            cause: FeedField::get(input)?,
            content: FeedField::get(input)?,
        })
    }
}

impl FeedField for TreeRequest {
    fn put(&self, out: &mut BytesMut) {
        put_key(out, &self.key);
        self.digest.put(out);
        self.number.put(out);
    }

    fn get(input: &mut Bytes) -> Result<Self, Error> {
        Ok(TreeRequest { key: get_key(input)?, digest: u64::get(input)?, number: u64::get(input)? })
    }
}

impl KeyEffect {
    /// Upper bound of the bytes that `encode` appends.
    pub fn encoded_bytes(&self) -> usize {
        let varints = match &self.content {
            Content::Patch(pages) => pages.len(),
            Content::Delta(_) => 1,
            _ => 0,
        };
        KEY_EFFECT_FIXED_BYTES
            + self.key.len()
            + self.content.inline_bytes()
            + varints * VARINT_BYTES_MAX
    }
}

impl Effect {
    /// Upper bound of the bytes that `encode` appends.
    pub fn encoded_bytes(&self) -> usize {
        match self {
            Effect::Key(effect) => 1 + effect.encoded_bytes(),
            Effect::Flush { slots, .. } => 3 + slots.encoded_bytes(),
        }
    }
}

impl FeedEvent {
    /// Upper bound of the bytes that `encode` appends.
    pub fn encoded_bytes(&self) -> usize {
        let body = match self {
            FeedEvent::Change { effect, .. } => effect.encoded_bytes(),
            FeedEvent::Listed(key) => key.encoded_bytes(),
            FeedEvent::ListingBegan { slots }
            | FeedEvent::ListingEnded { slots }
            | FeedEvent::Resync { slots, .. }
            | FeedEvent::Halted { slots, .. } => slots.encoded_bytes(),
        };
        EVENT_FIXED_BYTES + body
    }
}
