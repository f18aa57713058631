//! Transactions: several operations on one shard, applied atomically.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use super::body::{CommandBody, OVERHEAD_BYTES};
use super::fields::{Condition, Limits, get_count, get_key, put_key};
use super::internal::batch_record::BATCH_TAG;
use super::scripts::{RESULT_TAG, TIMED_RESULT_TAG};
use super::sequence::{get_item_lengths, put_item_lengths};
use super::{Call, CallEffect, Command, Query};
use crate::types::Level;
use crate::types::database::{client_key, key_level};
use crate::types::limits::ORDINARY_ENTRY_STEPS_MAX;
use crate::types::limits::large_shape::STEPS_CEILING;
use crate::types::wire::{self, get_u8, get_varint, put_varint};
use crate::types::{Error, Version};

/// Tag of a transaction among the commands.
pub(super) const TAG: u8 = 13;

/// Operations that are applied in order and without interleaving, if every watch holds. All keys belong to one shard. A
/// step that is refused, or whose condition fails, changes nothing and reports that in its own reply. The other steps
/// still take effect, as with `EXEC` in Redis, except in `TransactionMode::AllOrNothing` and for `tied_steps`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Transaction {
    /// Checked at apply, before the first step.
    pub watches: Vec<Watch>,
    /// Invariant: at most `RequestLimits::steps`, and each has a key (`TransactionStep::key`).
    pub steps: Vec<TransactionStep>,
    /// Invariant: only one whose mode `is_atomic` has watches.
    pub mode: TransactionMode,
    /// For a sequence, the number of steps of each item; otherwise empty. Level 4.
    /// Invariant: none is 0, and they cover `steps`. A sequence is `Atomic`, and has no watches.
    pub item_lengths: Vec<usize>,
}

/// What the client asked for. It decides whether a step that exceeds a limit fails alone. Levels 1 and 2 log only `Atomic`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum TransactionMode {
    /// From level 3 on, an edit that would make a value too large refuses all steps.
    #[default]
    Atomic,
    /// Independent commands. Such an edit fails alone. If their replies are too large, the node splits them.
    Pipeline,
    /// Independent commands under a caller's request id, which cannot be split. A reply that is too large fails alone too.
    Batch,
    /// As `Atomic`, but a step that fails undoes the others: see `Reply::undone`. It has no calls or scripts. Level 6.
    AllOrNothing,
}

impl TransactionMode {
    /// Whether the client has asked for one transaction.
    #[inline]
    pub fn is_atomic(self) -> bool {
        matches!(self, TransactionMode::Atomic | TransactionMode::AllOrNothing)
    }

    /// The lowest level at which a client's request has this mode.
    pub fn level(self) -> Level {
        if self == TransactionMode::AllOrNothing { Level::UNDONE_BATCHES } else { Level::ONE }
    }
}

/// These modes are encoded in place of the number of watches.
const PIPELINE_MARK: usize = STEPS_CEILING + 1;
const BATCH_MARK: usize = STEPS_CEILING + 2;
/// The lengths of the items follow the steps.
const SEQUENCE_MARK: usize = STEPS_CEILING + 3;
/// The number of watches follows.
const ALL_OR_NOTHING_MARK: usize = STEPS_CEILING + 4;

/// Precedes the condition of a watch that `is_observed`.
const OBSERVED_TAG: u8 = 4;

/// A precondition of a transaction on one key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Watch {
    pub key: Bytes,
    /// A lock can only be watched for its version or its absence. Any other condition, even `Always`, fails with
    /// `WrongKind`.
    pub condition: Condition,
    /// With `IfAbsent`: the key must have been absent ever since the state with this version (`Freshness::version`).
    /// With `None` it must only be absent now.
    pub since: Option<Version>,
    /// The node has read the version itself, for a Redis `WATCH`, and tells its client only whether the transaction was
    /// aborted. The leader may then abort it without a log entry. Apply ignores this. Needs level 4.
    pub is_observed: bool,
}

