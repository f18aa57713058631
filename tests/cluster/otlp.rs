//! Traces as a collector receives them, and the slow log.

use std::collections::BTreeSet;
use std::sync::Arc;

use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::Span;
use raftcache_admin_model::SlowLogPage;
use raftcache_base::runtime::task::spawn;
use raftcache_test_support::client::{client, set};
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::ports::free_ports;
use raftcache_test_support::process::until;
use tokio::io::AsyncWriteExt as _;
use tonic::{Request, Response, Status};

use crate::backup::connect;
use crate::half_a_turn;
use crate::orders::raftcache;

/// A collector that accepts each export only at its second attempt.
#[derive(Clone, Default)]
struct Receiver {
    /// Each span with its node. The collector hangs while a test holds the lock.
    spans: Arc<tokio::sync::Mutex<Vec<(String, Span)>>>,
    /// The id of the first span of each export.
    attempted: Arc<parking_lot::Mutex<BTreeSet<Vec<u8>>>>,
}

#[tonic::async_trait]
impl TraceService for Receiver {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        assert_eq!(request.metadata().get("authorization").unwrap(), "Basic a=");
        let first = &request.get_ref().resource_spans[0].scope_spans[0].spans[0];
        if self.attempted.lock().insert(first.span_id.clone()) {
            return Err(Status::unavailable("try again"));
        }
        for batch in request.into_inner().resource_spans {
            let id = batch
                .resource
                .unwrap()
                .attributes
                .into_iter()
                .find(|it| it.key == "service.instance.id");
            let Some(Value::StringValue(node)) = id.unwrap().value.unwrap().value else {
                panic!("no text")
            };
            let spans = batch.scope_spans.into_iter().flat_map(|scope| scope.spans);
            self.spans.lock().await.extend(spans.map(|span| (node.clone(), span)));
        }
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

impl Receiver {
    fn listen(&self, port: u16) {
        let incoming =
            tonic::transport::server::TcpIncoming::bind(([127, 0, 0, 1], port).into()).unwrap();
        let server =
            tonic::transport::Server::builder().add_service(TraceServiceServer::new(self.clone()));
        spawn("collector", server.serve_with_incoming(incoming));
    }

