//! Call rows: commands that are logged as their id and arguments, and run against the shard's state.
//!
//! `key_calls.rs` splits a call whose keys span shards. `call_errors.rs` restores the kind of a call's error from its
//! text.

pub mod call_errors;
pub mod key_calls;

use std::sync::Arc;

use bytes::Bytes;

use self::key_calls::{KeyBatchesFn, KeyCallsFn};
use super::blocking_command::BlockingFn;
use super::cause::Cause;
use super::command_table;
use super::error_reply::error_reply;
use super::parse::key;
use super::plan::{Context, Plan, render};
use super::pops::IfAbandoned;
use super::row::{KeyPositions, Row};
use crate::collection::{Collection, CollectionRef, StringValue};
use crate::rdb::PrebuiltPayload;
use crate::types::database::client_key;
use crate::types::limits::{AWAITED_KEYS_BYTES_MAX, CALL_KEYS_MAX};
use crate::types::{
    Call, CallEffect, CallOrigin, CollectionType, Command, Level, Query, Reason, RespValue,
    TransactionStep,
};

pub fn wrong_type() -> RespValue {
    error_reply(&Reason::WrongKind.into())
}

/// What a call can read. Its keys belong to the shard.
pub trait View {
    /// The value of a string; `None` if the key is absent. From level 5 on, replicas can have it in different forms.
    ///
    /// # Errors
    /// `WRONGTYPE`.
    fn string(&self, key: &[u8]) -> Result<Option<StringValue>, RespValue>;

    /// The result of `estimate`, which depends only on the key's value and charges nothing. A replica may keep it until
    /// the key changes.
    ///
    /// # Errors
    /// Those of `estimate`.
    fn distinct_count(
        &self,
        key: &[u8],
        estimate: &dyn Fn() -> Result<i64, RespValue>,
    ) -> Result<i64, RespValue>;

    /// A collection of this type; `None` if the key is absent.
    ///
    /// # Errors
    /// `WRONGTYPE`.
    fn collection(
        &self,
        key: &[u8],
        of: CollectionType,
    ) -> Result<Option<CollectionRef<'_>>, RespValue> {
        match self.any_collection(key)? {
            Some(held) if held.collection_type() != of => Err(wrong_type()),
            found => Ok(found),
        }
    }

    /// A collection of any type; `None` if the key is absent.
    ///
    /// # Errors
    /// `WRONGTYPE` for a string or a lock.
    fn any_collection(&self, key: &[u8]) -> Result<Option<CollectionRef<'_>>, RespValue>;

    /// Counts elements of the reply, with `bytes` together, and the work of reading them. A write charges all stored data
    /// that it returns before it changes anything.
    ///
    /// # Errors
    /// The reply or the work would exceed its limit. The call must end with this error.
    fn charge_reply(&self, elements: usize, bytes: usize) -> Result<(), RespValue>;

    /// Charges an element of the reply, and copies it.
    ///
    /// # Errors
    /// Fails as `charge_reply` does.
    fn bulk(&self, element: &[u8]) -> Result<RespValue, RespValue>;

    /// Counts elements that the call passes over in order. Work in proportion to the arguments needs no charge.
    ///
    /// # Errors
    /// The work would exceed its limit. The call must end with this error.
    fn charge_scan(&self, elements: usize, bytes: usize) -> Result<(), RespValue>;

    /// Counts computation on a JSON document. It weighs more than other work, because it takes longer for each byte.
    /// Much of it makes the request long, so that it does not block a worker thread.
    ///
    /// # Errors
    /// Fails as `charge_scan` does.
    fn charge_json(&self, bytes: usize) -> Result<(), RespValue>;

    /// Counts elements that the call looks up, sorts, inserts or removes one by one.
    ///
    /// # Errors
    /// Fails as `charge_scan` does.
    fn charge_lookups(&self, elements: usize, bytes: usize) -> Result<(), RespValue>;

    /// Counts bytes that a write is about to allocate for stored data that its arguments do not hold. `set_string` and
    /// `edit_string` do that themselves.
    ///
    /// # Errors
    /// The request would exceed its limit on memory. The call must end with this error.
    fn charge_memory(&self, bytes: usize) -> Result<(), RespValue>;

    /// Counts bytes that the call is about to allocate until it ends. They are a rule of apply, so they must not depend on
    /// the sizes of types.
    ///
    /// # Errors
    /// If the request would exceed its memory.
    fn charge_scratch(&self, bytes: usize) -> Result<(), RespValue>;

    /// A number in `0..bound`, or 0. For a logged call it is the same on every replica and on a script's overlay.
    fn random_below(&self, bound: usize) -> usize;

    /// The level in the call's record. A function knows an option only from the level that added it, so older
    /// records apply as before. See `Row::level_of_options`.
    fn call_level(&self) -> Level;

    /// The level whose rules of apply hold now.
    fn shard_level(&self) -> Level;

    /// The cluster's hash seed.
    fn seed(&self) -> u64;

    /// The group's log time. A script's call has the same on its overlay and at apply. A value that stores it must convert it
    /// with `SideRef::value_time_ms`.
    fn log_time_ms(&self) -> u64;

    /// The current time: log time for a logged call. An unlogged read of level 3 gets the leader's clock, which also runs
    /// while nothing is written.
    fn now_ms(&self) -> u64;

    /// The wall time of the log entry, milliseconds since the Unix epoch.
    ///
    /// # Errors
    /// The group does not know it.
    fn wall_ms(&self) -> Result<u64, RespValue>;
}

