//! Profiles, the log level and the doctor, on real processes.

use std::io::Read as _;
use std::process::Command;

use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::http_calls::{http_call, http_get};
use raftcache_test_support::ports::free_ports;
use raftcache_test_support::process::until;

use crate::half_a_turn;

/// Runs `raftcache LINE` in the cluster's directory, and checks its exit code and parts of its output. Leading words
/// such as `A=b` set `RAFTCACHE_A`.
#[track_caller]
pub fn expect(cluster: &ProcessCluster, line: &str, code: i32, parts: &[&str]) {
    let variables = line.split(' ').map_while(|word| word.split_once('='));
    let output = Command::new(raftcache_test_support::binary())
        .args(line.split(' ').skip_while(|word| word.contains('=')))
        .env_clear()
        .env("RAFTCACHE_ADDR", &cluster.members[0].grpc)
        .envs(variables.map(|(name, value)| (format!("RAFTCACHE_{name}"), value)))
        .current_dir(cluster.dir.path())
        .output()
        .unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    let words = Vec::from_iter(text.split_whitespace()).join(" ");
    assert_eq!(output.status.code(), Some(code), "{line}: {text}");
    parts.iter().for_each(|part| assert!(words.contains(part), "{line}: no {part:?} in {text}"));
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_arch = "x86_64")), ignore = "needs x86-64 Linux")]
async fn one_profile_runs_at_a_time_and_ends_with_its_client() {
    const SHORT: &str = "/debug/pprof/profile?seconds=0.3&format=svg";
    let _turn = half_a_turn().await;
    let flags = &["--set", "debug.profiling=true"];
    // With one shard, the node also runs within the memory limit of the last step.
    let mut cluster =
        ProcessCluster::start(Shape { nodes: 1, shards: 1, flags, ..Shape::new("wal") }).await;
    let scratch = cluster.data_dir(0).join("profiler.tmp");
    // A failure must not prevent later profiles.
    std::fs::write(&scratch, "").unwrap();
    assert!(cluster.page(0, SHORT).await.1.contains("profiler.tmp"));
    std::fs::remove_file(&scratch).unwrap();
    let get = |path| http_get(&cluster.members[0].http, path, FORMS);
    let second = async {
        until("the profile starts", FORMS, async || scratch.exists().then_some(())).await;
        assert!(cluster.page(0, "/debug/pprof/threads").await.1.contains("profiler"));
        cluster.page(0, SHORT).await
    };
    tokio::select! {
        first = get("/debug/pprof/profile?seconds=300") => panic!("{first:?}"),
        (code, text) = second => assert!(code == 409 && text.contains("another profile"), "{text}"),
    }
    // The handler shows only if stacks are unwound.
    let has_handler = |text: &str| text.contains("raftcache_front::http::").then_some(());
    let profiles = async {
        until("a flame graph", FORMS, async || has_handler(&cluster.page(0, SHORT).await.1)).await;
        until("a pprof profile", FORMS, async || {
            let (_, body) = get("/debug/pprof/profile?seconds=300ms").await.unwrap();
            let mut message = Vec::new();
            flate2::read::GzDecoder::new(&body[..]).read_to_end(&mut message).unwrap();
            has_handler(&String::from_utf8_lossy(&message))
        })
        .await;
    };
    tokio::select! {
        () = profiles => assert!(!scratch.exists()),
        () = async { while get("/metrics").await.unwrap().0 == 200 {} } => panic!("the load failed"),
    }
    cluster.stop(0).await;
    cluster.launch_with(0, &["--set", "memory.process_max=90MiB"]);
    cluster.ready(0).await;
    assert!(cluster.page(0, SHORT).await.1.contains("below memory.process_max"));
}