    /// The spans of a trace as `node:name/node:name/...`, once the caller's span has a descendant named `leaf`.
    async fn paths(&self, trace: u128, leaf: &str) -> BTreeSet<String> {
        until(leaf, FORMS, async || {
            let spans = self.spans.lock().await;
            let (mut paths, mut parents) =
                (BTreeSet::new(), vec![(7_u64.to_be_bytes().to_vec(), String::new())]);
            while let Some((id, path)) = parents.pop() {
                for (node, span) in spans.iter() {
                    if span.trace_id == trace.to_be_bytes() && span.parent_span_id == id {
                        assert!(span.start_time_unix_nano > 1_700_000_000 * 10_u64.pow(9));
                        assert!(!format!("{span:?}").contains("private"), "{span:?}");
                        paths.insert(format!("{path}{node}:{}", span.name));
                        parents
                            .push((span.span_id.clone(), format!("{path}{node}:{}/", span.name)));
                    }
                }
            }
            paths.iter().any(|path| path.ends_with(leaf)).then_some(paths)
        })
        .await
    }
}

fn traceparent(trace: u128) -> String {
    format!("00-{trace:032x}-{:016x}-01", 7)
}

async fn start(durability: &'static str, settings: &[&str]) -> ProcessCluster {
    // With one shard, two nodes forward every request.
    let mut cluster = ProcessCluster::prepare(Shape { shards: 1, ..Shape::new(durability) });
    let common = ["tracing.headers=Authorization=Basic%20a=", "clients.deadline_default=1m"];
    let flags: Vec<&str> = settings.iter().chain(&common).flat_map(|it| ["--set", it]).collect();
    (0..3).for_each(|at| cluster.launch_with(at, &flags));
    cluster.all_ready().await;
    cluster
}

fn redis(cluster: &ProcessCluster, at: usize) -> redis::Connection {
    redis::Client::open(format!("redis://{}", cluster.members[at].resp))
        .unwrap()
        .get_connection()
        .unwrap()
}

fn command(line: &str) -> redis::Cmd {
    let mut command = redis::Cmd::new();
    command.arg(line.split(' ').collect::<Vec<_>>());
    command
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forwarded_write_is_one_trace_with_spans_of_two_nodes() {
    let _turn = half_a_turn().await;
    let (receiver, port) = (Receiver::default(), free_ports(1, 1)[0]);
    receiver.listen(port);
    let cluster = start(
        "wal",
        &[&format!("tracing.endpoint=http://127.0.0.1:{port}"), "tracing.sample_ratio=0"],
    )
    .await;
    let mut trace = 10;
    let (here, leader, paths) = until("a node that forwards", FORMS, async || {
        trace += 1;
        let member = &cluster.members[trace as usize % 3];
        let mut request = Request::new(set("private key", "private value"));
        request.metadata_mut().insert("traceparent", traceparent(trace).parse().unwrap());
        client(&member.grpc).set(request).await.ok()?;
        let paths = receiver.paths(trace, "apply").await;
        let applied =
            |node: &usize| paths.iter().any(|path| path.ends_with(&format!("serve/{node}:apply")));
        Some((member.id, (1..=3).find(applied)?, paths))
    })
    .await;
    assert_ne!(here, leader);
    let served = ["batch_wait", "replicate", "flush", "apply"]
        .map(|stage| format!("forward/{leader}:serve/{leader}:{stage}"));
    for path in served.iter().map(String::as_str).chain(["queue", "forward_wait"]) {
        assert!(paths.contains(&format!("{here}:set/{here}:{path}")), "{path} in {paths:#?}");
    }

    let rust = connect(&cluster).await;
    assert_eq!(rust.with_traceparent("00-1-2-01").unwrap_err().field, "traceparent");
    rust.with_traceparent(&traceparent(1)).unwrap().set("private", "private").await.unwrap();
    // A read at a follower carries its confirmation, and passes no barrier.
    let address = &cluster.members[leader - 1].http;
    let mut http = tokio::net::TcpStream::connect(address).await.unwrap();
    let head = format!(
        "GET /cache/private?consistency=quorum HTTP/1.1\r\nhost: {address}\r\ntraceparent: {}\r\n\r\n",
        traceparent(2)
    );
    http.write_all(head.as_bytes()).await.unwrap();
    assert!(receiver.paths(1, "apply").await.first().unwrap().ends_with(":set"));
    assert!(receiver.paths(2, "read_barrier").await.contains(&format!("{leader}:get")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_collector_that_is_gone_or_hangs_costs_only_spans() {
    let _turn = half_a_turn().await;
    let (receiver, port) = (Receiver::default(), free_ports(1, 1)[0]);
    let mut cluster =
        start("memory", &[&format!("tracing.endpoint=127.0.0.1:{port}"), "tracing.sample_ratio=1"])
            .await;
    let (mut connections, mget) =
        ([0, 1].map(|at| redis(&cluster, at)), command(&format!("MGET{}", " k".repeat(64))));
    // At least one of two nodes forwards, and so makes spans for each key. Returns the node that counted.
    let mut serve_until = async |metric: &str| {
        until(metric, FORMS, async || {
            for (at, connection) in connections.iter_mut().enumerate() {
                (0..10).for_each(|_| mget.exec(connection).unwrap());
                let page = cluster.page(at, "/metrics").await.1;
                if page.lines().find_map(|line| line.strip_prefix(metric)).unwrap() != " 0" {
                    return Some(at);
                }
            }
            None
        })
        .await
    };
    let hang = receiver.spans.lock().await;
    let failed = serve_until("raftcache_spans_dropped_total{reason=\"export_failed\"}").await;
    receiver.listen(port);
    let full = serve_until("raftcache_spans_dropped_total{reason=\"queue_full\"}").await;
    drop(hang);
    serve_until("raftcache_spans_exported_total").await;
    assert!(cluster.process(failed).err().contains("spans were not exported"));
    let _hang = receiver.spans.lock().await;
    (0..10).for_each(|_| mget.exec(&mut connections[full]).unwrap());
    drop(connections);
    cluster.stop(full).await;
    assert!(cluster.process(1 - full).ended().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_slow_log_has_the_leaders_stages_without_tracing() {
    type Entry = (u64, u64, u64, Vec<String>, String, String);
    let _turn = half_a_turn().await;
    let mut cluster = start("wal", &["slowlog.threshold=10m"]).await;
    let key = "k".repeat(130);
    for at in 0..3 {
        let redis = &mut redis(&cluster, at);
        for line in [
            "SET fast v",
            "CONFIG SET slowlog-log-slower-than 0 SLOWLOG-MAX-LEN 2",
            "GET dropped",
            "CLIENT SETNAME app",
            "SELECT 1",
            &format!("SETEX {key} 100 private"),
        ] {
            command(line).exec(redis).unwrap();
        }
        client(&cluster.members[at].grpc).set(set("\x1b[2J", "private")).await.unwrap();
        let entries: Vec<Entry> = command("SLOWLOG GET -1").query(redis).unwrap();
        let [(2, ..), (1, 1_700_000_000.., 1.., args, address, name)] = &entries[..] else {
            panic!("{entries:?}")
        };
        assert_eq!(args[..2], ["SETEX", &format!("{}... (2 more bytes)", &key[..128])]);
        assert!(
            args[2].contains(" flush=") && address.starts_with("127.0.0.1:") && name == "app",
            "{entries:?}"
        );
        let body = cluster.page(at, "/admin/slowlog?count=1").await.1;
        assert!(!format!("{entries:?}{body}").contains("private"));
        let page: SlowLogPage = serde_json::from_str(&body).unwrap();
        let [row] = &page.entries[..] else { panic!("{body}") };
        assert_eq!((&*row.protocol, &*row.command, page.threshold_us), ("grpc", "set", 0));
        assert_eq!(row.stages.iter().map(|stage| stage.duration_us).sum::<u32>(), row.duration_us);
    }
    let table = raftcache(&cluster, 0, &["slowlog"]);
    assert_eq!((table.lines().count(), table.matches("\\u{1b}[2J").count()), (7, 3), "{table}");
    raftcache(&cluster, 0, &["slowlog", "reset", "--node", "1"]);
    command("SLOWLOG RESET").exec(&mut redis(&cluster, 1)).unwrap();
    assert_eq!(
        [0, 1, 2].map(|at| command("SLOWLOG LEN").query::<u8>(&mut redis(&cluster, at)).unwrap()),
        [0, 0, 2]
    );
    for (at, order) in [(0, "DELETE /admin/slowlog"), (1, "SLOWLOG RESET")] {
        let is_audit = |line: &str| line.contains("raftcache::audit") && line.contains(order);
        until(order, FORMS, async || cluster.process(at).err().lines().any(is_audit).then_some(()))
            .await;
    }
    let redis = &mut redis(&cluster, 2);
    for line in ["ACL SETUSER app on >pw ~* +@all -@admin", "AUTH app pw"] {
        command(line).exec(redis).unwrap();
    }
    assert_eq!(command("SLOWLOG GET").exec(redis).unwrap_err().code(), Some("NOPERM"));
}
