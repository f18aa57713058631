//! Renders `docs/reference/grpc.md` from `proto/cache.proto`, and `docs/reference/grpc-admin.md` from `proto/admin.proto`.
//! Also derives `proto/java/cache.proto`.

use crate::generated::{assert_current, assert_file_current};
use crate::pages::read;

const INTRODUCTION: &str = r#"# gRPC

Every node serves gRPC on `listen.grpc` (8080, 8082 and 8084 with `make run`), and takes any request for any key. Generate a client
from [`cache.proto`](../../proto/cache.proto), or use the [Rust client](rust-client.md). A [guide](../guide/grpc.md) has
programs in Python and Go. The [methods for operators](grpc-admin.md) have a file and a page of their own.

## Call a method with grpcurl

The nodes serve reflection, so [grpcurl](https://github.com/fullstorydev/grpcurl) needs no proto file:

```sh
grpcurl -plaintext localhost:8080 list
grpcurl -plaintext localhost:8080 describe cache.SetRequest
grpcurl -plaintext -d '{"key": "a", "value": "1", "ttl": {"seconds": 60}}' localhost:8080 cache.CacheService/Set
grpcurl -plaintext -d '{"key": "a"}' localhost:8082 cache.CacheService/Get
```

- grpcurl leaves out fields that are false, 0 or empty, unless you pass `-emit-defaults`. So an absent key has no `found`.
- A key or value is text, or bytes in the field that ends in `_bytes`. Both forms name the same key. In JSON, bytes are base64.
- With [TLS and users](../operate/security.md), replace `-plaintext` by `-cacert ca.crt`, and add `-H "authorization: Basic ..."`.
- The nodes also serve `grpc.health.v1`, and `cache.CacheService` under the name `pb.CacheService`.

## Generate stubs

Applications need only `cache.proto`, which imports nothing. The packages have it in `share/raftcache/proto`.

| language | where the generated code is |
| --- | --- |
| Python | the modules `cache_pb2` and `cache_pb2_grpc` |
| Go | the package `raftcache/cachepb`, below the directory of `--go_out` |
| Java | the package `io.raftcache` |
| C# | the namespace `Raftcache` |

For Java and Kotlin, use [`java/cache.proto`](../../proto/java/cache.proto). It is the same interface, in which `key_bytes` is named
`key_raw`, and so on. With the usual names, protoc writes `getKeyBytes()` for both `key` and `key_bytes`, which does not compile.

<!-- not run: tests/grpc runs it for java -->
```sh
mkdir -p src/main/java
protoc -I proto/java --java_out=src/main/java cache.proto
```

## Share a channel

One channel serves a whole process. Its target may name several nodes, as `ipv4:10.0.0.1:8080,10.0.0.2:8080` does in Python.
Nodes ignore the `:authority`. With TLS, the library compares it with the certificate, so set `grpc.default_authority` to a name of all nodes.

- **Long calls.** A connection takes 1,024 watches, pipelines, blocking commands and `Lock` calls with a `wait`
  (`clients.streams_per_connection_max`). The next one gets `RESOURCE_EXHAUSTED` at once. `GetOrFill` counts too, but beyond the limit
  it waits only 250 ms. So 256 streams are always left for other calls, such as the renewal of a lock.
- **Time-outs.** Any number of calls may time out or be cancelled. The connection and its other calls go on.
- **Keepalive.** A client may send pings at any rate.
- **Health.** `grpc.health.v1` turns `NOT_SERVING` when a shard has no quorum, as the node sees it. The
  [watches of that shard end](../guide/pubsub.md#resume-a-watch) with `UNAVAILABLE`. A failover does neither.

A request that is not gRPC, as from curl, gets the status 400 and the address of the node's [HTTP API](http.md).

## Metadata

| key | in | meaning |
| --- | --- | --- |
| `authorization` | request | `Basic`, then `user:password` in base64. See [users](../operate/security.md#authenticate). |
| `grpc-timeout` | request | The deadline. The default is `clients.deadline_default`. |
| `idempotency-key`, `idempotency-age` | unary write | Makes a [retry](retries.md) safe. |
| `raftcache-reply-max` | unary request | The largest reply that the client takes, in bytes. The default is 4 MiB. |
| `traceparent` | request | The caller's [trace](../operate/monitoring.md#send-traces-with-opentelemetry). |
| `raftcache-receipt` | response, then request | [Acknowledges a pop](retries.md#acknowledge-a-pop). |
| `raftcache-epoch` | response, error | The version of the node's routing table. A client that routes calls `Routing` when it grows. |
| `raftcache-outcome`, `raftcache-reason` | error | See [errors](#handle-an-error). |
| `retry-after-ms` | error | How long to wait before a retry. |

A request above 4 MiB must be a unary call without compression.

## Retry a write

Give each unary write a new `idempotency-key`, and the channel [`service_config.json`](../../proto/service_config.json). The library then
retries by itself, and each write is applied once. See [retries](retries.md).

## Handle an error

An error is a gRPC status. Its `grpc-status-details-bin` holds a `google.rpc.Status` with one [`ErrorDetail`](#errordetail).
[Errors](errors.md) lists the reasons and their status codes. A condition that did not hold is a normal reply.

| outcome | the write | retry |
| --- | --- | --- |
| `REJECTED` | was not applied | if `retryable` is true |
| `UNKNOWN`, or a status without a detail | may have been applied | only with the same idempotency key or request id |
"#;

const ADMIN_INTRODUCTION: &str = r"# gRPC for operators

The [command line](cli.md) calls `cache.AdminService`, which every node serves on `listen.grpc`. Metadata and errors are as for
[applications](grpc.md). For a tool of your own, generate a client from [`admin.proto`](../../proto/admin.proto) and
[`cache.proto`](../../proto/cache.proto), which it imports. Or use grpcurl:

```sh
grpcurl -plaintext localhost:8080 cache.AdminService/Status
```
";

const COLUMNS: &str = "| method | request | response | description |\n| --- | --- | --- | --- |\n";

/// The services, messages and enums of the top level: the name of each, and its text from its comment on.
fn definitions(proto: &str) -> Vec<(String, String)> {
    let (_, body) = proto.split_once("\npackage cache;\n").expect("the package");
    let mut found = Vec::new();
    let mut text = String::new();
    let is_setting = |line: &str| line.starts_with("import ") || line.starts_with("option ");
    for line in body.split_inclusive('\n').filter(|line| !is_setting(line)) {
        text.push_str(line);
        if !line.starts_with([' ', '/']) && line.trim_end().ends_with('}') {
            let header = text.lines().find(|line| line.starts_with(char::is_alphabetic));
            let name = header.and_then(|header| header.split(' ').nth(1)).expect("a name");
            found.push((name.to_owned(), text.trim().to_owned()));
            text.clear();
        }
    }
    found
}

/// Links `Name` or `stream Name` to the section of that message.
fn message_link(message: &str) -> String {
    let name = message.trim_start_matches("stream ");
    let stream = if name == message { "" } else { "stream of " };
    format!("{stream}[`{name}`](#{})", name.to_lowercase())
}

/// A row for each method of a service. Empty for a message or an enum.
fn method_rows(definition: &str) -> String {
    let mut rows = String::new();
    let mut comment = Vec::new();
    for line in definition.lines() {
        if let Some(text) = line.strip_prefix("  // ") {
            comment.push(text);
        } else if let Some(signature) = line.strip_prefix("  rpc ") {
            let parts: Vec<&str> = signature.split(['(', ')']).collect();
            let (name, request, response) =
                (parts[0], message_link(parts[1]), message_link(parts[3]));
            assert!(!comment.is_empty(), "{name}: its comment says what it does");
            rows += &format!("| `{name}` | {request} | {response} | {} |\n", comment.join(" "));
            comment.clear();
        }
    }
    rows
}

/// The page of the file at `path`: its methods, then its messages by name.
fn render(introduction: &str, path: &str) -> String {
    let proto = read(path);
    let mut page = introduction.to_owned();
    let mut messages = Vec::new();
    for (name, text) in definitions(&proto) {
        let rows = method_rows(&text);
        if rows.is_empty() {
            messages.push(format!("\n### {name}\n\n```protobuf\n{text}\n```\n"));
        } else {
            page += &format!("\n## Methods of cache.{name}\n\n{COLUMNS}{rows}");
        }
    }
    let methods = proto.lines().filter(|line| line.trim_start().starts_with("rpc ")).count();
    assert_eq!(page.matches("Request`](#").count(), methods, "a row for each method");
    messages.sort();
    format!("{page}\n## Messages\n{}", messages.concat())
}

#[test]
fn grpc_reference_is_current() {
    assert_current("docs/reference/grpc.md", &render(INTRODUCTION, "proto/cache.proto"));
}

#[test]
fn grpc_admin_reference_is_current() {
    let page = render(ADMIN_INTRODUCTION, "proto/admin.proto");
    assert_current("docs/reference/grpc-admin.md", &page);
}

/// protoc has no option that renames an accessor, and does not notice that a string's `getKeyBytes()` collides.
#[test]
fn java_copy_of_the_reference_is_current() {
    let proto = read("proto/cache.proto");
    let (notice, rest) = proto.split_once("//\n// Wire rules").expect("the second paragraph");
    assert!(notice.contains("java/cache.proto"), "{notice}");
    let copy = format!(
        "// Generated from ../cache.proto by `make docs`. Do not edit.\n\
         // The same interface, with field names whose accessors do not collide in Java.\n\
         //\n// Wire rules{}",
        rest.replace("_bytes", "_raw")
    );
    assert_file_current("proto/java/cache.proto", &copy);
}
