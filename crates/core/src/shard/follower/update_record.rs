//! An update from the source, as the parts of `Replicate` hold it. Its content comes from another cluster, so decoding
//! checks every limit that apply relies on.
//!
//! ```text
//! page   0 | a piece of a collection
//! step   1 | version epoch, varint | cursor | events
//! ```

use bytes::{BufMut, Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::collection::{joins_fragments, validate_page, validate_small};
use crate::feed::{Content, Cursor, Effect, EffectKind, FeedEvent, KeyEffect, ValueType};
use crate::shard::pieces::{CollectionPiece, NumberedPage};
use crate::types::database::client_key;
use crate::types::limits::{
    FLAT_VALUE_BYTES_MAX, SHORT_KEY_BYTES_MAX, SOURCE_VERSION_EPOCH_MAX, VERSION_EPOCH_BITS,
    logical_bytes,
};
use crate::types::wire::{Error, get_u8, get_varint, put_varint};
use crate::types::{Command, Level, Replicate};

const WHAT: &str = "update from the source";
const MALFORMED: Error = Error::Malformed { what: WHAT };
/// Above any real collection, and low enough that sums of stated sizes cannot overflow.
const STATED_BYTES_MAX: u64 = 1 << 40;

pub enum SourceUpdate {
    /// A page of a large collection that the next step stores.
    Page(NumberedPage),
    Step(SourceStep),
}

/// Events of the source's feed, and the cursor after them.
pub struct SourceStep {
    pub events: Vec<FeedEvent>,
    pub cursor: Cursor,
    /// The highest of the whole source cluster.
    pub version_epoch: u32,
}

impl SourceUpdate {
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            SourceUpdate::Page(page) => {
                out.put_u8(0);
                out.put_slice(&CollectionPiece::Page(page.clone()).encode());
            }
            SourceUpdate::Step(SourceStep { events, cursor, version_epoch }) => {
                out.put_u8(1);
                put_varint(&mut out, (*version_epoch).into());
                cursor.encode(&mut out);
                events.iter().for_each(|event| event.encode(&mut out));
            }
        }
        out.freeze()
    }

    /// # Errors
    /// If the input is malformed, or holds a value that no shard could store.
    pub fn decode(input: Bytes, level: Level) -> Result<Self, Error> {
        let update = Self::decode_unchecked(input)?;
        if let SourceUpdate::Step(step) = &update
            && (step.version_epoch > SOURCE_VERSION_EPOCH_MAX
                || !step.events.iter().filter_map(key_effect).all(|effect| is_valid(effect, level)))
        {
            return Err(MALFORMED);
        }
        Ok(update)
    }

    /// Only to look ahead: apply needs the checks of `decode`.
    ///
    /// # Errors
    /// If the input is malformed.
    pub fn decode_unchecked(mut input: Bytes) -> Result<Self, Error> {
        match get_u8(&mut input, WHAT)? {
            0 => match CollectionPiece::decode(input)? {
                CollectionPiece::Page(page) => Ok(SourceUpdate::Page(page)),
                CollectionPiece::Small(_) => Err(MALFORMED),
            },
            1 => {
                let version_epoch =
                    u32::try_from(get_varint(&mut input, WHAT)?).unwrap_or(u32::MAX);
                let (cursor, mut events) = (Cursor::decode(&mut input)?, Vec::new());
                while !input.is_empty() {
                    events.push(FeedEvent::decode(&mut input)?);
                }
                Ok(SourceUpdate::Step(SourceStep { events, cursor, version_epoch }))
            }
            tag => Err(Error::Tag { what: WHAT, tag: tag.into() }),
        }
    }
}

/// Whether every build at `level` decodes the stored key. All of them take the empty key.
fn has_key(level: Level, key: &[u8]) -> bool {
    level.has_extended_keys() || client_key(key).len() <= SHORT_KEY_BYTES_MAX
}

/// Pages and edits are checked when they are applied.
fn is_valid(effect: &KeyEffect, level: Level) -> bool {
    let is_stored = effect.kind == EffectKind::Set && effect.value_type != ValueType::Lock;
    effect.version.0 >> VERSION_EPOCH_BITS <= SOURCE_VERSION_EPOCH_MAX.into()
        && (level.has_record_maps() || !effect.needs_record_maps())
        && (level.has_kept_keys() || !effect.is_kept)
        && has_key(level, &effect.key)
        && match &effect.content {
            Content::None => !is_stored,
            Content::String(value) => {
                is_stored
                    && value.data.len() <= FLAT_VALUE_BYTES_MAX
                    && value.clone().into_plain().is_ok()
            }
            Content::Small(packed) => {
                is_stored && validate_small(packed).is_ok_and(|of| of.level() <= level)
            }
            Content::Patch(_) | Content::Tree { .. } => is_stored,
            Content::Delta(delta) => {
                is_stored
                    && level.has_extended_follow_stream()
                    && delta.value_bytes as usize <= FLAT_VALUE_BYTES_MAX
            }
        }
}

pub fn key_effect(event: &FeedEvent) -> Option<&KeyEffect> {
    match event {
        FeedEvent::Change { effect: Effect::Key(effect), .. } | FeedEvent::Listed(effect) => {
            Some(effect)
        }
        _ => None,
    }
}

/// Upper bound of the logical bytes of a key after an effect, if it had `before`.
pub fn stored_bytes(effect: &KeyEffect, before: u64) -> u64 {
    let with = |value_bytes: usize| logical_bytes(client_key(&effect.key).len() + value_bytes);
    match &effect.content {
        Content::None => 0,
        Content::String(value) => with(value.data.len()),
        Content::Small(packed) => with(packed.len()),
        Content::Delta(delta) => with(delta.value_bytes as usize),
        Content::Tree { logical_bytes, .. } => with(STATED_BYTES_MAX.min(*logical_bytes) as usize),
        Content::Patch(pages) => {
            pages.iter().filter_map(|page| validate_page(page).ok()).fold(before, |bytes, page| {
                match page.is_first {
                    true => with(page.growth_bytes_max as usize),
                    false => bytes + page.growth_bytes_max.next_multiple_of(16),
                }
            })
        }
    }
}

/// Whether the command needs a long entry. It is proposed twice, so a feeder must not send the next one meanwhile.
pub fn is_long_update(command: &Command) -> bool {
    let Command::Replicate(Replicate { is_first: true, is_last: true, part, .. }) = command else {
        return false;
    };
    // The tag first: a step takes long to decode.
    part.first() == Some(&0)
        && matches!(
            SourceUpdate::decode_unchecked(part.clone()),
            Ok(SourceUpdate::Page(numbered)) if joins_fragments(&numbered.page)
        )
}

/// Adds a part to the earlier `parts`, and returns the step that it completes. Only to look ahead: apply checks more.
pub fn next_step(parts: &mut Vec<Bytes>, replicate: &Replicate) -> Option<SourceStep> {
    if replicate.is_first {
        parts.clear();
    }
    parts.push(replicate.part.clone());
    match SourceUpdate::decode_unchecked(replicate.is_last.then(|| parts.concat())?.into()) {
        Ok(SourceUpdate::Step(step)) => Some(step),
        _ => None,
    }
}

/// The `after` of the command that follows this one.
pub fn chain_after(replicate: &Replicate) -> u64 {
    xxh3_64_with_seed(&replicate.part, replicate.after)
}