/// One operation of a transaction. It has no consistency level of its own, and is never given a fill token.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TransactionStep {
    /// A write of one key.
    Write(Command),
    /// A read of one key; it sees the steps before it.
    Read(Query),
}

/// The lowest level that has all these watches and steps.
pub fn level_of(watches: &[Watch], steps: &[TransactionStep]) -> Level {
    let watched = watches.iter().map(Watch::level);
    watched.chain(steps.iter().map(TransactionStep::level)).max().unwrap_or(Level::ONE)
}

impl Transaction {
    /// An atomic one.
    pub fn new(watches: Vec<Watch>, steps: Vec<TransactionStep>) -> Self {
        Transaction { watches, steps, ..Transaction::default() }
    }

    /// The keys of its watches and steps.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        let watched = self.watches.iter().map(|watch| &watch.key);
        watched.chain(self.steps.iter().flat_map(TransactionStep::keys))
    }
}

impl Watch {
    pub fn new(key: Bytes, condition: Condition) -> Self {
        Watch { key, condition, since: None, is_observed: false }
    }

    /// The key must have this version or, with `None`, be absent now.
    pub fn of(key: Bytes, version: Option<Version>) -> Self {
        Watch::new(key, version.map_or(Condition::IfAbsent, Condition::IfVersion))
    }

    /// The key must have been absent ever since the state with this version.
    pub fn absent_since(key: Bytes, since: Version) -> Self {
        Watch { since: Some(since), ..Watch::new(key, Condition::IfAbsent) }
    }

    fn level(&self) -> Level {
        let least = if self.is_observed { Level::EARLY_ABORTS } else { Level::ONE };
        least.max(self.condition.level()).max(key_level(&self.key))
    }

    /// Bytes of the key and of the condition's value.
    pub fn payload_bytes(&self) -> usize {
        client_key(&self.key).len() + self.condition.value_bytes()
    }

    /// Validates a client's watch.
    ///
    /// # Errors
    /// `InvalidArgument` with the field and its limit.
    pub fn check(&self, limits: &Limits) -> Result<(), Error> {
        limits.check_key(&self.key)?;
        limits.check_condition(&self.condition, self.payload_bytes())
    }

    pub(crate) fn encode(&self, out: &mut BytesMut) {
        put_key(out, &self.key);
        if self.is_observed {
            out.put_u8(OBSERVED_TAG);
        }
        match (&self.condition, self.since) {
            (Condition::IfAbsent, None) => out.put_u8(0),
            (Condition::IfVersion(version), _) => {
                out.put_u8(1);
                put_varint(out, version.0);
            }
            (Condition::IfAbsent, Some(since)) => {
                out.put_u8(2);
                put_varint(out, since.0);
            }
            (other, _) => {
                out.put_u8(3);
                other.encode(out);
            }
        }
    }

    pub(crate) fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        let key = get_key(input)?;
        let (is_observed, tag) = match get_u8(input, "watch")? {
            OBSERVED_TAG => (true, get_u8(input, "watch")?),
            tag => (false, tag),
        };
        let watch = match tag {
            0 => Watch::of(key, None),
            1 => Watch::of(key, Some(Version(get_varint(input, "version")?))),
            2 => Watch::absent_since(key, Version(get_varint(input, "version")?)),
            3 => match Condition::decode(input)? {
                // These conditions have their own tags: a watch has exactly one encoding.
                Condition::IfAbsent | Condition::IfVersion(_) => {
                    return Err(wire::Error::Malformed { what: "watch" });
                }
                condition => Watch::new(key, condition),
            },
            tag => return Err(wire::Error::Tag { what: "watch", tag: u64::from(tag) }),
        };
        Ok(Watch { is_observed, ..watch })
    }
}

