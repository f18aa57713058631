//! How long a front end waits for its clients, and what one connection may ask for at once.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raftcache_base::metrics::Metrics;
use raftcache_base::reply_budget::NodeReplyBudget;
use raftcache_base::runtime::clock::now;
use raftcache_client::pb;
use raftcache_client::shared::error_detail::detail_of;
use raftcache_core::types::{OperationKind, Reason, Resource};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::Code;

use crate::FrontLimits;
use crate::front_end::{FrontEnd, RequestContext};
use crate::grpc::commands::KeyRequest as _;
use crate::metrics::FrontMetrics;
use crate::overload_wait::WaitRule;
use crate::socket::activity::{Activity, ConnTimeouts};
use crate::testing::fake::{Fake, FrontEnds, eventually};

fn closed(fronts: &FrontEnds, reason: &str) -> u64 {
    fronts.metrics.of::<FrontMetrics>().connections_closed.with_label_values(&[reason]).get()
}

/// Waits until the node closes the connection.
async fn ends(mut socket: TcpStream) {
    let mut rest = Vec::new();
    let read = tokio::time::timeout(Duration::from_secs(60), socket.read_to_end(&mut rest)).await;
    // End of file or reset: both are an end.
    drop(read.expect("the node closes the connection"));
}

#[tokio::test]
async fn half_a_handshake_is_closed_at_both_front_ends() {
    let mut limits = FrontLimits::default();
    limits.clients.handshake_timeout = Duration::from_millis(1_500).into();
    let fronts = FrontEnds::open_with(limits).await;
    let mut silent = vec![TcpStream::connect(fronts.grpc_addr).await.unwrap()];
    let mut half = TcpStream::connect(fronts.grpc_addr).await.unwrap();
    half.write_all(b"PRI * HTTP/2.0").await.unwrap();
    silent.push(half);
    let mut half = TcpStream::connect(fronts.http_addr).await.unwrap();
    half.write_all(b"GET /health HTTP/1.1\r\nHost: a\r\n").await.unwrap();
    silent.push(half);
    // One that has said what it wants stays.
    let mut client = fronts.client().await;
    client.health(pb::HealthRequest {}).await.unwrap();
    for socket in silent {
        ends(socket).await;
    }
    assert_eq!(closed(&fronts, "handshake"), 3);
    let open =
        || fronts.metrics.of::<FrontMetrics>().connections.with_label_values(&["grpc"]).get();
    eventually("only the good one is left", || open() == 1).await;
    client.health(pb::HealthRequest {}).await.unwrap();
    fronts.close().await;
}

#[tokio::test]
async fn an_idle_connection_is_closed_and_one_at_work_is_not() {
    let mut limits = FrontLimits::default();
    limits.clients.idle_timeout = Duration::from_millis(1_500).into();
    let fronts = FrontEnds::open_with(limits).await;
    let mut idle = fronts.client().await;
    idle.health(pb::HealthRequest {}).await.unwrap();
    let mut busy = fronts.client().await;
    let key_form = Some(pb::get_request::KeyForm::Key("gate".to_owned()));
    let get = pb::GetRequest { key_form, ..pb::GetRequest::default() };
    let waits = raftcache_base::runtime::task::spawn("waits", async move { busy.get(get).await });
    eventually("it runs", || fronts.fake.running.load(Ordering::SeqCst) == 1).await;
    eventually("the idle one is closed", || closed(&fronts, "idle") == 1).await;
    let open =
        || fronts.metrics.of::<FrontMetrics>().connections.with_label_values(&["grpc"]).get();
    eventually("one is left", || open() == 1).await;
    fronts.fake.gate.add_permits(1);
    waits.await.unwrap().expect("no panic").unwrap();
    // The library connects again by itself.
    idle.health(pb::HealthRequest {}).await.unwrap();
    fronts.close().await;
}

#[tokio::test]
async fn a_client_that_takes_no_answer_is_dropped() {
    let mut limits = FrontLimits::default();
    limits.clients.stall_timeout = Duration::from_millis(1_500);
    let fronts = FrontEnds::open_with(limits).await;
    let mut client = fronts.client().await;
    let set = pb::SetRequest {
        key_form: Some(pb::set_request::KeyForm::Key("large".to_owned())),
        value_form: Some(pb::set_request::ValueForm::ValueBytes(vec![7; 1 << 20].into())),
        ..pb::SetRequest::default()
    };
    client.set(set).await.unwrap();
    // A stream of answers that is opened and not read: its window fills, nothing more is taken.
    let get = |id| {
        let key_form = Some(pb::get_request::KeyForm::Key("large".to_owned()));
        let get = pb::GetRequest { key_form, ..pb::GetRequest::default() };
        let operation = Some(pb::pipeline_request::Operation::Get(get));
        pb::PipelineRequest { id, operation, timeout: None }
    };
    let requests = tokio_stream::iter((0..64).map(get));
    let answers = client.pipeline(requests).await.unwrap();
    eventually("it is dropped", || closed(&fronts, "stalled") == 1).await;
    drop(answers);
    fronts.close().await;
}

