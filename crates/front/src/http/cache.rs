//! `GET` and `DELETE /cache/{key}`, and `POST /cache/{key}/increment`.

use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use raftcache_core::types::{
    Command, Condition, Consistency, Delete, Error, Found, Freshness, Get, OperationKind, Query,
    Reason, Reply, ShardAnswer, TransactionStep, ValueKind, Watch,
};
use raftcache_service::{self as service, Multi, Operation};
use serde::Deserialize;
use serde_json::value::RawValue;

use super::batch::{operation, results};
use super::document::KeyRead;
use super::handler::{Http, Shared};
use super::problem::Problem;
use super::request::body::{json_or_empty, parsed};
use super::request::head::{CONSISTENCY, MAX_STALENESS, RequestHead, consistency};
use super::request::path::{self, Parameters};
use super::request::precondition::{self, OfGet, etag, etag_as, never_matches};
use super::value::Entry;
use crate::FrontLimits;
use crate::front_end::RequestContext;
use crate::idempotency::with_key;
use crate::validate::invalid;

const RAW: &str = "raw";

pub(super) async fn get(State(http): Shared, head: RequestHead) -> Result<Response, Problem> {
    let parsed =
        head.call(&http.front).and_then(|call| Ok((GetOptions::of(http.limits(), &head)?, call)));
    let (options, call) = match parsed {
        Ok(parsed) => parsed,
        Err(error) => return Err(http.refused(&head, OperationKind::Get, error).await),
    };
    let KeyRead { found, freshness } =
        http.read_key(&head, &options, call).await.map_err(|error| http.problem(&error))?;
    let current = found.as_ref().map(|found| found.version);
    let not_modified = options.conditions.not_modified(current, options.raw)?;
    let mut response = match &found {
        None => Problem::absent().into_response(),
        Some(_) if not_modified => StatusCode::NOT_MODIFIED.into_response(),
        Some(found) if options.raw => raw(found),
        Some(found) => http.json(&head, &Entry::of(found), false)?,
    };
    describe(response.headers_mut(), found.as_ref(), options.raw, freshness);
    Ok(response)
}

pub(super) async fn delete(State(http): Shared, head: RequestHead) -> Result<Response, Problem> {
    let operation = delete_of(http.limits(), &head).transpose().ok_or_else(never_matches)?;
    let checked = operation.and_then(|operation| with_key(head.headers(), operation));
    match http.run_one(&head, OperationKind::Delete, checked).await? {
        ShardAnswer::Written(Reply::Deleted { .. }) => Ok(StatusCode::NO_CONTENT.into_response()),
        ShardAnswer::Written(Reply::NotFound) => Err(Problem::absent()),
        ShardAnswer::Written(Reply::ConditionFailed { current }) => {
            Err(Problem::condition("If-Match", current))
        }
        _ => Err(http.problem(&ShardAnswer::mismatch())),
    }
}

pub(super) async fn increment(State(http): Shared, request: Request) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let head = RequestHead::new(parts);
    let options = Parameters::of(head.uri(), &[]).and_then(|_| {
        Ok((path::key(http.limits(), head.uri())?, precondition::of_put(head.headers())?))
    });
    let (key, condition) = match options {
        Ok((key, precondition::Precondition::If(condition))) => (key, condition),
        Ok((_, precondition::Precondition::Never)) => return Err(never_matches()),
        Err(error) => return Err(http.refused(&head, OperationKind::Increment, error).await),
    };
    let header_name = if condition == Condition::IfAbsent { "If-None-Match" } else { "If-Match" };
    let body = http.read_small(&head, body).await?;
    let command = increment_of(key.clone(), json_or_empty(head.headers(), &body)?);
    let kind = command.as_ref().map_or(OperationKind::Increment, Command::kind);
    let checked =
        command.and_then(|command| with_key(head.headers(), guarded(command, key, condition)));
    let answer = match http.run(&head, kind, checked).await? {
        service::Response::Shard(ShardAnswer::Written(Reply::Aborted { current, .. })) => {
            return Err(Problem::condition(header_name, current));
        }
        service::Response::Multi(mut steps) => {
            steps.pop().unwrap_or_else(|| Err(ShardAnswer::mismatch()))
        }
        response => response.into_shard(),
    };
    let sum = answer.and_then(|answer| results::sum(&answer));
    let sum = sum.map_err(|error| http.problem(&error))?;
    Ok(([(header::ETAG, etag(sum.version.version))], axum::Json(sum)).into_response())
}

impl Http {
    async fn read_key(
        &self,
        head: &RequestHead,
        GetOptions { key, consistency, .. }: &GetOptions,
        call: RequestContext<'_>,
    ) -> Result<KeyRead, Error> {
        let get = Operation::read(Query::Get(Get { key: key.clone() }), *consistency);
        let response =
            self.front.run(OperationKind::Get, Ok((get, None)), call, &head.budget).await;
        match response.and_then(service::Response::into_shard) {
            Err(Error { reason: Reason::WrongKind, .. }) => {
                Box::pin(self.read_document(head, key, *consistency, call)).await
            }
            answer => KeyRead::of_string(answer?),
        }
    }
}

