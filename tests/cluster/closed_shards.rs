//! A cluster that has lost most of its disks, while its applications keep running.

use std::collections::BTreeSet;

use raftcache_base::runtime::task::spawn;
use raftcache_client::pb::admin_service_client::AdminServiceClient;
use raftcache_client::pb::cache_service_client::CacheServiceClient;
use raftcache_client::pb::{self, BackupBeginRequest};
use raftcache_client::shared::error_detail::detail_of;
use raftcache_core::types::SLOTS;
use raftcache_service::follow::FeederState;
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;
use redis::aio::MultiplexedConnection;
use tokio::task::JoinHandle;

use crate::following::{catch_up, reach, run, start_from, status};
use crate::half_a_turn;
use crate::orders::{ask, raftcache};

const SHARDS: u16 = 2;
const QUEUES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

pub async fn connect(cluster: &ProcessCluster, at: usize) -> MultiplexedConnection {
    let client = redis::Client::open(format!("redis://{}", cluster.members[at].resp)).unwrap();
    let config = redis::AsyncConnectionConfig::new().set_response_timeout(None);
    client.get_multiplexed_async_connection_with_config(&config).await.unwrap()
}

pub async fn call(
    redis: &mut MultiplexedConnection,
    line: &str,
) -> redis::RedisResult<redis::Value> {
    let (name, args) = line.split_once(' ').unwrap_or((line, ""));
    redis::cmd(name).arg(Vec::from_iter(args.split_whitespace())).query_async(redis).await
}

/// The first reply that is no error.
async fn retried(
    cluster: &ProcessCluster,
    at: usize,
    line: String,
) -> JoinHandle<Option<redis::Value>> {
    let mut redis = connect(cluster, at).await;
    let attempt = async move || call(&mut redis, &line).await.ok();
    spawn("client", until("the shard opens", FORMS, attempt))
}

/// Node 1 survives with an old job in each queue, and the other nodes have new directories.
async fn store_without_two_disks() -> ProcessCluster {
    let mut cluster = store_with_jobs().await;
    lose_two_disks(&mut cluster).await;
    cluster
}

async fn store_with_jobs() -> ProcessCluster {
    let cluster = ProcessCluster::start(Shape { shards: SHARDS, ..Shape::new("wal") }).await;
    let mut redis = connect(&cluster, 1).await;
    for queue in QUEUES.into_iter().chain(["jobs"]) {
        call(&mut redis, &format!("RPUSH {queue} old")).await.unwrap();
    }
    cluster
}

async fn lose_two_disks(cluster: &mut ProcessCluster) {
    // Acknowledged is what a majority has, and the survivor need not be of it.
    cluster.converged().await;
    for at in [1, 2] {
        cluster.kill(at);
        std::fs::remove_dir_all(cluster.data_dir(at)).unwrap();
    }
    let recover = ["controller", "recover", "--from", "1", "--gone", "2,3", "--accept-data-loss"];
    raftcache(cluster, 0, &recover);
    cluster.launch(1);
    cluster.launch(2);
    cluster.all_ready().await;
}

