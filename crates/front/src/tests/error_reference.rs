//! Renders `docs/reference/errors.md` from the reasons, their doc comments and the mapping of each protocol.

use std::time::Duration;

use raftcache_core::redis::error_reply::error_reply;
use raftcache_core::types::{Error, Reason, Resource, RespValue};
use raftcache_tidy::comments::{Member, members};
use raftcache_tidy::generated::assert_current;
use raftcache_tidy::pages::read;

use crate::grpc::error_status::code;
use crate::http::problem::status_of;

const INTRODUCTION: &str = r#"# Errors

Every failed operation has a **reason** and an **outcome**:

- `Rejected`: the operation was not applied. A retry is safe.
- `Unknown`: the operation may have been applied, or may be applied later. Retry only with the same request id, which
  returns the first reply. Otherwise read the key and compare its version.

Over gRPC, a failed condition is a normal reply with the current version. For [`Call`](http.md#errors-of-call), a Redis
command's own error is a normal reply too.

## Find the reason and the outcome

| protocol | reason | outcome |
| --- | --- | --- |
| gRPC | Metadata `raftcache-reason`, and `cache.ErrorDetail` in `grpc-status-details-bin` | Metadata `raftcache-outcome` |
| [HTTP](http.md#errors) | `reason` in the body | Header `Raftcache-Outcome`. Only 500 and 504 mean `Unknown`. |
| [Redis](redis.md#error-prefixes) | The error text | Only the prefix `UNKNOWN` means `Unknown`. |

The [HTTP API](http.md#errors) and the [Rust client](rust-client.md#handle-errors) add some reasons of their own.

## Reasons

"Retry" says whether the unchanged operation can succeed later or on another node. The
[runbook](../operate/runbook.md) explains how to repair nodes, disks and clocks, and how to handle overload.

| reason | outcome | retry | gRPC code | HTTP | Redis prefix | meaning and action |
| --- | --- | --- | --- | --- | --- | --- |
"#;

fn disk_errors() -> String {
    let disk = Resource::DiskSpace;
    let log = Resource::LogWithoutSnapshot;
    let tier = Resource::Tier;
    format!(
        "
## Recognize disk errors

These messages of `resource_exhausted` mean a full disk. Writes resume when there is space.

| message | cause |
| --- | --- |
| {disk} | No other replica has taken over, or the followers' disks are nearly full. Deletes still work. |
| {log} | The node cannot write the snapshot that truncates the log. |
| {tier} | The leader cannot move values to `tier.dir`. |
"
    )
}

/// The status code of `reason` as gRPC spells it: `OUT_OF_RANGE`.
fn grpc_code(reason: &Reason) -> String {
    let mut name = String::new();
    for letter in format!("{:?}", code(reason)).chars() {
        if letter.is_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_uppercase());
    }
    name
}

fn row((reason, variant): (&Reason, &Member)) -> String {
    let (name, outcome, meaning) = (reason.name(), reason.outcome(), &variant.summary);
    assert!(format!("{reason:?}").starts_with(&variant.name), "{name} is not {}", variant.name);
    assert!(meaning.len() > 10, "{name}: its comment says what to do");
    let retry = if reason.retryable() { "yes" } else { "no" };
    let (grpc, http) = (grpc_code(reason), status_of(reason).as_u16());
    let reply = error_reply(&Error::from(reason.clone()));
    let RespValue::Error(text) = &reply else { panic!("{name}: {reply:?} is no error") };
    let (redis, _) = text.split_once(' ').expect("a prefix and a message");
    format!("| `{name}` | {outcome:?} | {retry} | {grpc} | {http} | {redis} | {meaning} |\n")
}

#[test]
fn error_reference_is_current() {
    let reasons = Reason::examples();
    let variants = members(&read("crates/core/src/types/error/mod.rs"), "reasons! {");
    assert!(reasons.len() > 20, "only {reasons:?}");
    assert_eq!(variants.len(), reasons.len());
    let mut rows: Vec<String> = reasons.iter().zip(&variants).map(row).collect();
    rows.sort();
    let page = format!("{INTRODUCTION}{}{}", rows.concat(), disk_errors());
    assert_current("docs/reference/errors.md", &page);
}

#[test]
fn a_retry_hint_changes_no_outcome() {
    for reason in Reason::examples() {
        let hinted = Error::from(reason.clone()).retry_after(Duration::from_millis(1));
        assert_eq!(hinted.outcome(), reason.outcome(), "{}", reason.name());
    }
}
