//! Fields that commands share, with their limits and encoding. Both directions check lengths against `types::limits`:
//! decoding returns an error, and encoding panics because the cause is a bug. Tags are append only.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use crate::section;
use crate::text::units::{size, time};
use crate::types::Level;
use crate::types::compression::{self, Codec};
use crate::types::database::{DATABASES, client_key, split_stored_key};
pub use crate::types::limits::in_force::GivenLimits;
use crate::types::limits::large_shape::VALUE_BYTES_CEILING;
use crate::types::limits::{
    FLAT_VALUE_BYTES_MAX, KEY_BYTES_MAX, LOCKS_MAX, SCAN_KEYS_MAX, SCRIPT_BYTES_MAX, TTL_MS_MAX,
};
use crate::types::validate::over_limit;
use crate::types::wire::{self, get_bytes, get_u8, get_varint, put_bytes, put_varint};
use crate::types::{Database, Error, LimitSetting, Reason, RequestLimits, Version};

const DEFAULT: RequestLimits = RequestLimits::DEFAULT;
const CEILING: RequestLimits = RequestLimits::CEILING;

/// A value and its kind, so that text is read back as text.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Value {
    pub data: Bytes,
    pub kind: ValueKind,
}

/// Whether the client wrote bytes or text, and whether the data is in the form of `types::compression`. Replies have only
/// the plain kinds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ValueKind {
    /// Arbitrary bytes.
    Bytes,
    /// UTF-8 text (checked by the front end).
    Text,
    CompressedBytes,
    CompressedText,
}

/// When a value expires.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Expiry {
    Never,
    /// This many milliseconds after the entry's log time.
    AfterMs(u64),
    /// At this wall time, milliseconds since the Unix epoch. Refused at apply while the group does not know the wall
    /// time.
    AtMs(u64),
    /// Keep the deadline the key has (none if the key is absent).
    Keep,
    /// Like `Keep`, but a key that is created expires this many milliseconds after the entry's log time. Only
    /// `CacheSettings::stamp` produces it.
    KeepOrAfterMs(u64),
}

/// The digest of a value, as `DIGEST` of Redis 8.4 defines it: XXH3 with 64 bits and no seed.
pub fn value_digest(value: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(value)
}

/// A precondition, checked at apply. An expired key counts as absent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Condition {
    Always,
    /// The key is absent.
    IfAbsent,
    /// The key is present.
    IfPresent,
    /// The key is present with exactly this version.
    IfVersion(Version),
    /// The key is present and its value has exactly these bytes, whatever its kind.
    IfValue(Bytes),
    /// The key is absent, or its value has other bytes.
    IfNotValue(Bytes),
    /// The key is present and its value has this [`value_digest`]. Level 2.
    IfDigest(u64),
    /// The key is absent, or its value has another digest. Level 2.
    IfNotDigest(u64),
    /// As `Always`, and ties a step to the one before it: see `tied_steps.rs`. It is a mark of level 6.
    WithPrevious,
}

