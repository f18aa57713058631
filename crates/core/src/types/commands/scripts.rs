//! Scripts: the request that travels to the leader, and the result that the leader logs (docs/adr/0013-scripts.md).

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use super::Command;
use super::body::{CommandBody, Extended, OVERHEAD_BYTES};
use super::calls::{arguments_bytes, check_arguments, get_arguments, put_arguments};
use super::fields::{CacheSettings, Limits, get_bool, get_bounded, get_count, put_bounded};
use super::transaction::decode_unnested;
use crate::text::units::time;
use crate::types::compression::Codec;
use crate::types::database::key_in_slot;
use crate::types::limits::large_shape::{STEPS_CEILING, VALUE_BYTES_CEILING};
use crate::types::limits::{
    FLAT_VALUE_BYTES_MAX, KEY_BYTES_MAX, RIGHTS_BYTES_MAX, SCRIPT_BYTES_MAX, SHORT_KEY_BYTES_MAX,
    USER_NAME_BYTES_MAX,
};
use crate::types::reply::reply_record::{get_reply, get_slot, put_reply, reply_bytes_max};
use crate::types::script::{ScriptSha, ScriptSource};
use crate::types::validate::too_long;
use crate::types::wire::{self, get_u8, get_varint, put_bytes, put_varint};
use crate::types::{Database, Error, LimitSetting, Reply, RequestLimits, SLOTS, Slot};

/// Tag of a script's result among the commands.
pub(super) const RESULT_TAG: u8 = 35;
/// Tag of a result with a `time_us`.
pub(super) const TIMED_RESULT_TAG: u8 = 62;

/// `EVAL` and its variants.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Script {
    pub source: ScriptSource,
    /// The stored keys that route the script and name its remembered reply: those that it declares, else any one key.
    /// A transaction leaves out those whose slots it names already. Invariant: 1 to `RequestLimits::steps`.
    pub keys: Vec<Bytes>,
    /// It declares no valid key, so any shard may run it.
    pub is_keyless: bool,
    /// `KEYS`, then `ARGV`, as the client sent them.
    pub args: Vec<Bytes>,
    /// How many of `args` are `KEYS`. Invariant: at most their number.
    pub key_count: usize,
    /// The database that its commands use at first.
    pub database: Database,
    pub read_only: bool,
    /// Its reply names the keys that it has read. Level 3.
    pub reports_reads: bool,
    /// Its node sends it to the coordinator after `ForeignKey`, so it may list and flush the keys of all shards. Level 3.
    pub may_span: bool,
    /// The text of `source` is the name of a function, in lower case. Level 3.
    pub is_function: bool,
    pub settings: ScriptSettings,
    /// `None` if the script may call everything.
    pub user: Option<ScriptUser>,
    /// For the audit log, in case it flushes. Level 6.
    pub sender: Option<ScriptSender>,
    /// Logical bytes that it added in an earlier run at this leader, if more than expected; else 0. Not encoded.
    pub growth: u64,
}

impl Script {
    /// A command that only lists or counts the keys of all shards, such as `KEYS`.
    pub fn listing(args: Vec<Bytes>, database: Database) -> Self {
        Script {
            source: ScriptSource { sha: ScriptSha::COMMAND, text: Bytes::new() },
            keys: vec![key_in_slot(Slot(0))],
            is_keyless: true,
            args,
            key_count: 0,
            database,
            read_only: true,
            reports_reads: false,
            may_span: true,
            is_function: false,
            settings: ScriptSettings::default(),
            user: None,
            sender: None,
            growth: 0,
        }
    }

    /// Whether `args` are one command, which runs without an interpreter. Level 3.
    pub fn is_command(&self) -> bool {
        self.source.sha == ScriptSha::COMMAND
    }

    /// Whether it is one command that lists, flushes or swaps the keys of all shards.
    pub fn uses_all_keys(&self) -> bool {
        let is_named = |name: &str| {
            self.args.first().is_some_and(|first| first.eq_ignore_ascii_case(name.as_bytes()))
        };
        self.is_command()
            && self.is_keyless
            && !["time", "publish", "spublish"].into_iter().any(is_named)
    }
}

/// The user who runs a script, as the node that took the request knew it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScriptUser {
    pub name: Bytes,
    /// The text of its `acl::Rights`.
    pub rules: Bytes,
}

