//! Calls: Redis commands that are logged as the id of their row and their arguments (see `redis`).

use bytes::{Bytes, BytesMut};

use super::body::{CommandBody, OVERHEAD_BYTES};
use super::fields::{
    CacheSettings, Limits, get_bounded, get_count, get_key, get_option, put_bounded, put_key,
    put_option,
};
use crate::types::limits::large_shape::{ARGUMENTS_CEILING, STEPS_CEILING, VALUE_BYTES_CEILING};
use crate::types::validate::over_limit;
use crate::types::wire::{self, get_varint, put_varint};
use crate::types::{Error, Level};

/// Counted for each key and argument besides its bytes: its framing. So the limit of bytes bounds their number too.
pub(in crate::types) const ARGUMENT_BYTES: usize = 8;

/// One call of a row of the command table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Call {
    /// The row's stable id.
    pub id: u16,
    /// The level of the row, or of its newest option in `args`.
    pub level: Level,
    /// Invariant: 1 to `RequestLimits::steps`.
    pub keys: Vec<Bytes>,
    /// The other arguments, in their order, without the command's name.
    pub args: Vec<Bytes>,
    /// The call makes no value longer than this, its longest existing value or its arguments. Bytes.
    /// With `Loads` it bounds the logical size of the value, unless it is `Call::LENGTH_CEILING`.
    /// On a record map it is the result of `Row::grows_by`.
    pub length_max: usize,
    /// `limits.value_max` of the node that took the request.
    pub value_bytes_max: usize,
    /// Time to live of a key that the call creates, from `cache.default_ttl`.
    pub new_ttl_ms: Option<u64>,
    pub effect: CallEffect,
    pub origin: CallOrigin,
}

/// What quotas and reply budgets know of a call before it runs. The numbers are tags of the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum CallEffect {
    /// Reads or writes strings. The other effects are on collections, unless they say otherwise.
    #[default]
    Strings = 0,
    Reads = 1,
    /// Adds its arguments to its key.
    Adds = 2,
    Removes = 3,
    /// Removes elements and returns them.
    Pops = 4,
    /// Moves one element from its first key to its last.
    Moves = 5,
    /// Computes its first key from the others.
    Stores = 6,
    /// Returns entries of streams, and records them as pending. Level 3.
    Delivers = 7,
    /// Reads values of any type, and returns stored data. Level 3.
    Dumps = 8,
    /// Replaces its key by a value of any type that its arguments encode. Level 3.
    Loads = 9,
    /// May give the hash fields among its arguments values and deadlines, and reply for each. Level 3.
    Expires = 10,
    /// Changes the record maps of its keys, and may reply for each changed part. See `Db::reserve`. Level 4.
    Edits = 11,
    /// Removes parts of the record map of its key, and may return them. Level 4.
    Prunes = 12,
    /// Changes the record maps of its keys, and returns at most one short element for each argument. Level 4.
    Writes = 13,
}

const _: () = {
    let mut tag = 0;
    while tag < CallEffect::BY_TAG.len() {
        assert!(CallEffect::BY_TAG[tag] as usize == tag, "the table is indexed by tag");
        tag += 1;
    }
};

impl CallEffect {
    const BY_TAG: [Self; 14] = [
        Self::Strings,
        Self::Reads,
        Self::Adds,
        Self::Removes,
        Self::Pops,
        Self::Moves,
        Self::Stores,
        Self::Delivers,
        Self::Dumps,
        Self::Loads,
        Self::Expires,
        Self::Edits,
        Self::Prunes,
        Self::Writes,
    ];

    fn from_tag(tag: u64) -> Result<Self, wire::Error> {
        let found = usize::try_from(tag).ok().and_then(|at| Self::BY_TAG.get(at));
        found.copied().ok_or(wire::Error::Tag { what: "call", tag })
    }

    /// Whether the call is a write that returns stored elements.
    pub fn returns_elements(self) -> bool {
        matches!(self, Self::Pops | Self::Moves | Self::Delivers)
    }

    /// Whether the reply may be far longer than the call.
    pub fn returns_data(self) -> bool {
        matches!(self, Self::Reads | Self::Dumps | Self::Expires | Self::Edits | Self::Prunes)
            || self.returns_elements()
    }

    /// Whether only running the call tells how much it adds.
    pub fn grows_records(self) -> bool {
        matches!(self, Self::Edits | Self::Writes)
    }

    pub(super) fn may_increase_size(self) -> bool {
        matches!(
            self,
            Self::Strings
                | Self::Adds
                | Self::Stores
                | Self::Loads
                | Self::Expires
                | Self::Edits
                | Self::Writes
        )
    }
}

/// Decides what happens when a call meets a limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum CallOrigin {
    /// The call's request is refused as a whole.
    #[default]
    Request,
    /// The call's transaction may stop before it. The node sends the remaining steps again.
    Pipeline,
    /// The leader has run the call on an overlay, with this seed for its random choices. Apply does not refuse it.
    Script { seed: u32 },
}

impl Call {
    /// The highest `length_max`.
    pub const LENGTH_CEILING: usize = VALUE_BYTES_CEILING;

    /// The key whose collection gains elements.
    pub fn target(&self) -> Option<&Bytes> {
        match self.effect {
            CallEffect::Adds
            | CallEffect::Delivers
            | CallEffect::Stores
            | CallEffect::Loads
            | CallEffect::Expires => self.keys.first(),
            CallEffect::Moves | CallEffect::Edits | CallEffect::Prunes | CallEffect::Writes => {
                self.keys.last()
            }
            CallEffect::Strings
            | CallEffect::Reads
            | CallEffect::Dumps
            | CallEffect::Removes
            | CallEffect::Pops => None,
        }
    }
}

