//! The log entries of a shard in format 3.

use bytes::Bytes;
use raftcache_core::types::wire::{
    Error, finish, get_bytes, get_u8, get_u32, get_u64, get_u128, get_varint,
};
use raftcache_core::types::{Value, ValueKind};

/// Most writes of an entry, and most steps or watches of a transaction.
pub(super) const WRITES_MAX: usize = 1024;
const WHAT: &str = "command";

pub(super) struct OldBatch {
    pub(super) stamp_ms: u64,
    /// Hashes of keys that were read.
    pub(super) touches: Vec<u32>,
    pub(super) writes: Vec<(Option<OldRequestId>, OldCommand)>,
}

pub(super) struct OldRequestId {
    pub(super) of_caller: bool,
    pub(super) session: u128,
    pub(super) sequence: u64,
    pub(super) part: u64,
    /// How long ago a retry was first sent, at most.
    pub(super) age_ms_max: Option<u64>,
}

pub(super) enum OldCommand {
    Key(Bytes, KeyOp),
    Transaction { watches: Vec<(Bytes, Watched)>, steps: Vec<(Bytes, KeyOp)> },
    Tick,
    SetLimit(u64),
    Flush,
}

/// An operation on one key. `returns` marks the variants that reply with the value, such as `GETSET`.
pub(super) enum KeyOp {
    Set {
        value: Value,
        ends: Ends,
        guard: Guard,
        returns: bool,
    },
    Delete {
        guard: Guard,
        returns: bool,
    },
    Expire {
        ends: Ends,
        guard: ExpireGuard,
        returns: bool,
    },
    Increment(i64),
    IncrementFloat(Bytes),
    Append(Value),
    SetRange {
        offset: usize,
        value: Value,
    },
    Copy {
        to: Bytes,
        guard: Guard,
        renames: bool,
    },
    Lock {
        owner: Bytes,
        ttl_ms: u64,
        locks_max: u64,
    },
    Renew {
        owner: Bytes,
        token: u64,
        ttl_ms: u64,
    },
    Unlock {
        owner: Bytes,
        token: u64,
    },
    Fill(OldFill),
    /// A read within a transaction. `Get` is the range from 0 to -1.
    Read {
        start: i64,
        end: i64,
    },
    Inspect,
}

