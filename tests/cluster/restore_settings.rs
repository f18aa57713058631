//! A new cluster takes the place of a lost one: with its settings, and with all the keys of a full cache.

use std::process::Output;

use raftcache_client::pb::RestoreReserveRequest;
use raftcache_client::pb::admin_service_client::AdminServiceClient;
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;
use redis::{Connection, FromRedisValue, RedisResult, Value};

use crate::following::catch_up;
use crate::half_a_turn;
use crate::orders::{ask, raftcache};

const FULL: &[&str] = &["--maxmemory", "16MiB", "--maxmemory-policy", "noeviction"];
const FULL_AUTO: &[&str] =
    &["--maxmemory", "16MiB", "--maxmemory-policy", "noeviction", "--set", "cluster.shards=auto"];

async fn start(shards: u16, flags: &'static [&'static str]) -> ProcessCluster {
    ProcessCluster::start(Shape { shards, flags, ..Shape::new("memory") }).await
}

fn connect(cluster: &ProcessCluster) -> Connection {
    let client = redis::Client::open(format!("redis://{}", cluster.members[1].resp)).unwrap();
    client.get_connection().unwrap()
}

fn try_run<T: FromRedisValue>(redis: &mut Connection, line: &str) -> RedisResult<T> {
    redis::Cmd::new().arg(Vec::from_iter(line.split(' '))).query(redis)
}

fn run(redis: &mut Connection, line: &str) -> Value {
    try_run(redis, line).unwrap_or_else(|error| panic!("{line}: {error}"))
}

fn path_in(cluster: &ProcessCluster, name: &str) -> String {
    cluster.dir.path().join(name).to_str().unwrap().to_owned()
}

fn ask_as(cluster: &ProcessCluster, user: &str, password: &str, args: &[&str]) -> Output {
    let file = path_in(cluster, "password");
    std::fs::write(&file, password).unwrap();
    ask(cluster, 1, &[args, &["--user", user, "--password-file", &file]].concat())
}

