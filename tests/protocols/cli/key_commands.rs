//! The commands that call a node, against front ends over a fake service.

use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raftcache_admin_model::{Ack, ClusterStatus};
use raftcache_cli::admin::alarm::{run_ack, run_list};
use raftcache_cli::connection::target::Target;
use raftcache_cli::data::keys::{Set, Streams, run_del, run_get, run_set};
use raftcache_cli::diagnostics::status::run_status;
use raftcache_client::{DeleteOptions, Expiry, GetOptions, Only, SetOptions};
use raftcache_core::types::{NodeId, Reason, ShardId};
use raftcache_front::testing::fake::FrontEnds;

fn target(fronts: &FrontEnds, json: bool) -> Target {
    let addrs = vec![fronts.grpc_addr.to_string()];
    Target { security: Default::default(), addrs, timeout: Duration::from_secs(10), json }
}

fn set(value: &[u8]) -> Set {
    let options = SetOptions::default();
    Set { key: "k".to_owned(), value: value.to_vec(), as_bytes: false, options }
}

fn same(a: ExitCode, b: ExitCode) -> bool {
    // `ExitCode` can only be compared by what it prints.
    format!("{a:?}") == format!("{b:?}")
}

/// What a command of keys wrote on standard output and standard error, and whether it said yes.
macro_rules! keys {
    ($command:ident($($option:expr),*)) => {{
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let to = Streams { out: &mut out, err: &mut err };
        let code = $command($($option,)* to).await.unwrap();
        (out, String::from_utf8(err).unwrap(), same(code, ExitCode::SUCCESS))
    }};
}

/// What a command wrote, and whether it said yes.
macro_rules! run {
    ($command:ident($($option:expr),*)) => {{
        let mut out = Vec::new();
        let code = $command($($option,)* &mut out).await.unwrap();
        (out, same(code, ExitCode::SUCCESS))
    }};
}

