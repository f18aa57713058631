//! `POST /call`: any Redis data command.

use axum::extract::{Request, State};
use axum::response::Response;
use bytes::Bytes;
use raftcache_core::types::{Consistency, Error, OperationKind, RequestLimits, RespValue};
use serde::ser::SerializeMap;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::value::RawValue;

use super::batch::Bounded;
use super::handler::Shared;
use super::problem::Problem;
use super::request::body::{is_json, not_json, parsed};
use super::request::head::{RequestHead, consistency_of};
use super::request::path::Parameters;
use super::value::{Base64, Text, of_base64};
use crate::generic_call::{self, GenericCall};
use crate::idempotency::identify_call;
use crate::socket::tracking::ResponsePops;
use crate::validate::{self, invalid};

/// `Limits::arguments_max` with the default settings. The limit in force is checked later.
const ARGUMENTS_MAX: usize = 2 * RequestLimits::DEFAULT.steps + 16;

pub(super) async fn call(State(http): Shared, request: Request) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let head = RequestHead::new(parts);
    if let Err(error) = Parameters::of(head.uri(), &[]) {
        return Err(http.refused(&head, OperationKind::Call, error).await);
    }
    if !is_json(head.headers()) {
        return Err(not_json());
    }
    let body = http.read_data(&head, body, true).await?;
    let (request, call) = match head.call(&http.front) {
        Ok(call) => (check(&head, &body), call),
        Err(error) => (Err(error), head.call_by_default(&http.front)),
    };
    drop(body);
    let reads = request.as_ref().is_ok_and(|request| generic_call::only_reads(&request.args));
    let mut unsent = None;
    let reply = generic_call::run(&http.front, request, call, &head.budget, &mut unsent).await;
    let reply = reply.map_err(|error| http.problem(&error))?;
    // The reply budget may refuse a read, but the result of a write must be delivered.
    let mut response = http.json(&head, &CallResult { reply: JsonReply(&reply) }, !reads)?;
    ResponsePops::attach(unsent, response.extensions_mut());
    Ok(response)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CallBody<'a> {
    #[serde(borrow, default)]
    args: Option<Bounded<&'a RawValue, ARGUMENTS_MAX>>,
    #[serde(borrow, default)]
    args_base64: Option<Bounded<Text<'a>, ARGUMENTS_MAX>>,
    #[serde(borrow, default)]
    consistency: Option<Text<'a>>,
    #[serde(borrow, default)]
    max_staleness: Option<&'a RawValue>,
    #[serde(default)]
    database: u64,
    #[serde(default)]
    no_touch: bool,
}

fn check(head: &RequestHead, body: &[u8]) -> Result<GenericCall, Error> {
    let body: CallBody<'_> = parsed(body)?;
    let args: Result<Vec<Bytes>, Error> = match (&body.args, &body.args_base64) {
        (Some(args), None) => args.0.iter().copied().enumerate().map(argument).collect(),
        (None, Some(args)) => args.0.iter().map(|arg| of_base64("args_base64", &arg.0)).collect(),
        (None, None) => Err(invalid("args", "neither args nor args_base64 is given")),
        (Some(_), Some(_)) => Err(invalid("args", "is given twice, as args and args_base64")),
    };
    let args = args?;
    let wanted = body.consistency.as_ref().map(|text| text.0.as_ref());
    let consistency = consistency_of(wanted, body.max_staleness.map(RawValue::get))?;
    let consistency = match consistency {
        _ if !body.no_touch => consistency,
        Consistency::Linearizable => Consistency::NoTouch,
        _ => return Err(invalid("no_touch", "is only allowed with linearizable")),
    };
    let database = validate::database(body.database)?;
    identify_call(head.headers(), GenericCall { args, request_id: None, consistency, database })
}

/// A string as its text, and a number as it is written.
fn argument((at, json): (usize, &RawValue)) -> Result<Bytes, Error> {
    let json = json.get();
    if json.starts_with(|c: char| c == '-' || c.is_ascii_digit()) {
        return Ok(Bytes::copy_from_slice(json.as_bytes()));
    }
    let text = serde_json::from_str::<String>(json);
    text.map(Bytes::from).map_err(|_| invalid("args", format!("[{at}] is no string or number")))
}

#[derive(Serialize)]
struct CallResult<'a> {
    reply: JsonReply<'a>,
}

/// A reply as an object with one member, which is named after its type.
struct JsonReply<'a>(&'a RespValue);

/// The elements of an array, a set or a push.
struct JsonItems<'a>(&'a [RespValue]);

/// The entries of a map, each as an array of key and value: a key need not be a string.
struct JsonPairs<'a>(&'a [(RespValue, RespValue)]);

impl Serialize for JsonReply<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(1))?;
        self.write_entry(&mut map)?;
        map.end()
    }
}

impl JsonReply<'_> {
    fn write_entry<M: SerializeMap>(&self, map: &mut M) -> Result<(), M::Error> {
        let text = String::from_utf8_lossy;
        match self.0 {
            RespValue::Simple(status) => map.serialize_entry("status", status),
            RespValue::Status(status) => map.serialize_entry("status", &text(status)),
            RespValue::Error(error) => map.serialize_entry("error", error.as_str()),
            RespValue::Integer(number) => map.serialize_entry("integer", number),
            RespValue::Bulk(bytes) => match std::str::from_utf8(bytes) {
                Ok(value) => map.serialize_entry("value", value),
                Err(_) => map.serialize_entry("value_base64", &Base64(bytes)),
            },
            RespValue::Null | RespValue::NullArray => map.serialize_entry("null", &true),
            RespValue::Double(number) if number.is_finite() => {
                map.serialize_entry("double", number)
            }
            // JSON has no such numbers: "inf", "-inf" or "nan".
            RespValue::Double(number) => {
                map.serialize_entry("double", &number.to_string().to_lowercase())
            }
            RespValue::BigNumber(digits) => map.serialize_entry("big_number", &text(digits)),
            RespValue::Bool(truth) => map.serialize_entry("boolean", truth),
            RespValue::Array(items) => map.serialize_entry("array", &JsonItems(items)),
            RespValue::Set(items) => map.serialize_entry("set", &JsonItems(items)),
            RespValue::Push(items) => map.serialize_entry("push", &JsonItems(items)),
            RespValue::ByProtocol(forms) => JsonReply(&forms.resp3).write_entry(map),
            RespValue::Flat(flat) => JsonReply(&flat.expand()).write_entry(map),
            RespValue::Map(pairs) | RespValue::NestedMap(pairs) => {
                map.serialize_entry("map", &JsonPairs(pairs))
            }
            RespValue::Verbatim(format, body) => {
                let verbatim = serde_json::json!({ "format": text(format), "text": text(body) });
                map.serialize_entry("verbatim", &verbatim)
            }
        }
    }
}

impl Serialize for JsonItems<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.iter().map(JsonReply))
    }
}

impl Serialize for JsonPairs<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.iter().map(|(key, value)| [JsonReply(key), JsonReply(value)]))
    }
}
