//! Call rows: commands that are logged as their id and arguments, and run against the shard's state.

use bytes::Bytes;

use super::parse::key;
use super::plan::{Context, Plan};
use super::render;
use super::row::Row;
use crate::types::{Call, Command, Level, Query, RespValue, TransactionStep};

/// What a call can read. Its keys belong to the shard.
pub trait View {
    /// The value of a string; `None` if the key is absent.
    ///
    /// # Errors
    /// `WRONGTYPE`.
    fn string(&self, key: &[u8]) -> Result<Option<Bytes>, RespValue>;
}

/// What a call can change. Each write gets a version of its own, and nothing is evicted before the call ends. A write
/// stays if the call fails later, so a call checks all that it can first.
pub trait Db: View {
    /// Checks that a string of this length can be stored, before it is built.
    ///
    /// # Errors
    /// Redis's text for a string that is too long.
    fn check_length(&self, key: &[u8], length: u64) -> Result<(), RespValue>;

    /// Stores a string.
    ///
    /// # Errors
    /// `WRONGTYPE`, or as `check_length`. Nothing has changed.
    fn set_string(&mut self, key: &[u8], value: &[u8], ttl: Ttl) -> Result<(), RespValue>;

    /// Deletes a key, if it exists.
    ///
    /// # Errors
    /// `WRONGTYPE` for a lock.
    fn delete(&mut self, key: &[u8]) -> Result<(), RespValue>;
}

/// What a write does with the key's deadline. A new key gets `cache.default_ttl`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ttl {
    Keep,
    /// As for a new key.
    Reset,
}

/// Runs a write on its keys and its other arguments. It must be deterministic, and its behaviour is part of the log
/// format. It must not panic whatever the arguments are; only their number is checked.
pub type WriteFn = fn(&mut dyn Db, &[Bytes], &[Bytes]) -> Result<RespValue, RespValue>;

/// As `WriteFn`, for a read.
pub type ReadFn = fn(&dyn View, &[Bytes], &[Bytes]) -> Result<RespValue, RespValue>;

#[derive(Clone, Copy, Debug)]
pub enum CallFn {
    Write(WriteFn),
    Read(ReadFn),
}

/// The part of a row that only calls have.
#[derive(Clone, Copy, Debug)]
pub struct CallRow {
    pub id: u16,
    pub level: Level,
    pub run: CallFn,
    /// See `Row::makes_length`.
    pub(super) length: Option<fn(&[Bytes]) -> u64>,
}

impl CallRow {
    pub(super) const fn write(id: u16, level: Level, run: WriteFn) -> Self {
        CallRow { id, level, run: CallFn::Write(run), length: None }
    }

    pub(super) const fn read(id: u16, level: Level, run: ReadFn) -> Self {
        CallRow { id, level, run: CallFn::Read(run), length: None }
    }
}

/// Separates the keys from the other arguments.
pub(super) fn plan(
    row: &Row,
    call: &CallRow,
    args: &[Bytes],
    context: &Context<'_>,
) -> Result<Plan, RespValue> {
    let (mut keys, mut others) = (Vec::new(), Vec::new());
    let mut key_indices = row.key_indices(args).peekable();
    for (at, arg) in args.iter().enumerate().skip(1) {
        match key_indices.next_if_eq(&at) {
            Some(_) => keys.push(key(arg, context)?),
            None => others.push(arg.clone()),
        }
    }
    // A longer value is refused when the call runs.
    let length =
        call.length.map(|length| length(&others)).filter(|n| *n <= context.limits.value_max as u64);
    let logged = Box::new(Call {
        id: call.id,
        level: call.level,
        keys,
        args: others,
        length_max: length.unwrap_or(0) as usize,
        value_bytes_max: 0,
        new_ttl_ms: None,
    });
    let step = match call.run {
        CallFn::Write(_) => TransactionStep::Write(Command::Call(logged)),
        CallFn::Read(_) => TransactionStep::Read(Query::Call(logged)),
    };
    Plan::checked(step, render::resp, context)
}
