//! `GET /watch`: a watch as server-sent events (<https://html.spec.whatwg.org/multipage/server-sent-events.html>).
//!
//! No event has a name, so that `onmessage` receives all of them, and cannot overlook a resync.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt as _, stream};
use raftcache_core::feed::{Content, KeyEffect, KeyMatch};
use raftcache_core::types::database::client_key;
use raftcache_core::types::{Error, SlotSet};
use serde::Serialize;

use super::handler::{Http, Shared};
use super::json_version::VersionMembers;
use super::problem::Problem;
use super::request::head::RequestHead;
use super::request::path::Parameters;
use super::value::{Base64, JsonValue};
use crate::validate::{self, invalid};
use crate::watch_session::{self, WatchItem, WatchMessage, WatchMessages, WatchParameters};

const EVENT_STREAM: &str = "text/event-stream";
const LAST_EVENT_ID: &str = "last-event-id";
const PROGRESS_INTERVAL: &str = "progress_interval";
/// A stream without progress sends a comment this often, so that proxies keep it and a dead client is noticed.
const KEEPALIVE: Duration = Duration::from_secs(15);

pub(super) async fn watch(State(http): Shared, head: RequestHead) -> Result<Response, Problem> {
    let messages = match open(&http, &head).await {
        Ok(messages) => messages,
        // An `EventSource` gives up for good after any other status than 200.
        Err(error) if is_reconnection(&head) && is_temporary(&http.problem(&error)) => {
            stream::iter([Err(error)]).boxed()
        }
        Err(error) => return Err(http.problem(&error)),
    };
    let frames = messages.map(move |message| match message {
        Ok((message, cursor)) => frame(Some(&cursor), &MessageJson::of(&message)),
        Err(error) => frame(None, &MessageJson::Error { error: &http.problem(&error) }),
    });
    let body = stream::unfold(frames, |mut frames| async move {
        let next = tokio::time::timeout(KEEPALIVE, frames.next()).await;
        Some((Ok::<_, Infallible>(next.unwrap_or_else(|_| Some(b":\n\n".to_vec()))?), frames))
    });
    // The last header turns nginx's buffering off.
    let headers = [
        ("content-type", EVENT_STREAM),
        ("cache-control", "no-store"),
        ("x-accel-buffering", "no"),
    ];
    Ok((headers, Body::from_stream(body)).into_response())
}

fn is_reconnection(head: &RequestHead) -> bool {
    let headers = head.headers();
    headers.contains_key(LAST_EVENT_ID)
        && headers.get(header::ACCEPT).is_some_and(|accept| accept == EVENT_STREAM)
}

fn is_temporary(problem: &Problem) -> bool {
    problem.retryable || problem.status >= 500
}

async fn open(http: &Http, head: &RequestHead) -> Result<WatchMessages, Error> {
    let (parameters, call) = (parameters(head)?, head.call(&http.front)?);
    watch_session::open(&http.front, parameters, call, head.activity()).await
}

fn parameters(head: &RequestHead) -> Result<WatchParameters, Error> {
    let allowed = ["key", "prefix", "values", "list", "cursor", "database", PROGRESS_INTERVAL];
    let query = Parameters::of(head.uri(), &allowed)?;
    let keys = match (query.get("key").cloned(), query.get("prefix").cloned()) {
        (Some(_), Some(_)) => return Err(invalid("prefix", "is not allowed together with key")),
        (Some(key), None) => KeyMatch::Key(key),
        (None, Some(prefix)) => KeyMatch::Prefix(prefix),
        (None, None) => KeyMatch::All,
    };
    // The header wins: a reconnection repeats the URL with its old cursor.
    let cursor = match head.headers().get(LAST_EVENT_ID).filter(|id| !id.is_empty()) {
        Some(id) => id.to_str().map_err(|_| invalid(LAST_EVENT_ID, "is not ASCII"))?,
        None => query.text("cursor")?.unwrap_or_default(),
    };
    let interval =
        query.text(PROGRESS_INTERVAL)?.map(|text| validate::seconds(PROGRESS_INTERVAL, text));
    Ok(WatchParameters {
        keys,
        database: query.number("database")?.unwrap_or(0),
        values: flag(&query, "values")?,
        list: flag(&query, "list")?,
        cursor: cursor.to_owned(),
        progress_interval: interval.transpose()?,
    })
}