impl TransactionStep {
    #[inline]
    pub fn call(&self) -> Option<&Call> {
        match self {
            Self::Write(Command::Call(call)) | Self::Read(Query::Call(call)) => Some(call),
            _ => None,
        }
    }

    pub fn call_mut(&mut self) -> Option<&mut Call> {
        match self {
            Self::Write(Command::Call(call)) | Self::Read(Query::Call(call)) => {
                Some(Arc::make_mut(call))
            }
            _ => None,
        }
    }

    /// Whether the step returns a value or elements, so that a reply budget may refuse it.
    #[inline]
    pub fn returns_data(&self) -> bool {
        self.returned_key().is_some() || self.call().is_some_and(|call| call.effect.returns_data())
    }

    /// The key, or the first of several; `None` for a command that is not allowed in a transaction.
    pub fn key(&self) -> Option<&Bytes> {
        match self {
            TransactionStep::Write(command) => command.key(),
            TransactionStep::Read(query) => query.key(),
        }
    }

    /// The keys after the first.
    pub fn other_keys(&self) -> &[Bytes] {
        match self {
            TransactionStep::Write(command) => command.other_keys(),
            TransactionStep::Read(query) => query.other_keys(),
        }
    }

    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.key().into_iter().chain(self.other_keys())
    }

    /// How many operations of a transaction the step counts as: one for every two keys. That bounds the slots of a
    /// remembered reply.
    pub fn weight(&self) -> usize {
        1 + self.other_keys().len() / 2
    }

    /// The command, if the step writes.
    pub fn write(&self) -> Option<&Command> {
        match self {
            TransactionStep::Write(command) => Some(command),
            TransactionStep::Read(_) => None,
        }
    }

    /// Whether the step is a query or a read-only script.
    pub fn only_reads(&self) -> bool {
        self.write().is_none_or(Command::only_reads)
    }

    /// Bytes of keys and value.
    pub fn payload_bytes(&self) -> usize {
        match self {
            TransactionStep::Write(command) => command.payload_bytes(),
            TransactionStep::Read(query) => query.payload_bytes(),
        }
    }

    /// The lowest level that has this step.
    pub fn level(&self) -> Level {
        match self {
            TransactionStep::Write(command) => command.level(),
            TransactionStep::Read(query) => query.level(),
        }
    }

    /// Whether the step may increase the shard's size.
    pub fn may_increase_size(&self) -> bool {
        matches!(self, TransactionStep::Write(command) if command.may_increase_size())
    }

    /// Whether the size of the value that the step stores depends on stored data.
    pub fn is_edit(&self) -> bool {
        match self.write() {
            Some(
                Command::Append(_) | Command::SetRange(_) | Command::Copy(_) | Command::Rename(_),
            ) => true,
            Some(Command::Call(call)) => call.effect == CallEffect::Strings,
            _ => false,
        }
    }

    /// The key whose value is returned, if any.
    pub fn returned_key(&self) -> Option<&Bytes> {
        match self {
            TransactionStep::Write(command) => command.returned_key(),
            TransactionStep::Read(query) => query.returned_key(),
        }
    }

    fn encoded_bytes(&self) -> usize {
        1 + match self {
            TransactionStep::Write(command) => command.encoded_bytes(),
            TransactionStep::Read(query) => query.encoded_bytes(),
        }
    }

    pub(crate) fn encode(&self, out: &mut BytesMut) {
        assert!(self.key().is_some(), "a step is about one key");
        match self {
            TransactionStep::Write(command) => {
                out.put_u8(1);
                command.encode(out);
            }
            TransactionStep::Read(query) => {
                out.put_u8(2);
                query.encode(out);
            }
        }
    }

    pub(crate) fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        let step = match get_u8(input, "step")? {
            1 => TransactionStep::Write(decode_unnested(input)?),
            2 => TransactionStep::Read(Query::decode(input)?),
            tag => return Err(wire::Error::Tag { what: "step", tag: u64::from(tag) }),
        };
        match step.key() {
            Some(_) => Ok(step),
            None => Err(wire::Error::Malformed { what: "step" }),
        }
    }
}