pub(super) struct OldFill {
    pub(super) value: Value,
    pub(super) soft_ms: Option<u64>,
    pub(super) ends: Ends,
    pub(super) cost_ms: u64,
    /// The fill is refused if the key changed after this version.
    pub(super) since: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Ends {
    Never,
    AfterMs(u64),
    AtMs(u64),
    Keep,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Guard {
    Always,
    IfAbsent,
    IfPresent,
    IfVersion(u64),
}

#[derive(Clone, Copy)]
pub(super) enum ExpireGuard {
    Always,
    IfNone,
    IfSome,
    IfLater,
    IfEarlier,
    IfSomeAndEarlier,
}

#[derive(Clone, Copy)]
pub(super) enum Watched {
    Absent,
    Version(u64),
    AbsentSince(u64),
}

impl OldCommand {
    /// The number of versions that the command uses up.
    pub(super) fn positions(&self) -> usize {
        match self {
            OldCommand::Transaction { steps, .. } => steps.len().max(1),
            _ => 1,
        }
    }

    pub(super) fn keys(&self) -> Vec<&Bytes> {
        match self {
            OldCommand::Key(key, op) => [key].into_iter().chain(op.target()).collect(),
            OldCommand::Transaction { watches, steps } => {
                let stepped =
                    steps.iter().flat_map(|(key, op)| [key].into_iter().chain(op.target()));
                watches.iter().map(|(key, _)| key).chain(stepped).collect()
            }
            OldCommand::Tick | OldCommand::SetLimit(_) | OldCommand::Flush => Vec::new(),
        }
    }
}

impl KeyOp {
    fn target(&self) -> Option<&Bytes> {
        if let KeyOp::Copy { to, .. } = self { Some(to) } else { None }
    }
}

pub(super) fn decode(mut payload: Bytes) -> Result<OldBatch, Error> {
    let input = &mut payload;
    match get_u8(input, "log format")? {
        1 => {}
        tag => return Err(unknown("log format", tag)),
    }
    let stamp_ms = number(input)?;
    let touches = get_list(input, input.len(), |input| get_u32(input, "touch"))?;
    let writes =
        get_list(input, WRITES_MAX, |input| Ok((get_request_id(input)?, get_command(input)?)))?;
    finish(input, "batch")?;
    Ok(OldBatch { stamp_ms, touches, writes })
}

pub(super) fn unknown(what: &'static str, tag: u8) -> Error {
    Error::Tag { what, tag: tag.into() }
}

pub(super) fn number(input: &mut Bytes) -> Result<u64, Error> {
    get_varint(input, "number")
}

fn signed(input: &mut Bytes) -> Result<i64, Error> {
    get_u64(input, "number").map(u64::cast_signed)
}

pub(super) fn get_option(input: &mut Bytes) -> Result<Option<u64>, Error> {
    match get_u8(input, "option")? {
        0 => Ok(None),
        1 => number(input).map(Some),
        tag => Err(unknown("option", tag)),
    }
}

pub(super) fn get_list<T>(
    input: &mut Bytes,
    count_max: usize,
    mut get: impl FnMut(&mut Bytes) -> Result<T, Error>,
) -> Result<Vec<T>, Error> {
    let count = number(input)?;
    if count > count_max as u64 {
        return Err(Error::Malformed { what: "count" });
    }
    (0..count).map(|_| get(input)).collect()
}

pub(super) fn get_kind(input: &mut Bytes) -> Result<ValueKind, Error> {
    match get_u8(input, "value kind")? {
        0 => Ok(ValueKind::Bytes),
        1 => Ok(ValueKind::Text),
        tag => Err(unknown("value kind", tag)),
    }
}

fn get_value(input: &mut Bytes) -> Result<Value, Error> {
    Ok(Value { kind: get_kind(input)?, data: get_bytes(input, "value")? })
}

fn get_request_id(input: &mut Bytes) -> Result<Option<OldRequestId>, Error> {
    let flags = match get_u8(input, "write flags")? {
        0 => return Ok(None),
        flags if flags & 1 == 0 || flags > 15 => return Err(unknown("write flags", flags)),
        flags => flags,
    };
    Ok(Some(OldRequestId {
        of_caller: flags & 2 != 0,
        session: get_u128(input, "id")?,
        sequence: number(input)?,
        part: if flags & 4 == 0 { 0 } else { number(input)? },
        age_ms_max: if flags & 8 == 0 { None } else { Some(number(input)?) },
    }))
}

fn get_command(input: &mut Bytes) -> Result<OldCommand, Error> {
    Ok(match get_u8(input, WHAT)? {
        3 => OldCommand::Tick,
        4 => OldCommand::SetLimit(number(input)?),
        13 => OldCommand::Transaction {
            watches: get_list(input, WRITES_MAX, get_watch)?,
            steps: get_list(input, WRITES_MAX, get_step)?,
        },
        14 => OldCommand::Flush,
        tag => OldCommand::Key(get_bytes(input, "key")?, get_op(tag, input)?),
    })
}

fn get_op(tag: u8, input: &mut Bytes) -> Result<KeyOp, Error> {
    Ok(match tag {
        1 | 5 => KeyOp::Set {
            value: get_value(input)?,
            ends: get_ends(input)?,
            guard: get_guard(input)?,
            returns: tag == 5,
        },
        2 | 6 => KeyOp::Delete { guard: get_guard(input)?, returns: tag == 6 },
        7 | 8 => KeyOp::Expire {
            ends: get_ends(input)?,
            guard: get_expire_guard(input)?,
            returns: tag == 8,
        },
        9 => KeyOp::Increment(signed(input)?),
        10 => KeyOp::IncrementFloat(get_bytes(input, WHAT)?),
        11 => KeyOp::Append(get_value(input)?),
        12 => KeyOp::SetRange {
            offset: usize::try_from(number(input)?).unwrap_or(usize::MAX),
            value: get_value(input)?,
        },
        15 => KeyOp::Lock {
            owner: get_bytes(input, WHAT)?,
            ttl_ms: number(input)?,
            locks_max: number(input)?,
        },
        16 => KeyOp::Renew {
            owner: get_bytes(input, WHAT)?,
            token: number(input)?,
            ttl_ms: number(input)?,
        },
        17 => KeyOp::Unlock { owner: get_bytes(input, WHAT)?, token: number(input)? },
        18 => {
            let (value, soft_ms) = (get_value(input)?, get_option(input)?);
            let (ends, cost_ms, _token) = (get_ends(input)?, number(input)?, signed(input)?);
            KeyOp::Fill(OldFill { value, soft_ms, ends, cost_ms, since: get_option(input)? })
        }
        24 | 25 => KeyOp::Copy {
            to: get_bytes(input, "key")?,
            guard: get_guard(input)?,
            renames: tag == 25,
        },
        tag => return Err(unknown(WHAT, tag)),
    })
}

fn get_watch(input: &mut Bytes) -> Result<(Bytes, Watched), Error> {
    let key = get_bytes(input, "key")?;
    match get_u8(input, "watch")? {
        0 => Ok((key, Watched::Absent)),
        1 => Ok((key, Watched::Version(number(input)?))),
        2 => Ok((key, Watched::AbsentSince(number(input)?))),
        tag => Err(unknown("watch", tag)),
    }
}

fn get_step(input: &mut Bytes) -> Result<(Bytes, KeyOp), Error> {
    let (step, tag) = (get_u8(input, "step")?, get_u8(input, WHAT)?);
    let key = get_bytes(input, "key")?;
    let op = match (step, tag) {
        (1, tag) => get_op(tag, input)?,
        (2, 1) => KeyOp::Read { start: 0, end: -1 },
        (2, 2) => KeyOp::Inspect,
        (2, 3) => KeyOp::Read { start: signed(input)?, end: signed(input)? },
        _ => return Err(Error::Malformed { what: "step" }),
    };
    Ok((key, op))
}

fn get_ends(input: &mut Bytes) -> Result<Ends, Error> {
    Ok(match get_u8(input, "expiry")? {
        0 => Ends::Never,
        1 => Ends::AfterMs(number(input)?),
        2 => Ends::AtMs(number(input)?),
        3 => Ends::Keep,
        tag => return Err(unknown("expiry", tag)),
    })
}

fn get_guard(input: &mut Bytes) -> Result<Guard, Error> {
    Ok(match get_u8(input, "condition")? {
        0 => Guard::Always,
        1 => Guard::IfAbsent,
        2 => Guard::IfPresent,
        3 => Guard::IfVersion(number(input)?),
        tag => return Err(unknown("condition", tag)),
    })
}

fn get_expire_guard(input: &mut Bytes) -> Result<ExpireGuard, Error> {
    Ok(match get_u8(input, "expire condition")? {
        0 => ExpireGuard::Always,
        1 => ExpireGuard::IfNone,
        2 => ExpireGuard::IfSome,
        3 => ExpireGuard::IfLater,
        4 => ExpireGuard::IfEarlier,
        5 => ExpireGuard::IfSomeAndEarlier,
        tag => return Err(unknown("expire condition", tag)),
    })
}