fn flag(query: &Parameters, name: &'static str) -> Result<bool, Error> {
    match query.text(name)?.map(str::to_ascii_lowercase).as_deref() {
        Some("" | "true" | "1") => Ok(true),
        None | Some("false" | "0") => Ok(false),
        Some(_) => Err(invalid(name, "must be true or false")),
    }
}

fn frame(cursor: Option<&str>, message: &MessageJson<'_>) -> Vec<u8> {
    let mut frame = Vec::new();
    if matches!(message, MessageJson::Started) {
        // Browsers wait for seconds by default, and a cursor ages meanwhile.
        frame.extend_from_slice(b"retry: 500\n");
    }
    if let Some(cursor) = cursor {
        frame.extend_from_slice(format!("id: {cursor}\n").as_bytes());
    }
    frame.extend_from_slice(b"data: ");
    let start = frame.len();
    serde_json::to_writer(&mut frame, message).expect("strings, numbers and JSON are JSON");
    // Stored JSON may have line breaks between its tokens. They would end the field.
    frame[start..]
        .iter_mut()
        .filter(|byte| matches!(byte, b'\n' | b'\r'))
        .for_each(|byte| *byte = b' ');
    frame.extend_from_slice(b"\n\n");
    // The reply budget counts the length.
    frame.shrink_to_fit();
    frame
}

#[derive(Serialize)]
#[serde(tag = "type", rename_all = "lowercase")]
enum MessageJson<'a> {
    Started,
    Events { events: Vec<EventJson<'a>> },
    Progress,
    Synced,
    Resync { reason: &'static str, slots: Vec<[u16; 2]> },
    Error { error: &'a Problem },
}

impl<'a> MessageJson<'a> {
    fn of(message: &'a WatchMessage) -> Self {
        match message {
            WatchMessage::Started => MessageJson::Started,
            WatchMessage::Events(items) => {
                MessageJson::Events { events: items.iter().map(EventJson::of).collect() }
            }
            WatchMessage::Progress { .. } => MessageJson::Progress,
            WatchMessage::Synced => MessageJson::Synced,
            WatchMessage::Resync { reason, slots } => {
                MessageJson::Resync { reason, slots: ranges(slots) }
            }
        }
    }
}

#[derive(Default, Serialize)]
struct EventJson<'a> {
    kind: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<Base64<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_type: Option<&'static str>,
    #[serde(flatten)]
    value: Option<JsonValue<'a>>,
    #[serde(flatten)]
    version: Option<VersionMembers>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expire_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    created: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    slots: Vec<[u16; 2]>,
}

impl<'a> EventJson<'a> {
    fn of(item: &'a WatchItem) -> Self {
        match item {
            WatchItem::Changed(effect) => {
                EventJson { created: effect.is_new, ..Self::of_key(effect.kind.name(), effect) }
            }
            WatchItem::Listed(effect) => Self::of_key("listed", effect),
            WatchItem::Flush(slots) => {
                EventJson { kind: "flush", slots: ranges(slots), ..Self::default() }
            }
        }
    }

    fn of_key(kind: &'static str, effect: &'a KeyEffect) -> Self {
        let bytes = client_key(&effect.key);
        let key = str::from_utf8(bytes).ok();
        let value = match &effect.content {
            Content::String(value) => Some(JsonValue::of(&value.data)),
            _ => None,
        };
        EventJson {
            kind,
            key,
            key_base64: key.is_none().then_some(Base64(bytes)),
            key_type: Some(effect.value_type.name()),
            value,
            version: Some(effect.version.into()),
            expire_at_ms: effect.deadline.wall_ms(),
            ..Self::default()
        }
    }
}

fn ranges(slots: &SlotSet) -> Vec<[u16; 2]> {
    slots.ranges().into_iter().map(|(first, last)| [first.0, last.0]).collect()
}