impl CommandBody for Transaction {
    fn key(&self) -> Option<&Bytes> {
        None
    }

    fn value_bytes(&self) -> usize {
        let watched = self.watches.iter().map(Watch::payload_bytes);
        watched.chain(self.steps.iter().map(TransactionStep::payload_bytes)).sum()
    }

    fn encoded_bytes(&self) -> usize {
        let of_watch =
            |watch: &Watch| watch.payload_bytes() + 5 + 11 + usize::from(watch.is_observed);
        let watches = self.watches.iter().map(of_watch);
        let steps = self.steps.iter().map(TransactionStep::encoded_bytes);
        OVERHEAD_BYTES + 10 + 2 * self.item_lengths.len() + watches.chain(steps).sum::<usize>()
    }

    fn encode(&self, out: &mut BytesMut) {
        let Transaction { watches, steps, mode, item_lengths } = self;
        let bounded = watches.len().max(steps.len()) <= STEPS_CEILING;
        assert!(bounded, "operations of a transaction are bounded");
        assert!(mode.is_atomic() || watches.is_empty(), "watches are atomic");
        assert!(item_lengths.is_empty() || watches.is_empty(), "a sequence has no watches");
        let head = match mode {
            _ if self.is_sequence() => SEQUENCE_MARK,
            TransactionMode::Atomic => watches.len(),
            TransactionMode::Pipeline => PIPELINE_MARK,
            TransactionMode::Batch => BATCH_MARK,
            TransactionMode::AllOrNothing => ALL_OR_NOTHING_MARK,
        };
        put_varint(out, head as u64);
        if head == ALL_OR_NOTHING_MARK {
            put_varint(out, watches.len() as u64);
        }
        watches.iter().for_each(|watch| watch.encode(out));
        put_varint(out, steps.len() as u64);
        steps.iter().for_each(|step| step.encode(out));
        put_item_lengths(out, item_lengths);
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        let head = get_count(input, "watches", ALL_OR_NOTHING_MARK)?;
        let (mode, watches) = match head {
            SEQUENCE_MARK => (TransactionMode::Atomic, 0),
            PIPELINE_MARK => (TransactionMode::Pipeline, 0),
            BATCH_MARK => (TransactionMode::Batch, 0),
            ALL_OR_NOTHING_MARK => {
                (TransactionMode::AllOrNothing, get_count(input, "watches", STEPS_CEILING)?)
            }
            watches => (TransactionMode::Atomic, watches),
        };
        let mut transaction = Transaction { mode, ..Transaction::default() };
        for _ in 0..watches {
            transaction.watches.push(Watch::decode(input)?);
        }
        let count = get_count(input, "steps", STEPS_CEILING)?;
        transaction.steps.reserve_exact(count.min(ORDINARY_ENTRY_STEPS_MAX));
        for _ in 0..count {
            transaction.steps.push(TransactionStep::decode(input)?);
        }
        let weight: usize = transaction.steps.iter().map(TransactionStep::weight).sum();
        if weight > STEPS_CEILING {
            return Err(wire::Error::Malformed { what: "steps" });
        }
        if head == SEQUENCE_MARK {
            transaction.item_lengths = get_item_lengths(input, count)?;
        }
        Ok(transaction)
    }
}

/// Reads a command inside another. One that holds commands itself is refused by its tag, before it is decoded: a peer's
/// input must not control the recursion depth.
pub(super) fn decode_unnested(input: &mut Bytes) -> Result<Command, wire::Error> {
    match input.first() {
        Some(tag @ (&TAG | &RESULT_TAG | &TIMED_RESULT_TAG | &BATCH_TAG)) => {
            Err(wire::Error::Tag { what: "command", tag: u64::from(*tag) })
        }
        _ => Command::decode(input),
    }
}
