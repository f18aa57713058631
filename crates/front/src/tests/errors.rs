//! Errors as clients see them: code, details, metadata; deadlines.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use raftcache_base::metrics::Metrics;
use raftcache_base::reply_budget::ReplyBudget;
use raftcache_base::runtime::clock::now;
use raftcache_client::pb;
use raftcache_client::shared::error_detail::detail_of;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{
    Command, Error, NodeId, Outcome, Reason, Renew, Resource, RoutingEpoch, ShardId, Version,
};
use tonic::codec::CompressionEncoding;
use tonic::{Code, Request, Status};

use crate::FrontLimits;
use crate::front_end::{Checked, FrontEnd, RequestContext};
use crate::grpc::commands::KeyRequest as _;
use crate::grpc::error_status;
use crate::grpc::service::head;
use crate::overload_wait::WaitRule;
use crate::testing::fake::{Fake, FrontEnds};

fn get(key: &str) -> pb::GetRequest {
    let key_form = Some(pb::get_request::KeyForm::Key(key.to_owned()));
    pb::GetRequest { key_form, ..pb::GetRequest::default() }
}

fn set(key: &str) -> pb::SetRequest {
    pb::SetRequest {
        key_form: Some(pb::set_request::KeyForm::Key(key.to_owned())),
        value_form: Some(pb::set_request::ValueForm::Value("v".to_owned())),
        ..pb::SetRequest::default()
    }
}

/// Every reason, with the code it must have.
fn reasons() -> Vec<(Reason, Code)> {
    let shard = ShardId(3);
    let detail = || "seen".to_owned();
    vec![
        (
            Reason::InvalidArgument { field: "key", problem: "is empty".to_owned() },
            Code::InvalidArgument,
        ),
        (
            Reason::NotLeader {
                group: raftcache_core::types::GroupId::of_shard(shard),
                leader: Some(NodeId(2)),
            },
            Code::Unavailable,
        ),
        (Reason::NotOwner { epoch: RoutingEpoch(4) }, Code::Unavailable),
        (
            Reason::NoLeader { group: raftcache_core::types::GroupId::of_shard(shard) },
            Code::Unavailable,
        ),
        (
            Reason::NoQuorum {
                group: raftcache_core::types::GroupId::of_shard(shard),
                silent_ms: 2_000,
            },
            Code::Unavailable,
        ),
        (Reason::NotReady, Code::Unavailable),
        (
            Reason::ResourceExhausted { what: Resource::GroupQueue, limit: 7 },
            Code::ResourceExhausted,
        ),
        (Reason::Stopping, Code::Unavailable),
        (Reason::DeadlineBeforePropose, Code::DeadlineExceeded),
        (Reason::DeadlineAfterPropose, Code::DeadlineExceeded),
        (Reason::Lost { detail: detail() }, Code::Unknown),
        (Reason::ReadFailed { detail: detail() }, Code::Unavailable),
        (Reason::TooStale { age_ms: 9, staleness_ms_max: 5 }, Code::FailedPrecondition),
        (Reason::SessionExpired, Code::Aborted),
        (Reason::TooLarge { bytes: 9, bytes_max: 5 }, Code::InvalidArgument),
        (Reason::Internal { detail: detail() }, Code::Internal),
        (Reason::WrongKind, Code::FailedPrecondition),
        (Reason::OutdatedToken, Code::FailedPrecondition),
        (Reason::OutOfMemory, Code::ResourceExhausted),
        (Reason::NoWallTime, Code::Unavailable),
        (Reason::NoReplica { node: NodeId(2), lost: true }, Code::Unavailable),
    ]
}

#[tokio::test]
async fn every_reason_reaches_the_client_with_code_detail_and_metadata() {
    let fronts = FrontEnds::open().await;
    let mut client = fronts.client().await;
    for (reason, code) in reasons() {
        let error = Error::from(reason.clone()).retry_after(Duration::from_micros(1_500));
        fronts.fake.fail("f", error.clone());
        let status = client.set(set("f")).await.unwrap_err();
        assert_eq!(status.code(), code, "{reason:?}");
        assert_eq!(status.message(), reason.to_string());

        // As any client that knows google.rpc.Status reads it.
        let rpc = pb::RpcStatus::decode(status.details()).unwrap();
        assert_eq!((rpc.code, rpc.message.as_str()), (code as i32, status.message()));
        assert_eq!(rpc.details.len(), 1);
        assert_eq!(rpc.details[0].type_url, "type.googleapis.com/cache.ErrorDetail");
        let detail = pb::ErrorDetail::decode(rpc.details[0].value.clone()).unwrap();
        assert_eq!(detail_of(&status).as_ref(), Some(&detail));

        let (wire, word) = match reason.outcome() {
            Outcome::Rejected => (pb::error_detail::Outcome::Rejected, "rejected"),
            Outcome::Unknown => (pb::error_detail::Outcome::Unknown, "unknown"),
        };
        assert_eq!(detail.outcome(), wire);
        assert_eq!(detail.reason, reason.name());
        assert_eq!(detail.retryable, reason.retryable());
        assert_eq!(detail.retry_after, Some(pb::Ttl { seconds: 0, nanos: 2_000_000 }));
        let metadata = status.metadata();
        assert_eq!(metadata.get("raftcache-outcome").unwrap(), word);
        assert_eq!(metadata.get("raftcache-reason").unwrap(), reason.name());
        assert_eq!(metadata.get("retry-after-ms").unwrap(), "2");
        // What may have been applied must not be retried by a client on its own.
        assert!(code != Code::Unavailable || reason.outcome() == Outcome::Rejected);
    }
    fronts.close().await;
}

