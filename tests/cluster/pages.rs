//! What operators see: pages, metrics that move, the commands and their exit codes, the log.

use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use raftcache_test_support::client::{client, get, set, within};
use raftcache_test_support::harness::{ProcessCluster, Shape};
use raftcache_test_support::process::until;

use crate::half_a_turn;

fn raftcache(args: &[&str]) -> Output {
    Command::new(raftcache_test_support::binary()).args(args).env_clear().output().unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// Sum over all nodes of all samples of a metric.
pub async fn total(cluster: &ProcessCluster, name: &str) -> f64 {
    let mut sum = 0.0;
    for at in cluster.up() {
        let (code, page) = cluster.page(at, "/metrics").await;
        assert_eq!(code, 200);
        let samples = page.lines().filter(|line| !line.starts_with('#'));
        let named = samples.filter(|line| line.split(['{', ' ']).next() == Some(name));
        sum +=
            named.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum::<f64>();
    }
    sum
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operators_see_what_happens() {
    let _turn = half_a_turn().await;
    // Two shards of the smallest size, so that a few large values evict.
    let flags = &["--shard-size-max", "1MiB"];
    let shape = Shape { shards: 2, flags, ..Shape::new("wal") };
    let mut cluster = ProcessCluster::prepare(shape);
    cluster.launch(0);
    until("a node that waits for the others", Duration::from_secs(20), async || {
        let (code, body) = cluster.page(0, "/ready").await;
        assert_ne!(code, 200, "{body}");
        let reasons = body.contains("not_ready_because") && body.contains("waiting for seeds");
        (code == 503 && reasons && cluster.page(0, "/health").await.0 == 200).then_some(())
    })
    .await;
    let degraded = raftcache(&["status", "--addr", &cluster.members[0].grpc]);
    assert_eq!(degraded.status.code(), Some(1), "{}", text(&degraded.stdout));
    cluster.launch(1);
    cluster.launch(2);
    cluster.all_ready().await;
    metrics_move(&cluster).await;
    commands(&cluster).await;
    cluster.kill(2);
    let degraded =
        raftcache(&["status", "--addr", &cluster.members[0].grpc, "--timeout-ms", "2000"]);
    assert_eq!(degraded.status.code(), Some(1), "a node is missing");
    for at in cluster.up() {
        let log = cluster.process(at).err();
        assert!(!log.is_empty());
        for line in log.lines() {
            let parsed: serde_json::Value = serde_json::from_str(line).expect(line);
            let fields = ["timestamp", "level", "message", "target"];
            assert!(fields.iter().all(|field| parsed[field].is_string()), "{line}");
        }
    }
}

async fn metrics_move(cluster: &ProcessCluster) {
    let names = [
        "raftcache_cache_hits_total",
        "raftcache_cache_misses_total",
        "raftcache_cache_sets_total",
        "raftcache_cache_evictions_total",
        "raftcache_cache_expirations_total",
        "raftcache_request_duration_seconds_count",
        "raftcache_batch_writes_count",
        "raftcache_wal_flush_seconds_count",
        "raftcache_forwarded_requests_total",
    ];
    let mut before = Vec::new();
    for name in names {
        before.push(total(cluster, name).await);
    }
    let patience = Duration::from_secs(5);
    for i in 0..240 {
        let mut client = client(&cluster.members[i % 3].grpc);
        let large = set(&format!("large:{i}"), vec![7; 16 * 1024]);
        client.set(within(large, patience)).await.unwrap();
        let brief = raftcache_client::pb::SetRequest {
            expiry: Some(raftcache_client::pb::set_request::Expiry::Ttl(
                raftcache_client::pb::Ttl { seconds: 0, nanos: 1_000_000 },
            )),
            ..set(&format!("brief:{i}"), "soon gone")
        };
        client.set(within(brief, patience)).await.unwrap();
        client.get(within(get(&format!("large:{i}")), patience)).await.unwrap();
        client.get(within(get(&format!("nothing:{i}")), patience)).await.unwrap();
    }
    for (name, before) in names.into_iter().zip(before) {
        let after = total(cluster, name).await;
        println!("{name}: {before} -> {after}");
        assert!(after > before, "{name} stands at {after}");
    }
    assert_eq!(total(cluster, "raftcache_shard_leader").await, 2.0);
    assert_eq!(total(cluster, "raftcache_controller_leader").await, 1.0);
    assert!(total(cluster, "raftcache_shard_term").await >= 6.0);
    assert!(total(cluster, "raftcache_shard_applied_index").await > 480.0);
    assert!(total(cluster, "raftcache_active_connections").await >= 1.0, "this very page");
    assert_eq!(total(cluster, "raftcache_digest_mismatches_total").await, 0.0);
    assert_eq!(total(cluster, "raftcache_task_panics_total").await, 0.0);
    until("no replica lags", Duration::from_secs(10), async || {
        (total(cluster, "raftcache_shard_apply_lag").await == 0.0).then_some(())
    })
    .await;
}

async fn commands(cluster: &ProcessCluster) {
    let grpc = cluster.members[1].grpc.as_str();
    let status = raftcache(&["status", "--addr", grpc]);
    assert_eq!(status.status.code(), Some(0));
    let table = text(&status.stdout);
    for member in &cluster.members {
        assert!(table.contains(&member.grpc), "{table}");
    }
    assert!(table.contains("SHARD") && table.contains("LEADER"), "{table}");
    let json = raftcache(&["status", "--addr", grpc, "--json"]);
    let json: serde_json::Value = serde_json::from_slice(&json.stdout).unwrap();
    assert_eq!(json["nodes"].as_array().unwrap().len(), 3);
    assert!(json["nodes"].to_string().contains(r#""durability":"wal""#), "{json}");

    let run = |at: usize, args: &[&str]| {
        let addr = ["--addr", cluster.members[at].grpc.as_str()];
        let output = raftcache(&[args, &addr].concat());
        (output.status.code().unwrap(), text(&output.stdout))
    };
    assert_eq!(run(0, &["get", "greeting"]), (1, String::new()));
    assert_eq!(run(0, &["set", "greeting", "hello"]).0, 0);
    assert_eq!(run(1, &["get", "greeting"]), (0, "hello\n".to_owned()));
    assert_eq!(run(2, &["set", "greeting", "bye", "--if-absent"]).0, 1);
    assert_eq!(run(2, &["del", "greeting"]).0, 0);
    assert_eq!(run(0, &["del", "greeting"]).0, 1);
    let file = cluster.dir.path().join("bytes");
    file_round_trip(&file, run);
}

/// Bytes that are not text go in by a file and come out as they were.
fn file_round_trip(file: &Path, run: impl Fn(usize, &[&str]) -> (i32, String)) {
    std::fs::write(file, [0, 159, 146, 150]).unwrap();
    let path = file.to_str().unwrap();
    assert_eq!(run(1, &["set", "bytes", "--file", path]).0, 0);
    let (code, shown) = run(2, &["get", "bytes", "--json"]);
    let shown: serde_json::Value = serde_json::from_str(&shown).unwrap();
    assert_eq!((code, &shown["value_bytes"]), (0, &serde_json::json!([0, 159, 146, 150])));
}

/// As under compose: the advertised addresses are those of the host, and no node reaches another by them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cluster_page_does_not_depend_on_advertised_http_addresses() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::prepare(Shape::new("memory"));
    let unreachable =
        format!("advertise.http=127.0.0.1:{}", raftcache_test_support::ports::free_ports(1, 1)[0]);
    (0..3).for_each(|at| cluster.launch_with(at, &["--set", &unreachable]));
    cluster.all_ready().await;
    for at in 0..3 {
        until("a healthy cluster", Duration::from_secs(60), async || {
            let (_, page) = cluster.page(at, "/admin/cluster/status").await;
            page.contains("\"healthy\":true").then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_and_the_console_count_each_operation_of_a_pipeline() {
    let _turn = half_a_turn().await;
    // The pipeline spans shards, and the slots stay spread.
    let mut cluster = ProcessCluster::prepare(Shape { shards: 6, ..Shape::new("memory") });
    (0..3).for_each(|at| cluster.launch_with(at, &["--set", "clients.deadline_default=1m"]));
    cluster.all_ready().await;
    let redis = redis::Client::open(format!("redis://{}", cluster.members[0].resp)).unwrap();
    let (redis, mut pipeline) = (&mut redis.get_connection().unwrap(), redis::pipe());
    for key in 0..500 {
        pipeline.set(key, "v").get(key).get(key);
    }
    pipeline.exec(redis).unwrap();
    redis::pipe().atomic().set("k", "v").get("k").exec(redis).unwrap();
    redis::cmd("GET").arg("k").exec(redis).unwrap();
    let page = cluster.page(0, "/metrics").await.1;
    let counted =
        page.lines().filter_map(|line| line.strip_prefix("raftcache_client_operations_total"));
    let counted: Vec<&str> = counted.filter(|line| !line.ends_with(" 0")).collect();
    assert_eq!(counted, [r#"{operation="get"} 1002"#, r#"{operation="set"} 501"#]);
    let status = cluster.page(0, "/admin/cluster/status").await.1;
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    assert_eq!(status["nodes"][0]["counters"]["operations"], 1503);
}
