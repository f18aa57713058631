//! Entry ids and options of the stream commands, with Redis's errors.

use std::ops::Bound;

use bytes::Bytes;

use super::acks::IfUnacknowledged;
use super::producers::Idempotence;
use crate::collection::{StreamId, StreamRef};
use crate::redis::arguments;
use crate::redis::parse::{c_string, is, parse_i64, printable, syntax_error};
use crate::types::limits::SHORT_KEY_BYTES_MAX;
use crate::types::{Level, RespValue};

/// The longest id that Redis parses.
const ID_BYTES_MAX: usize = 127;
/// Most entries that a trim with `~` and without `LIMIT` removes, as with Redis's default settings.
const APPROXIMATE_TRIM_ENTRIES_MAX: usize = 10_000;

fn invalid_id() -> RespValue {
    RespValue::error("ERR Invalid stream ID specified as stream command argument")
}

/// The time of an id, and the text after its `-`.
fn split_id(arg: &[u8]) -> Result<(u64, Option<&[u8]>), RespValue> {
    let mut parts = c_string(arg).splitn(2, |byte| *byte == b'-');
    let ms = parts.next().filter(|_| arg.len() <= ID_BYTES_MAX).and_then(id_part);
    Ok((ms.ok_or_else(invalid_id)?, parts.next()))
}

/// Redis refuses a plain negative number, and leaves all else to `strtoull`: it skips white space, and a `-` wraps.
fn id_part(text: &[u8]) -> Option<u64> {
    if let Ok(number) = parse_i64(text) {
        return u64::try_from(number).ok();
    }
    let text =
        std::str::from_utf8(text).ok()?.trim_start_matches(|c| matches!(c, ' ' | '\t'..='\r'));
    match text.strip_prefix('-').filter(|digits| !digits.starts_with('+')) {
        Some(digits) => digits.parse().ok().map(u64::wrapping_neg),
        None => text.parse().ok(),
    }
}

fn id_or(arg: &[u8], default_seq: u64) -> Result<StreamId, RespValue> {
    let (ms, seq) = split_id(arg)?;
    Ok(StreamId { ms, seq: seq.map_or(Some(default_seq), id_part).ok_or_else(invalid_id)? })
}

/// `ms-seq`, or `ms` for `ms-0`.
pub(in crate::redis) fn entry_id(arg: &[u8]) -> Result<StreamId, RespValue> {
    id_or(arg, 0)
}

pub(super) fn entry_ids(args: &[Bytes]) -> Result<Vec<StreamId>, RespValue> {
    args.iter().map(|arg| entry_id(arg)).collect()
}

/// The first and the last id of a range, both included.
pub(super) fn id_range(start: &[u8], end: &[u8]) -> Result<(StreamId, StreamId), RespValue> {
    let bound = |arg: &[u8], name, default_seq, inward: fn(StreamId) -> Option<StreamId>| match arg
    {
        [b'(', id @ ..] => inward(id_or(id, default_seq)?)
            .ok_or_else(|| RespValue::error(format!("ERR invalid {name} ID for the interval"))),
        _ if is(arg, "-") => Ok(StreamId::MIN),
        _ if is(arg, "+") => Ok(StreamId::MAX),
        _ => id_or(arg, default_seq),
    };
    Ok((
        bound(start, "start", 0, StreamId::successor)?,
        bound(end, "end", u64::MAX, StreamId::predecessor)?,
    ))
}

/// The id that `XADD` asks for.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(in crate::redis) enum NewEntryId {
    /// `*`.
    #[default]
    Now,
    /// `ms-*`.
    At(u64),
    Exact(StreamId),
}

impl NewEntryId {
    fn parse(arg: &[u8]) -> Result<Self, RespValue> {
        if is(arg, "*") {
            return Ok(NewEntryId::Now);
        }
        match split_id(arg)? {
            (ms, Some(b"*")) => Ok(NewEntryId::At(ms)),
            _ => entry_id(arg).map(NewEntryId::Exact),
        }
    }
}

#[derive(Clone, Copy)]
enum TrimThreshold {
    MaxLen(usize),
    MinId(StreamId),
}

/// The arguments of `XADD`. `XTRIM` takes only those that trim.
#[derive(Default)]
pub(in crate::redis) struct StreamWrite<'a> {
    threshold: Option<TrimThreshold>,
    approximate: bool,
    limit: Option<usize>,
    pub(super) if_unacknowledged: Option<IfUnacknowledged>,
    pub(super) idempotence: Option<Idempotence<'a>>,
    /// `NOMKSTREAM`.
    pub(in crate::redis) must_exist: bool,
    pub(in crate::redis) id: NewEntryId,
    /// Fields and values alternate.
    pub(in crate::redis) fields: &'a [Bytes],
}

