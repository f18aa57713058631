//! Fields that messages of `cache.proto` share. Input is checked on the way.

use std::time::Duration;

use bytes::Bytes;
use raftcache_client::pb;
use raftcache_core::types::{
    CallerRequestId, Condition, Consistency, Error, Found, Freshness, RequestLimits, Sent, Value,
    ValueKind, Version,
};

use crate::idempotency::ANY_OPERATION;
use crate::validate::{self, invalid};

/// The key of a message, checked.
macro_rules! key_of {
    ($limits:expr, $message:ident, $form:expr) => {{
        use raftcache_client::pb::$message::KeyForm;
        let key = match $form {
            Some(KeyForm::Key(text)) => bytes::Bytes::from(text),
            Some(KeyForm::KeyBytes(bytes)) => bytes,
            None => {
                return Err($crate::validate::invalid("key", "neither key nor key_bytes is set"));
            }
        };
        $crate::validate::key($limits, key)?
    }};
}

/// The value of a message, checked.
macro_rules! value_of {
    ($limits:expr, $message:ident, $form:expr) => {{
        use raftcache_client::pb::$message::ValueForm;
        use raftcache_core::types::{Value, ValueKind};
        let (data, kind) = match $form {
            Some(ValueForm::Value(text)) => (bytes::Bytes::from(text), ValueKind::Text),
            Some(ValueForm::ValueBytes(bytes)) => (bytes, ValueKind::Bytes),
            None => {
                let problem = "neither value nor value_bytes is given";
                return Err($crate::validate::invalid("value", problem));
            }
        };
        Value { data: $crate::validate::value($limits, data)?, kind }
    }};
}

pub(super) use key_of;
pub(super) use value_of;

/// A length of time that is not negative.
pub fn duration(field: &'static str, ttl: pb::Ttl) -> Result<Duration, Error> {
    validate::duration(field, ttl.seconds, ttl.nanos)
}

/// The value of a condition. The service checks it against the settings; a longer one could not even be encoded.
fn compared(value: Bytes) -> Result<Bytes, Error> {
    let (bytes, bytes_max) = (value.len(), RequestLimits::CEILING.value_bytes);
    match bytes <= bytes_max {
        true => Ok(value),
        false => {
            Err(invalid("condition", format!("has {bytes} bytes; at most {bytes_max} are allowed")))
        }
    }
}

pub(super) fn condition(condition: Option<pb::Condition>) -> Result<Condition, Error> {
    use pb::condition::Kind;
    let Some(condition) = condition else { return Ok(Condition::Always) };
    match condition.kind {
        Some(Kind::IfAbsent(true)) => Ok(Condition::IfAbsent),
        Some(Kind::IfPresent(true)) => Ok(Condition::IfPresent),
        Some(Kind::IfAbsent(false)) => Err(invalid("condition.if_absent", "must be true")),
        Some(Kind::IfPresent(false)) => Err(invalid("condition.if_present", "must be true")),
        Some(Kind::IfVersion(0)) => {
            Err(invalid("condition.if_version", "is 0; versions start at 1"))
        }
        Some(Kind::IfVersion(version)) => Ok(Condition::IfVersion(Version(version))),
        Some(Kind::IfValue(text)) => compared(text.into()).map(Condition::IfValue),
        Some(Kind::IfValueBytes(bytes)) => compared(bytes).map(Condition::IfValue),
        Some(Kind::IfNotValue(text)) => compared(text.into()).map(Condition::IfNotValue),
        Some(Kind::IfNotValueBytes(bytes)) => compared(bytes).map(Condition::IfNotValue),
        None => Err(invalid(
            "condition",
            "is empty or of an unknown kind; one of if_absent, if_present, if_version, if_value, \
             if_not_value is allowed",
        )),
    }
}

