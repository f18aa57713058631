//! Errors as problem details (RFC 9457): `application/problem+json` with our own members beside.
//!
//! 500 and 504 mean that the outcome is `Unknown`. After any other error nothing was applied. So a proxy may retry a
//! 503 on another node, but must not retry a 504.

use std::time::Duration;

use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{Error, NodeId, Outcome, Reason, Version};
use serde::Serialize;

use super::json_version::current_version_members;
use crate::validate;

/// Whether the operation was surely not applied; on every answer that is an error.
const OUTCOME: HeaderName = HeaderName::from_static("raftcache-outcome");

/// Given with a 503 that brings no hint of its own.
const RETRY_AFTER_DEFAULT: Duration = Duration::from_secs(1);

/// The status of a reason.
pub fn status_of(reason: &Reason) -> StatusCode {
    StatusCode::from_u16(reason.info().http).expect("the table of reasons holds valid statuses")
}

/// The type of a problem, relative to the server: a place in the OpenAPI document that describes it.
fn kind_of(reason: &str) -> Box<str> {
    format!("/openapi.json#/x-problems/{reason}").into()
}

/// An error that the HTTP front end raises itself, before or after the call to the service. Nothing was applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProblemKind {
    /// Nothing is served at the path.
    NoSuchPath,
    /// The path does not take this method.
    MethodNotAllowed,
    /// The key is absent.
    NotFound,
    /// `If-Match`, `If-None-Match`, or a condition of a batch does not hold.
    PreconditionFailed,
    /// The body did not come in time.
    BodyTooSlow,
    /// The body is larger than any of its kind may be.
    BodyTooLarge,
    /// The body broke off.
    BodyBroken,
    /// The body is of a type, or coded in a way, that is not understood here.
    UnsupportedMediaType,
    /// A browser sent the request for a page of another origin, or under a foreign host name.
    Forbidden,
    /// The process cannot take a CPU profile now.
    ProfileUnavailable,
}

impl ProblemKind {
    pub const ALL: [ProblemKind; 10] = [
        ProblemKind::NoSuchPath,
        ProblemKind::MethodNotAllowed,
        ProblemKind::NotFound,
        ProblemKind::PreconditionFailed,
        ProblemKind::BodyTooSlow,
        ProblemKind::BodyTooLarge,
        ProblemKind::BodyBroken,
        ProblemKind::UnsupportedMediaType,
        ProblemKind::Forbidden,
        ProblemKind::ProfileUnavailable,
    ];

    /// The stable name (distinct from every `Reason::name`), status and title.
    pub fn info(self) -> (&'static str, StatusCode, &'static str) {
        match self {
            ProblemKind::NoSuchPath => ("no_such_path", StatusCode::NOT_FOUND, "No such path"),
            ProblemKind::MethodNotAllowed => {
                ("method_not_allowed", StatusCode::METHOD_NOT_ALLOWED, "Method not allowed")
            }
            ProblemKind::NotFound => ("not_found", StatusCode::NOT_FOUND, "The key is absent"),
            ProblemKind::PreconditionFailed => (
                "precondition_failed",
                StatusCode::PRECONDITION_FAILED,
                "A condition does not hold",
            ),
            ProblemKind::BodyTooSlow => {
                ("body_too_slow", StatusCode::REQUEST_TIMEOUT, "The body did not come in time")
            }
            ProblemKind::BodyTooLarge => {
                ("body_too_large", StatusCode::PAYLOAD_TOO_LARGE, "The body is too large")
            }
            ProblemKind::BodyBroken => {
                ("body_broken", StatusCode::BAD_REQUEST, "The body broke off")
            }
            ProblemKind::UnsupportedMediaType => (
                "unsupported_media_type",
                StatusCode::UNSUPPORTED_MEDIA_TYPE,
                "The body is of a type that is not understood",
            ),
            ProblemKind::ProfileUnavailable => {
                ("profile_unavailable", StatusCode::CONFLICT, "The node cannot take a profile")
            }
            ProblemKind::Forbidden => {
                ("forbidden", StatusCode::FORBIDDEN, "Web pages may not use this server")
            }
        }
    }