section! {
    /// Limits on client requests: section `limits`. `Limits::within` gives those in force.
    #[derive(Copy)]
    pub struct Limits {
        /// Largest key.
        #[serde(with = "size")]
        key_max: usize = KEY_BYTES_MAX, 1..=KEY_BYTES_MAX;
        /// Largest string, element or published message. One that is sent whole must also fit `limits.request_max`. A small
        /// node lowers it for the whole cluster, and so does a `limits.request_max` below its default.
        #[serde(with = "size")]
        value_max: usize = CEILING.value_bytes, 1..=CEILING.value_bytes;
        /// Largest command, transaction or script. A small node lowers it for the whole cluster.
        #[serde(with = "size")]
        request_max: usize = DEFAULT.request_bytes, 2 << 20..=CEILING.request_bytes;
        /// Longest TTL. The default is that of Redis. A lower one catches wrong units. It does not limit Unix
        /// timestamps.
        #[serde(with = "time")]
        ttl_max: Duration = time::ms(TTL_MS_MAX), time::ms(1)..=time::ms(TTL_MS_MAX);
        /// Operations per batch or transaction. The default follows `limits.request_max`: one for each 128 bytes.
        transaction_operations_max: usize = DEFAULT.steps, 1..=CEILING.steps;
        /// Size of their keys and values. The default follows `limits.request_max`.
        #[serde(with = "size")]
        transaction_size_max: usize = DEFAULT.request_bytes, 1..=CEILING.request_bytes;
        /// Total size of the values that one request reads. Further reads in the request fail. The default is 64 MiB and
        /// twice `limits.request_max`, and at least the longest string.
        #[serde(with = "size")]
        reads_reply_size_max: usize = 320 << 20, 1..=1 << 30;
        /// Keys that one scan call examines per shard.
        scan_keys_max: u32 = SCAN_KEYS_MAX, 1..=SCAN_KEYS_MAX;
        /// Locks per shard, or per sixth of the slots if a shard has more. Locks are also limited to a
        /// quarter of the shard's memory limit. The node that receives the request applies its own setting. Locks are
        /// never evicted.
        locks_max: u32 = LOCKS_MAX, 0..=1 << 20;
        /// Longest run of a [Lua script](docs/reference/scripts.md#limits). The other writes of its shard wait
        /// meanwhile.
        #[serde(with = "time")]
        script_time_max: Duration = time::secs(5), time::ms(1)..=time::secs(60);
        /// Memory of a running script. Scripts that need much [take turns](docs/reference/scripts.md#limits). The default
        /// is 64 MiB and three times `limits.request_max`.
        #[serde(with = "size")]
        script_memory_max: usize = 448 << 20, 1 << 20..=1 << 30;
        /// Longest text of a script.
        #[serde(with = "size")]
        script_size_max: usize = 256 << 10, 1..=SCRIPT_BYTES_MAX;
        /// Writes of one script. The default follows `limits.request_max`.
        script_writes_max: usize = DEFAULT.steps, 1..=CEILING.steps;
        /// Scripts kept for `EVALSHA`, by the cluster and by each node. The oldest are dropped.
        scripts_cached_max: usize = 4 * 1024, 1..=1 << 16;
        /// Total size of these scripts.
        #[serde(with = "size")]
        scripts_cached_size_max: usize = 16 << 20, SCRIPT_BYTES_MAX..=64 << 20;
        /// Keys of one call or script.
        #[serde(skip)]
        keys_max: usize = DEFAULT.steps;
        /// In force, `value_max` bounds an argument. Edits can grow a string up to this, if it is higher.
        #[serde(skip)]
        grown_value_max: usize = 0;
        #[serde(skip)]
        is_value_lowered: bool = false;
        #[serde(skip)]
        is_request_lowered: bool = false;
        #[serde(skip)]
        given: GivenLimits = GivenLimits::default();
    }
}

section! {
    /// Defaults for writes: section `cache`. The node that receives a request copies them into the command, so that
    /// every replica applies the same.
    #[derive(Copy)]
    pub struct CacheSettings {
        /// TTL of keys that are written without one. At most `limits.ttl_max`. With `0ms`, these keys never expire. It
        /// applies in all protocols and in transactions. `SET`, `SETNX`, `GETSET`, `MSET`, `MSETNX`, `MSETEX` and fills
        /// always use it. Counters, `APPEND`, `SETRANGE` and `KEEPTTL` use it only for new keys. `COPY` and `RENAME`
        /// keep the TTL of the source, and locks have their own. For a key that never expires, send `SET` and `PERSIST`
        /// in one transaction.
        #[serde(with = "time")]
        default_ttl: Duration = time::ms(0), time::ms(0)..=time::ms(TTL_MS_MAX);
        /// The codec that [compresses](docs/operate/memory.md#compress-values) new string values. Allowed: `off`, `lz4`, `zstd`.
        compression: Codec = Codec::Off;
        /// Shorter values are stored plain.
        #[serde(with = "size")]
        compression_size_min: usize = 256, 32..=FLAT_VALUE_BYTES_MAX;
    }
}

