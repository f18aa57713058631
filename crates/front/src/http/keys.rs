//! `GET /cache` scans the keys. `DELETE /cache` flushes them.

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use raftcache_core::types::{Database, Error, KeyScope, OperationKind, Reply, ShardAnswer};
use raftcache_service::{self as service, Operation, ScanRequest};
use serde::Serialize;

use super::handler::Shared;
use super::problem::Problem;
use super::request::head::{CONSISTENCY, MAX_STALENESS, RequestHead, consistency};
use super::request::path::Parameters;
use super::value::Base64;
use crate::idempotency::with_key;
use crate::validate::invalid;

const CURSOR: &str = "cursor";
const COUNT: &str = "count";
const MATCH: &str = "match";
const CONFIRM: &str = "confirm";
/// Keys to look at if the caller does not say.
const COUNT_DEFAULT: u32 = 100;

pub(super) async fn scan(State(http): Shared, head: RequestHead) -> Result<Response, Problem> {
    let checked = scan_of(&head).map(|scan| (Operation::Scan(scan), None));
    match http.run(&head, OperationKind::Scan, checked).await? {
        service::Response::Scanned { cursor, keys } => {
            http.json(&head, &ScanPage::new(cursor, &keys), false)
        }
        _ => Err(http.problem(&ShardAnswer::mismatch())),
    }
}

pub(super) async fn flush(State(http): Shared, head: RequestHead) -> Result<Response, Problem> {
    let checked =
        confirmed(&head).and_then(|()| with_key(head.headers(), Operation::flush(Database::ZERO)));
    match http.run(&head, OperationKind::Flush, checked).await? {
        service::Response::Shard(ShardAnswer::Written(Reply::Done)) => {
            Ok(StatusCode::NO_CONTENT.into_response())
        }
        _ => Err(http.problem(&ShardAnswer::mismatch())),
    }
}

#[derive(Serialize)]
struct ScanPage<'a> {
    /// The next cursor; `null` at the end. A string, because it has more bits than JavaScript's numbers.
    cursor: Option<String>,
    /// The page's keys that are valid UTF-8.
    keys: Vec<&'a str>,
    /// The others.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    keys_base64: Vec<Base64<'a>>,
}

impl<'a> ScanPage<'a> {
    fn new(cursor: u64, found: &'a [Bytes]) -> Self {
        let (mut keys, mut keys_base64) = (Vec::new(), Vec::new());
        for key in found {
            match std::str::from_utf8(key) {
                Ok(text) => keys.push(text),
                Err(_) => keys_base64.push(Base64(key)),
            }
        }
        ScanPage { cursor: (cursor != 0).then(|| cursor.to_string()), keys, keys_base64 }
    }
}

fn scan_of(head: &RequestHead) -> Result<ScanRequest, Error> {
    let allowed = [CURSOR, COUNT, MATCH, CONSISTENCY, MAX_STALENESS];
    let parameters = Parameters::of(head.uri(), &allowed)?;
    Ok(ScanRequest {
        scope: KeyScope::default(),
        cursor: parameters.number(CURSOR)?.unwrap_or(0),
        count: parameters.number(COUNT)?.unwrap_or(COUNT_DEFAULT),
        key_type: None,
        pattern: parameters.get(MATCH).cloned(),
        consistency: consistency(&parameters)?,
    })
}

/// Requires `confirm=flush`, so that a missing key in the path cannot flush the cache.
fn confirmed(head: &RequestHead) -> Result<(), Error> {
    match Parameters::of(head.uri(), &[CONFIRM])?.text(CONFIRM)? {
        Some("flush") => Ok(()),
        _ => Err(invalid(CONFIRM, "must be flush: every key of the cluster is removed")),
    }
}