    pub fn problem(self, detail: impl Into<String>) -> Problem {
        let (reason, status, title) = self.info();
        Problem {
            kind: kind_of(reason),
            title,
            status: status.as_u16(),
            detail: detail.into(),
            reason,
            outcome: Outcome::Rejected.name(),
            retryable: self == ProblemKind::BodyTooSlow,
            field: None,
            operation: None,
            retry_after_ms: None,
            leader: None,
            current_version: None,
        }
    }
}

/// Where the leader of a shard is reached.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Leader {
    pub node: NodeId,
    /// Its HTTP address, if it is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http_address: Option<String>,
}

/// An error as it is sent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Problem {
    /// Relative to the server; what it says there is the same every time.
    #[serde(rename = "type")]
    pub kind: Box<str>,
    /// A summary that every problem of this type shares.
    pub title: &'static str,
    pub status: u16,
    /// What happened this time.
    pub detail: String,
    /// Name of the reason, as in docs/reference/errors.md.
    pub reason: &'static str,
    /// "rejected" or "unknown".
    pub outcome: &'static str,
    /// Whether the same request can succeed later, or elsewhere. If the outcome is unknown, only under
    /// the same `Idempotency-Key`.
    pub retryable: bool,
    /// Which part of the request is wrong.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub field: Option<&'static str>,
    /// Index of the operation that has undone an atomic batch, from 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub operation: Option<u32>,
    /// When it makes sense to try again, milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_after_ms: Option<u64>,
    /// Who leads the shard.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leader: Option<Leader>,
    /// Version that the key has, where a condition did not hold.
    #[serde(flatten, serialize_with = "current_version_members")]
    pub current_version: Option<Version>,
}

impl Problem {
    /// An error of the service.
    pub fn of(error: &Error, table: &RoutingTable) -> Self {
        let reason = &error.reason;
        let (field, leader) = match reason {
            Reason::InvalidArgument { field, .. } => (Some(*field), None),
            Reason::TooLarge { .. } => (Some("value"), None),
            Reason::NotLeader { leader: Some(node), .. } => {
                let http_address = table.nodes.get(node).map(|info| info.http_addr.clone());
                (None, Some(Leader { node: *node, http_address }))
            }
            _ => (None, None),
        };
        Problem {
            kind: kind_of(reason.name()),
            title: reason.info().title,
            status: status_of(reason).as_u16(),
            detail: error.to_string(),
            reason: reason.name(),
            outcome: error.outcome().name(),
            retryable: error.retryable(),
            field,
            operation: None,
            retry_after_ms: error.retry_after.map(validate::millis_up),
            leader,
            current_version: None,
        }
    }

    /// A condition that does not hold, of a key that is at `current`.
    pub fn condition(what: &str, current: Option<Version>) -> Self {
        let now = match current {
            Some(version) => format!("the key has version {}", version.0),
            None => "the key is absent".to_owned(),
        };
        let problem = ProblemKind::PreconditionFailed.problem(format!("{what}: {now}"));
        Problem { current_version: current, ..problem }
    }

    /// The key is absent.
    pub fn absent() -> Self {
        ProblemKind::NotFound.problem("there is no such key")
    }

    /// Whole seconds for `Retry-After`, rounded up.
    fn retry_after_seconds(&self) -> Option<u64> {
        let default = (self.status == 503 && self.retryable).then_some(RETRY_AFTER_DEFAULT);
        let hint = self.retry_after_ms.map(Duration::from_millis);
        hint.or(default).map(|after| after.as_millis().div_ceil(1_000).max(1) as u64)
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.status).expect("made from a status");
        let text = serde_json::to_vec(&self).expect("strings and numbers are JSON");
        let mut response = (status, text).into_response();
        let headers = response.headers_mut();
        let kind = HeaderValue::from_static("application/problem+json");
        headers.insert(header::CONTENT_TYPE, kind);
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        headers.insert(OUTCOME, HeaderValue::from_static(self.outcome));
        if let Some(seconds) = self.retry_after_seconds() {
            headers.insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        }
        if status == StatusCode::UNAUTHORIZED {
            let challenge = HeaderValue::from_static(r#"Basic realm="raftcache", charset="UTF-8""#);
            headers.insert(header::WWW_AUTHENTICATE, challenge);
        }
        if self.reason == ProblemKind::BodyTooSlow.info().0 {
            headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }
}
