//! Bad input is refused by name of the field and its limit, and nothing reaches the service.

use bytes::Bytes;
use raftcache_client::pb;
use raftcache_client::shared::error_detail::detail_of;
use raftcache_core::types::commands::fields::Limits;
use raftcache_core::types::limits::{FLAT_VALUE_BYTES_MAX, TRANSACTION_BYTES_MAX};
use raftcache_core::types::{
    Command, Condition, Consistency, Delete, Error, Expiry, Reason, Set, ShardOp, Value, ValueKind,
    Version, Write,
};
use tonic::Code;

use crate::grpc::commands::{KeyRequest as _, transaction};
use crate::testing::fake::FrontEnds;
use crate::{FrontLimits, validate};

fn limits() -> FrontLimits {
    let ttl_max = std::time::Duration::from_secs(10);
    let commands = Limits { key_max: 8, value_max: 16, ttl_max, ..Limits::default() };
    FrontLimits { commands, ..FrontLimits::default() }
}

fn set() -> pb::SetRequest {
    pb::SetRequest {
        key_form: Some(pb::set_request::KeyForm::Key("k".to_owned())),
        value_form: Some(pb::set_request::ValueForm::Value("v".to_owned())),
        ..pb::SetRequest::default()
    }
}

fn get() -> pb::GetRequest {
    let key_form = Some(pb::get_request::KeyForm::Key("k".to_owned()));
    pb::GetRequest { key_form, ..pb::GetRequest::default() }
}

fn ttl(seconds: i64, nanos: i32) -> pb::Ttl {
    pb::Ttl { seconds, nanos }
}

fn with_ttl(seconds: i64, nanos: i32) -> pb::SetRequest {
    pb::SetRequest { expiry: Some(pb::set_request::Expiry::Ttl(ttl(seconds, nanos))), ..set() }
}

fn with_kind(kind: Option<pb::condition::Kind>) -> pb::SetRequest {
    pb::SetRequest { condition: Some(pb::Condition { kind }), ..set() }
}

fn with_session(session: &'static [u8]) -> pb::SetRequest {
    let id =
        pb::RequestId { session: Bytes::from_static(session), sequence: 1, ..Default::default() };
    pb::SetRequest { request_id: Some(id), ..set() }
}

/// Bad sets: the field and a piece of the problem.
fn bad_sets() -> Vec<(pb::SetRequest, &'static str, &'static str)> {
    use pb::condition::Kind;
    use pb::set_request::{Expiry as E, KeyForm as K, ValueForm as V};
    let key = |form| pb::SetRequest { key_form: form, ..set() };
    let value = |form| pb::SetRequest { value_form: form, ..set() };
    let at = |ms| pb::SetRequest { expiry: Some(E::ExpireAtMs(ms)), ..set() };
    vec![
        (key(None), "key", "neither key nor key_bytes"),
        (key(Some(K::Key("123456789".to_owned()))), "key", "has 9 bytes; at most 8"),
        (key(Some(K::KeyBytes(Bytes::from_static(&[0; 9])))), "key", "at most 8"),
        (value(None), "value", "neither value nor value_bytes"),
        (value(Some(V::Value("x".repeat(17)))), "value", "has 17 bytes; at most 16"),
        (value(Some(V::ValueBytes(vec![0; 17].into()))), "value", "at most 16"),
        (with_ttl(0, 0), "ttl", "zero; 1 to 10000 ms"),
        (with_ttl(-1, 0), "ttl", "negative"),
        (with_ttl(0, -1), "ttl", "negative"),
        (with_ttl(1, 1_000_000_000), "ttl", "at most 999999999"),
        (with_ttl(10, 1), "ttl", "10001 ms; at most 10000"),
        (with_ttl(i64::MAX, 999_999_999), "ttl", "at most 10000"),
        (at(0), "expire_at_ms", "1 to 253402300799999"),
        (at(u64::MAX), "expire_at_ms", "1 to 253402300799999"),
        (with_kind(None), "condition", "unknown kind"),
        (with_kind(Some(Kind::IfAbsent(false))), "condition.if_absent", "must be true"),
        (with_kind(Some(Kind::IfPresent(false))), "condition.if_present", "must be true"),
        (with_kind(Some(Kind::IfVersion(0))), "condition.if_version", "start at 1"),
        (with_session(b""), "request_id.session", "has 0 bytes; exactly 16"),
        (with_session(&[1; 17]), "request_id.session", "has 17 bytes; exactly 16"),
        (with_session(&[0; 16]), "request_id.session", "all zero"),
    ]
}