impl CacheSettings {
    /// `default_ttl` in milliseconds; `None` if it is 0.
    pub(super) fn new_ttl_ms(&self) -> Option<u64> {
        (!self.default_ttl.is_zero()).then(|| time::millis(self.default_ttl))
    }

    /// Applies `default_ttl` to an expiry that sets no deadline.
    pub(super) fn stamp(&self, expiry: &mut Expiry) {
        *expiry = match (*expiry, self.new_ttl_ms()) {
            (Expiry::Never, Some(ttl_ms)) => Expiry::AfterMs(ttl_ms),
            (Expiry::Keep, Some(ttl_ms)) => Expiry::KeepOrAfterMs(ttl_ms),
            (asked, _) => asked,
        };
    }
}

impl Limits {
    /// Longest time to live, milliseconds.
    pub fn ttl_ms_max(&self) -> u64 {
        time::millis(self.ttl_max)
    }

    /// Refuses a stored key that is too long.
    ///
    /// # Errors
    /// `InvalidArgument`, like every check of `Limits`.
    pub fn check_key(&self, key: &[u8]) -> Result<(), Error> {
        let bytes_max = self.key_max;
        match client_key(key).len() {
            len if len > bytes_max => Err(over_limit(
                "key",
                &format!("{len} bytes, at most {bytes_max}"),
                LimitSetting::Key,
            )),
            _ => Ok(()),
        }
    }

    pub(super) fn check_value(&self, value: &Value) -> Result<(), Error> {
        if value.kind.is_compressed() {
            return self.check_compressed(value);
        }
        self.check_value_bytes("value", value.data.len() as u64)?;
        if value.kind == ValueKind::Text && std::str::from_utf8(&value.data).is_err() {
            return invalid("value", "text that is not UTF-8".to_owned());
        }
        Ok(())
    }

    /// Only an import brings values that are compressed before their check.
    #[cold]
    fn check_compressed(&self, value: &Value) -> Result<(), Error> {
        match value.clone().into_plain() {
            Ok(plain) => self.check_value(&plain),
            Err(error) => invalid("value", error.to_string()),
        }
    }

    pub(super) fn check_value_bytes(&self, field: &'static str, len: u64) -> Result<(), Error> {
        let bytes_max = self.value_max;
        if len > bytes_max as u64 {
            let problem = format!("{len} bytes, at most {bytes_max}");
            return Err(over_limit(field, &problem, self.value_setting()));
        }
        Ok(())
    }

    /// Refuses an edit that makes a string this long.
    pub(super) fn check_string_bytes(&self, field: &'static str, len: u64) -> Result<(), Error> {
        let bytes_max = self.string_max();
        if len > bytes_max as u64 {
            let problem = format!("{len} bytes, at most {bytes_max}");
            return Err(over_limit(field, &problem, self.string_setting()));
        }
        Ok(())
    }

    /// Refuses a condition whose value is too long, alone or as part of the command's `payload_bytes`: one command is
    /// never larger than a transaction.
    pub(super) fn check_condition(
        &self,
        condition: &Condition,
        payload_bytes: usize,
    ) -> Result<(), Error> {
        let bytes = condition.value_bytes();
        self.check_value_bytes("condition", bytes as u64)?;
        if bytes > 0 && payload_bytes > self.request_max {
            let bytes_max = self.request_max;
            let beside = payload_bytes - bytes;
            let problem = format!("{bytes} bytes and {beside} beside it, at most {bytes_max}");
            return Err(over_limit("condition", &problem, self.request_setting()));
        }
        Ok(())
    }

    pub(super) fn check_expiry(&self, expiry: Expiry) -> Result<(), Error> {
        match expiry {
            Expiry::AfterMs(0) => invalid("ttl", "is 0 ms, at least 1".to_owned()),
            Expiry::AfterMs(ttl_ms) if ttl_ms > self.ttl_ms_max() => {
                invalid("ttl", format!("{ttl_ms} ms, at most {}", self.ttl_ms_max()))
            }
            Expiry::AfterMs(_)
            | Expiry::AtMs(_)
            | Expiry::Keep
            | Expiry::KeepOrAfterMs(_)
            | Expiry::Never => Ok(()),
        }
    }
}