impl CommandBody for Call {
    fn key(&self) -> Option<&Bytes> {
        self.keys.first()
    }

    fn other_keys(&self) -> &[Bytes] {
        self.keys.get(1..).unwrap_or_default()
    }

    fn value_bytes(&self) -> usize {
        arguments_bytes(&self.keys, &self.args)
    }

    fn encoded_bytes(&self) -> usize {
        OVERHEAD_BYTES + self.payload_bytes()
    }

    fn check(&self, limits: &Limits) -> Result<(), Error> {
        check_arguments(limits, &self.keys, &self.args, self.payload_bytes())
    }

    fn stamp(&mut self, limits: &Limits, cache: &CacheSettings) {
        let is_edit = self.effect == CallEffect::Strings;
        self.value_bytes_max = if is_edit { limits.string_max() } else { limits.value_max };
        self.new_ttl_ms = cache.new_ttl_ms();
        if self.effect == CallEffect::Writes {
            self.length_max = self.length_max.min(self.value_bytes_max);
        }
        // It was planned under higher limits, and is refused when it runs.
        if self.length_max > self.value_bytes_max && self.effect != CallEffect::Loads {
            self.length_max = 0;
        }
    }

    fn encode(&self, out: &mut BytesMut) {
        assert!(
            self.length_max.max(self.value_bytes_max) <= VALUE_BYTES_CEILING,
            "values are bounded"
        );
        put_varint(out, self.id.into());
        put_varint(out, self.level.0.into());
        put_arguments(out, &self.keys, &self.args);
        put_varint(out, self.length_max as u64);
        put_varint(out, self.value_bytes_max as u64);
        put_option(out, self.new_ttl_ms);
        put_varint(out, self.effect as u64);
        let origin = match self.origin {
            CallOrigin::Request => 0,
            CallOrigin::Pipeline => 1,
            CallOrigin::Script { seed } => 2 + u64::from(seed),
        };
        put_varint(out, origin);
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        const WHAT: &str = "call";
        let id = get_count(input, WHAT, u16::MAX.into())? as u16;
        let level = Level::decode(get_varint(input, WHAT)?)?;
        let (keys, args) = get_arguments(input)?;
        Ok(Call {
            id,
            level,
            keys,
            args,
            length_max: get_count(input, WHAT, VALUE_BYTES_CEILING)?,
            value_bytes_max: get_count(input, WHAT, VALUE_BYTES_CEILING)?,
            new_ttl_ms: get_option(input, WHAT)?,
            effect: CallEffect::from_tag(get_varint(input, WHAT)?)?,
            origin: match get_varint(input, WHAT)? {
                0 => CallOrigin::Request,
                1 => CallOrigin::Pipeline,
                tag => CallOrigin::Script {
                    seed: u32::try_from(tag - 2)
                        .map_err(|_| wire::Error::Tag { what: WHAT, tag })?,
                },
            },
        })
    }
}

/// Bytes of the arguments, and of the framing of keys and arguments.
pub(super) fn arguments_bytes(keys: &[Bytes], args: &[Bytes]) -> usize {
    ARGUMENT_BYTES * (keys.len() + args.len()) + args.iter().map(Bytes::len).sum::<usize>()
}

pub(super) fn check_arguments(
    limits: &Limits,
    keys: &[Bytes],
    args: &[Bytes],
    payload_bytes: usize,
) -> Result<(), Error> {
    if keys.len() > limits.keys_max {
        let problem = format!("{} are named, at most {}", keys.len(), limits.keys_max);
        return Err(over_limit("key", &problem, limits.request_setting()));
    }
    args.iter().try_for_each(|arg| limits.check_value_bytes("value", arg.len() as u64))?;
    let bytes_max = limits.transaction_size_max;
    if payload_bytes > bytes_max {
        let problem = format!("{payload_bytes} bytes, at most {bytes_max}");
        return Err(over_limit("command", &problem, limits.transaction_size_setting()));
    }
    Ok(())
}

pub(super) fn put_arguments(out: &mut BytesMut, keys: &[Bytes], args: &[Bytes]) {
    assert!((1..=STEPS_CEILING).contains(&keys.len()), "keys are bounded");
    assert!(args.len() <= ARGUMENTS_CEILING, "arguments are bounded");
    put_varint(out, keys.len() as u64);
    keys.iter().for_each(|key| put_key(out, key));
    put_varint(out, args.len() as u64);
    args.iter().for_each(|arg| put_bounded(out, arg, VALUE_BYTES_CEILING));
}

/// Reads keys and arguments.
pub(super) fn get_arguments(input: &mut Bytes) -> Result<(Vec<Bytes>, Vec<Bytes>), wire::Error> {
    const WHAT: &str = "arguments";
    let count = get_count(input, WHAT, STEPS_CEILING)?;
    let keys = (0..count).map(|_| get_key(input)).collect::<Result<Vec<Bytes>, _>>()?;
    if keys.is_empty() {
        return Err(wire::Error::Malformed { what: WHAT });
    }
    let count = get_count(input, WHAT, ARGUMENTS_CEILING)?;
    let args = (0..count).map(|_| get_bounded(input, WHAT, VALUE_BYTES_CEILING));
    Ok((keys, args.collect::<Result<_, _>>()?))
}