fn bad_gets() -> Vec<(pb::GetRequest, &'static str, &'static str)> {
    let bounded = pb::Consistency::Bounded.into();
    let get_with =
        |consistency, max_staleness| pb::GetRequest { consistency, max_staleness, ..get() };
    vec![
        (pb::GetRequest::default(), "key", "neither key nor key_bytes"),
        (get_with(5, None), "consistency", "5 is unknown; 0 to 4"),
        (get_with(-1, None), "consistency", "-1 is unknown"),
        (get_with(bounded, None), "max_staleness", "is required for BOUNDED"),
        (get_with(bounded, Some(ttl(-1, 0))), "max_staleness", "negative"),
        (get_with(0, Some(ttl(1, 0))), "max_staleness", "only allowed with BOUNDED"),
    ]
}

fn assert_invalid<T: std::fmt::Debug>(result: Result<T, Error>, field: &str, problem: &str) {
    match result {
        Err(Error { reason: Reason::InvalidArgument { field: f, problem: p }, .. }) => {
            assert_eq!(f, field);
            assert!(p.contains(problem), "{f}: {p:?} lacks {problem:?}");
        }
        other => panic!("{field} {problem}: {other:?}"),
    }
}

#[test]
fn every_bad_field_is_named_with_its_limit() {
    for (request, field, problem) in bad_sets() {
        assert_invalid(request.check(&limits()), field, problem);
    }
    for (request, field, problem) in bad_gets() {
        assert_invalid(request.check(&limits()), field, problem);
    }
    let delete = pb::DeleteRequest::default();
    assert_invalid(delete.check(&limits()), "key", "neither key nor key_bytes");
    let delete = pb::DeleteRequest {
        key_form: Some(pb::delete_request::KeyForm::Key("k".to_owned())),
        condition: Some(pb::Condition { kind: Some(pb::condition::Kind::IfAbsent(true)) }),
        ..pb::DeleteRequest::default()
    };
    assert_invalid(delete.check(&limits()), "condition.if_absent", "for Delete");
    let watch = pb::Watch {
        key_form: Some(pb::watch::KeyForm::Key("k".to_owned())),
        ..pb::Watch::default()
    };
    let pipeline = pb::BatchRequest { watches: vec![watch], ..pb::BatchRequest::default() };
    assert_invalid(transaction::batch(&limits(), pipeline).map(drop), "watches", "atomic");
}

#[test]
fn what_is_just_within_the_limits_is_taken() {
    use pb::condition::Kind;
    let expiry = |request: pb::SetRequest| match request.check(&limits()) {
        Ok((ShardOp::Write(Write { command: Command::Set(set), .. }), _)) => set.expiry,
        other => panic!("{other:?}"),
    };
    assert_eq!(expiry(set()), Expiry::Never);
    assert_eq!(expiry(with_ttl(10, 0)), Expiry::AfterMs(10_000));
    // Rounded up: what is not zero must not become zero.
    assert_eq!(expiry(with_ttl(0, 1)), Expiry::AfterMs(1));
    assert_eq!(expiry(with_ttl(1, 500_000_001)), Expiry::AfterMs(1_501));
    let with = |expiry| pb::SetRequest { expiry: Some(expiry), ..set() };
    assert_eq!(expiry(with(pb::set_request::Expiry::KeepTtl(true))), Expiry::Keep);
    assert_eq!(expiry(with(pb::set_request::Expiry::KeepTtl(false))), Expiry::Never);
    assert_eq!(expiry(with(pb::set_request::Expiry::ExpireAtMs(1))), Expiry::AtMs(1));

    let condition = |kind| match with_kind(Some(kind)).check(&limits()) {
        Ok((ShardOp::Write(Write { command: Command::Set(set), .. }), _)) => set.condition,
        other => panic!("{other:?}"),
    };
    assert_eq!(condition(Kind::IfAbsent(true)), Condition::IfAbsent);
    assert_eq!(condition(Kind::IfVersion(7)), Condition::IfVersion(Version(7)));
    let bytes = Bytes::from_static(b"old");
    for kind in [Kind::IfValue("old".to_owned()), Kind::IfValueBytes(bytes.clone())] {
        assert_eq!(condition(kind), Condition::IfValue(bytes.clone()));
    }
    for kind in [Kind::IfNotValue("old".to_owned()), Kind::IfNotValueBytes(bytes.clone())] {
        assert_eq!(condition(kind), Condition::IfNotValue(bytes.clone()));
    }

    let (_, id) = with_session(b"0123456789abcdef").check(&limits()).unwrap();
    let session = u128::from_be_bytes(*b"0123456789abcdef");
    assert_eq!(id.unwrap().id, raftcache_core::types::RequestId { session, sequence: 1 });
    let longest = Bytes::from_static(&[1; 8]);
    assert_eq!(validate::key(&limits(), longest.clone()), Ok(longest));
}

