//! The admin pages, metrics, and the limit of connections.

use std::sync::atomic::Ordering;
use std::time::Duration;

use raftcache_admin_model::StatusPage;
use raftcache_client::pb;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

use crate::FrontLimits;
use crate::metrics::FrontMetrics;
use crate::testing::caller::Caller;
use crate::testing::fake::{FrontEnds, eventually};

async fn page(fronts: &FrontEnds, path: &str) -> (u16, String) {
    let caller = Caller::new(fronts.http_addr.to_string());
    let call = caller.try_call("GET", path, &[], bytes::Bytes::new());
    let answer = tokio::time::timeout(Duration::from_secs(60), call).await.unwrap().unwrap();
    (answer.status, String::from_utf8(answer.body.to_vec()).unwrap())
}

fn parsed(text: &str) -> Value {
    serde_json::from_str(text).unwrap()
}

#[tokio::test]
async fn health_lives_while_ready_tells_the_reasons() {
    let fronts = FrontEnds::open().await;
    let health = json!({ "status": "ok", "node": 1, "version": "0.1.0" });
    let (code, text) = page(&fronts, "/health").await;
    assert_eq!((code, parsed(&text)), (200, health.clone()));
    let (code, text) = page(&fronts, "/ready").await;
    let body = json!({ "ready": true, "not_ready_because": [], "warnings": [] });
    assert_eq!((code, parsed(&text)), (200, body));

    fronts.fake.ready.store(false, Ordering::SeqCst);
    let (code, text) = page(&fronts, "/ready").await;
    let body = json!({ "ready": false, "not_ready_because": ["forming"], "warnings": [] });
    assert_eq!((code, parsed(&text)), (503, body));
    let (code, text) = page(&fronts, "/health").await;
    assert_eq!((code, parsed(&text)), (200, health));
    assert_eq!(page(&fronts, "/nothing").await.0, 404);
    fronts.close().await;
}

#[tokio::test]
async fn status_has_the_node_and_the_table_in_short() {
    let fronts = FrontEnds::open().await;
    let (code, text) = page(&fronts, "/status").await;
    assert_eq!(code, 200);
    let page: StatusPage = serde_json::from_str(&text).unwrap();
    assert_eq!(page.status.replicas[0].applied_index, 7);
    assert_eq!(page.table.epoch.0, 5);
    assert_eq!(page.table.cluster_id, format!("{:032x}", 0xabc));
    assert_eq!(page.table.nodes[1].grpc_addr, "127.0.0.1:8082");
    assert_eq!(page.table.shards[0].slots, 16_384);
    fronts.close().await;
}

/// Value of the sample named `series`, labels included.
fn sample(text: &str, series: &str) -> Option<f64> {
    let line = text.lines().find(|line| line.split(' ').next() == Some(series))?;
    line.rsplit(' ').next()?.parse().ok()
}

