//! On default settings, neither a node nor a client without the cluster's password gets in.

use std::net::Ipv4Addr;
use std::process::Command;

use raftcache_test_support::harness::{FORMS, Member, ProcessCluster, Shape};
use raftcache_test_support::ports::free_ports;
use raftcache_test_support::process::until;
use serde_json::json;
use tokio::io::AsyncReadExt as _;
use tonic::Code;

use super::user_rights::{PASSWORD, POOL, Redis, grpc, http, sample_message};
use super::user_storage::{expect, refusal, replies, send};
use crate::diagnose::expect as expect_output;
use crate::half_a_turn;

const STAGING: [&str; 2] = ["--set", "auth.password=staging"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_joins_with_another_password_neither_serves_nor_imports_it() {
    let _turn = half_a_turn().await;
    let flags = &["--set", "auth.password=production"];
    let mut cluster = ProcessCluster::start(Shape { nodes: 1, flags, ..Shape::new("wal") }).await;
    expect(&cluster, 0, "AUTH production;SET k private", "+OK +OK").await;
    let (new, file) = (cluster.add_member(), cluster.dir.path().join("users.acl"));
    std::fs::write(&file, "user guest on >guest ~* +@all").unwrap();
    let acl_file = format!("auth.acl_file={}", file.display());
    let staging = [&STAGING[..], &["--set", &acl_file]].concat();

    for _start in 0..2 {
        // These commands come before the node hears of the cluster.
        cluster.process(0).signal("STOP");
        cluster.launch_with(new, &staging);
        let mut early = Vec::new();
        for login in ["AUTH staging", "AUTH guest guest", "PING"] {
            for commands in ["GET k;GET k", "MULTI;GET k;EXEC", "ACL SETUSER default >staging"] {
                early.push(send(&cluster, new, &format!("{login};{commands}")).await);
            }
        }
        cluster.process(0).signal("CONT");
        for text in early.into_iter().map(replies) {
            assert!(!text.contains("private"), "{text}");
        }
        cluster.ready(new).await;
        expect(&cluster, new, "AUTH production;ACL SETUSER default -flushall", "+OK +OK").await;
        for at in [0, new] {
            expect(&cluster, at, "AUTH staging", "-WRONGPASS").await;
            expect(&cluster, at, "AUTH guest guest", "-WRONGPASS").await;
            expect(&cluster, at, "AUTH production;GET k", "+OK $7 private").await;
        }
        cluster.kill(new);
    }

    // The node is a member by now, so a change of its settings counts.
    cluster.launch_with(new, &["--set", "auth.password=rotated"]);
    cluster.ready(new).await;
    expect(&cluster, 0, "AUTH rotated;GET k", "+OK $7 private").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_founder_with_a_new_disk_brings_no_old_password_back() {
    let _turn = half_a_turn().await;
    let (old, new) = (["--set", "auth.password=old"], ["--set", "auth.password=new"]);
    let mut cluster = ProcessCluster::prepare(Shape::new("wal"));
    (0..3).for_each(|at| cluster.launch_with(at, &old));
    cluster.all_ready().await;
    cluster.stop(1).await;
    cluster.launch_with(1, &new);
    cluster.ready(1).await;
    cluster.kill(2);
    std::fs::remove_dir_all(cluster.data_dir(2)).unwrap();
    cluster.launch_with(2, &old);
    cluster.ready(2).await;
    for at in 0..3 {
        expect(&cluster, at, "AUTH new;AUTH old", "+OK -WRONGPASS").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_joins_an_open_cluster_keeps_its_users_to_itself_until_it_changes_one() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape { nodes: 1, ..Shape::new("wal") }).await;
    let (new, file) = (cluster.add_member(), cluster.dir.path().join("users.acl"));
    std::fs::write(&file, "user guest on >guest ~* +@all").unwrap();
    let acl_file = format!("auth.acl_file={}", file.display());
    let staging = [&STAGING[..], &["--set", &acl_file]].concat();
    for _start in 0..2 {
        cluster.launch_with(new, &staging);
        cluster.ready(new).await;
        expect(&cluster, 0, "SET k v", "+OK").await;
        expect(&cluster, new, "GET k", "-NOAUTH").await;
        expect(&cluster, new, "AUTH staging;GET k", "+OK $1 v").await;
        cluster.kill(new);
    }

    cluster.launch_with(new, &staging);
    cluster.ready(new).await;
    expect(&cluster, new, "AUTH staging;ACL SETUSER metrics on >x +info", "+OK +OK").await;
    expect(&cluster, 0, "GET k;AUTH metrics x", "$1 v +OK").await;
    expect(&cluster, new, "GET k", "-NOAUTH").await;
    expect(&cluster, new, "AUTH staging;ACL SETUSER default -flushall", "+OK +OK").await;
    for at in [new, 0] {
        expect(&cluster, at, "GET k", "-NOAUTH").await;
        expect(&cluster, at, "AUTH staging;FLUSHALL", "+OK -NOPERM").await;
        expect(&cluster, at, "AUTH guest guest;GET k", "+OK $1 v").await;
    }
}

/// An address of this machine beyond loopback. A client that connects to it also comes from it.
fn own_address() -> Option<Ipv4Addr> {
    let listed = Command::new("hostname").arg("-I").output().ok()?.stdout;
    String::from_utf8(listed).ok()?.split_whitespace().find_map(|word| word.parse().ok())
}

/// The flags that open these ports on all addresses.
fn on_all_addresses(ports: &[(&str, &str)]) -> Vec<String> {
    let flags = |(key, address): &(&str, &str)| {
        let all = address.replace("127.0.0.1", "0.0.0.0");
        [format!("--set=listen.{key}={all}"), format!("--set=advertise.{key}={address}")]
    };
    ports.iter().flat_map(flags).collect()
}

fn at_host(node: &Member, resp: &str, host: Ipv4Addr) -> Member {
    let mut node = node.clone();
    resp.clone_into(&mut node.resp);
    for address in [&mut node.resp, &mut node.grpc, &mut node.http] {
        *address = address.replace("127.0.0.1", &host.to_string());
    }
    node
}

async fn assert_denied(remote: &Member, redis_ports: &[Member]) {
    for (port, user) in redis_ports.iter().flat_map(|port| [(port, "default"), (port, "app")]) {
        let mut redis = Redis::connect(port, "").await;
        let logins = [format!("AUTH {user} {PASSWORD}"), format!("HELLO 2 AUTH {user} {PASSWORD}")];
        for command in logins.iter().map(String::as_str).chain(["AUTH x", "INFO", "SUBSCRIBE a"]) {
            let reply = redis.ask(command).await;
            assert!(reply.starts_with("DENIED"), "{} {command}: {reply}", port.resp);
            assert!(reply.contains("auth.password") && reply.contains("auth.protected_mode"));
        }
    }
    for request in ["GET /cache/k", "GET /status", "GET /metrics", "POST /admin/rebalance"] {
        let (status, body) = http(remote, "app", request, "").await;
        assert!(status == 403 && body.contains("protected_mode"), "{request}: {status} {body}");
    }
    for probe in ["GET /health", "GET /live", "GET /ready"] {
        assert_eq!(http(remote, "", probe, "").await.0, 200, "{probe}");
    }
    let services = POOL.services().filter(|service| service.package_name() == "cache");
    for method in services.flat_map(|service| Vec::from_iter(service.methods())) {
        let code = grpc(remote, "app", method.name(), sample_message(&method)).await.err();
        let expected = (method.name() != "Health").then_some(Code::PermissionDenied);
        assert_eq!(code, expected, "{}", method.name());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_password_no_port_serves_another_machine() {
    let Some(host) = own_address() else {
        return raftcache_test_support::skip::unsupported("no address beyond loopback is known");
    };
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::prepare(Shape::new("wal"));
    let node = cluster.members[0].clone();
    let more = Vec::from_iter(free_ports(3, 1).iter().map(|port| format!("127.0.0.1:{port}")));
    let ports = [
        ("resp", node.resp.as_str()),
        ("resp_cluster", &more[0]),
        ("resp_sentinel", &more[1]),
        ("sentinel", &more[2]),
        ("grpc", &node.grpc),
        ("http", &node.http),
    ];
    let flags = on_all_addresses(&ports);
    let flags = Vec::from_iter(flags.iter().map(String::as_str));
    // A new node cannot tell whether its cluster has a password, so it starts.
    cluster.launch_with(0, &flags);
    (1..3).for_each(|at| cluster.launch(at));
    cluster.all_ready().await;
    let redis_ports = Vec::from_iter(ports[..4].iter().map(|(_, at)| at_host(&node, at, host)));
    let remote = &redis_ports[0];
    expect(&cluster, 0, "SET k private", "+OK").await;
    assert_denied(remote, &redis_ports).await;

    let add_user = format!("ACL SETUSER app on >{PASSWORD} ~* &* +@all");
    expect(&cluster, 0, &format!("{add_user};ACL SETUSER default >{PASSWORD}"), "+OK +OK").await;
    Redis::connect(remote, "app").await.expect("GET k => private").await;
    assert_eq!(http(remote, "app", "GET /cache/k", "").await.0, 200);
    grpc(remote, "app", "Get", json!({ "key": "k" })).await.unwrap();
    let mut open = Vec::new();
    for command in ["PING", "SUBSCRIBE news", "MONITOR"] {
        open.push(Redis::connect(remote, "app").await);
        open.last_mut().unwrap().ask(command).await;
    }

    // The password goes while the node runs.
    let remove = format!("AUTH app {PASSWORD};ACL SETUSER default nopass;PUBLISH news private");
    expect(&cluster, 0, &remove, "+OK +OK").await;
    for Redis(mut connection) in open {
        let mut rest = String::new();
        tokio::time::timeout(FORMS, connection.read_to_string(&mut rest)).await.unwrap().unwrap();
        assert!(!rest.contains("private"), "{rest}");
    }
    assert_denied(remote, &redis_ports).await;

    // A member knows its users, so it does not start like this again.
    cluster.kill(0);
    let problem = refusal(&mut cluster, &flags).await;
    assert!(problem.contains("the user default needs no password"), "{problem}");
    cluster.launch_with(0, &[&flags[..], &["--set", "auth.protected_mode=false"]].concat());
    cluster.ready(0).await;
    let is_served = async || Redis::connect(remote, "").await.ask("GET k").await == "private";
    until("the open node serves", FORMS, async || is_served().await.then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_an_open_port_does_not_start() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::prepare(Shape { nodes: 1, ..Shape::new("wal") });
    let node = cluster.members[0].clone();
    let config = std::fs::read_to_string(cluster.config(0)).unwrap();
    let peer = config.split("peer = \"").nth(1).unwrap().split('"').next().unwrap();
    let variables = |key: &str, address: &str| {
        let all = address.replace("127.0.0.1", "0.0.0.0");
        format!("LISTEN__{key}={all} ADVERTISE__{key}={address}")
    };
    let (open_peer, open_resp) = (variables("PEER", peer), variables("RESP", &node.resp));
    let secret = format!("CLUSTER__SECRET={}", "s3cr3t".repeat(6));
    let optional = format!("{secret} CLUSTER__SECRET_REQUIRED=false");
    for (ports, more, code, part) in [
        (&open_peer, "AUTH__PASSWORD=p", 2, "cluster.secret_file"),
        (&open_peer, &secret, 0, "OK"),
        (&open_peer, &optional, 0, "warning: the peer port accepts nodes without proof"),
        (&open_peer, "AUTH__PROTECTED_MODE=false", 0, "OK"),
        (&open_resp, &secret, 2, "but the user default needs no password"),
        (&open_resp, "AUTH__PASSWORD=p", 0, "OK"),
        (&open_resp, "AUTH__PROTECTED_MODE=false", 0, "OK"),
        (&open_resp, "CLUSTER__SEEDS=127.0.0.1:1", 0, "unless the cluster has one"),
    ] {
        expect_output(&cluster, &format!("{ports} {more} config check node1.toml"), code, &[part]);
    }
    for (lift, code, severity) in [("true", 1, "ERROR"), ("false", 0, "WARNING")] {
        let doctor = format!(
            "{open_peer} {open_resp} AUTH__PROTECTED_MODE={lift} doctor --config node1.toml"
        );
        let parts = ["peer", "resp"].map(|key| format!("{severity} access listen.{key}"));
        expect_output(&cluster, &doctor, code, &[&parts[0], &parts[1]]);
    }

    let flags = on_all_addresses(&[("peer", peer), ("resp", &node.resp)]);
    let flags = Vec::from_iter(flags.iter().map(String::as_str));
    let problems = refusal(&mut cluster, &flags).await;
    assert!(
        problems.contains("listen.peer is") && problems.contains("listen.resp is"),
        "{problems}"
    );
    assert!(!cluster.data_dir(0).exists());

    // A password that only the saved users have is enough.
    cluster.launch(0);
    expect(&cluster, 0, "ACL SETUSER default >saved", "+OK").await;
    cluster.stop(0).await;
    cluster.launch_with(0, &flags[2..]);
    cluster.ready(0).await;
}
