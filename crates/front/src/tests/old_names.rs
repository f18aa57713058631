//! The names of the first release, over gRPC and HTTP.

use raftcache_base::metrics::legacy::MetricsOptions;
use raftcache_raft::metrics::RaftMetrics;
use serde_json::Value;

use super::http_pages::page;
use crate::FrontLimits;
use crate::testing::fake::FrontEnds;
use crate::testing::grpc_json::{JsonClient, Reflection};

#[tokio::test]
async fn get_or_lease_is_get_or_fill() {
    let fronts = FrontEnds::open().await;
    fronts.fake.fail("k", raftcache_core::types::Reason::NotReady);
    let client = JsonClient::connect(&fronts.grpc_addr.to_string(), Reflection::V1).await.unwrap();
    let request = r#"{"key": "k", "stale_ok": true}"#;
    for method in ["cache.CacheService/GetOrFill", "cache.CacheService/GetOrLease"] {
        let error = client.call(method, request).await.unwrap_err();
        assert_eq!(error.code(), tonic::Code::Unavailable, "{method}: {error}");
    }
    let seen = fronts.fake.seen.lock().clone();
    assert_eq!(format!("{:?}", seen[0].0.operation), format!("{:?}", seen[1].0.operation));
    fronts.close().await;
}

#[tokio::test]
async fn status_names_the_group_beside_the_shard() {
    let fronts = FrontEnds::open().await;
    let status: Value = serde_json::from_str(&page(&fronts, "/status").await.1).unwrap();
    let replicas = status["status"]["replicas"].as_array().unwrap();
    assert!(!replicas.is_empty());
    for replica in replicas {
        assert_eq!(replica["group"], replica["shard"].as_u64().map_or(0, |shard| shard + 1));
    }
    fronts.close().await;
}

#[tokio::test]
async fn old_metrics_have_their_old_labels_unless_they_are_turned_off() {
    for legacy_names in [true, false] {
        let limits = FrontLimits { metrics: MetricsOptions { legacy_names }, ..Default::default() };
        let fronts = FrontEnds::open_with(limits).await;
        let metrics = &fronts.metrics;
        metrics.of::<RaftMetrics>().fill_answers.with_label_values(&["hit"]).inc_by(3);
        metrics.refused.with_label_values(&["shard_writes"]).inc_by(4);
        let (controller, labels) =
            metrics.of::<RaftMetrics>().group(raftcache_core::types::GroupId::CONTROLLER);
        controller.leader_changes.with_label_values(&labels).inc_by(5);
        let text = page(&fronts, "/metrics").await.1;
        let has = |sample: &str| text.lines().any(|line| line.starts_with(sample));
        for old in [
            "# TYPE lease_answers_total counter",
            "lease_answers_total{answer=\"hit\"} 3",
            "requests_refused_total{limit=\"writes_queued_at_the_shard\"} 4",
            "leader_changes_total{shard=\"controller\"} 5",
            "active_connections{door=\"http\",protocol=\"http\"}",
            "node_ready ",
        ] {
            assert_eq!(has(old), legacy_names, "{old} in {text}");
        }
        assert!(has("raftcache_requests_refused_total{limit=\"shard_writes\"} 4"), "{text}");
        fronts.close().await;
    }
}
