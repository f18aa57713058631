//! Large requests on every protocol, and the refusal of those above the limits in force.

use raftcache_client::pb::cache_service_client::CacheServiceClient;
use raftcache_client::{Batch, CallReply, Options, Transacted};
use raftcache_core::types::ShardAnswer;
use raftcache_core::types::slot::slot_of;
use raftcache_front::testing::caller::Caller;
use raftcache_test_support::client::get;
use serde_json::json;

use crate::resp::client::{Client, Reply, bulk, command, ok};
use crate::resp::nodes::Nodes;

/// Above gRPC's default message size, and above the size from which a node reserves memory.
const VALUE_BYTES: usize = 5 << 20;
const STEPS: usize = 3_000;

fn keys() -> Vec<String> {
    (0..STEPS).map(|n| format!("{{t}}{n}")).collect()
}

async fn over_resp(client: &mut Client, value: &str) {
    assert_eq!(client.call(&["SET", "{t}resp", value]).await, ok());
    assert!(client.ask("GET {t}resp").await == bulk(value));
    let names = keys().join(" ");
    assert_eq!(client.ask(&format!("MSET {} v", keys().join(" v "))).await, ok());
    assert!(client.ask(&format!("MGET {names}")).await.items() == vec![bulk("v"); STEPS]);
    assert_eq!(client.ask(&format!("WATCH {names}")).await, ok());
    assert_eq!(client.ask("MULTI").await, ok());
    client.send(&command(&["INCR", "{t}count"]).repeat(STEPS)).await;
    for _ in 0..STEPS {
        assert_eq!(client.reply().await.text(), "QUEUED");
    }
    client.ask("GET {t}resp").await;
    let all = Reply::Integer(STEPS as i64);
    assert!(client.ask("EXEC").await.items()[STEPS - 1..] == [all.clone(), bulk(value)]);
    assert_eq!(client.ask(&format!("DEL {names}")).await, all);
    assert_eq!(client.ask(&format!("SUNION {names}")).await.items(), []);
    assert!(client.ask(&format!("BLPOP {names} 0")).await.text().contains("at most 1024"));
}

async fn over_http(http: &Caller, value: &str) {
    let path = "/cache/%7Bt%7Dhttp";
    assert_eq!(http.put(path, &json!({ "value": value })).await.status, 201);
    assert_eq!(http.call("PUT", path, &[], value.to_owned()).await.status, 200);
    assert!(http.get(&format!("{path}?raw")).await.body == value);
    let operations = vec![json!({ "op": "increment", "key": "{t}batch" }); STEPS];
    let done =
        http.post("/cache/batch", &json!({ "atomic": true, "operations": operations })).await;
    assert_eq!(done.json()["results"][STEPS - 1]["value"], STEPS);
}

