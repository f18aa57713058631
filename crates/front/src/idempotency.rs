//! `idempotency-key` (draft-ietf-httpapi-idempotency-key-header), as a header of HTTP and as metadata of gRPC: a write that
//! is sent again under the same key is applied once and gets the first answer (INV-6).
//!
//! The request id is made of the key and of the operation itself, so a key that is used for another
//! operation by mistake is another request: nothing is dropped in silence and answered as done.
//!
//! A `RequestId` of gRPC names its operation by itself. It gets a fingerprint of the operation instead, with which the shard
//! refuses the same mistake.
//!
//! `idempotency-age` says how long ago the request was first sent, so that a node that may have forgotten
//! the answer does not take a retry for a new request, nor a new request for a retry.

use bytes::Bytes;
use http::{HeaderMap, HeaderName};
use raftcache_core::codec::log_record::encode_writes;
use raftcache_core::redis::blocking_command::may_wait;
use raftcache_core::redis::command_table;
use raftcache_core::types::limits::IDEMPOTENCY_KEY_BYTES_MAX;
use raftcache_core::types::script::ScriptSha;
use raftcache_core::types::{
    CallerRequestId, Command, Database, Error, Fingerprint, Flush, RequestId, RequestLimits, Sent,
    ShardOp, TransactionStep, Write,
};
use raftcache_service::Operation;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use crate::front_end::Checked;
use crate::generic_call::GenericCall;
use crate::validate::{self, invalid, millis_up};

/// Name of the header, as errors give it.
const HEADER: &str = "idempotency-key";
/// How long ago the request was first sent under its key, seconds with fractions; 0 if never before.
const AGE: &str = "idempotency-age";
/// Parsed once, because every write of gRPC and HTTP looks for the key.
static HEADER_NAME: HeaderName = HeaderName::from_static(HEADER);
static AGE_NAME: HeaderName = HeaderName::from_static(AGE);
/// What is hashed first: no other use of the hash can give the same sessions.
const DOMAIN: &[u8] = b"raftcache http idempotency-key 1";
/// The one number of each session.
const SEQUENCE: u64 = 1;
/// Tags the hash of a Redis command; `written` has the lower tags.
const TAG_CALL: u8 = 3;
/// The fingerprint of an id whose operation is not compared.
pub(crate) const ANY_OPERATION: Fingerprint = Fingerprint::MIN;

/// Whether an operation may change anything.
pub(crate) fn is_write(operation: &Operation) -> bool {
    match operation {
        Operation::Shard(ShardOp::Write(_)) | Operation::Flush { .. } => true,
        Operation::Multi(multi) => !multi.steps.iter().all(TransactionStep::only_reads),
        Operation::Shard(ShardOp::Read { .. } | ShardOp::GetOrFill(_))
        | Operation::Scan(_)
        | Operation::Keys(_)
        | Operation::KillScripts
        | Operation::Size { .. } => false,
    }
}

/// Pairs an operation that passed the checks with the request id of its key, if it has a key and writes.
///
/// # Errors
/// If the key is empty, too long, or given twice, or its age is no number of seconds.
pub(crate) fn with_key(headers: &HeaderMap, operation: Operation) -> Result<Checked, Error> {
    let given = if is_write(&operation) { key_and_age(headers)? } else { None };
    let id = given.and_then(|(key, sent)| {
        let (tag, encoded) = written(&operation)?;
        let mut hash = hasher(key, tag);
        hash.update(&encoded);
        Some(id_of_key(&hash, sent))
    });
    Ok((operation, id))
}

/// Completes the fingerprint of an operation's own request id.
pub(crate) fn with_fingerprint((operation, mut request_id): Checked) -> Checked {
    if let Some(id) = request_id.as_mut().filter(|id| id.fingerprint.is_some())
        && let Some((tag, encoded)) = written(&operation)
    {
        id.fingerprint = Some(fingerprint(xxh3_64(&encoded) ^ u64::from(tag)));
    }
    (operation, request_id)
}

/// Gives an operation its identity: its own request id, or else its key.
///
/// # Errors
/// Fails as [`with_key`] does.
pub(crate) fn identify(headers: &HeaderMap, checked: Checked) -> Result<Checked, Error> {
    match checked {
        (operation, None) => with_key(headers, operation),
        checked => Ok(with_fingerprint(checked)),
    }
}

/// [`identify`] for a Redis command, by its arguments.
///
/// # Errors
/// Fails as [`with_key`] does.
pub(crate) fn identify_call(
    headers: &HeaderMap,
    mut call: GenericCall,
) -> Result<GenericCall, Error> {
    if let Some(id) = &mut call.request_id {
        id.fingerprint = id.fingerprint.map(|_| fingerprint_of_call(&call.args));
    } else if let Some((key, sent)) = key_and_age(headers)? {
        let mut hash = hasher(key, TAG_CALL);
        call.args.iter().for_each(|arg| hash_argument(&mut hash, arg));
        // Database 0 adds nothing. Every node must derive the same id, whatever its build.
        if call.database != Database::ZERO {
            hash.update(&[call.database.number()]);
        }
        call.request_id = Some(id_of_key(&hash, sent));
    }
    Ok(call)
}