#[tokio::test]
async fn the_leader_hint_has_its_address_from_the_table() {
    let fronts = FrontEnds::open().await;
    let mut client = fronts.client().await;
    let mut hint = async |leader: Option<u64>| {
        let leader = leader.map(NodeId);
        fronts.fake.fail(
            "f",
            Reason::NotLeader {
                group: raftcache_core::types::GroupId::of_shard(ShardId(0)),
                leader,
            },
        );
        let status = client.get(get("f")).await.unwrap_err();
        detail_of(&status).unwrap().leader
    };
    let known = pb::LeaderHint { node_id: 2, grpc_address: "127.0.0.1:8082".to_owned() };
    assert_eq!(hint(Some(2)).await, Some(known));
    let unknown = pb::LeaderHint { node_id: 77, grpc_address: String::new() };
    assert_eq!(hint(Some(77)).await, Some(unknown));
    assert_eq!(hint(None).await, None);
    fronts.close().await;
}

#[tokio::test]
async fn a_deadline_is_taken_from_the_caller_and_bounded() {
    let mut limits = FrontLimits::default();
    limits.clients.deadline_default = Duration::from_millis(11_000);
    let fronts = FrontEnds::open_with(limits).await;
    let mut client = fronts.client().await;
    let mut left = async |timeout: Option<&'static str>| {
        let mut request = Request::new(get("k"));
        if let Some(timeout) = timeout {
            request.metadata_mut().insert("grpc-timeout", timeout.parse().unwrap());
        }
        client.get(request).await.unwrap();
        fronts.fake.seen.lock().pop().unwrap().1
    };
    // The lower bounds leave some seconds for a slow machine.
    let within = |time: Duration, ms: u64| {
        assert!(time <= Duration::from_millis(ms), "{time:?} {ms}");
        assert!(time > Duration::from_millis(ms.saturating_sub(8_000)), "{time:?} {ms}");
    };
    within(left(None).await, 11_000);
    within(left(Some("20S")).await, 20_000);
    within(left(Some("99999999H")).await, 60_000);
    fronts.close().await;
}

#[tokio::test]
async fn a_deadline_that_passes_says_what_may_have_happened() {
    let fronts = FrontEnds::open().await;
    let mut client = fronts.client().await;
    // The client library has a timer of its own, which wins on a machine that stands still for
    // longer than the margin; then ask again.
    let mut status = Status::cancelled("not asked");
    for _ in 0..500 {
        let mut request = Request::new(set("stuck"));
        request.set_timeout(Duration::from_millis(200));
        status = client.set(request).await.unwrap_err();
        if status.code() != Code::Cancelled {
            break;
        }
    }
    assert_eq!(status.code(), Code::DeadlineExceeded);
    let detail = detail_of(&status).expect("the node's own answer, not the library's");
    assert_eq!(detail.outcome(), pb::error_detail::Outcome::Unknown);
    assert_eq!(detail.reason, "deadline_after_propose");

    let mut request = Request::new(set("k"));
    request.metadata_mut().insert("grpc-timeout", "soon".parse().unwrap());
    let status = client.set(request).await.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument);
    assert_eq!(detail_of(&status).unwrap().field, "grpc-timeout");
    fronts.close().await;
}

#[tokio::test]
async fn a_caller_that_does_not_wait_is_refused_before_its_message_is_read() {
    let (fake, metrics) = (Fake::new(), Metrics::new());
    let front = FrontEnd::new("grpc", fake, FrontLimits::default(), &metrics);
    let head = head(Arc::new(front));
    let asking = |timeout: &'static str| {
        let mut request = Request::new(());
        request.metadata_mut().insert("grpc-timeout", timeout.parse().unwrap());
        head(request)
    };
    let status = asking("0m").unwrap_err();
    assert_eq!(status.code(), Code::DeadlineExceeded);
    let detail = detail_of(&status).unwrap();
    assert_eq!(detail.outcome(), pb::error_detail::Outcome::Rejected);
    assert_eq!(detail.reason, "deadline_before_propose");
    assert!(asking("1n").is_ok());
}