async fn over_grpc(address: &str, value: &str) {
    let client = raftcache_client::Client::connect(Options::new([address])).await.unwrap();
    client.set("{t}grpc", value.to_owned()).await.unwrap();
    assert!(client.get("{t}grpc").await.unwrap().unwrap().value.as_bytes() == value.as_bytes());
    assert!(
        client.call(["GET", "{t}grpc"]).await.unwrap() == CallReply::Value(value.to_owned().into())
    );
    let mut batch = Batch::new();
    for key in keys() {
        batch.set(key, "v");
    }
    assert!(matches!(client.atomic(&batch, &[]).await.unwrap(), Transacted::Done(_)));
    for names in [keys(), ["{t}0", "{t}grpc", "{t}1"].map(str::to_owned).to_vec()] {
        assert!(client.multi_get(names).await.into_iter().all(|found| found.unwrap().is_some()));
    }
    let mut plain = CacheServiceClient::connect(format!("http://{address}")).await.unwrap();
    let refused = plain.get(get("{t}grpc")).await.unwrap_err();
    assert!(refused.message().contains("clients.grpc_reply_max"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_requests_pass_through_a_node_that_does_not_lead() {
    let nodes = Nodes::start(3, |config| config.cluster.shard_size_max = 64 << 20).await;
    let at = (nodes.leader_at(slot_of(b"t")).await + 1) % 3;
    let (value, mut client) = ("0123456789".repeat(VALUE_BYTES / 10), nodes.client(at).await);
    over_resp(&mut client, &value).await;
    over_http(&Caller::new(nodes.listen[at].http.to_string()), &value).await;
    over_grpc(&nodes.listen[at].grpc.to_string(), &value).await;
    let mut subscriber = nodes.client((at + 1) % 3).await;
    subscriber.ask("SUBSCRIBE news").await;
    client.call(&["PUBLISH", "news", &value]).await;
    assert!(subscriber.reply().await.items()[2].text() == value);
    let spare = &nodes.served[at].node().metrics().budgets.spare;
    nodes.until("the spare memory is free", || spare.used_bytes() == 0).await;
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_spare_memory_a_command_is_refused_and_its_connection_stays() {
    let deadline = std::time::Duration::from_millis(100);
    let nodes = Nodes::start(1, |config| {
        config.clients.deadline_default = deadline;
        config.clients.deadline_max = 20 * deadline;
    })
    .await;
    let budgets = &nodes.served[0].node().metrics().budgets;
    let (held, mut client) = (budgets.spare.hold(1 << 50), nodes.client(0).await);
    let value = "v".repeat(VALUE_BYTES);
    assert_eq!(client.ask("MULTI").await, ok());
    for words in [&["ECHO", &value][..], &["PING"], &["EXEC"]] {
        assert!(client.call(words).await.text().starts_with("OOM other large requests"));
    }
    // INV-10: a command waits for memory that comes back.
    let release = async {
        let waits = &nodes.served[0].node().metrics().waits;
        nodes.until("the command waits", || waits.waiting.get() == 1).await;
        drop(held);
    };
    let echo = ["ECHO", &value];
    assert!(tokio::join!(client.call(&echo), release).0 == bulk(&value));
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_oversized_request_names_its_setting_and_is_counted_once() {
    let nodes = Nodes::start(1, |config| config.limits.value_max = 100).await;
    let (mut client, value) = (nodes.client(0).await, "v".repeat(101));
    let script = "return redis.call('set', KEYS[1], string.rep('v', 101))";
    for words in [&["SET", "k", &value][..], &["EVAL", script, "1", "k"]] {
        assert!(client.call(words).await.text().contains("(limits.value_max)"));
    }
    for (edit, error) in
        [("SETBIT k 1000 1", "(limits.value_max)"), ("SETRANGE k 100 v", "EXECABORT")]
    {
        for line in ["MULTI", "SET k v", edit] {
            client.ask(line).await;
        }
        assert!(client.ask("EXEC").await.text().contains(error), "{edit}");
    }
    let http = Caller::new(nodes.listen[0].http.to_string());
    http.call("PUT", "/cache/k", &[], value.clone()).await.is(413, "body_too_large");
    let options = Options::new([nodes.listen[0].grpc.to_string()]);
    let grpc = raftcache_client::Client::connect(options).await.unwrap();
    grpc.call(["SET", "k", &value]).await.unwrap();
    assert!(grpc.set("k", value).await.unwrap_err().message.contains("(limits.value_max)"));
    assert_eq!(client.ask("EXISTS k").await, Reply::Integer(0));
    let warnings = nodes.served[0].node().service().status().warnings.concat();
    assert!(warnings.contains("limits.value_max were refused: 7 in all"), "{warnings}");
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_words_of_a_client_or_a_script_exceed_no_limit() {
    let nodes = Nodes::start(1, |_| {}).await;
    let mut client = nodes.client(0).await;
    let options = Options::new([nodes.listen[0].grpc.to_string()]);
    let grpc = raftcache_client::Client::connect(options).await.unwrap();
    let mismatch = format!("UNKNOWN {}", ShardAnswer::mismatch());
    for words in [
        "(limits.key_max)",
        "ERR reply: takes more than 3 s",
        "ERR string exceeds maximum allowed size (proto-max-bulk-len)",
        "ERR the script had no effect: it ran longer than 5 ms (limits.script_time_max)",
        &mismatch,
    ] {
        for command in [
            &["nosuch", words][..],
            &["XREADGROUP", "GROUP", words, "c", "STREAMS", "missing", ">"],
            &["EVAL", "return {err = ARGV[1]}", "0", words],
        ] {
            assert!(client.call(command).await.text().contains(words), "{command:?}");
            assert!(matches!(grpc.call(command).await, Ok(CallReply::Error(_))), "{command:?}");
        }
        for command in [&["MULTI"][..], &["SET", "k", words], &["EXPIRE", "k", "10", words]] {
            client.call(command).await;
        }
        assert_eq!(client.ask("EXEC").await.items()[0], ok(), "{words}");
        assert_eq!(client.ask("GET k").await, bulk(words));
    }
    let warnings = nodes.served[0].node().service().status().warnings.concat();
    assert!(!warnings.contains("were refused"), "{warnings}");
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_script_names_its_setting_in_the_detail_at_every_node() {
    let nodes = Nodes::start(3, |config| config.limits.value_max = 100).await;
    let script = "return redis.call('set', KEYS[1], string.rep('v', 10000))";
    for (listen, served) in nodes.listen.iter().zip(&nodes.served) {
        let options = Options::new([listen.grpc.to_string()]);
        let grpc = raftcache_client::Client::connect(options).await.unwrap();
        let error = grpc.call(["EVAL", script, "1", "k"]).await.unwrap_err();
        assert_eq!((&*error.reason, &*error.field), ("script_stopped", "limits.value_max"));
        let http = Caller::new(listen.http.to_string());
        http.post("/call", &json!({ "args": ["EVAL", script, "1", "k"] }))
            .await
            .is(422, "script_stopped");
        let warnings = served.node().service().status().warnings.concat();
        assert!(warnings.contains("limits.value_max were refused"), "{warnings}");
    }
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stalled_transaction_does_not_keep_its_spare_memory() {
    let timeout = std::time::Duration::from_secs(1);
    let nodes = Nodes::start(1, |config| config.clients.stall_timeout = timeout).await;
    let mut client = nodes.client(0).await;
    client
        .send(&[command(&["MULTI"]), command(&["ECHO", &"v".repeat(VALUE_BYTES)])].concat())
        .await;
    client.rest().await;
    let spare = &nodes.served[0].node().metrics().budgets.spare;
    nodes.until("the spare memory is free", || spare.used_bytes() == 0).await;
    nodes.stop().await;
}