/// Returns `InvalidArgument` for `field`.
pub fn invalid(field: &'static str, problem: String) -> Result<(), Error> {
    Err(Reason::InvalidArgument { field, problem }.into())
}

impl ValueKind {
    /// The tag in the log, in snapshots and in the digest.
    pub fn tag(self) -> u8 {
        match self {
            ValueKind::Bytes => 0,
            ValueKind::Text => 1,
            ValueKind::CompressedBytes => 2,
            ValueKind::CompressedText => 3,
        }
    }

    pub fn from_tag(tag: u8) -> Option<Self> {
        match tag {
            0 => Some(ValueKind::Bytes),
            1 => Some(ValueKind::Text),
            2 => Some(ValueKind::CompressedBytes),
            3 => Some(ValueKind::CompressedText),
            _ => None,
        }
    }

    #[inline]
    pub fn is_compressed(self) -> bool {
        matches!(self, ValueKind::CompressedBytes | ValueKind::CompressedText)
    }

    /// The kind after decompression.
    #[inline]
    pub fn plain(self) -> Self {
        match self {
            ValueKind::Bytes | ValueKind::CompressedBytes => ValueKind::Bytes,
            ValueKind::Text | ValueKind::CompressedText => ValueKind::Text,
        }
    }

    /// The kind after compression.
    pub fn compressed(self) -> Self {
        match self {
            ValueKind::Bytes | ValueKind::CompressedBytes => ValueKind::CompressedBytes,
            ValueKind::Text | ValueKind::CompressedText => ValueKind::CompressedText,
        }
    }

    /// The lowest level that has the kind.
    #[inline]
    pub fn level(self) -> Level {
        if self.is_compressed() { Level::TWO } else { Level::ONE }
    }
}

impl Value {
    pub(super) fn encode(&self, out: &mut BytesMut) {
        out.put_u8(self.kind.tag());
        put_bounded(out, &self.data, VALUE_BYTES_CEILING);
    }

    pub(super) fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        let tag = get_u8(input, "value kind")?;
        let kind = ValueKind::from_tag(tag);
        let kind = kind.ok_or(wire::Error::Tag { what: "value kind", tag: u64::from(tag) })?;
        let data = get_bounded(input, "value", VALUE_BYTES_CEILING)?;
        if kind.is_compressed() {
            compression::header(&data)?;
        }
        Ok(Value { data, kind })
    }

    /// Decodes a part of a value, which is never compressed.
    pub(super) fn decode_part(input: &mut Bytes) -> Result<Self, wire::Error> {
        let value = Value::decode(input)?;
        match value.kind.is_compressed() {
            true => Err(wire::Error::Tag { what: "value kind", tag: value.kind.tag().into() }),
            false => Ok(value),
        }
    }
}

impl Expiry {
    pub(super) fn encode(self, out: &mut BytesMut) {
        match self {
            Expiry::Never => out.put_u8(0),
            Expiry::AfterMs(ms) => {
                out.put_u8(1);
                put_varint(out, ms);
            }
            Expiry::AtMs(ms) => {
                out.put_u8(2);
                put_varint(out, ms);
            }
            Expiry::Keep => out.put_u8(3),
            Expiry::KeepOrAfterMs(ms) => {
                out.put_u8(4);
                put_varint(out, ms);
            }
        }
    }

    pub(super) fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        Ok(match get_u8(input, "expiry")? {
            0 => Expiry::Never,
            1 => Expiry::AfterMs(get_varint(input, "expiry")?),
            2 => Expiry::AtMs(get_varint(input, "expiry")?),
            3 => Expiry::Keep,
            4 => Expiry::KeepOrAfterMs(get_varint(input, "expiry")?),
            tag => return Err(wire::Error::Tag { what: "expiry", tag: u64::from(tag) }),
        })
    }
}