#[tokio::test]
async fn the_log_level_changes_while_a_node_runs() {
    let _turn = half_a_turn().await;
    let flags = &["--log-level", "WARNING"];
    let mut cluster =
        ProcessCluster::start(Shape { nodes: 1, flags, ..Shape::new("memory") }).await;
    let (code, text) = cluster.page(0, "/debug/pprof/heap").await;
    assert!(code == 404 && text.contains("debug.profiling"), "{text}");
    expect(&cluster, "log-level degub", 2, &["the levels are"]);
    expect(&cluster, "log-level debug --node 9", 2, &["no node 9"]);
    expect(&cluster, "log-level", 0, &["1 warn,openraft=error -"]);
    assert!(!cluster.process(0).err().contains("INFO"));
    expect(&cluster, "log-level debug --for 1h", 0, &["raftcache=debug"]);
    assert!(cluster.process(0).err().contains("log filter changed"));
    let node = &cluster.members[0];
    let mut redis = redis::Client::open(format!("redis://{}", node.resp)).unwrap();
    let mut config = |args: &[&str]| {
        format!("{:?}", redis::cmd("CONFIG").arg(args).query::<redis::Value>(&mut redis))
    };
    assert!(config(&["GET", "loglevel"]).contains("debug"));
    assert_eq!(config(&["SET", "loglevel", "notice"]), "Ok(ok)");
    expect(&cluster, "log-level", 0, &["1 info,openraft=error -"]);
    expect(&cluster, "log-level reset", 0, &["1 warn,openraft=error -"]);
    let order = r#"{"level": "off", "duration": "20ms"}"#.into();
    let answer = http_call(&node.http, http::Method::POST, "/admin/log-level", order, FORMS).await;
    assert!(answer.unwrap().1.starts_with(br#"{"node":1,"filter":"off""#));
    until("the filter is reset", FORMS, async || {
        cluster.page(0, "/admin/log-level").await.1.contains(r#""filter":"warn"#).then_some(())
    })
    .await;
}

#[tokio::test]
async fn the_doctor_finds_mistakes_before_and_after_the_start() {
    let _turn = half_a_turn().await;
    // With one shard, no election in another adds a finding.
    let mut cluster = ProcessCluster::prepare(Shape { shards: 1, ..Shape::new("wal") });
    expect(&cluster, "cert create --dir .", 0, &[]);
    for (variables, code, part) in [
        ("", 0, "WARNING peers seed"),
        ("CLUSTER__REPLICAS=2 ", 1, "ERROR settings cluster.replicas"),
        ("AUTH__PASSWORD_FILE=absent ", 1, "ERROR settings auth.password_file"),
        ("MEMORY__PROCESS_MAX=256MiB ", 0, "limits.request_max is 8MiB"),
        (
            "MEMORY__PROCESS_MAX=256MiB CLUSTER__MAXMEMORY=100mb ",
            0,
            "WARNING memory the limit is 256MiB",
        ),
        ("NODE__DATA_DIR=node1.toml/data ", 1, "ERROR disk cannot write in node1.toml"),
        ("TLS__CERT=node.crt TLS__KEY=ca.key ", 1, "ERROR certificates tls.key"),
        (
            "TLS__CERT=node.crt TLS__KEY=node.key ADVERTISE__HTTP=127.0.0.2:80 ",
            0,
            "more days WARNING certificates tls.cert does not name 127.0.0.2",
        ),
    ] {
        expect(&cluster, &format!("{variables}doctor --config node1.toml"), code, &[part, "->"]);
    }
    assert!(!cluster.data_dir(0).exists());
    let first = &cluster.members[0];
    let copied =
        [format!("advertise.grpc={}", first.grpc), format!("advertise.resp={}", first.resp)];
    let sentinel = format!("127.0.0.1:{}", free_ports(1, 1)[0]);
    let reached = format!("ok addresses sentinel {sentinel} is reachable");
    cluster.members[0].sentinel = Some(sentinel);
    (0..2).for_each(|at| cluster.launch(at));
    cluster.launch_with(2, &["--set", &copied[0], &copied[1]]);
    cluster.all_ready().await;
    let parts = ["ERROR ports listen.grpc", "belongs to node 1", "ok peers seed"];
    expect(&cluster, "CONFIG=node1.toml NODE__ID=4 doctor --local", 1, &parts);
    expect(&cluster, "log-level warn --timeout-ms 1m", 3, &["2 warn", "leads to node 1"]);
    cluster.kill(1);
    let line = format!("doctor --timeout-ms 1m --addr {}", cluster.members[2].grpc);
    let parts = [
        "flushes of 4KiB",
        "node 2 ERROR node",
        "leads to node 1",
        "nodes 1 and 3 both advertise",
        reached.as_str(),
        "ok clock the clocks",
    ];
    expect(&cluster, &line, 1, &parts);
}