/// Leaves out what a retry may change: it may send a script in place of its hash, or wait for a shorter time.
fn fingerprint_of_call(args: &[Bytes]) -> Fingerprint {
    let mut hash = Xxh3::new();
    let row = command_table::resolve(args).and_then(Result::ok);
    let sha = match (row.map(|row| row.name), args.get(1)) {
        (Some("eval"), Some(text)) => Some(ScriptSha::of(text)),
        (Some("evalsha"), Some(digits)) => ScriptSha::parse(digits),
        _ => None,
    };
    if let Some(sha) = sha {
        hash.update(sha.to_string().as_bytes());
    }
    let timeout_at =
        row.filter(|row| may_wait(row, args)).and_then(|row| timeout_index(row.name, args));
    let rest = args.iter().enumerate().skip(if sha.is_some() { 2 } else { 0 });
    rest.filter(|(at, _)| Some(*at) != timeout_at)
        .for_each(|(_, arg)| hash_argument(&mut hash, arg));
    fingerprint(hash.digest())
}

/// Where a command that waits has its timeout.
fn timeout_index(name: &str, args: &[Bytes]) -> Option<usize> {
    match name {
        "blmpop" | "bzmpop" => Some(1),
        "xread" | "xreadgroup" => {
            args.iter().position(|arg| arg.eq_ignore_ascii_case(b"block")).map(|at| at + 1)
        }
        _ => args.len().checked_sub(1),
    }
}

fn hash_argument(hash: &mut Xxh3, arg: &[u8]) {
    hash.update(&(arg.len() as u64).to_le_bytes());
    hash.update(arg);
}

fn fingerprint(hash: u64) -> Fingerprint {
    Fingerprint::new(hash as u32).unwrap_or(ANY_OPERATION)
}

fn key_and_age(headers: &HeaderMap) -> Result<Option<(&[u8], Sent)>, Error> {
    let mut given = headers.get_all(&HEADER_NAME).iter();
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
    let mut given = headers.get_all(&AGE_NAME).iter();
    let Some(age) = given.next() else { return Ok(Sent::Unspecified) };
    if given.next().is_some() {
        return Err(invalid(AGE, "is given twice"));
    }
    let text = age.to_str().map_err(|_| invalid(AGE, "is not ASCII"))?;
    let age = validate::seconds(AGE, text.trim())?;
    Ok(if age.is_zero() { Sent::First } else { Sent::Before { ms: millis_up(age) } })
}

/// How an operation writes, and its encoding in the log, which is the same in every version of this program. `None` if it
/// cannot be logged: it only reads, or the service refuses it.
fn written(operation: &Operation) -> Option<(u8, Bytes)> {
    let (tag, command) = match operation {
        Operation::Shard(ShardOp::Write(write)) => (0, write.command.clone()),
        Operation::Multi(multi)
            if multi.steps.len().max(multi.watches().len()) <= RequestLimits::CEILING.steps =>
        {
            let kind = if multi.is_pipeline() { 1 } else { 2 };
            // A retry must get the same id at a node of 0.1.5.
            let mut multi = multi.clone();
            multi.forgo_undo();
            (kind, Command::Transaction(multi.into_transaction()))
        }
        Operation::Flush { .. } => (0, Command::Flush(Flush::all())),
        _ => return None,
    };
    Some((tag, encode_writes(&[Write { request_id: None, command }])))
}

fn hasher(key: &[u8], tag: u8) -> Xxh3 {
    let mut hash = Xxh3::new();
    hash.update(DOMAIN);
    hash.update(&(key.len() as u64).to_le_bytes());
    hash.update(key);
    hash.update(&[tag]);
    hash
}

/// The hash covers the operation, so no other one can come under this id.
fn id_of_key(hash: &Xxh3, sent: Sent) -> CallerRequestId {
    // All zero is no session.
    let id = RequestId { session: hash.digest128().max(1), sequence: SEQUENCE };
    CallerRequestId { id, sent, fingerprint: Some(ANY_OPERATION) }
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
        Ok(with_key(&headers, operation.clone())?.1.map(|named| named.id))
    }

    #[test]
    fn an_age_says_whether_it_was_sent_before() {
        let of = |ages: &[&'static str]| {
            let mut headers = HeaderMap::new();
            headers.append(HEADER, "a".parse().unwrap());
            for age in ages {
                headers.append(AGE, age.parse().unwrap());
            }
            with_key(&headers, increment("k", 1)).map(|(_, named)| named.unwrap().sent)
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
    fn a_fingerprint_ignores_only_what_a_retry_may_change() {
        let of = |line: &'static str| {
            fingerprint_of_call(&Vec::from_iter(line.split(',').map(Bytes::from)))
        };
        assert_eq!(
            of("EVAL,return 1,1,k"),
            of("EVALSHA,E0E1F9FABFC9D4800C877A703B823AC0578FF8DB,1,k")
        );
        assert_eq!(of("BLPOP,k,5"), of("BLPOP,k,2"));
        assert_ne!(of("EVAL,return 1,1,k"), of("EVAL,return 1,1,l"));
        assert_ne!(of("EVAL,return 1,1,k"), of("EVAL,return 2,1,k"));
        assert_ne!(of("BLMOVE,l,l,LEFT,RIGHT,1"), of("BLMOVE,l,l,RIGHT,LEFT,1"));
        assert_eq!(of("XREAD,BLOCK,9,STREAMS,k,0"), of("XREAD,BLOCK,5,STREAMS,k,0"));
        assert_ne!(of("BLPOP,k,5"), of("BRPOP,k,5"));
        assert_ne!(of("RPUSH,k,ab,c"), of("RPUSH,k,a,bc"));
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