impl<'a> StreamWrite<'a> {
    /// The level that the options need. A field that looks like an option may raise it, which does no harm.
    pub(super) fn level(args: &[Bytes]) -> Level {
        let is_newer = |arg: &Bytes| {
            matches!(arg.first(), Some(b'A'..))
                && arg.len() <= "idmpauto".len()
                && (IfUnacknowledged::parse(arg).is_some()
                    || is(arg, "idmp")
                    || is(arg, "idmpauto"))
        };
        let mut options = args.iter().take_while(|arg| arg[..] != *b"*");
        if options.any(is_newer) { Level::REDIS_8_OPTIONS } else { Level::TWO }
    }

    pub(in crate::redis) fn parse(
        mut args: &'a [Bytes],
        adds: bool,
        level: Level,
    ) -> Result<Self, RespValue> {
        let (mut write, is_newer) = (StreamWrite::default(), level.has_redis_8_options());
        while let [option, rest @ ..] = args {
            match rest {
                [_, ..] if is(option, "maxlen") || is(option, "minid") => {
                    args = write.parse_threshold(option, rest)?;
                }
                [limit, rest @ ..] if is(option, "limit") => {
                    (write.limit, args) = (Some(not_negative(limit, "LIMIT")?), rest);
                }
                _ if is_newer
                    && write.if_unacknowledged.is_none()
                    && let Some(rule) = IfUnacknowledged::parse(option) =>
                {
                    (write.if_unacknowledged, args) = (Some(rule), rest);
                }
                _ if !adds => return Err(syntax_error()),
                [producer, name, rest @ ..] if is_newer && is(option, "idmp") => {
                    write.set_producer(producer, Some(name))?;
                    args = rest;
                }
                [producer, rest @ ..] if is_newer && is(option, "idmpauto") => {
                    write.set_producer(producer, None)?;
                    args = rest;
                }
                _ if is(option, "nomkstream") => (write.must_exist, args) = (true, rest),
                _ => {
                    (write.id, write.fields) = (NewEntryId::parse(option)?, rest);
                    break;
                }
            }
        }
        let problem = match (write.threshold, write.limit) {
            _ if write.idempotence.is_some() && write.id != NewEntryId::Now => {
                "IDMP/IDMPAUTO can be used only with auto-generated IDs"
            }
            (None, Some(1..)) => "LIMIT cannot be used without specifying a trimming strategy",
            (None, _) if !adds => "XTRIM must be called with a trimming strategy",
            (_, Some(_)) if !write.approximate => {
                "LIMIT cannot be used without the special ~ option"
            }
            _ => return Ok(write),
        };
        Err(RespValue::error(format!("ERR syntax error, {problem}")))
    }

    fn set_producer(
        &mut self,
        producer: &'a [u8],
        name: Option<&'a [u8]>,
    ) -> Result<(), RespValue> {
        if self.idempotence.is_some() {
            return Err(RespValue::error(
                "ERR syntax error, IDMP/IDMPAUTO specified multiple times",
            ));
        }
        self.idempotence = Some(Idempotence::new(producer, name)?);
        Ok(())
    }

    pub(super) fn min_id(&self) -> Option<StreamId> {
        match self.threshold? {
            TrimThreshold::MinId(min) => Some(min),
            TrimThreshold::MaxLen(_) => None,
        }
    }

    /// Returns the arguments after the threshold.
    fn parse_threshold(
        &mut self,
        option: &[u8],
        args: &'a [Bytes],
    ) -> Result<&'a [Bytes], RespValue> {
        if self.threshold.is_some() {
            return Err(RespValue::error(
                "ERR syntax error, MAXLEN and MINID options at the same time are not compatible",
            ));
        }
        let (approximate, value, rest) = match args {
            [sign, value, rest @ ..] if is(sign, "~") || is(sign, "=") => {
                (is(sign, "~"), value, rest)
            }
            [value, rest @ ..] => (false, value, rest),
            [] => return Err(syntax_error()),
        };
        self.approximate = approximate;
        self.threshold = Some(if is(option, "maxlen") {
            TrimThreshold::MaxLen(not_negative(value, "MAXLEN")?)
        } else {
            TrimThreshold::MinId(entry_id(value)?)
        });
        Ok(rest)
    }

    /// How many of the oldest entries to remove once `added` is appended. `~` only sets a limit: pages differ between
    /// replicas, so a trim cannot stop at the edge of one.
    pub(super) fn entries_to_trim(&self, stream: StreamRef<'_>, added: Option<StreamId>) -> usize {
        let excess = match self.threshold {
            None => 0,
            Some(TrimThreshold::MaxLen(len)) => {
                (stream.len() + usize::from(added.is_some())).saturating_sub(len)
            }
            Some(TrimThreshold::MinId(min)) => {
                stream.ranks_by_id(Bound::Unbounded, Bound::Excluded(min)).len()
                    + usize::from(added.is_some_and(|id| id < min))
            }
        };
        match self.limit {
            None if self.approximate => excess.min(APPROXIMATE_TRIM_ENTRIES_MAX),
            None | Some(0) => excess,
            Some(limit) => excess.min(limit),
        }
    }
}