pub(super) fn consistency(
    number: i32,
    max_staleness: Option<pb::Ttl>,
) -> Result<Consistency, Error> {
    let wanted = pb::Consistency::try_from(number)
        .map_err(|_| invalid("consistency", format!("{number} is unknown; 0 to 4 are allowed")))?;
    let staleness = max_staleness.map(|ttl| duration("max_staleness", ttl)).transpose()?;
    match (wanted, staleness) {
        (pb::Consistency::Bounded, Some(time)) => {
            Ok(Consistency::Bounded { staleness_ms_max: validate::millis_up(time) })
        }
        (pb::Consistency::Bounded, None) => {
            Err(invalid("max_staleness", "is required for BOUNDED"))
        }
        (_, Some(_)) => Err(invalid("max_staleness", "is only allowed with BOUNDED")),
        (pb::Consistency::Linearizable, None) => Ok(Consistency::Linearizable),
        (pb::Consistency::Quorum, None) => Ok(Consistency::Quorum),
        (pb::Consistency::Lease, None) => Ok(Consistency::Lease),
        (pb::Consistency::Stale, None) => Ok(Consistency::Stale),
    }
}

pub(super) fn request_id(id: Option<pb::RequestId>) -> Result<Option<CallerRequestId>, Error> {
    use pb::request_id::Sent as Wire;
    let Some(message) = id else { return Ok(None) };
    let sent = match message.sent {
        None => Sent::Unspecified,
        Some(Wire::First(true)) => Sent::First,
        Some(Wire::First(false)) => return Err(invalid("request_id.first", "must be true")),
        Some(Wire::SentBeforeMs(ms)) => Sent::Before { ms },
    };
    let id = validate::request_id(&message.session, message.sequence)?;
    // `idempotency::identify` replaces it, once the operation is known.
    let fingerprint = (!message.windowed).then_some(ANY_OPERATION);
    Ok(Some(CallerRequestId { id, sent, fingerprint }))
}

pub(super) fn token(token: u64) -> Result<u64, Error> {
    if token == 0 { Err(invalid("token", "is 0; tokens start at 1")) } else { Ok(token) }
}

/// Milliseconds as a message.
pub fn ttl_of_ms(ms: u64) -> pb::Ttl {
    let nanos = i32::try_from(ms % 1_000 * 1_000_000).expect("less than 1e9");
    pb::Ttl { seconds: i64::try_from(ms / 1_000).expect("u64::MAX / 1000 fits"), nanos }
}

pub(super) fn version(version: Option<Version>) -> u64 {
    version.map_or(0, |v| v.0)
}

pub(super) fn freshness_message(freshness: Freshness) -> pb::Freshness {
    let Freshness { term, index, age_ms, version } = freshness;
    let age = (age_ms > 0).then(|| ttl_of_ms(age_ms));
    pb::Freshness { term, index, age, state_version: version.0 }
}

/// A value and what belongs to it.
pub(super) fn entry(found: Found) -> pb::Entry {
    use pb::entry::ValueForm as Wire;
    use pb::get_response::ValueForm;
    let Found { value, version, ttl_ms } = found;
    let value_form = match value_form(value) {
        ValueForm::Value(text) => Wire::Value(text),
        ValueForm::ValueBytes(bytes) => Wire::ValueBytes(bytes),
    };
    pb::Entry { value_form: Some(value_form), version: version.0, ttl: ttl_ms.map(ttl_of_ms) }
}

pub(super) fn value_form(value: Value) -> pb::get_response::ValueForm {
    use pb::get_response::ValueForm;
    match value.kind {
        ValueKind::Bytes => ValueForm::ValueBytes(value.data),
        ValueKind::CompressedBytes | ValueKind::CompressedText => unreachable!("replies are plain"),
        // The front end that took it checked that it is UTF-8; bytes are the honest answer if not.
        ValueKind::Text => match String::from_utf8(Vec::from(value.data)) {
            Ok(text) => ValueForm::Value(text),
            Err(error) => ValueForm::ValueBytes(error.into_bytes().into()),
        },
    }
}