/// The client that sent a script.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScriptSender {
    pub user: Bytes,
    /// An IPv6 address, or a mapped IPv4 address.
    pub ip: u128,
    pub port: u16,
}

impl ScriptSender {
    fn encoded_bytes(&self) -> usize {
        // The user's length and the port are varints.
        self.user.len() + size_of::<u128>() + 2 * 3
    }

    fn encode(&self, out: &mut BytesMut) {
        put_bounded(out, &self.user, USER_NAME_BYTES_MAX);
        out.put_u128_le(self.ip);
        put_varint(out, self.port.into());
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        const WHAT: &str = "sender of a script";
        Ok(ScriptSender {
            user: get_bounded(input, WHAT, USER_NAME_BYTES_MAX)?,
            ip: wire::get_u128(input, WHAT)?,
            port: wire::get_narrow(input, WHAT)?,
        })
    }
}

/// The settings of the node that took the request, as far as a script depends on them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ScriptSettings {
    pub limits: Limits,
    pub cache: CacheSettings,
}

/// The settings of a script before its stamp. HTTP's request ids hash them, so they keep the defaults of level 3.
impl Default for ScriptSettings {
    fn default() -> Self {
        let limits = Limits {
            key_max: SHORT_KEY_BYTES_MAX,
            value_max: RequestLimits::DEFAULT.value_bytes,
            ..Limits::default()
        };
        ScriptSettings { limits, cache: CacheSettings::default() }
    }
}

impl ScriptSettings {
    pub(crate) fn encode(&self, out: &mut BytesMut) {
        let limits = &self.limits;
        for size in
            [limits.key_max, limits.value_max, limits.script_memory_max, limits.script_writes_max]
        {
            put_varint(out, size as u64);
        }
        for duration in [limits.ttl_max, limits.script_time_max, self.cache.default_ttl] {
            put_varint(out, time::millis(duration));
        }
        // Absent while it is off: HTTP's request ids hash this encoding. A boolean follows, which is no codec's tag.
        if self.cache.compression != Codec::Off {
            out.put_u8(self.cache.compression.tag());
            put_varint(out, self.cache.compression_size_min as u64);
        }
    }

    pub(crate) fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        const WHAT: &str = "settings of a script";
        let duration = |input: &mut Bytes| get_varint(input, WHAT).map(Duration::from_millis);
        let limits = Limits {
            key_max: get_count(input, WHAT, KEY_BYTES_MAX)?,
            value_max: get_count(input, WHAT, VALUE_BYTES_CEILING)?,
            script_memory_max: get_count(input, WHAT, 1 << 30)?,
            script_writes_max: get_count(input, WHAT, STEPS_CEILING)?,
            ttl_max: duration(input)?,
            script_time_max: duration(input)?,
            ..Limits::default()
        };
        let mut cache = CacheSettings { default_ttl: duration(input)?, ..CacheSettings::default() };
        if let Some(codec) = input.first().copied().and_then(Codec::from_tag) {
            get_u8(input, WHAT)?;
            cache.compression = codec;
            cache.compression_size_min = get_count(input, WHAT, FLAT_VALUE_BYTES_MAX)?;
        }
        Ok(ScriptSettings { limits, cache })
    }
}

impl CommandBody for Script {
    fn key(&self) -> Option<&Bytes> {
        self.keys.first()
    }

    fn other_keys(&self) -> &[Bytes] {
        self.keys.get(1..).unwrap_or_default()
    }

    fn value_bytes(&self) -> usize {
        let user = self.user.as_ref().map_or(0, |user| user.name.len() + user.rules.len());
        user + self.source.text.len() + arguments_bytes(&self.keys, &self.args)
    }

    fn encoded_bytes(&self) -> usize {
        let sender = self.sender.as_ref().map_or(0, ScriptSender::encoded_bytes);
        // The digest, the settings and the lengths of the user's fields.
        OVERHEAD_BYTES + 72 + sender + self.payload_bytes()
    }

    fn check(&self, limits: &Limits) -> Result<(), Error> {
        limits.check_script(&self.source.text)?;
        check_arguments(limits, &self.keys, &self.args, self.payload_bytes())
    }