impl Condition {
    /// Whether the condition holds for every value, and for an absent key.
    #[inline]
    pub(crate) fn always_holds(&self) -> bool {
        matches!(self, Self::Always | Self::WithPrevious)
    }

    /// Whether the condition depends on the bytes of the key's value.
    #[inline]
    pub(crate) fn reads_value(&self) -> bool {
        match self {
            Self::Always
            | Self::WithPrevious
            | Self::IfAbsent
            | Self::IfPresent
            | Self::IfVersion(_) => false,
            Self::IfValue(_) | Self::IfNotValue(_) | Self::IfDigest(_) | Self::IfNotDigest(_) => {
                true
            }
        }
    }

    pub(super) fn value_bytes(&self) -> usize {
        match self {
            Condition::IfValue(value) | Condition::IfNotValue(value) => value.len(),
            Condition::Always
            | Condition::WithPrevious
            | Condition::IfAbsent
            | Condition::IfPresent
            | Condition::IfVersion(_)
            | Condition::IfDigest(_)
            | Condition::IfNotDigest(_) => 0,
        }
    }

    /// The lowest level that has this condition.
    pub(super) fn level(&self) -> Level {
        match self {
            Condition::Always
            | Condition::WithPrevious
            | Condition::IfAbsent
            | Condition::IfPresent
            | Condition::IfVersion(_)
            | Condition::IfValue(_)
            | Condition::IfNotValue(_) => Level::ONE,
            Condition::IfDigest(_) | Condition::IfNotDigest(_) => Level::TWO,
        }
    }

    pub(super) fn encode(&self, out: &mut BytesMut) {
        match self {
            Condition::Always => out.put_u8(0),
            Condition::IfAbsent => out.put_u8(1),
            Condition::IfPresent => out.put_u8(2),
            Condition::IfVersion(version) => {
                out.put_u8(3);
                put_varint(out, version.0);
            }
            Condition::IfValue(value) => {
                out.put_u8(4);
                put_bounded(out, value, VALUE_BYTES_CEILING);
            }
            Condition::IfNotValue(value) => {
                out.put_u8(5);
                put_bounded(out, value, VALUE_BYTES_CEILING);
            }
            Condition::IfDigest(digest) => {
                out.put_u8(6);
                out.put_u64_le(*digest);
            }
            Condition::IfNotDigest(digest) => {
                out.put_u8(7);
                out.put_u64_le(*digest);
            }
            Condition::WithPrevious => out.put_u8(8),
        }
    }

    pub(super) fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        let value = |input: &mut Bytes| get_bounded(input, "condition", VALUE_BYTES_CEILING);
        Ok(match get_u8(input, "condition")? {
            0 => Condition::Always,
            1 => Condition::IfAbsent,
            2 => Condition::IfPresent,
            3 => Condition::IfVersion(Version(get_varint(input, "version")?)),
            4 => Condition::IfValue(value(input)?),
            5 => Condition::IfNotValue(value(input)?),
            6 => Condition::IfDigest(wire::get_u64(input, "digest")?),
            7 => Condition::IfNotDigest(wire::get_u64(input, "digest")?),
            8 => Condition::WithPrevious,
            tag => return Err(wire::Error::Tag { what: "condition", tag: u64::from(tag) }),
        })
    }
}

pub(crate) fn put_bounded(out: &mut BytesMut, bytes: &[u8], max: usize) {
    assert!(bytes.len() <= max, "{} bytes where {max} can be read", bytes.len());
    put_bytes(out, bytes);
}

/// Reads the length of a list, at most `max`.
pub(crate) fn get_count(
    input: &mut Bytes,
    what: &'static str,
    max: usize,
) -> Result<usize, wire::Error> {
    match usize::try_from(get_varint(input, what)?) {
        Ok(count) if count <= max => Ok(count),
        _ => Err(wire::Error::Malformed { what }),
    }
}