#[tokio::test]
async fn metrics_count_requests_connections_and_show_shards() {
    let fronts = FrontEnds::open().await;
    let mut client = fronts.client().await;
    let set = |key: &str| pb::SetRequest {
        key_form: Some(pb::set_request::KeyForm::Key(key.to_owned())),
        value_form: Some(pb::set_request::ValueForm::Value("v".to_owned())),
        ..pb::SetRequest::default()
    };
    client.set(set("a")).await.unwrap();
    client.set(set("b")).await.unwrap();
    client.set(pb::SetRequest::default()).await.unwrap_err();
    let (code, text) = page(&fronts, "/metrics").await;
    assert_eq!(code, 200);
    // The common names show the same values.
    for prefix in ["raftcache_", ""] {
        let count = |outcome: &str| {
            let labels = format!(r#"operation="set",outcome="{outcome}""#);
            sample(&text, &format!("{prefix}request_duration_seconds_count{{{labels}}}"))
        };
        assert_eq!((count("ok"), count("rejected")), (Some(2.0), Some(1.0)), "{prefix}");
        for name in ["cache_hits_total", "cache_misses_total", "cache_sets_total"] {
            assert!(sample(&text, &format!("{prefix}{name}")).is_some(), "{prefix}{name}");
        }
        let open = format!(r#"{prefix}active_connections{{protocol="grpc"}}"#);
        assert_eq!(sample(&text, &open), Some(1.0));
    }
    let version = format!(r#"raftcache_build_info{{version="{}"}}"#, env!("CARGO_PKG_VERSION"));
    assert_eq!(sample(&text, &version), Some(1.0));
    assert!(sample(&text, "process_resident_memory_bytes") > Some(0.0));
    assert_eq!(sample(&text, "raftcache_requests_in_flight"), Some(0.0));
    assert_eq!(sample(&text, r#"raftcache_shard_leader{shard="0"}"#), Some(1.0));
    assert_eq!(sample(&text, r#"raftcache_shard_applied_index{shard="0"}"#), Some(7.0));
    assert_eq!(sample(&text, r#"raftcache_shard_apply_lag{shard="0"}"#), Some(2.0));
    assert_eq!(sample(&text, r#"raftcache_shard_keys{shard="0"}"#), Some(3.0));
    assert_eq!(sample(&text, r#"raftcache_cache_evictions_total{shard="0"}"#), Some(5.0));
    assert_eq!(sample(&text, r#"raftcache_cache_expirations_total{shard="0"}"#), Some(6.0));
    let again = page(&fronts, "/metrics").await.1;
    assert_eq!(sample(&again, r#"raftcache_cache_evictions_total{shard="0"}"#), Some(5.0));
    let panics = raftcache_base::runtime::task::panics();
    assert_eq!(sample(&text, "raftcache_task_panics_total"), Some(panics as f64));
    drop(client);
    let open =
        || fronts.metrics.of::<FrontMetrics>().connections.with_label_values(&["grpc"]).get();
    eventually("the connection is gone", || open() == 0).await;
    fronts.close().await;
}

#[tokio::test]
async fn a_caller_that_goes_away_is_counted_as_cancelled() {
    let fronts = FrontEnds::open().await;
    let mut client = fronts.client().await;
    let key_form = Some(pb::get_request::KeyForm::Key("gate".to_owned()));
    let get = client.get(pb::GetRequest { key_form, ..pb::GetRequest::default() });
    let running = || fronts.fake.running.load(Ordering::SeqCst) == 1;
    tokio::select! {
        biased;
        reply = get => panic!("{reply:?} came through a closed gate"),
        () = eventually("the request runs", running) => {}
    }
    let cancelled = fronts
        .metrics
        .of::<FrontMetrics>()
        .request_seconds
        .with_label_values(&["get", "cancelled"]);
    eventually("it is counted", || cancelled.get_sample_count() == 1).await;
    assert_eq!(fronts.metrics.of::<FrontMetrics>().in_flight.get(), 0);
    fronts.close().await;
}

#[tokio::test]
async fn connections_past_the_limit_are_closed_at_once_and_room_is_reused() {
    let mut limits = FrontLimits::default();
    limits.clients.connections_max = 2;
    let fronts = FrontEnds::open_with(limits).await;
    let first = TcpStream::connect(fronts.grpc_addr).await.unwrap();
    let _second = TcpStream::connect(fronts.grpc_addr).await.unwrap();
    let open =
        || fronts.metrics.of::<FrontMetrics>().connections.with_label_values(&["grpc"]).get();
    eventually("both are open", || open() == 2).await;
    let mut third = TcpStream::connect(fronts.grpc_addr).await.unwrap();
    let mut byte = [0];
    // Closed without a byte; the system may say so as end of file or as reset.
    assert!(matches!(third.read(&mut byte).await, Ok(0) | Err(_)));
    assert_eq!(fronts.metrics.refused.with_label_values(&["connections"]).get(), 1);
    drop(first);
    eventually("the first is gone", || open() == 1).await;
    let mut client = fronts.client().await;
    client.health(pb::HealthRequest {}).await.unwrap();
    // The second never says a word; it does not hold up the end.
    tokio::time::timeout(Duration::from_secs(60), fronts.close())
        .await
        .expect("the front ends end");
}
