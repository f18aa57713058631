//! The image and the compose file, on a Docker engine: `make image`, `make up`, a kill, `make down`.
//!
//! Runs where an engine, a Compose and make answer, and says why where it does not. It pulls nothing.

mod little_memory;
mod stack;

use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_front::testing::grpc_json::Reflection;
use raftcache_test_support::client::{Client, client, get, set, value, within};
use raftcache_test_support::commands::readme;

use crate::containers::stack::{Stack, missing};

const KEYS: usize = 200;
/// From the kill of a node until the others serve every key: what never happens is a fault, however
/// busy the machine is.
const SERVED: Duration = Duration::from_secs(120);
const CALL: Duration = Duration::from_secs(20);

/// Says why, if there is nothing to test here.
fn skipped() -> bool {
    let Some(reason) = missing() else { return false };
    raftcache_test_support::skip::unsupported(reason);
    true
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_containers_survive_a_kill_and_keep_their_data() {
    let _turn = crate::half_a_turn().await;
    if skipped() {
        return;
    }
    let stack = Stack::build();
    up(&stack, "first");
    stack.is_confined();
    readme(&raftcache_tidy::pages::read("README.md"), &stack.grpc, Reflection::V1).await;
    write(&stack, &[0, 1, 2], "before").await;

    // After the kill, every quorum needs the node that was cut off.
    stack.network("disconnect", 0);
    serve(&stack, &[1, 2], "before", SERVED).await;
    write(&stack, &[1, 2], "before").await;
    stack.network("connect", 0);
    serve(&stack, &[0], "before", SERVED).await;

    stack.kill(1);
    let killed = now();
    serve(&stack, &[0, 2], "before", SERVED).await;
    println!("node 2 killed: the others serve all {KEYS} keys after {:?}", now() - killed);
    write(&stack, &[0, 2], "meanwhile").await;
    up(&stack, "after the kill");
    serve(&stack, &[1, 0, 2], "meanwhile", CALL).await;

    let started = now();
    stack.scale();
    let (held, began) = ([4, 4, 5, 5], now());
    while holds(&stack) != held {
        assert!(
            now() - began < SERVED,
            "the fourth node did not get its share: {:?}",
            holds(&stack)
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    println!("a fourth node has its share after {:?}", now() - started);
    serve(&stack, &[3, 0], "meanwhile", CALL).await;
    stack.lose(1);
    up(&stack, "node 2 with an empty volume");
    serve(&stack, &[1, 3], "meanwhile", CALL).await;

    let started = now();
    let state = stack.stop(2);
    let took = now() - started;
    println!("node 3 stopped in {took:?}: {state}");
    // Hand-over, drain and flush, before the engine would kill: then it were 137.
    assert_eq!(state, "exited 0 false", "SIGTERM ends process 1 in order");
    stack.down();
    up(&stack, "new containers on the old volumes");
    serve(&stack, &[0, 1, 2], "meanwhile", CALL).await;
}

#[tokio::test]
async fn secured_containers_need_the_password_and_never_see_the_key_of_the_ca() {
    let _turn = crate::half_a_turn().await;
    if skipped() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let secrets = dir.path().join("tls");
    let stack = Stack::build();
    stack.make(&["up", "TLS=1", "WAIT_S=180", &format!("TLS_DIR={}", secrets.display())]).unwrap();
    stack.is_confined();
    assert_eq!(secrets.metadata().unwrap().permissions().mode() & 0o777, 0o700);
    let binds = r#"{{range .Mounts}}{{if eq .Type "bind"}}{{.Source}} {{.RW}}{{end}}{{end}}"#;
    assert_eq!(stack.inspect(0, binds), format!("{}/mounted false", secrets.display()));
    assert!(!secrets.join("mounted/ca.key").exists());

    let refusal = stack.make(&["up"]).unwrap_err();
    assert!(refusal.contains("the containers use TLS"), "{refusal}");
    for (login, is_served) in [(Some("--password-file=password"), true), (None, false)] {
        let mut set = Command::new(raftcache_test_support::binary());
        set.args(["set", "k", "v", "--cacert=ca.crt", "--addr", &stack.grpc[0]]).args(login);
        let output = set.current_dir(&secrets).env_clear().output().unwrap();
        assert_eq!(output.status.success(), is_served, "{output:?}");
    }
}

#[tokio::test]
async fn containers_without_a_password_start_only_on_loopback() {
    let _turn = crate::half_a_turn().await;
    if skipped() {
        return;
    }
    let stack = Stack::build();
    let refusal = stack.refusal_with_bind("0.0.0.0");
    assert!(refusal.contains("auth.protected_mode"), "{refusal}");
    let refusal = stack.make(&["up", "RAFTCACHE_BIND=0.0.0.0"]).unwrap_err();
    assert!(refusal.contains("beyond loopback, without a password"), "{refusal}");
}

fn up(stack: &Stack, when: &str) {
    let started = now();
    // It fails where a container does not become healthy.
    stack.up();
    println!("make up, {when}: healthy after {:?}", now() - started);
}

/// Replicas on each node, the fewest first, as `raftcache node list` has it.
fn holds(stack: &Stack) -> Vec<u64> {
    let mut list = Command::new(raftcache_test_support::binary());
    list.args(["node", "list", "--json", "--addr", &stack.grpc[0]]);
    let listed = list.env_clear().output().unwrap();
    assert!(listed.status.success(), "{listed:?}");
    let page: serde_json::Value = serde_json::from_slice(&listed.stdout).unwrap();
    let nodes = page["nodes"].as_array().unwrap();
    let mut held: Vec<u64> = nodes.iter().map(|node| node["holds"].as_u64().unwrap()).collect();
    held.sort_unstable();
    held
}

fn clients(stack: &Stack, nodes: &[usize]) -> Vec<Client> {
    nodes.iter().map(|at| client(&stack.grpc[*at])).collect()
}

/// Sets every key, at these nodes in turn.
async fn write(stack: &Stack, nodes: &[usize], word: &str) {
    let clients = clients(stack, nodes);
    for i in 0..KEYS {
        let message = set(&format!("key:{i}"), format!("{word} {i}"));
        clients[i % nodes.len()].clone().set(within(message, CALL)).await.unwrap();
    }
}

/// Reads every key at each of these nodes; a read that fails is tried again for so long.
async fn serve(stack: &Stack, nodes: &[usize], word: &str, patience: Duration) {
    let began = now();
    for mut client in clients(stack, nodes) {
        for i in 0..KEYS {
            let key = format!("key:{i}");
            let reply = loop {
                match client.get(within(get(&key), CALL)).await {
                    Ok(reply) => break reply.into_inner(),
                    Err(status) => assert!(now() - began < patience, "{key}: {status}"),
                }
            };
            assert_eq!(value(reply).unwrap(), format!("{word} {i}"), "{key}");
        }
    }
}
