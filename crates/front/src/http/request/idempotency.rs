//! `Idempotency-Key` (draft-ietf-httpapi-idempotency-key-header): a write that is sent again under the
//! same key is applied once and gets the first answer (INV-6).
//!
//! The request id is made of the key and of the operation itself, so a key that is used for another
//! operation by mistake is another request: nothing is dropped in silence and answered as done. Two
//! requests meet only if 128 bits of their hashes do.
//!
//! `Idempotency-Age` says how long ago the request was first sent, so that a node that may have forgotten
//! the answer does not take a retry for a new request, nor a new request for a retry.
//!
//! Each request is a session of one operation. The numbers of a shared session would have to come in order, because
//! a shard forgets the lowest, and idempotency keys have no order.

use axum::http::HeaderMap;
use bytes::Bytes;
use raftcache_core::codec::log_record::encode_writes;
use raftcache_core::types::limits::IDEMPOTENCY_KEY_BYTES_MAX;
use raftcache_core::types::{
    CallerRequestId, Command, Database, Error, Flush, RequestId, Sent, ShardOp, Write,
};
use raftcache_service::Operation;
use xxhash_rust::xxh3::Xxh3;

use super::head::RequestHead;
use crate::front_end::Checked;
use crate::http::seconds;
use crate::validate::{invalid, millis_up};

/// Name of the header, as errors give it.
const HEADER: &str = "idempotency-key";
/// How long ago the request was first sent under its key, seconds with fractions; 0 if never before.
const AGE: &str = "idempotency-age";
/// What is hashed first: no other use of the hash can give the same sessions.
const DOMAIN: &[u8] = b"raftcache http idempotency-key 1";
/// The one number of each session.
const SEQUENCE: u64 = 1;
/// Tags the hash of a Redis command; `written` has the lower tags.
const TAG_CALL: u8 = 3;

/// The request id of an operation that passed the checks; `None` if the caller sent no key, or nothing
/// is written.
///
/// # Errors
/// If the key is empty, too long, or given twice, or its age is no number of seconds.
pub(in crate::http) fn request_id(
    headers: &HeaderMap,
    operation: &Operation,
) -> Result<Option<CallerRequestId>, Error> {
    let Some((key, sent)) = key_and_age(headers)? else { return Ok(None) };
    Ok(written(operation).map(|(tag, command)| {
        // The operation as the log has it: that encoding is the same in every version of this program.
        let mut hash = hasher(key, tag);
        hash.update(&encode_writes(&[Write { request_id: None, command }]));
        CallerRequestId { id: id(&hash), sent }
    }))
}

/// The request id of a Redis command, from its arguments; `None` if the caller sent no key.
///
/// # Errors
/// Fails as `request_id` does.
pub(in crate::http) fn request_id_of_call(
    headers: &HeaderMap,
    database: Database,
    args: &[Bytes],
) -> Result<Option<CallerRequestId>, Error> {
    let Some((key, sent)) = key_and_age(headers)? else { return Ok(None) };
    let mut hash = hasher(key, TAG_CALL);
    for arg in args {
        hash.update(&(arg.len() as u64).to_le_bytes());
        hash.update(arg);
    }
    // Database 0 adds nothing. Every node must derive the same id, whatever its build.
    if database != Database::ZERO {
        hash.update(&[database.number()]);
    }
    Ok(Some(CallerRequestId { id: id(&hash), sent }))
}

fn key_and_age(headers: &HeaderMap) -> Result<Option<(&[u8], Sent)>, Error> {
    let mut given = headers.get_all(HEADER).iter();
    let Some(key) = given.next() else { return Ok(None) };
    if given.next().is_some() {
        return Err(invalid(HEADER, "is given twice"));
    }
    let key = key.as_bytes();
    // The draft has a string in quotes; many clients send it bare.
    let key = key.strip_prefix(b"\"").and_then(|key| key.strip_suffix(b"\"")).unwrap_or(key);
    if !(1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&key.len()) {
        let problem =
            format!("has {} bytes; 1 to {IDEMPOTENCY_KEY_BYTES_MAX} are allowed", key.len());
        return Err(invalid(HEADER, problem));
    }
    Ok(Some((key, sent(headers)?)))
}

fn sent(headers: &HeaderMap) -> Result<Sent, Error> {
    let mut given = headers.get_all(AGE).iter();
    let Some(age) = given.next() else { return Ok(Sent::Unspecified) };
    if given.next().is_some() {
        return Err(invalid(AGE, "is given twice"));
    }
    let text = age.to_str().map_err(|_| invalid(AGE, "is not ASCII"))?;
    let age = seconds::duration(AGE, text.trim())?;
    Ok(if age.is_zero() { Sent::First } else { Sent::Before { ms: millis_up(age) } })
}

