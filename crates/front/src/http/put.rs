//! `PUT /cache/{key}`.

use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use raftcache_core::types::{
    Command, Condition, Error, Expiry, OperationKind, Reply, Set, ShardAnswer, Value, ValueKind,
};
use raftcache_service::Operation;
use serde::Deserialize;
use serde_json::json;
use serde_json::value::RawValue;

use super::handler::Shared;
use super::json_version::VersionString;
use super::problem::Problem;
use super::request::body::{is_json, media_type, parsed};
use super::request::head::RequestHead;
use super::request::path::{self, Parameters};
use super::request::precondition::{self, etag, never_matches};
use super::seconds;
use super::value::{Text, given, one_value};
use crate::FrontLimits;
use crate::idempotency::with_key;
use crate::validate::{self, invalid};

const TTL: &str = "ttl";

pub(super) async fn put(State(http): Shared, request: Request) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let head = RequestHead::new(parts);
    let options = match PutOptions::of(http.limits(), &head) {
        Ok(options) => options,
        // Counted, and refused before the body is read.
        Err(error) => return Err(http.refused(&head, OperationKind::Set, error).await),
    };
    let precondition::Precondition::If(condition) = options.condition.clone() else {
        return Err(never_matches());
    };
    let if_absent = condition == Condition::IfAbsent;
    let body = http.read_data(&head, body, options.json).await?;
    let operation = options.operation(http.limits(), condition, body);
    let checked = operation.and_then(|operation| with_key(head.headers(), operation));
    let (version, created) = match http.run_one(&head, OperationKind::Set, checked).await? {
        ShardAnswer::Written(Reply::Set { version, created }) => (version, created),
        ShardAnswer::Written(Reply::ConditionFailed { current }) => {
            let what = if if_absent { "If-None-Match" } else { "If-Match" };
            return Err(Problem::condition(what, current));
        }
        _ => return Err(http.problem(&ShardAnswer::mismatch())),
    };
    let status = if created { StatusCode::CREATED } else { StatusCode::OK };
    let digits = VersionString(version);
    let body = axum::Json(json!({ "version": version, "version_str": digits, "created": created }));
    Ok((status, [(header::ETAG, etag(version))], body).into_response())
}

/// The key and options of a PUT, from its path, query and headers.
struct PutOptions {
    key: Bytes,
    condition: precondition::Precondition,
    json: bool,
    text: bool,
    expiry: Option<Expiry>,
}

impl PutOptions {
    fn of(limits: &FrontLimits, head: &RequestHead) -> Result<Self, Error> {
        let headers = head.headers();
        let key = path::key(limits, head.uri())?;
        let parameters = Parameters::of(head.uri(), &[TTL])?;
        let in_query = parameters.text(TTL)?;
        let in_query = in_query.map(|text| seconds::expiry(limits, text)).transpose()?;
        let in_header = max_age(limits, headers)?;
        if in_query.is_some() && in_header.is_some() {
            return Err(invalid(TTL, "is given twice"));
        }
        let json = is_json(headers);
        let text = media_type(headers).is_some_and(|kind| {
            kind.len() > 5 && kind.as_bytes()[..5].eq_ignore_ascii_case(b"text/")
        });
        let condition = precondition::of_put(headers)?;
        Ok(PutOptions { key, condition, json, text, expiry: in_query.or(in_header) })
    }

    fn operation(
        self,
        limits: &FrontLimits,
        condition: Condition,
        body: Bytes,
    ) -> Result<Operation, Error> {
        let (value, expiry) = match self.json {
            true => json_value(limits, &body)?,
            false => {
                let text = self.text && std::str::from_utf8(&body).is_ok();
                let kind = if text { ValueKind::Text } else { ValueKind::Bytes };
                (Value { data: body, kind }, None)
            }
        };
        if expiry.is_some() && self.expiry.is_some() {
            return Err(invalid(TTL, "is given twice"));
        }
        let value = Value { data: validate::value(limits, value.data)?, kind: value.kind };
        let expiry = expiry.or(self.expiry).unwrap_or(Expiry::Never);
        Ok(Command::Set(Set::new(self.key, value, expiry, condition)).into())
    }
}

/// `max-age` of `Cache-Control` (RFC 9111, section 5.2). Browsers send `max-age=0` with what must not be
/// answered from a cache: that says nothing of a time to live.
fn max_age(limits: &FrontLimits, headers: &HeaderMap) -> Result<Option<Expiry>, Error> {
    let values = headers.get_all(header::CACHE_CONTROL).iter();
    let directives = values.filter_map(|value| value.to_str().ok()).flat_map(|v| v.split(','));
    let mut ages = directives.filter_map(|directive| {
        let (name, age) = directive.split_once('=')?;
        name.trim().eq_ignore_ascii_case("max-age").then(|| age.trim().trim_matches('"'))
    });
    let age = ages.next().map(|age| {
        let digits = !age.is_empty() && age.bytes().all(|byte| byte.is_ascii_digit());
        let bad = || invalid("cache-control", "max-age is not a whole number of seconds");
        match age.bytes().all(|byte| byte == b'0') {
            _ if !digits => Err(bad()),
            true => Ok(None),
            false => seconds::expiry(limits, age).map(Some),
        }
    });
    age.transpose().map(Option::flatten)
}

/// The body of a PUT that is JSON.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PutBody<'a> {
    #[serde(borrow, default, deserialize_with = "given")]
    value: Option<&'a RawValue>,
    #[serde(borrow, default)]
    value_base64: Option<Text<'a>>,
    #[serde(borrow, default)]
    ttl: Option<&'a RawValue>,
}

fn json_value(limits: &FrontLimits, body: &[u8]) -> Result<(Value, Option<Expiry>), Error> {
    let body: PutBody<'_> = parsed(body)?;
    let value = one_value(body.value, body.value_base64.as_ref())?;
    let expiry = body.ttl.map(|ttl| seconds::expiry_of(limits, ttl)).transpose()?;
    Ok((value, expiry))
}