    fn stamp(&mut self, limits: &Limits, cache: &CacheSettings) {
        // Only what is encoded, so that a script behaves the same whether or not it is forwarded.
        let Limits {
            key_max, ttl_max, script_time_max, script_memory_max, script_writes_max, ..
        } = *limits;
        let limits = Limits {
            key_max,
            value_max: limits.string_max(),
            ttl_max,
            script_time_max,
            script_memory_max,
            script_writes_max,
            ..Limits::default()
        };
        self.settings = ScriptSettings { limits, cache: *cache };
    }

    fn encode(&self, out: &mut BytesMut) {
        put_bytes(out, &self.source.sha.0);
        put_bounded(out, &self.source.text, SCRIPT_BYTES_MAX);
        put_arguments(out, &self.keys, &self.args);
        out.put_u8(self.is_keyless.into());
        put_varint(out, self.key_count as u64);
        out.put_u8(self.database.number());
        out.put_u8(
            u8::from(self.read_only)
                | u8::from(self.reports_reads) << 1
                | u8::from(self.may_span) << 2
                | u8::from(self.is_function) << 3
                | u8::from(self.sender.is_some()) << 4,
        );
        self.settings.encode(out);
        out.put_u8(self.user.is_some().into());
        if let Some(user) = &self.user {
            put_bounded(out, &user.name, USER_NAME_BYTES_MAX);
            put_bounded(out, &user.rules, RIGHTS_BYTES_MAX);
        }
        if let Some(sender) = &self.sender {
            sender.encode(out);
        }
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        const WHAT: &str = "script";
        let malformed = || wire::Error::Malformed { what: WHAT };
        let sha = wire::get_bytes(input, WHAT)?[..].try_into().map_err(|_| malformed())?;
        let text = get_bounded(input, WHAT, SCRIPT_BYTES_MAX)?;
        let (keys, args) = get_arguments(input)?;
        let is_keyless = get_bool(input, WHAT)?;
        let key_count = get_count(input, WHAT, args.len())?;
        let database = Database::new(get_u8(input, WHAT)?).ok_or_else(malformed)?;
        let flags @ 0..32 = get_u8(input, WHAT)? else { return Err(malformed()) };
        Ok(Script {
            source: ScriptSource { sha: ScriptSha(sha), text },
            keys,
            is_keyless,
            key_count,
            args,
            database,
            read_only: flags & 1 != 0,
            reports_reads: flags & 2 != 0,
            may_span: flags & 4 != 0,
            is_function: flags & 8 != 0,
            settings: ScriptSettings::decode(input)?,
            user: match get_bool(input, WHAT)? {
                true => Some(ScriptUser {
                    name: get_bounded(input, WHAT, USER_NAME_BYTES_MAX)?,
                    rules: get_bounded(input, WHAT, RIGHTS_BYTES_MAX)?,
                }),
                false => None,
            },
            sender: (flags & 16 != 0).then(|| ScriptSender::decode(input)).transpose()?,
            growth: 0,
        })
    }
}

impl Limits {
    /// Refuses a script that is too long.
    ///
    /// # Errors
    /// `InvalidArgument`.
    pub fn check_script(&self, text: &[u8]) -> Result<(), Error> {
        let (bytes, bytes_max) = (text.len(), self.script_size_max);
        if bytes > bytes_max {
            return Err(too_long("script", bytes, bytes_max, LimitSetting::ScriptSize));
        }
        Ok(())
    }
}

/// What a script did at the leader. The results stand first in their entry, and are applied all or none.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScriptResult {
    /// The applied index that the script ran on. Only parts may come between that and its entry.
    pub after_index: u64,
    /// The slots under which the reply is remembered.
    pub slots: Vec<Slot>,
    /// Invariant: at most `limits.script_writes_max`, and each has a key.
    pub writes: Vec<Command>,
    /// `Refusal::Postponed` if the script did not run. A retry then gets its remembered reply.
    pub reply: Reply,
    /// The last time that `TIME` gave it, microseconds since the Unix epoch. Level 4.
    pub time_us: Option<u64>,
}

impl Extended for Box<ScriptResult> {
    fn extension(&self) -> Option<u64> {
        self.time_us
    }

    fn extend(&mut self, extension: u64) -> Result<(), wire::Error> {
        self.time_us = Some(extension);
        Ok(())
    }
}

impl CommandBody for ScriptResult {
    fn key(&self) -> Option<&Bytes> {
        None
    }

    fn value_bytes(&self) -> usize {
        self.writes.iter().map(Command::payload_bytes).sum::<usize>() + self.reply.payload_bytes()
    }