pub(crate) fn get_bounded(
    input: &mut Bytes,
    what: &'static str,
    max: usize,
) -> Result<Bytes, wire::Error> {
    let bytes = get_bytes(input, what)?;
    if bytes.len() <= max { Ok(bytes) } else { Err(wire::Error::Malformed { what }) }
}

/// The varint before a key holds the key's length in this many bits, and the database above them. So a key of
/// database 0 has the bytes of level 1, and a build of level 1 refuses every other key as too long.
const KEY_LENGTH_BITS: u32 = 13;
/// The higher bits of the length follow the database, from this bit on.
const KEY_HIGH_SHIFT: u32 = KEY_LENGTH_BITS + DATABASES.ilog2();
const _: () = assert!(DATABASES.is_power_of_two());
const _: () = assert!((KEY_BYTES_MAX >> KEY_LENGTH_BITS) + 1 < 1 << (3 * 7 - KEY_HIGH_SHIFT));

/// Appends a stored key as its database and the client's key, which take at most 3 bytes more than that key.
///
/// # Panics
/// If the client's key is longer than `KEY_BYTES_MAX`.
pub fn put_key(out: &mut BytesMut, stored: &[u8]) {
    let (database, key) = split_stored_key(stored);
    let len = if key.len() < 1 << KEY_LENGTH_BITS { key.len() } else { long_key_head(key.len()) };
    put_varint(out, u64::from(database.number()) << KEY_LENGTH_BITS | len as u64);
    out.put_slice(key);
}

#[cold]
fn long_key_head(len: usize) -> usize {
    assert!(len <= KEY_BYTES_MAX, "{len} bytes where {KEY_BYTES_MAX} can be read");
    ((len >> KEY_LENGTH_BITS) << KEY_HIGH_SHIFT) | (len % (1 << KEY_LENGTH_BITS))
}

/// Reads a stored key. One without a prefix shares the input's buffer.
///
/// # Errors
/// If the input is truncated, or the key is longer than `KEY_BYTES_MAX`.
pub fn get_key(input: &mut Bytes) -> Result<Bytes, wire::Error> {
    let what = "key";
    let head = get_varint(input, what)?;
    let len = head as usize % (1 << KEY_LENGTH_BITS);
    match Database::new(head >> KEY_LENGTH_BITS) {
        Some(database) if len <= input.len() => Ok(database.stored_key(input.split_to(len))),
        Some(_) => Err(wire::Error::Short { what }),
        None => get_long_key(head, input),
    }
}

#[cold]
fn get_long_key(head: u64, input: &mut Bytes) -> Result<Bytes, wire::Error> {
    let what = "key";
    let len = ((head >> KEY_HIGH_SHIFT) << KEY_LENGTH_BITS) | (head % (1 << KEY_LENGTH_BITS));
    let database = Database::new((head >> KEY_LENGTH_BITS) % DATABASES as u64);
    match database.filter(|_| len <= KEY_BYTES_MAX as u64) {
        Some(database) if len <= input.len() as u64 => {
            Ok(database.stored_key(input.split_to(len as usize)))
        }
        Some(_) => Err(wire::Error::Short { what }),
        None => Err(wire::Error::Malformed { what }),
    }
}

pub(crate) fn put_option(out: &mut BytesMut, value: Option<u64>) {
    out.put_u8(u8::from(value.is_some()));
    if let Some(value) = value {
        put_varint(out, value);
    }
}

pub(crate) fn get_option(
    input: &mut Bytes,
    what: &'static str,
) -> Result<Option<u64>, wire::Error> {
    Ok(if get_bool(input, what)? { Some(get_varint(input, what)?) } else { None })
}

pub(crate) fn get_bool(input: &mut Bytes, what: &'static str) -> Result<bool, wire::Error> {
    match get_u8(input, what)? {
        0 => Ok(false),
        1 => Ok(true),
        tag => Err(wire::Error::Tag { what, tag: tag.into() }),
    }
}