async fn failed_set(front: &FrontEnd, timeout: Duration) -> Error {
    let checked = set("k").check(&front.limits).map(|(operation, id)| (operation.into(), id));
    failed(front, checked.unwrap(), timeout).await
}

async fn failed(front: &FrontEnd, checked: Checked, timeout: Duration) -> Error {
    let call = RequestContext {
        arrived: now(),
        deadline: now() + timeout,
        trace: None,
        command: None,
        client: None,
        recipient: None,
        continues: false,
        wait_rule: WaitRule::Never,
        is_default_deadline: false,
        span: Default::default(),
        activity: None,
        authorization: Default::default(),
    };
    front.run(checked.0.kind(), Ok(checked), call, &ReplyBudget::default()).await.unwrap_err()
}

#[tokio::test]
async fn a_deadline_that_passed_on_the_way_is_rejected_without_asking_the_service() {
    let fake = Fake::new();
    let front = FrontEnd::new("grpc", fake.clone(), FrontLimits::default(), &Metrics::new());
    assert_eq!(failed_set(&front, Duration::ZERO).await.reason, Reason::DeadlineBeforePropose);
    assert!(fake.seen.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn callers_that_are_refused_again_and_again_are_asked_to_wait_longer() {
    for protocol in ["grpc", "http"] {
        let (fake, full) = (Fake::new(), Error::exhausted(Resource::GroupQueue, 1));
        fake.fail("k", full.clone());
        let front = FrontEnd::new(protocol, fake, FrontLimits::default(), &Metrics::new());
        for hint in [100, 200, 400].map(Duration::from_millis) {
            for _ in 0..100 {
                let error = failed_set(&front, Duration::from_secs(5)).await;
                assert_eq!(error, full.clone().retry_after(hint), "{protocol}");
            }
            tokio::time::advance(hint).await;
        }
        let renew = Renew { key: "k".into(), owner: "me".into(), token: Version(1), ttl_ms: 1 };
        let renew = (Command::Renew(renew).into(), None);
        assert_eq!(failed(&front, renew, Duration::from_secs(5)).await, full, "a holder");
    }
}

#[tokio::test]
async fn a_message_past_the_limit_is_refused_with_both_sizes() {
    let mut limits = FrontLimits::default();
    limits.clients.message_max = 2_000;
    let fronts = FrontEnds::open_with(limits).await;
    let mut client = fronts.client().await;
    let mut request = set("k");
    let value = Bytes::from(vec![7; 3_000]);
    request.value_form = Some(pb::set_request::ValueForm::ValueBytes(value));
    let status = client.set(request).await.unwrap_err();
    assert_eq!(status.code(), Code::OutOfRange);
    assert!(status.message().contains("2000 bytes"), "{}", status.message());
    assert!(fronts.fake.seen.lock().is_empty());
    // The connection is still good.
    client.set(set("k")).await.unwrap();
    fronts.close().await;
}

/// A few kilobytes may be a gibibyte: nothing is unpacked beyond the limit of a message.
#[tokio::test]
async fn a_request_may_be_compressed_and_is_bounded_as_any_other() {
    let fronts = FrontEnds::open().await;
    let mut client = fronts.client().await.send_compressed(CompressionEncoding::Gzip);
    let large = |bytes: usize| {
        let value = Bytes::from(vec![7; bytes]);
        let value_form = Some(pb::set_request::ValueForm::ValueBytes(value));
        pb::SetRequest { value_form, ..set("k") }
    };
    client.set(large(1 << 20)).await.unwrap();
    assert_eq!(fronts.fake.seen.lock().len(), 1);
    let status = client.set(large(64 << 20)).await.unwrap_err();
    assert_eq!(status.code(), Code::ResourceExhausted);
    assert!(status.message().contains("size limit, of 4194304 bytes"), "{}", status.message());
    assert_eq!(fronts.fake.seen.lock().len(), 1);
    client.set(set("k")).await.expect("the connection is still good");
    fronts.close().await;
}

#[test]
fn a_foreign_status_has_no_detail() {
    assert_eq!(detail_of(&Status::unavailable("proxy")), None);
    let garbage = Status::with_details(Code::Unknown, "x", Bytes::from_static(&[0xff; 3]));
    assert_eq!(detail_of(&garbage), None);
    let ours = error_status::status(&Reason::NotReady.into(), &RoutingTable::default());
    assert_eq!(detail_of(&ours).unwrap().reason, "not_ready");
}