/// What a call can change. Each write gets a version of its own, and nothing is evicted before the call ends. A write
/// stays if the call fails later, so a call checks all that it can first.
pub trait Db: View {
    /// Names the cause of the next writes for the change feed, in place of the row's.
    fn set_cause(&mut self, cause: Cause);

    /// Counts the work of removing a range of elements. In a long entry, no range is too large by itself.
    ///
    /// # Errors
    /// Fails as `charge_scan` does.
    fn charge_trim(&self, work_bytes: usize) -> Result<(), RespValue>;

    /// Ends a call in an ordinary entry before its work. The leader then proposes it as a long one.
    ///
    /// # Errors
    /// The entry is an ordinary one.
    fn require_long(&self) -> Result<(), RespValue>;

    /// Checks that a string of this length can be stored, before it is built.
    ///
    /// # Errors
    /// Redis's text for a string that is too long.
    fn check_length(&self, key: &[u8], length: u64) -> Result<(), RespValue>;

    /// Stores a string. Without `Ttl::Keep` it replaces a value of any type.
    ///
    /// # Errors
    /// `WRONGTYPE`, or as `check_length`. Nothing has changed.
    fn set_string(&mut self, key: &[u8], value: &[u8], ttl: Ttl) -> Result<(), RespValue>;

    /// Replaces a value of any type with a string of `length`, and resets its deadline. `fill` writes the part at each
    /// offset, so a long string is not in memory twice.
    ///
    /// # Errors
    /// Fails as `set_string` does.
    fn build_string(
        &mut self,
        key: &[u8],
        length: usize,
        fill: &dyn Fn(usize, &mut [u8]),
    ) -> Result<(), RespValue>;

    /// Pads the key's string, which is `old`, with zeros to `length`, and replaces `bytes` by their sorted offsets within
    /// that length. Keeps the deadline.
    ///
    /// # Errors
    /// Fails as `set_string` does.
    fn edit_string(
        &mut self,
        key: &[u8],
        old: StringValue,
        length: usize,
        bytes: &[(usize, u8)],
    ) -> Result<(), RespValue>;

    /// False if the key is absent, or never expires.
    fn has_deadline(&self, key: &[u8]) -> bool;

    /// Counts as a use of the key for eviction, for a write that changes nothing.
    fn touch(&mut self, key: &[u8]);

    /// Deletes a key, if it exists.
    ///
    /// # Errors
    /// `WRONGTYPE` for a lock.
    fn delete(&mut self, key: &[u8]) -> Result<(), RespValue>;

    /// Checks that the key's collection, or a new one, can take `elements` more with `bytes` together.
    ///
    /// # Errors
    /// It might exceed its share of the shard; `WRONGTYPE` for a string or a lock.
    fn check_growth(&self, key: &[u8], elements: usize, bytes: usize) -> Result<(), RespValue>;