#[track_caller]
fn expect(output: &Output, code: i32, parts: &[&str]) {
    let said = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{said}");
    assert!(parts.iter().all(|part| said.contains(part)) && !said.contains("argon2"), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settings_are_named_and_return_on_request() {
    let _turn = half_a_turn().await;
    let (source, target) = tokio::join!(start(6, FULL), start(1, &["--maxmemory", "32MiB"]));
    let (mut redis, path) = (connect(&source), path_in(&source, "backup"));
    let sha: String =
        redis::cmd("SCRIPT").arg("LOAD").arg(&b"return '\xff'"[..]).query(&mut redis).unwrap();
    let library = "#!lua name=lib\nredis.register_function('seven', function() return 7 end)";
    redis::cmd("FUNCTION").arg("LOAD").arg(library).exec(&mut redis).unwrap();
    raftcache(&source, 0, &["eviction", "set", "--entries", "6000"]);
    let password =
        raftcache(&source, 0, &["user", "add", "saver", "--preset", "backup", "--generate"]);
    for line in [
        "SET k v",
        "CONFIG SET notify-keyspace-events Ex",
        "CONFIG SET pop-delivery at-most-once",
        "ACL SETUSER shop on >shop ~k +get",
        "ACL SETUSER default >old",
    ] {
        run(&mut redis, line);
    }
    expect(&ask_as(&source, "saver", &password, &["backup", "create", &path]), 0, &[]);
    expect(
        &ask_as(&source, "saver", &password, &["eviction", "set", "--entries", "1"]),
        2,
        &["@admin"],
    );

    let differences = [
        "policy: noeviction instead of volatile-cache-lru",
        "size: 16MiB, 6000 entries instead of 32MiB",
        "keyspace-events: ",
        "pop-delivery: at-most-once instead of at-least-once",
        "scripts: 1",
        "users: default, saver, shop",
    ];
    expect(&ask(&target, 1, &["backup", "restore", &path]), 0, &differences);
    assert!(!raftcache(&target, 0, &["eviction", "show"]).contains("noeviction"));
    let mut redis = connect(&target);
    assert_eq!(try_run::<Vec<String>>(&mut redis, "ACL USERS").unwrap(), ["default"]);
    run(&mut redis, "FLUSHALL");
    expect(&ask(&target, 1, &["backup", "restore", "--settings", &path]), 0, &differences);
    expect(&ask(&target, 1, &["get", "k"]), 2, &[]);
    expect(&ask_as(&target, "shop", "shop", &["get", "k"]), 0, &["v"]);
    // The restored password has closed the first connection.
    let mut redis = connect(&target);
    run(&mut redis, "AUTH old");
    assert_eq!(run(&mut redis, &format!("EVALSHA {sha} 0")), Value::BulkString(vec![0xff]));
    assert_eq!(run(&mut redis, "FCALL seven 0"), Value::Int(7));
    expect(
        &ask_as(&target, "default", "old", &["eviction", "show"]),
        0,
        &["noeviction", "16MiB", "6000"],
    );
    let again = ask_as(&target, "default", "old", &["backup", "restore", &path, "--json"]);
    expect(&again, 0, &[r#""different": {}"#]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_passes_no_right_and_locks_nobody_out() {
    let _turn = half_a_turn().await;
    let cluster = start(1, FULL).await;
    let (mut redis, path) = (connect(&cluster), path_in(&cluster, "backup"));
    let restore = ["backup", "restore", &path, "--settings"];
    for line in ["root on >old ~* +@all", "guest on nopass ~* +get", "ops on >ops ~* +@admin -acl"]
    {
        run(&mut redis, &format!("ACL SETUSER {line}"));
    }
    raftcache(&cluster, 0, &["eviction", "set", "lru", "--entries", "2"]);
    raftcache(&cluster, 0, &["backup", "create", &path]);
    let partial = path_in(&cluster, "partial");
    expect(
        &ask_as(&cluster, "ops", "ops", &["backup", "create", &partial]),
        0,
        &["holds no users"],
    );
    assert!(!std::fs::read_to_string(format!("{partial}/settings.json")).unwrap().contains("root"));
    expect(
        &ask(&cluster, 0, &["backup", "restore", &partial, "--settings"]),
        2,
        &["holds no users"],
    );

    raftcache(&cluster, 0, &["eviction", "set", "noeviction", "--entries", "0"]);
    for line in [
        "MSET a 1 b 2 c 3",
        "ACL SETUSER newer",
        "ACL SETUSER root resetpass >new",
        "ACL SETUSER guest >closed",
    ] {
        run(&mut redis, line);
    }
    expect(&ask_as(&cluster, "ops", "ops", &restore), 2, &["nothing was restored", "acl|setuser"]);
    expect(&ask_as(&cluster, "root", "new", &restore), 2, &["3 keys exceed"]);
    assert!(raftcache(&cluster, 0, &["eviction", "show"]).contains("noeviction"));
    let some = ["backup", "restore", &path, "--settings=policy,users"];
    expect(
        &ask_as(&cluster, "root", "new", &some),
        0,
        &[
            "restored policy: lru",
            "  size: ",
            "user root stays",
            "and stay: newer",
            "user guest stays",
        ],
    );
    try_run::<()>(&mut redis, "AUTH guest any").unwrap_err();
    run(&mut redis, "AUTH root new");
    assert_eq!(run(&mut redis, "DBSIZE"), Value::Int(3));

    std::fs::write(format!("{path}/settings.json"), "{}").unwrap();
    expect(&ask(&cluster, 0, &restore), 1, &["settings.json"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_needs_only_its_preset_and_refuses_a_restore() {
    let _turn = half_a_turn().await;
    let shape = Shape { nodes: 1, ..Shape::new("memory") };
    let (source, follower) =
        tokio::join!(ProcessCluster::start(shape), ProcessCluster::start(shape));
    let add = ["user", "add", "link", "--preset", "follower", "--generate"];
    expect(&ask(&source, 0, &[&add[..], &["--keys", "a*"]].concat()), 2, &["copies all keys"]);
    let file = path_in(&source, "password");
    std::fs::write(&file, raftcache(&source, 0, &add)).unwrap();
    raftcache(&source, 0, &["set", "k", "v"]);
    let path = path_in(&source, "backup");
    raftcache(&source, 0, &["backup", "create", &path]);
    raftcache(&source, 0, &["user", "passwd", "default", "--generate"]);
    let from = &source.members[0].grpc;
    raftcache(
        &follower,
        0,
        &[
            "follow",
            "start",
            "--from",
            from,
            "--source-user",
            "link",
            "--source-password-file",
            &file,
        ],
    );
    until("the key arrives", FORMS, async || {
        ask(&follower, 0, &["get", "k"]).status.success().then_some(())
    })
    .await;

    let restore = ["backup", "restore", &path, "--settings"];
    let refusal = ["raftcache follow promote", "nothing was restored"];
    let has_saved_user = || raftcache(&follower, 0, &["user", "list"]).contains("link");
    catch_up(&follower).await;
    expect(&ask(&follower, 0, &restore), 2, &refusal);
    raftcache(&follower, 0, &["follow", "stop"]);
    expect(&ask(&follower, 0, &restore), 2, &refusal);
    assert!(!has_saved_user());
    raftcache(&follower, 0, &["follow", "promote", "--yes"]);
    expect(&ask(&follower, 0, &restore), 0, &["1 were there already"]);
    assert!(has_saved_user());
}

/// The logical bytes of all shards, and the sum of their limits.
async fn usage(cluster: &ProcessCluster) -> (u64, u64) {
    cluster.converged().await;
    let replicas = cluster.status(0).await.status.replicas;
    let shards = replicas.iter().filter(|of| of.group.shard().is_some());
    shards.fold((0, 0), |(bytes, limits), of| (bytes + of.bytes, limits + of.bytes_max))
}

/// Returns the number of the first command in the pipeline that was not written whole.
fn pipeline_until_refused(redis: &mut Connection, line: impl Fn(u32) -> String) -> u32 {
    let is_refused = |first: &u32| {
        let mut pipeline = redis::pipe();
        for number in *first..first + 50 {
            pipeline.add_command(redis::Cmd::new()).arg(Vec::from_iter(line(number).split(' ')));
        }
        pipeline.exec(redis).is_err()
    };
    (0..10_000).step_by(50).find(is_refused).expect("the cache fills up")
}

/// Writes until 60 keys in a row are refused. Returns the stored keys.
fn fill(redis: &mut Connection, value: &str) -> Vec<u32> {
    let first = pipeline_until_refused(redis, |key| format!("SET {key} {value}"));
    let mut stored = Vec::from_iter(0..first);
    for key in first.. {
        match try_run::<()>(redis, &format!("SET {key} {value}")) {
            Ok(()) => stored.push(key),
            Err(error) => assert_eq!(error.code(), Some("OOM"), "{error}"),
        }
        if key > stored.last().unwrap_or(&0) + 60 {
            break;
        }
    }
    stored
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_cache_fits_a_cluster_of_its_size() {
    let _turn = half_a_turn().await;
    let (shapes, value) = ([(1, FULL_AUTO), (6, FULL)], "v".repeat(4_000));
    for (shards, flags) in shapes {
        let source = start(shards, flags).await;
        let (keys, path) = (fill(&mut connect(&source), &value), path_in(&source, "backup"));
        let (bytes, _) = usage(&source).await;
        assert!(bytes * 1000 >= 996 * (16 << 20), "{bytes}");
        raftcache(&source, 0, &["backup", "create", &path]);
        for (shards, flags) in shapes {
            let target = start(shards, flags).await;
            let said = raftcache(&target, 1, &["backup", "restore", &path]);
            assert_eq!(said, format!("restored {} keys\n", keys.len()));
            let mut redis = connect(&target);
            for keys in keys.chunks(200) {
                let found: Vec<String> = redis::cmd("MGET").arg(keys).query(&mut redis).unwrap();
                assert!(found == vec![value.clone(); keys.len()]);
            }
            run(&mut redis, "FLUSHALL");
            until("the limits are back", FORMS, async || {
                (usage(&target).await.1 <= 16 << 20).then_some(())
            })
            .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewal_reports_a_lost_reservation() {
    let _turn = half_a_turn().await;
    let cluster = start(2, FULL).await;
    cluster.converged().await;
    let mut admin =
        AdminServiceClient::connect(format!("http://{}", cluster.members[1].grpc)).await.unwrap();
    let mut reserve = async |slot_bytes, renew| {
        let mut request = tonic::Request::new(RestoreReserveRequest { slot_bytes, renew });
        request.set_timeout(FORMS);
        admin.restore_reserve(request).await.unwrap().into_inner().reserved
    };
    assert!(reserve(vec![1024; 16_384], false).await);
    assert!(reserve(Vec::new(), true).await);
    assert!(!reserve(Vec::new(), false).await);
    assert!(!reserve(Vec::new(), true).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_stream_fits_with_the_reserve_that_its_consumers_took() {
    let _turn = half_a_turn().await;
    for (shards, flags) in [(1, FULL_AUTO), (6, FULL)] {
        let source = start(shards, flags).await;
        let (mut redis, path) = (connect(&source), path_in(&source, "backup"));
        run(&mut redis, "XGROUP CREATE jobs workers 0 MKSTREAM");
        let value = "v".repeat(4_000);
        pipeline_until_refused(&mut redis, |_| format!("XADD jobs * f {value}"));
        while try_run::<()>(&mut redis, &format!("XADD jobs * f {value}")).is_ok() {}
        fill(&mut redis, &value);
        while run(&mut redis, "XREADGROUP GROUP workers w COUNT 100 STREAMS jobs >") != Value::Nil {
        }
        let bytes: u64 = try_run(&mut redis, "MEMORY USAGE jobs").unwrap();
        assert!(bytes > (16 << 20) * 8 / 10, "{bytes} bytes are within the limit of a collection");
        assert!(usage(&source).await.0 > 16 << 20);
        raftcache(&source, 0, &["backup", "create", &path]);
        let target = start(shards, flags).await;
        raftcache(&target, 1, &["backup", "restore", &path]);
        let mut restored = connect(&target);
        for line in ["DBSIZE", "XLEN jobs", "XPENDING jobs workers", "XINFO GROUPS jobs"] {
            assert_eq!(run(&mut restored, line), run(&mut redis, line), "{line}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_groups_geo_and_hyperloglog_work_after_a_restore() {
    let _turn = half_a_turn().await;
    let (source, target) =
        tokio::join!(start(1, FULL_AUTO), ProcessCluster::start(Shape::new("memory")));
    let (mut redis, path) = (connect(&source), path_in(&source, "backup"));
    let mut writes = redis::pipe();
    for n in 1..=3_000 {
        writes.cmd("XADD").arg("jobs").arg(n).arg("f").arg(format!("{n:040}"));
        writes.cmd("GEOADD").arg("places").arg(f64::from(n) / 100.0).arg(48).arg(n);
    }
    writes.cmd("PFADD").arg("dense").arg(Vec::from_iter(0..20_000)).exec(&mut redis).unwrap();
    for line in [
        "PFADD sparse a b c",
        "XGROUP CREATE jobs workers 0",
        "XGROUP CREATE empty late $ MKSTREAM",
        "XGROUP CREATECONSUMER jobs workers idle",
        "XREADGROUP GROUP workers ann COUNT 2000 STREAMS jobs >",
        "XACK jobs workers 1 2",
        "XCLAIM jobs workers bob 0 3 IDLE 3600000 RETRYCOUNT 5",
        "XDEL jobs 4",
    ] {
        run(&mut redis, line);
    }
    raftcache(&source, 2, &["backup", "create", &path]);
    assert_eq!(raftcache(&target, 2, &["backup", "restore", &path]), "restored 5 keys\n");
    let mut restored = connect(&target);
    let old: Vec<(String, String, u64, u64)> =
        try_run(&mut restored, "XPENDING jobs workers IDLE 3000000 - + 9").unwrap();
    assert!(matches!(&old[..], [(id, owner, _, 5)] if id == "3-0" && owner == "bob"), "{old:?}");
    for line in [
        "XINFO GROUPS jobs",
        "XINFO GROUPS empty",
        "XPENDING jobs workers",
        "XREADGROUP GROUP workers ann STREAMS jobs 0",
        "XREADGROUP GROUP workers bob STREAMS jobs >",
        "XAUTOCLAIM jobs workers eve 3000000 0 COUNT 5",
        "GEOSEARCH places FROMLONLAT 11.003 48 BYRADIUS 30 km ASC WITHCOORD WITHDIST",
        "ZRANGE places 0 -1 WITHSCORES",
        "MGET sparse dense",
        "PFADD sparse a",
        "PFADD sparse d",
        "PFCOUNT sparse dense",
    ] {
        assert_eq!(run(&mut restored, line), run(&mut redis, line), "{line}");
    }
}

async fn cluster_page(cluster: &ProcessCluster, at: usize) -> serde_json::Value {
    serde_json::from_str(&cluster.page(at, "/admin/cluster/status").await.1).unwrap()
}

/// The time of the last backup and its age in seconds, as one node shows them.
async fn last_backup(cluster: &ProcessCluster, at: usize) -> Option<(u64, u64)> {
    let metrics = cluster.page(at, "/metrics").await.1;
    let age =
        metrics.lines().find_map(|line| line.strip_prefix("raftcache_backup_age_seconds "))?;
    Some((
        cluster_page(cluster, at).await["last_backup_unix_ms"].as_u64().unwrap(),
        age.parse().unwrap(),
    ))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_age_of_the_last_backup_survives_a_new_leader_and_a_restart() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape::new("wal")).await;
    expect(&ask(&cluster, 0, &["backup", "create", &path_in(&cluster, "")]), 2, &["not empty"]);
    assert_eq!(last_backup(&cluster, 0).await, None);
    raftcache(&cluster, 0, &["backup", "create", &path_in(&cluster, "first")]);
    let (first, age) = until("an age", FORMS, async || last_backup(&cluster, 0).await).await;
    assert!(age < FORMS.as_secs());
    let leader = async || cluster_page(&cluster, 0).await["controller"]["leader"].as_u64();
    let leader = until("the controller's leader", FORMS, leader).await as usize - 1;
    cluster.kill(leader);
    let other = (leader + 1) % 3;
    raftcache(&cluster, other, &["backup", "create", &path_in(&cluster, "second")]);
    let newer = async || last_backup(&cluster, other).await.filter(|(at, _)| *at > first);
    let (second, _) = until("the second backup", FORMS, newer).await;
    cluster.up().into_iter().for_each(|at| cluster.kill(at));
    (0..3).for_each(|at| cluster.launch(at));
    cluster.all_ready().await;
    for node in 0..3 {
        let same = async || {
            last_backup(&cluster, node).await.filter(|(at, age)| *at >= second && *age > 0)
        };
        assert_eq!(until("the same backup, older", FORMS, same).await.0, second);
    }
}