/// INV-8: one command is no more than a transaction, whatever it is compared with.
#[test]
fn a_value_to_compare_with_counts_at_the_limits() {
    let (key, bytes) = (Bytes::from_static(b"k"), |n: usize| Bytes::from(vec![b'v'; n]));
    let checked = |command: &Command| command.check(&Limits::small());
    let delete = |old| {
        Command::Delete(Delete { key: key.clone(), condition: Condition::IfValue(bytes(old)) })
    };
    assert_eq!(delete(100).payload_bytes(), 101);
    assert_eq!(checked(&delete(FLAT_VALUE_BYTES_MAX)), Ok(()));
    assert_invalid(checked(&delete(FLAT_VALUE_BYTES_MAX + 1)), "condition", "at most 1048576");
    let replace = |old| {
        let value = Value { data: bytes(FLAT_VALUE_BYTES_MAX), kind: ValueKind::Bytes };
        let (expiry, condition) = (Expiry::Never, Condition::IfNotValue(bytes(old)));
        Command::Set(Set::new(key.clone(), value, expiry, condition))
    };
    let left = TRANSACTION_BYTES_MAX - FLAT_VALUE_BYTES_MAX - 1;
    assert_eq!(checked(&replace(left)), Ok(()));
    assert_invalid(checked(&replace(left + 1)), "condition", "at most 1572864");
}

#[test]
fn consistencies_are_read_as_given() {
    let read = |wire: pb::Consistency, max_staleness| {
        let request = pb::GetRequest { consistency: wire.into(), max_staleness, ..get() };
        match request.check(&limits()) {
            Ok((ShardOp::Read { consistency, .. }, None)) => consistency,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(read(pb::Consistency::Linearizable, None), Consistency::Linearizable);
    assert_eq!(read(pb::Consistency::Lease, None), Consistency::Lease);
    assert_eq!(read(pb::Consistency::Quorum, None), Consistency::Quorum);
    assert_eq!(read(pb::Consistency::Stale, None), Consistency::Stale);
    let bounded = Consistency::Bounded { staleness_ms_max: 1_500 };
    assert_eq!(read(pb::Consistency::Bounded, Some(ttl(1, 500_000_000))), bounded);
}

#[tokio::test]
async fn bad_input_is_invalid_argument_over_the_wire_and_reaches_no_service() {
    let fronts = FrontEnds::open_with(limits()).await;
    let mut client = fronts.client().await;
    for (request, field, problem) in bad_sets() {
        let status = client.set(request).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument, "{field}");
        assert!(status.message().starts_with(field), "{}", status.message());
        assert!(status.message().contains(problem), "{}", status.message());
        let detail = detail_of(&status).unwrap();
        assert_eq!((detail.field.as_str(), detail.retryable), (field, false));
        assert_eq!(detail.outcome(), pb::error_detail::Outcome::Rejected);
    }
    for (request, field, _) in bad_gets() {
        let status = client.get(request).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument, "{field}");
    }
    assert!(fronts.fake.seen.lock().is_empty());
    fronts.close().await;
}
