//! What a running node says that it serves: gRPC reflection, Redis's `COMMAND` and `/metrics`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use prost_reflect::{DescriptorPool, FieldDescriptor, Kind};
use raftcache_front::testing::grpc_json::{JsonClient, Reflection};
use raftcache_node::config::Config;
use raftcache_test_support::ports::free_ports;
use raftcache_test_support::process::until;
use redis::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::Lines;

const TIMEOUT: Duration = Duration::from_secs(120);

pub async fn items() -> Lines {
    let dir = tempfile::tempdir().expect("a directory");
    let ports = free_ports(4, 1);
    let [grpc, http, resp, peer] =
        [0, 1, 2, 3].map(|at| SocketAddr::from(([127, 0, 0, 1], ports[at])));
    let mut config = Config::for_tests();
    config.node.data_dir = dir.path().to_owned();
    config.listen = raftcache_node::config::Listen { grpc, http, resp, peer, ..Default::default() };
    config.cluster.seeds = vec![peer.to_string()];
    let node = raftcache_node::serve::start(&config).await.expect("the node starts");
    until("the node is ready", TIMEOUT, async || node.readiness().0.then_some(())).await;

    let mut out = Lines::new();
    let ask = async {
        services(grpc, &mut out).await;
        commands(resp, &mut out).await;
        metrics(&page(http).await, &mut out);
    };
    tokio::time::timeout(TIMEOUT, Box::pin(ask)).await.expect("the node answers");
    node.stop().await.expect("the node stops");
    out
}

async fn services(addr: SocketAddr, out: &mut Lines) {
    let client = JsonClient::connect(&addr.to_string(), Reflection::V1).await.expect("gRPC");
    // Some metrics appear with their first value.
    for (method, request) in [("Set", r#"{"key":"k","value":"v"}"#), ("Get", r#"{"key":"k"}"#)] {
        client.call(&format!("cache.CacheService/{method}"), request).await.expect(method);
    }
    for name in client.services().await.expect("the list of services") {
        out.insert(format!("grpc service {name}"));
        let pool = client.pool(&name).await.expect("the descriptors");
        for method in pool.get_service_by_name(&name).expect("it is described").methods() {
            let stream = |is_stream| if is_stream { "stream " } else { "" };
            out.insert(format!(
                "grpc method {name}/{} = {}{} -> {}{}",
                method.name(),
                stream(method.is_client_streaming()),
                method.input().full_name(),
                stream(method.is_server_streaming()),
                method.output().full_name(),
            ));
        }
        messages(&pool, out);
    }
}

fn messages(pool: &DescriptorPool, out: &mut Lines) {
    let is_ours = |name: &str| !name.starts_with("google.") && !name.starts_with("grpc.");
    for message in pool.all_messages().filter(|it| is_ours(it.full_name())) {
        out.insert(format!("grpc message {}", message.full_name()));
        for field in message.fields() {
            out.insert(format!("grpc field {} = {}", field.full_name(), field_type(&field)));
        }
    }
    for choice in pool.all_enums().filter(|it| is_ours(it.full_name())) {
        let name = choice.full_name();
        out.extend(
            choice.values().map(|it| format!("grpc enum {name}.{} = {}", it.name(), it.number())),
        );
    }
}

fn field_type(field: &FieldDescriptor) -> String {
    let label = match field.containing_oneof() {
        _ if field.field_descriptor_proto().proto3_optional() => "optional ".to_owned(),
        Some(oneof) => format!("oneof {} ", oneof.name()),
        None if field.is_list() || field.is_map() => "repeated ".to_owned(),
        None => String::new(),
    };
    let kind = match field.kind() {
        Kind::Message(message) => message.full_name().to_owned(),
        Kind::Enum(choice) => choice.full_name().to_owned(),
        scalar => format!("{scalar:?}"),
    };
    format!("{} {label}{kind}", field.number())
}

async fn commands(addr: SocketAddr, out: &mut Lines) {
    let client = redis::Client::open(format!("redis://{addr}")).expect("an address");
    let options = redis::AsyncConnectionConfig::new()
        .set_connection_timeout(Some(TIMEOUT))
        .set_response_timeout(Some(TIMEOUT));
    let connection = client.get_multiplexed_async_connection_with_config(&options).await;
    let mut connection = connection.expect("Redis");
    let mut rows: Vec<Value> =
        redis::cmd("COMMAND").query_async(&mut connection).await.expect("COMMAND");
    while let Some(row) = rows.pop() {
        let Some([Value::BulkString(name), Value::Int(arity), .., Value::Array(subcommands)]) =
            row.as_sequence()
        else {
            panic!("{row:?} is no row of COMMAND");
        };
        out.insert(format!("resp {} = arity {arity}", String::from_utf8_lossy(name)));
        rows.extend_from_slice(subcommands);
    }
}

async fn page(addr: SocketAddr) -> String {
    let mut socket = tokio::net::TcpStream::connect(addr).await.expect("HTTP");
    let request = format!("GET /metrics HTTP/1.0\r\nHost: {addr}\r\n\r\n");
    socket.write_all(request.as_bytes()).await.expect("sent");
    let mut reply = String::new();
    socket.read_to_string(&mut reply).await.expect("a reply");
    assert!(reply.starts_with("HTTP/1.0 200 "), "{reply}");
    reply
}

/// The registry knows the metrics that have no value yet, and the page has their other names.
fn metrics(page: &str, out: &mut Lines) {
    let mut found: BTreeMap<String, (String, Lines)> = BTreeMap::new();
    for family in page.split("# TYPE ").skip(1) {
        let mut rows = family.lines();
        let (name, kind) = rows.next().and_then(|row| row.split_once(' ')).expect("name and type");
        let pairs = rows.next().and_then(|row| row.split_once('{')).map_or("", |(_, it)| it);
        let labels = pairs.split('"').step_by(2).filter_map(|part| part.strip_suffix('='));
        let labels = labels.map(|label| label.trim_start_matches(',').to_owned());
        found.insert(name.to_owned(), (kind.to_owned(), labels.filter(|it| it != "le").collect()));
    }
    for metric in raftcache_node::metrics::all().described() {
        found.entry(metric.name).or_insert((metric.kind, metric.labels.into_iter().collect()));
    }
    for (old, source) in raftcache_base::metrics::legacy::sources() {
        let described = found[&source].clone();
        found.entry(old.to_owned()).or_insert(described);
    }
    for (name, (kind, labels)) in found {
        out.insert(format!("metric {name} = {kind}"));
        out.extend(labels.iter().map(|label| format!("metric {name} label {label}")));
    }
}