/// What an operation writes, and how.
fn written(operation: &Operation) -> Option<(u8, Command)> {
    match operation {
        Operation::Shard(ShardOp::Write(write)) => Some((0, write.command.clone())),
        Operation::Multi(multi) => {
            let kind = if multi.is_pipeline() { 1 } else { 2 };
            // A retry must get the same id at a node of 0.1.5.
            let mut multi = multi.clone();
            multi.forgo_undo();
            Some((kind, Command::Transaction(multi.into_transaction())))
        }
        Operation::Flush { .. } => Some((0, Command::Flush(Flush::all()))),
        Operation::Shard(ShardOp::Read { .. } | ShardOp::GetOrFill(_))
        | Operation::Scan(_)
        | Operation::Keys(_)
        | Operation::KillScripts
        | Operation::Size { .. } => None,
    }
}

fn hasher(key: &[u8], tag: u8) -> Xxh3 {
    let mut hash = Xxh3::new();
    hash.update(DOMAIN);
    hash.update(&(key.len() as u64).to_le_bytes());
    hash.update(key);
    hash.update(&[tag]);
    hash
}

fn id(hash: &Xxh3) -> RequestId {
    // All zero is no session.
    RequestId { session: hash.digest128().max(1), sequence: SEQUENCE }
}

/// Pairs an operation with the request id of its `Idempotency-Key`, if any.
pub(in crate::http) fn with_id(head: &RequestHead, operation: Operation) -> Result<Checked, Error> {
    let id = request_id(head.headers(), &operation)?;
    Ok((operation, id))
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::{Condition, Expiry, Increment, Set, Value, ValueKind};

    use super::*;

    fn increment(key: &'static str, delta: i64) -> Operation {
        let key = Bytes::from_static(key.as_bytes());
        Command::Increment(Increment { key, delta, new_ttl_ms: None }).into()
    }

    fn of(keys: &[&str], operation: &Operation) -> Result<Option<RequestId>, Error> {
        let mut headers = HeaderMap::new();
        for key in keys {
            headers.append(HEADER, key.parse().unwrap());
        }
        Ok(request_id(&headers, operation)?.map(|named| named.id))
    }

    #[test]
    fn an_age_says_whether_it_was_sent_before() {
        let of = |ages: &[&'static str]| {
            let mut headers = HeaderMap::new();
            headers.append(HEADER, "a".parse().unwrap());
            for age in ages {
                headers.append(AGE, age.parse().unwrap());
            }
            request_id(&headers, &increment("k", 1)).map(|named| named.unwrap().sent)
        };
        assert_eq!(of(&[]).unwrap(), Sent::Unspecified);
        assert_eq!(of(&["0"]).unwrap(), Sent::First);
        assert_eq!(of(&["1.5"]).unwrap(), Sent::Before { ms: 1_500 });
        assert_eq!(of(&["0.0001"]).unwrap(), Sent::Before { ms: 1 });
        for bad in [&["soon"][..], &["-1"], &["1", "1"], &[""]] {
            assert!(of(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn the_same_request_has_the_same_id_and_no_other_has() {
        let same = of(&["a"], &increment("k", 1)).unwrap().unwrap();
        assert_eq!(of(&["\"a\""], &increment("k", 1)).unwrap(), Some(same), "quoted or not");
        let others = [
            of(&["b"], &increment("k", 1)),
            of(&["a"], &increment("l", 1)),
            of(&["a"], &increment("k", 2)),
            of(&["a"], &Operation::flush(raftcache_core::types::Database::ZERO)),
        ];
        for other in others {
            assert_ne!(other.unwrap().unwrap().session, same.session);
        }
        assert_eq!(of(&[], &increment("k", 1)).unwrap(), None);
    }

    /// A retry may meet a node of another version.
    #[test]
    fn the_id_stays_as_it_is() {
        let set = Set::new(
            Bytes::from_static(b"user:1"),
            Value { data: Bytes::from_static(b"Ada"), kind: ValueKind::Text },
            Expiry::AfterMs(1_500),
            Condition::Always,
        );
        let id = of(&["8e03978e"], &Command::Set(set).into()).unwrap().unwrap();
        assert_eq!(id.sequence, 1);
        assert_eq!(format!("{:032x}", id.session), "68b911cd489924ecbc7d215955ae0b90");
    }

    #[test]
    fn keys_have_bounds() {
        let long = "x".repeat(IDEMPOTENCY_KEY_BYTES_MAX);
        assert!(of(&[&long], &increment("k", 1)).is_ok());
        let longer = format!("{long}x");
        for bad in [&[""][..], &["\"\""], &[&longer], &["a", "a"]] {
            assert!(of(bad, &increment("k", 1)).is_err(), "{bad:?}");
        }
    }
}