    fn encoded_bytes(&self) -> usize {
        let writes: usize = self.writes.iter().map(Command::encoded_bytes).sum();
        let time = if self.time_us.is_some() { 10 } else { 0 };
        OVERHEAD_BYTES + time + 2 * self.slots.len() + writes + reply_bytes_max(&self.reply)
    }

    fn encode(&self, out: &mut BytesMut) {
        assert!(self.writes.len() <= STEPS_CEILING, "writes of a script are bounded");
        put_varint(out, self.after_index);
        put_varint(out, self.slots.len() as u64);
        self.slots.iter().for_each(|slot| put_varint(out, slot.0.into()));
        put_varint(out, self.writes.len() as u64);
        self.writes.iter().for_each(|write| write.encode(out));
        put_reply(out, &self.reply);
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        const WHAT: &str = "result of a script";
        let after_index = get_varint(input, WHAT)?;
        let count = get_count(input, WHAT, SLOTS.into())?;
        let slots = (0..count).map(|_| get_slot(input)).collect::<Result<_, _>>()?;
        let count = get_count(input, WHAT, STEPS_CEILING)?;
        let writes: Vec<Command> =
            (0..count).map(|_| decode_unnested(input)).collect::<Result<_, _>>()?;
        if writes.iter().any(|write| write.key().is_none()) {
            return Err(wire::Error::Malformed { what: WHAT });
        }
        let mut reply = get_reply(input)?;
        // The reply is remembered, and must not keep the bytes of all writes alive.
        reply.detach(usize::MAX);
        Ok(ScriptResult { after_index, slots, writes, reply, time_us: None })
    }
}

/// Why a script was stopped. The numbers are tags in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StopCause {
    Time = 1,
    Memory = 2,
    Writes = 3,
    WriteBytes = 4,
    Work = 5,
    ReplySize = 6,
    Killed = 7,
    Fault = 8,
    /// Level 3.
    ValueSize = 9,
}

impl StopCause {
    pub const ALL: [StopCause; 9] = {
        use StopCause::*;
        [Time, Memory, Writes, WriteBytes, Work, ReplySize, Killed, Fault, ValueSize]
    };

    /// The label in metrics.
    pub fn name(self) -> &'static str {
        match self {
            StopCause::Time => "time",
            StopCause::Memory => "memory",
            StopCause::Writes => "writes",
            StopCause::WriteBytes => "write_size",
            StopCause::Work => "work",
            StopCause::ReplySize => "reply_size",
            StopCause::Killed => "killed",
            StopCause::Fault => "fault",
            StopCause::ValueSize => "value_size",
        }
    }

    /// The text for the client, with the limit that was met.
    pub fn describe(self, limit: u64) -> String {
        match self {
            StopCause::Time => format!("it ran longer than {limit} ms (limits.script_time_max)"),
            StopCause::Memory => {
                format!("it needed more than {limit} bytes of memory (limits.script_memory_max)")
            }
            StopCause::Writes => {
                format!("it made more than {limit} writes (limits.script_writes_max)")
            }
            StopCause::WriteBytes => {
                format!("its writes take more than {limit} bytes (limits.request_max)")
            }
            StopCause::Work => format!(
                "its writes touch more than {limit} bytes of large values (limits.request_max)"
            ),
            StopCause::ReplySize => {
                format!("its reply takes more than {limit} bytes (limits.request_max)")
            }
            StopCause::ValueSize => {
                format!("it used a value of more than {limit} bytes (limits.value_max)")
            }
            StopCause::Killed => "Script killed by user with SCRIPT KILL...".to_owned(),
            StopCause::Fault => "the interpreter failed; the leader's log says why".to_owned(),
        }
    }

    /// The cause with whose description `text` begins. Between nodes, a stop is only that text.
    pub fn described_by(text: &str) -> Option<Self> {
        let words = |text: &str| text.replace(|c: char| c.is_ascii_digit(), "");
        let described = words(text);
        Self::ALL.into_iter().find(|cause| described.starts_with(&words(&cause.describe(0))))
    }

    pub(crate) fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        let (what, tag) = ("cause", get_u8(input, "cause")?);
        let cause = Self::ALL.into_iter().find(|cause| *cause as u8 == tag);
        cause.ok_or(wire::Error::Tag { what, tag: tag.into() })
    }
}