/// Makes a command on `key` conditional that has no condition of its own. It becomes a transaction with one
/// watch, so that the shard checks and writes in one step.
fn guarded(command: Command, key: Bytes, condition: Condition) -> Operation {
    if condition == Condition::Always {
        return command.into();
    }
    let (steps, watches) =
        (vec![TransactionStep::Write(command)], vec![Watch::new(key, condition)]);
    Operation::Multi(Multi::transaction(watches, steps))
}

/// The key, conditions and representation that a GET asks for.
struct GetOptions {
    key: Bytes,
    consistency: Consistency,
    conditions: OfGet,
    raw: bool,
}

impl GetOptions {
    fn of(limits: &FrontLimits, head: &RequestHead) -> Result<Self, Error> {
        let key = path::key(limits, head.uri())?;
        let parameters = Parameters::of(head.uri(), &[CONSISTENCY, MAX_STALENESS, RAW])?;
        let consistency = consistency(&parameters)?;
        let raw = match parameters.text(RAW)? {
            None => !accepts_json(head.headers()),
            Some("" | "1" | "true") => true,
            Some(_) => return Err(invalid(RAW, "is neither empty, 1 nor true")),
        };
        let conditions = OfGet::of(head.headers())?;
        Ok(GetOptions { key, consistency, conditions, raw })
    }
}

/// JSON, unless the caller names only other types.
fn accepts_json(headers: &HeaderMap) -> bool {
    let mut given = headers.get_all(header::ACCEPT).iter().peekable();
    if given.peek().is_none() {
        return true;
    }
    given.filter_map(|value| value.to_str().ok()).flat_map(|value| value.split(',')).any(|range| {
        let mut parts = range.split(';').map(str::trim);
        let kind = parts.next().unwrap_or_default();
        let json = ["*/*", "application/*", "application/json"];
        json.iter().any(|json| kind.eq_ignore_ascii_case(json)) && !parts.any(is_refusal)
    })
}

/// `q=0`: what is not acceptable (RFC 9110, section 12.4.2).
fn is_refusal(parameter: &str) -> bool {
    let Some((name, weight)) = parameter.split_once('=') else { return false };
    name.trim().eq_ignore_ascii_case("q") && weight.trim().parse() == Ok(0.0_f32)
}

/// The bytes themselves.
fn raw(found: &Found) -> Response {
    let kind = match found.value.kind {
        ValueKind::Text => "text/plain; charset=utf-8",
        ValueKind::Bytes => "application/octet-stream",
        ValueKind::CompressedBytes | ValueKind::CompressedText => unreachable!("replies are plain"),
    };
    ([(header::CONTENT_TYPE, kind)], found.value.data.clone()).into_response()
}

/// Sets the version, TTL and freshness headers. Caches must revalidate with the entity tag: a response cached for
/// the key's whole TTL would be a stale read after an overwrite.
fn describe(headers: &mut HeaderMap, found: Option<&Found>, raw: bool, freshness: Freshness) {
    let Freshness { term, index, age_ms, version } = freshness;
    let log_id = HeaderValue::try_from(format!("{term}.{index}")).expect("digits and a point");
    headers.insert("raftcache-log-id", log_id);
    headers.insert("raftcache-age-ms", HeaderValue::from(age_ms));
    headers.insert("raftcache-state-version", HeaderValue::from(version.0));
    headers.insert(header::VARY, HeaderValue::from_static("Accept"));
    let cache = match found.and_then(|found| found.ttl_ms) {
        // Rounded down: nobody keeps it for longer than it lives.
        Some(ttl_ms) => HeaderValue::try_from(format!("no-cache, max-age={}", ttl_ms / 1_000)),
        None => HeaderValue::try_from("no-cache"),
    };
    headers.insert(header::CACHE_CONTROL, cache.expect("ASCII"));
    let Some(found) = found else { return };
    headers.insert(header::ETAG, etag_as(found.version, raw));
}

/// `None`: no version has such a tag.
fn delete_of(limits: &FrontLimits, head: &RequestHead) -> Result<Option<Operation>, Error> {
    Parameters::of(head.uri(), &[])?;
    let key = path::key(limits, head.uri())?;
    Ok(match precondition::of_delete(head.headers())? {
        precondition::Precondition::Never => None,
        precondition::Precondition::If(condition) => {
            Some(Command::Delete(Delete { key, condition }).into())
        }
    })
}

/// The body of an increment.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct IncrementBody<'a> {
    #[serde(borrow, default)]
    by: Option<&'a RawValue>,
}

fn increment_of(key: Bytes, body: &[u8]) -> Result<Command, Error> {
    let body: IncrementBody<'_> = parsed(body)?;
    operation::increment_by(key, body.by)
}