    /// Checks and charges a change that gives a record map the logical size `bytes_after`, by new records of
    /// `written_bytes`. A call reserves once for each key, and for all keys before its first write.
    ///
    /// # Errors
    /// The key would be too large, or the request exceeds its budget. The call must end with this error.
    fn reserve(&self, key: &[u8], bytes_after: u64, written_bytes: usize) -> Result<(), RespValue>;

    /// Changes a collection in place, and keeps its deadline. An absent key starts empty, and an emptied collection other
    /// than a stream is deleted. `change` runs once, must not assign another collection, and returns whether it changed
    /// anything. Only then does the key get a version.
    ///
    /// # Errors
    /// `WRONGTYPE`; `change` has not run.
    fn update(
        &mut self,
        key: &[u8],
        of: CollectionType,
        change: &mut dyn FnMut(&mut Collection) -> bool,
    ) -> Result<(), RespValue>;

    /// Replaces a value of any type and resets its deadline. An empty collection deletes the key. The caller has charged
    /// the collection's memory.
    ///
    /// # Errors
    /// The collection exceeds its share of the shard; `WRONGTYPE` for a lock. Nothing has changed.
    fn store(&mut self, key: &[u8], value: Collection) -> Result<(), RespValue> {
        self.store_with(key, value, Ttl::Reset)
    }

    /// Replaces a value of any type with a collection, as `store` does, but `ttl` decides the deadline.
    fn store_with(&mut self, key: &[u8], value: Collection, ttl: Ttl) -> Result<(), RespValue>;

    /// Checks that a collection of this logical size can be stored, before it is built.
    ///
    /// # Errors
    /// It would exceed its share of the shard.
    fn check_collection_bytes(&self, key: &[u8], bytes: u64) -> Result<(), RespValue>;

    /// The longest string or element that the call may store.
    fn value_bytes_max(&self) -> usize;

    /// The value of a payload of `DUMP`, if this node has built it already.
    fn prebuilt(&self, payload: &[u8]) -> Option<Arc<PrebuiltPayload>>;

    /// Sets a key's counter, if the policy is LFU.
    fn set_frequency(&mut self, key: &[u8], frequency: u8);
}

/// What a write does with the key's deadline. A new key gets `cache.default_ttl`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ttl {
    Keep,
    /// The key gets the deadline that a new key would get.
    Reset,
    AfterMs(u64),
    /// No deadline, whatever the default is.
    Never,
}

/// Runs a write on its keys and its other arguments. It must be deterministic, and its behaviour is part of the log
/// format. It must not panic whatever the arguments are; only their number is checked.
pub type WriteFn = fn(&mut dyn Db, &[Bytes], &[Bytes]) -> Result<RespValue, RespValue>;

/// Runs a read on its keys and its other arguments. The rules of `WriteFn` apply.
pub type ReadFn = fn(&dyn View, &[Bytes], &[Bytes]) -> Result<RespValue, RespValue>;

/// Upper bound of the logical bytes of the value that the arguments encode, under this `limits.value_max`.
pub type LoadedBytesFn = fn(&[Bytes], usize) -> u64;

#[derive(Clone, Copy, Debug)]
pub enum CallFn {
    Write(WriteFn),
    Read(ReadFn),
}

/// The times inside a value that a read depends on. It waits for a tick if log time lags behind them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TimeUse {
    /// The deadlines of all fields of a hash.
    AllFields,
    /// The deadlines of the fields among the read's arguments.
    NamedFields,
}