fn not_negative(arg: &[u8], name: &str) -> Result<usize, RespValue> {
    usize::try_from(parse_i64(arg)?)
        .map_err(|_| RespValue::error(format!("ERR The {name} argument must be >= 0.")))
}

/// The arguments of `XREAD` or `XREADGROUP`.
#[derive(Default)]
pub(in crate::redis) struct StreamRead<'a> {
    /// The most entries for each stream.
    pub(in crate::redis) count: usize,
    /// With `BLOCK`: its timeout in milliseconds, or `None` for no end.
    pub(in crate::redis) block: Option<Option<u64>>,
    names: Option<[&'a Bytes; 2]>,
    /// With `CLAIM`: pending entries that have been idle so long come first.
    pub(in crate::redis) min_idle_ms: Option<u64>,
    /// `NOACK`.
    pub(in crate::redis) skips_ack: bool,
    /// The arguments after `STREAMS`.
    pub(in crate::redis) ids: &'a [Bytes],
}

impl<'a> StreamRead<'a> {
    /// `CLAIM` needs level 5. A name that looks like it may raise the level, which does no harm.
    pub(super) fn level(args: &[Bytes]) -> Level {
        if args.iter().any(|arg| is(arg, "claim")) { Level::REDIS_8_OPTIONS } else { Level::TWO }
    }

    pub(in crate::redis) fn parse(
        mut args: &'a [Bytes],
        has_group: bool,
        level: Level,
    ) -> Result<Self, RespValue> {
        let needs_group = |option| match has_group {
            true => Ok(()),
            false => Err(RespValue::error(format!(
                "ERR The {option} option is only supported by XREADGROUP. You called XREAD instead."
            ))),
        };
        let mut read = StreamRead { count: usize::MAX, ..Self::default() };
        loop {
            match args {
                [option, _, ..] if is(option, "streams") => {
                    return Ok(StreamRead { ids: &args[1..], ..read });
                }
                [option, value, rest @ ..] if is(option, "count") => {
                    let count = usize::try_from(parse_i64(value)?).ok().filter(|n| *n > 0);
                    (read.count, args) = (count.unwrap_or(usize::MAX), rest);
                }
                [option, value, rest @ ..] if is(option, "block") => {
                    (read.block, args) = (Some(arguments::timeout_ms(value)?), rest);
                }
                [option, group, consumer, rest @ ..] if is(option, "group") => {
                    needs_group("GROUP")?;
                    (read.names, args) = (Some([group, consumer]), rest);
                }
                [option, value, rest @ ..]
                    if level.has_redis_8_options() && is(option, "claim") =>
                {
                    needs_group("CLAIM")?;
                    (read.min_idle_ms, args) = (Some(min_idle_ms(value)?), rest);
                }
                [option, rest @ ..] if is(option, "noack") => {
                    needs_group("NOACK")?;
                    (read.skips_ack, args) = (true, rest);
                }
                _ => return Err(syntax_error()),
            }
        }
    }

    /// The names of the group and of the consumer.
    pub(in crate::redis) fn names(&self) -> Result<[&'a Bytes; 2], RespValue> {
        let missing = || RespValue::error("ERR Missing GROUP option for XREADGROUP");
        let names = self.names.ok_or_else(missing)?;
        check_name("group", names[0])?;
        check_name("consumer", names[1])?;
        Ok(names)
    }
}

pub(super) fn min_idle_ms(arg: &[u8]) -> Result<u64, RespValue> {
    let invalid = |problem| RespValue::error(format!("ERR min-idle-time {problem}"));
    let number = parse_i64(arg).map_err(|_| invalid("is not an integer or out of range"))?;
    u64::try_from(number).map_err(|_| invalid("must be a positive integer"))
}

/// A blocked consumer sends both names with each check, so they are bounded as keys are.
pub(super) fn check_name(of: &str, name: &[u8]) -> Result<(), RespValue> {
    match name.len() {
        ..=SHORT_KEY_BYTES_MAX => Ok(()),
        len => Err(RespValue::error(format!(
            "ERR {of}: the name has {len} bytes, at most {SHORT_KEY_BYTES_MAX}"
        ))),
    }
}

pub(super) fn subcommand_error(container: &str, subcommand: &[u8]) -> RespValue {
    RespValue::error(format!(
        "ERR unknown subcommand or wrong number of arguments for '{}'. Try {container} HELP.",
        printable(subcommand)
    ))
}