/// What it did not take counts until it is taken, or nobody wants it any more.
#[tokio::test]
async fn a_connection_that_takes_no_answers_is_refused_more_and_others_are_not() {
    let mut limits = FrontLimits::default();
    limits.clients.connection_replies_size_max = 1 << 20;
    let fronts = FrontEnds::open_with(limits).await;
    let (mut greedy, mut modest) = (fronts.client().await, fronts.client().await);
    let key_form = || Some(pb::get_request::KeyForm::Key("large".to_owned()));
    let get = || pb::GetRequest { key_form: key_form(), ..pb::GetRequest::default() };
    let set = pb::SetRequest {
        key_form: Some(pb::set_request::KeyForm::Key("large".to_owned())),
        value_form: Some(pb::set_request::ValueForm::ValueBytes(vec![7; 1 << 20].into())),
        ..pb::SetRequest::default()
    };
    greedy.set(set).await.unwrap();
    let (requests, input) = tokio::sync::mpsc::channel(64);
    let input = tokio_stream::wrappers::ReceiverStream::new(input);
    let answers = greedy.pipeline(input).await.unwrap();
    // The client library takes some of them by itself, as much as its window has room for.
    let mut refused = Vec::new();
    for id in 0..1_000 {
        let operation = Some(pb::pipeline_request::Operation::Get(get()));
        requests.send(pb::PipelineRequest { id, operation, timeout: None }).await.unwrap();
        match greedy.get(get()).await {
            Ok(_) => refused.clear(),
            Err(status) => refused.push(status),
        }
        if refused.len() == 5 {
            break;
        }
    }
    assert_eq!(refused.len(), 5, "there is no more room");
    for status in refused {
        assert_eq!(status.code(), Code::ResourceExhausted);
        assert!(status.message().contains("replies not taken on the connection"), "{status}");
        let detail = detail_of(&status).unwrap();
        assert_eq!(detail.outcome(), pb::error_detail::Outcome::Rejected);
        assert!(detail.retry_after.is_some());
    }
    let label = ["connection_reply_bytes"];
    assert!(fronts.metrics.refused.with_label_values(&label).get() >= 5);
    modest.get(get()).await.unwrap();
    drop((answers, requests));
    let mut taken = greedy.get(get()).await;
    while let Err(status) = taken {
        assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
        taken = greedy.get(get()).await;
    }
    fronts.close().await;
}

#[tokio::test]
async fn without_room_for_replies_a_write_is_refused_before_it_is_begun() {
    let (fake, metrics) = (Fake::new(), Metrics::new());
    let limits = FrontLimits::default();
    let front = FrontEnd::new("grpc", fake.clone(), limits, &metrics);
    let share = NodeReplyBudget::new(64 << 20, 1_000, &metrics).share();
    let activity = Activity::new(ConnTimeouts::new(&limits.clients, None), 8, Arc::clone(&share));
    let run = async || {
        let set = pb::SetRequest {
            key_form: Some(pb::set_request::KeyForm::Key("k".to_owned())),
            value_form: Some(pb::set_request::ValueForm::Value("v".to_owned())),
            ..pb::SetRequest::default()
        };
        let deadline = now() + Duration::from_secs(60);
        let call = RequestContext {
            arrived: now(),
            deadline,
            trace: None,
            command: None,
            client: None,
            recipient: None,
            continues: false,
            wait_rule: WaitRule::Never,
            is_default_deadline: false,
            span: Default::default(),
            activity: Some(&activity),
            authorization: Default::default(),
        };
        let checked = set.check(&limits).map(|(operation, id)| (operation.into(), id));
        front.run(OperationKind::Set, checked, call, &share.budget(usize::MAX)).await
    };
    let held = share.hold(1_000);
    let error = run().await.unwrap_err();
    let what = Resource::ConnectionReplyBytes;
    assert_eq!(error.reason, Reason::ResourceExhausted { what, limit: 1_000 });
    assert!(fake.seen.lock().is_empty());
    drop(held);
    run().await.unwrap();
    assert_eq!(fake.seen.lock().len(), 1);
}

#[tokio::test]
async fn past_its_share_a_connection_is_refused_and_others_are_not() {
    let mut limits = FrontLimits::default();
    limits.clients.connection_in_flight_max = 2;
    let fronts = FrontEnds::open_with(limits).await;
    let (greedy, mut modest) = (fronts.client().await, fronts.client().await);
    let get = |key: &str| pb::GetRequest {
        key_form: Some(pb::get_request::KeyForm::Key(key.to_owned())),
        ..pb::GetRequest::default()
    };
    let waits: Vec<_> = (0..2)
        .map(|_| {
            let (mut client, get) = (greedy.clone(), get("gate"));
            raftcache_base::runtime::task::spawn("waits", async move { client.get(get).await })
        })
        .collect();
    eventually("both run", || fronts.fake.running.load(Ordering::SeqCst) == 2).await;
    let refused = greedy.clone().get(get("k")).await.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted);
    let detail = detail_of(&refused).unwrap();
    assert!(detail.retry_after.is_some());
    assert!(refused.message().contains("on the connection is at its limit of 2"), "{refused}");
    modest.get(get("k")).await.unwrap();
    fronts.fake.gate.add_permits(2);
    for wait in waits {
        wait.await.unwrap().expect("no panic").unwrap();
    }
    greedy.clone().get(get("k")).await.unwrap();
    let label = ["connection_requests"];
    assert_eq!(fronts.metrics.refused.with_label_values(&label).get(), 1);
    fronts.close().await;
}

#[tokio::test]
async fn a_request_that_panics_is_answered_and_costs_no_other() {
    let fronts = FrontEnds::open().await;
    let mut client = fronts.client().await;
    let get = |key: &str| pb::GetRequest {
        key_form: Some(pb::get_request::KeyForm::Key(key.to_owned())),
        ..pb::GetRequest::default()
    };
    let before = raftcache_base::runtime::task::panics();
    let failed = client.get(get("panic")).await.unwrap_err();
    assert_eq!(failed.code(), Code::Internal);
    let detail = detail_of(&failed).unwrap();
    assert_eq!(detail.outcome(), pb::error_detail::Outcome::Unknown);
    assert!(raftcache_base::runtime::task::panics() > before, "it is counted");
    client.get(get("k")).await.unwrap();
    assert_eq!(fronts.metrics.of::<FrontMetrics>().in_flight.get(), 0);
    fronts.close().await;
}