/// The part of a row that only calls have.
#[derive(Clone, Copy, Debug)]
pub struct CallRow {
    pub id: u16,
    pub level: Level,
    pub run: CallFn,
    /// See `Row::effect`.
    pub effect: CallEffect,
    /// See `Row::cause`.
    pub cause: Option<Cause>,
    pub time_use: TimeUse,
    /// See `Row::bounded`.
    pub bounded_from: Option<Level>,
    pub(super) if_abandoned: IfAbandoned,
    pub(super) blocking: Option<BlockingFn>,
    /// See `Row::key_calls`.
    pub(super) key_calls: Option<KeyCallsFn>,
    /// See `Row::key_batches`.
    pub(super) key_batches: Option<KeyBatchesFn>,
    /// See `Row::loads`.
    pub(super) loaded_bytes: Option<LoadedBytesFn>,
    /// See `Row::makes_length`.
    pub(super) length: Option<fn(&[Bytes]) -> u64>,
    /// See `Row::level_of_options`.
    pub(super) level_of_options: Option<fn(&[Bytes]) -> Level>,
}

impl CallRow {
    pub(super) const fn new(id: u16, level: Level, run: CallFn) -> Self {
        CallRow {
            id,
            level,
            run,
            effect: CallEffect::Reads,
            cause: None,
            time_use: TimeUse::AllFields,
            bounded_from: None,
            if_abandoned: IfAbandoned::Finish,
            blocking: None,
            key_calls: None,
            key_batches: None,
            loaded_bytes: None,
            length: None,
            level_of_options: None,
        }
    }
}

/// `GEORADIUS_RO` for `GEORADIUS`. It serves a command line without a destination, outside the log.
#[inline(never)]
fn read_only_form(row: &Row) -> Option<&'static Row> {
    command_table::find(&[row.name.as_bytes(), b"_ro"].concat())
}

/// All keys of a waiter travel in one frame.
fn check_awaited(keys: &[Bytes]) -> Result<(), RespValue> {
    let bytes: usize = keys.iter().map(|key| client_key(key).len()).sum();
    let problem = if keys.len() > CALL_KEYS_MAX {
        format!("{} are named, at most {CALL_KEYS_MAX}", keys.len())
    } else if bytes > AWAITED_KEYS_BYTES_MAX {
        format!("{bytes} bytes of keys are named, at most {AWAITED_KEYS_BYTES_MAX}")
    } else {
        return Ok(());
    };
    Err(error_reply(&Reason::InvalidArgument { field: "key", problem }.into()))
}

/// Separates the keys from the other arguments.
pub(super) fn plan(
    row: &Row,
    call: &CallRow,
    args: &[Bytes],
    context: &Context<'_>,
) -> Result<Plan, RespValue> {
    let (mut keys, mut others) = (Vec::new(), Vec::new());
    let mut key_indices = row.key_indices(args);
    let mut next_key = key_indices.next();
    if next_key.is_none() {
        return Err((row.keys_error)(row, args));
    }
    for (at, arg) in args.iter().enumerate().skip(1) {
        if next_key == Some(at) {
            keys.push(key(arg, context)?);
            next_key = key_indices.next();
        } else {
            others.push(arg.clone());
        }
    }
    if let KeyPositions::SourceAndStore(_) = row.key_positions {
        if let ([_], Some(read_only)) = (&keys[..], read_only_form(row)) {
            return read_only.plan(args, context);
        }
        // `CallEffect::Stores` writes the first key.
        keys.reverse();
        others = args[2..].to_vec();
    }
    if call.blocking.is_some() {
        check_awaited(&keys)?;
    }
    // A longer value is refused when the call runs. The growth of a record map is only an allowance, which `stamp` lowers.
    let length = call
        .length
        .map(|length| length(&others))
        .filter(|n| call.effect == CallEffect::Writes || *n <= context.limits.string_max() as u64);
    let loaded = call
        .loaded_bytes
        .map(|of| of(&others, context.limits.value_max).min(Call::LENGTH_CEILING as u64));
    let logged = Arc::new(Call {
        id: call.id,
        level: call.level_of_options.map_or(call.level, |of| of(&others).max(call.level)),
        keys,
        args: others,
        length_max: length.or(loaded).unwrap_or(0) as usize,
        value_bytes_max: 0,
        new_ttl_ms: None,
        effect: call.effect,
        origin: CallOrigin::Request,
    });
    let step = match call.run {
        CallFn::Write(_) => TransactionStep::Write(Command::Call(logged)),
        CallFn::Read(_) => TransactionStep::Read(Query::Call(logged)),
    };
    Plan::checked(step, render::resp, context)
}