async fn assert_closed(cluster: &ProcessCluster) {
    let lines = [
        "LLEN a",
        "RPUSH a new",
        "EXISTS a b c d e f",
        "MSET a 1 b 1 c 1 d 1 e 1 f 1",
        "EVAL return(redis.call('LLEN','a')) 0",
        "DBSIZE",
        "SCAN 0",
        "FLUSHALL",
    ];
    for at in 0..3 {
        let mut redis = connect(cluster, at).await;
        for line in lines {
            let error = call(&mut redis, line).await.expect_err(line);
            assert!(error.to_string().contains("is closed until"), "{line} at {at}: {error}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_producer_that_keeps_running_costs_no_queue_its_old_jobs() {
    let _turn = half_a_turn().await;
    let cluster = store_without_two_disks().await;
    let mut producers = Vec::new();
    for (number, queue) in QUEUES.into_iter().enumerate() {
        producers.push(retried(&cluster, number % 3, format!("RPUSH {queue} new")).await);
    }
    let worker = retried(&cluster, 1, "BLPOP jobs 0.01".to_owned()).await;
    assert_closed(&cluster).await;
    let admin = AdminServiceClient::connect(format!("http://{}", cluster.members[1].grpc)).await;
    let refusal = admin.unwrap().backup_begin(BackupBeginRequest {}).await.unwrap_err();
    assert!(refusal.message().contains("is closed until"), "{refusal}");
    let said = String::from_utf8(ask(&cluster, 1, &["status"]).stdout).unwrap();
    assert!(said.contains("waits for raftcache shard recover 0"), "{said}");
    // This node has no survivor.
    assert!(!ask(&cluster, 1, &["shard", "recover", "0", "--from", "2"]).status.success());
    assert_closed(&cluster).await;
    raftcache(&cluster, 1, &["shard", "recover"]);
    for producer in producers {
        assert_eq!(producer.await.unwrap(), Some(redis::Value::Int(2)), "it follows the old job");
    }
    let job: (String, String) = redis::from_redis_value(worker.await.unwrap().unwrap()).unwrap();
    assert_eq!(job.1, "old");
}

/// Increments `n` under an idempotency key, or else in a windowed session. A failure gives its reason.
async fn increment(cluster: &ProcessCluster, is_keyed: bool, number: u64) -> Result<i64, String> {
    let client = CacheServiceClient::connect(format!("http://{}", cluster.members[1].grpc)).await;
    let id =
        pb::RequestId { session: vec![7; 16].into(), sequence: number, sent: None, windowed: true };
    let mut request = tonic::Request::new(pb::IncrementRequest {
        key_form: Some(pb::increment_request::KeyForm::KeyBytes("n".into())),
        delta: 1,
        request_id: (!is_keyed).then_some(id),
    });
    if is_keyed {
        request.metadata_mut().insert("idempotency-key", number.into());
    }
    let answer = client.unwrap().increment(request).await;
    answer.map(|it| it.into_inner().value).map_err(|status| detail_of(&status).unwrap().reason)
}

/// INV-6.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_from_before_the_loss_is_not_applied_again_after_the_recovery() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape { shards: 1, ..Shape::new("wal") }).await;
    assert_eq!(increment(&cluster, true, 1).await, Ok(1));
    assert_eq!(increment(&cluster, false, 1).await, Ok(2));
    lose_two_disks(&mut cluster).await;
    raftcache(&cluster, 1, &["shard", "recover"]);
    retried(&cluster, 1, "GET n".to_owned()).await.await.unwrap();
    let retries = [increment(&cluster, true, 1).await, increment(&cluster, false, 1).await];
    assert_eq!(retries, [Err("session_expired".to_owned()), Err("session_expired".to_owned())]);
    assert_eq!(increment(&cluster, true, 2).await, Ok(3));
    assert_eq!(increment(&cluster, false, 2).await, Ok(4));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_stays_closed_through_a_restart_until_its_keys_are_given_up() {
    let _turn = half_a_turn().await;
    let mut cluster = store_without_two_disks().await;
    (0..3).for_each(|at| cluster.kill(at));
    (0..3).for_each(|at| cluster.launch(at));
    cluster.all_ready().await;
    assert_closed(&cluster).await;
    raftcache(&cluster, 1, &["shard", "recover", "0", "--empty"]);
    let mut redis = connect(&cluster, 1).await;
    let mut served = BTreeSet::new();
    for queue in QUEUES {
        served.insert(call(&mut redis, &format!("LLEN {queue}")).await.is_ok());
    }
    assert_eq!(served.len(), 2, "one shard serves, and the other does not");
    raftcache(&cluster, 1, &["shard", "recover", "1", "--empty"]);
    assert_eq!(call(&mut redis, "DBSIZE").await.unwrap(), redis::Value::Int(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_into_an_open_shard_names_the_keys_that_clients_have_recreated() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape { shards: 1, ..Shape::new("wal") }).await;
    let fill = "for n = 1, 3000 do redis.call('SET', n, n) redis.call('RPUSH', 'long', string.rep(n, 200)) end \
                redis.call('RPUSH', 'jobs', 'old') redis.call('SET', 'invoice', 90)";
    let mut redis = connect(&cluster, 1).await;
    redis::cmd("EVAL").arg(fill).arg(0).exec_async(&mut redis).await.unwrap();
    lose_two_disks(&mut cluster).await;
    raftcache(&cluster, 1, &["shard", "recover", "0", "--empty"]);
    retried(&cluster, 1, "SET invoice 1".to_owned()).await.await.unwrap();
    let mut redis = connect(&cluster, 1).await;
    call(&mut redis, "RPUSH jobs new").await.unwrap();
    let file = cluster.dir.path().join("differences");
    let recover = |expected: &[&str]| {
        let args = ["shard", "recover", "0", "--from=1", "--json"];
        let output =
            ask(&cluster, 1, &[&args[..], &["--differences", file.to_str().unwrap()]].concat());
        assert_eq!(output.status.code(), Some(i32::from(!expected.is_empty())), "{output:?}");
        let listed = std::fs::read_to_string(&file).unwrap();
        assert_eq!(listed.lines().count(), expected.len(), "{listed}");
        assert!(expected.iter().all(|key| listed.contains(&format!("\"{key}\""))), "{listed}");
        let json: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        ["written", "present"].map(|count| json[count].as_u64().unwrap())
    };
    assert_eq!(recover(&["jobs", "invoice"]), [3_001, 0]);
    for line in ["RENAME jobs jobs:new", "DEL invoice"] {
        call(&mut redis, line).await.unwrap();
    }
    assert_eq!(recover(&[]), [2, 3_001]);
    call(&mut redis, "LSET long 2999 other").await.unwrap();
    assert_eq!(recover(&["long"]), [0, 3_002]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_cluster_keeps_its_keys_until_the_source_has_opened() {
    let _turn = half_a_turn().await;
    let follower = ProcessCluster::start(Shape { nodes: 1, shards: 1, ..Shape::new("wal") });
    let (mut source, follower) = tokio::join!(store_with_jobs(), follower);
    run(&follower, &start_from(&source));
    catch_up(&follower).await;
    lose_two_disks(&mut source).await;
    // The operator accepts only the loss that the follower has noticed, and it notices that of each shard by itself.
    until("all slots are halted", FORMS, async || {
        (status(&follower).await.shards.first()?.halted_slots == usize::from(SLOTS)).then_some(())
    })
    .await;
    run(&follower, &format!("{} --accept-data-loss", start_from(&source)));
    let mut redis = connect(&follower, 0).await;
    let all = redis::Value::Int(7);
    until("the follower says why it waits", FORMS, async || {
        let problem = status(&follower).await.shards.first()?.problem.clone();
        assert_eq!(call(&mut redis, "DBSIZE").await.unwrap(), all);
        problem.filter(|problem| problem.contains("is closed until"))
    })
    .await;
    for shard in 0..SHARDS {
        run(&source, &format!("shard recover {shard} --from 1"));
    }
    reach(&follower, FeederState::Streaming).await;
    catch_up(&follower).await;
    assert_eq!(call(&mut redis, "DBSIZE").await.unwrap(), all);
}