#[tokio::test]
async fn set_get_and_del_speak_plainly_and_by_exit_code() {
    let fronts = FrontEnds::open().await;
    fronts.lead_here();
    let (plain, json) = (target(&fronts, false), target(&fronts, true));
    let any = GetOptions::default;
    let nothing = String::new;
    let absent = "the key is absent\n".to_owned();
    assert_eq!(keys!(run_get(&plain, "k", any())), (vec![], absent, false));
    let done = (b"OK version 1\n".to_vec(), nothing(), true);
    assert_eq!(keys!(run_set(&plain, set(b"hello"))), done);
    assert_eq!(keys!(run_get(&plain, "k", any())), (b"hello\n".to_vec(), nothing(), true));

    let options = SetOptions { only: Only::IfAbsent, ..SetOptions::default() };
    let refused = "not applied: the key has version 1\n".to_owned();
    let again = Set { options, ..set(b"x") };
    assert_eq!(keys!(run_set(&plain, again)), (vec![], refused, false));

    let text = Set { as_bytes: true, ..set(b"text") };
    assert_eq!(keys!(run_set(&plain, text)).0, b"OK version 2\n");
    let shown = keys!(run_get(&json, "k", any())).0;
    let shown: serde_json::Value = serde_json::from_slice(&shown).unwrap();
    assert_eq!(shown["value_bytes"], serde_json::json!(b"text"), "bytes, though it is UTF-8");

    let expiry = Expiry::After(Duration::from_secs(60));
    let options = SetOptions { expiry, ..SetOptions::default() };
    let brief = Set { options, ..set(&[0xff, 0, 1]) };
    assert_eq!(keys!(run_set(&plain, brief)).0, b"OK version 3\n");
    assert_eq!(keys!(run_get(&plain, "k", any())), (vec![0xff, 0, 1], nothing(), true));
    let shown = keys!(run_get(&json, "k", any())).0;
    let shown: serde_json::Value = serde_json::from_slice(&shown).unwrap();
    assert_eq!(shown["value_bytes"], serde_json::json!([255, 0, 1]));
    assert_eq!(shown["ttl_ms"], 60_000);
    assert_eq!((&shown["version"], &shown["version_str"]), (&3.into(), &"3".into()));

    let version = |version| DeleteOptions { only: Only::IfVersion(version) };
    let kept = "not applied: the key has version 3\n".to_owned();
    assert_eq!(keys!(run_del(&plain, "k", version(1))), (vec![], kept, false));
    let shown = String::from_utf8(keys!(run_del(&json, "k", version(1))).0).unwrap();
    assert!(shown.contains(r#""version":3,"version_str":"3""#), "{shown}");
    let deleted = (b"deleted version 3\n".to_vec(), nothing(), true);
    assert_eq!(keys!(run_del(&plain, "k", DeleteOptions::default())), deleted);
    let absent = "not applied: the key is absent\n".to_owned();
    assert_eq!(keys!(run_del(&plain, "k", DeleteOptions::default())), (vec![], absent, false));
    fronts.close().await;
}

#[tokio::test]
async fn errors_say_the_outcome() {
    let fronts = FrontEnds::open().await;
    fronts.lead_here();
    let target = target(&fronts, false);
    let to = || Streams { out: std::io::sink(), err: std::io::sink() };
    fronts.fake.fail("k", Reason::Lost { detail: "cut".to_owned() });
    let error = run_set(&target, set(b"v"), to()).await.unwrap_err().to_string();
    assert!(error.starts_with("lost: ") && error.contains("may have been applied"), "{error}");
    let group = raftcache_core::types::GroupId::of_shard(ShardId(0));
    fronts.fake.fail("k", Reason::NoLeader { group });
    let error = run_set(&target, set(b"v"), to()).await.unwrap_err().to_string();
    assert!(error.starts_with("no_leader: ") && error.contains("(not applied)"), "{error}");

    fronts.close().await;
    let error = run_get(&target, "k", GetOptions::default(), to()).await.unwrap_err();
    let said = error.to_string();
    assert!(said.starts_with(&format!("no node answers at {}: ", target.addrs[0])), "{said}");
}

#[tokio::test]
async fn status_asks_every_node_and_reports_those_that_are_silent() {
    let fronts = FrontEnds::open().await;
    let silent = {
        // A port that nobody listens on.
        let socket = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        socket.local_addr().unwrap().to_string()
    };
    let edit = |change: &dyn Fn(&mut raftcache_core::cluster::table::RoutingTable)| {
        let mut table = fronts.fake.table.lock();
        change(Arc::make_mut(&mut table));
    };
    edit(&|table| table.nodes.get_mut(&NodeId(2)).unwrap().grpc_addr = silent.clone());
    let options = |json| target(&fronts, json);
    let (json, healthy) = run!(run_status(&options(true)));
    assert!(!healthy);
    let status: ClusterStatus = serde_json::from_slice(&json).unwrap();
    assert_eq!(status.nodes.len(), 2);
    assert!(status.nodes[0].status.is_some());
    let error = status.nodes[1].error.as_deref().unwrap();
    assert!(error.starts_with(&format!("cannot ask {silent}")), "{error}");

    // As inside a container, where another node's advertised address is this node's own.
    edit(&|table| {
        table.nodes.get_mut(&NodeId(2)).unwrap().grpc_addr = fronts.grpc_addr.to_string()
    });
    let (json, healthy) = run!(run_status(&options(true)));
    let status: ClusterStatus = serde_json::from_slice(&json).unwrap();
    let error = status.nodes[1].error.as_deref();
    assert_eq!((healthy, error), (false, Some("its address leads to node 1 from here")));

    edit(&|table| {
        table.nodes.remove(&NodeId(2));
    });
    let (text, healthy) = run!(run_status(&options(false)));
    assert!(healthy);
    let text = String::from_utf8(text).unwrap();
    assert!(text.contains("epoch 5\n"), "{text}");
    assert!(text.contains("\n0      1    16384  1       2     7"), "{text}");

    fronts.fake.ready.store(false, Ordering::SeqCst);
    assert!(!run!(run_status(&options(false))).1);
    let mut gone = options(false);
    gone.addrs = vec![silent];
    assert!(run_status(&gone, &mut Vec::new()).await.is_err());
    fronts.close().await;
}

#[tokio::test]
async fn alarms_are_listed_by_exit_code_and_a_refusal_is_told() {
    let fronts = FrontEnds::open().await;
    Arc::make_mut(&mut fronts.fake.table.lock()).nodes.retain(|node, _| node.0 == 1);
    let options = |json| target(&fronts, json);
    let (text, none) = run!(run_list(&options(false)));
    assert_eq!((String::from_utf8(text).unwrap().as_str(), none), ("no alarm is active\n", true));

    let alarm = serde_json::json!({
        "id": 7, "kind": "majority_lost", "shard": 0, "generation_before": 1, "generation": 2,
        "replicas": [], "first_unix_ms": 0, "last_unix_ms": 0, "count": 1
    });
    let alarms = serde_json::json!({ "last_id": 7, "active": [alarm.clone()] });
    let alarms = serde_json::from_value(alarms).unwrap();
    Arc::make_mut(&mut fronts.fake.table.lock()).alarms = alarms;
    let (text, none) = run!(run_list(&options(false)));
    let text = String::from_utf8(text).unwrap();
    assert!(!none && text.contains("\n7      majority_lost  1970-01-01T00:00:00Z"), "{text}");
    let (json, none) = run!(run_list(&options(true)));
    let page: serde_json::Value = serde_json::from_slice(&json).unwrap();
    assert_eq!((none, page), (false, serde_json::json!({ "alarms": [alarm] })));

    let ack = Ack { ids: vec![7], all: false };
    let error = run_ack(&options(false), ack, &mut Vec::new()).await.unwrap_err().to_string();
    assert!(error.ends_with("(not acknowledged)"), "{error}");
    fronts.close().await;
}
