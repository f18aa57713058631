//! The head of a request: its connection, time-out, read consistency and trace.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{ConnectInfo, FromRequest, Request};
use axum::http::HeaderMap;
use axum::http::request::Parts;
use raftcache_base::reply_budget::ReplyBudget;
use raftcache_base::runtime::clock::now;
use raftcache_core::types::{Consistency, Error};

use super::path::Parameters;
use crate::access::{Sender, authorization};
use crate::front_end::{FrontEnd, RequestContext};
use crate::http::route_access;
use crate::socket::activity::Activity;
use crate::socket::tracking::ConnectionHandle;
use crate::validate::{self, invalid};

/// How long the caller waits: seconds with fractions.
const REQUEST_TIMEOUT: &str = "request-timeout";

/// A query parameter of every read.
pub(in crate::http) const CONSISTENCY: &str = "consistency";
/// With `consistency=bounded`.
pub(in crate::http) const MAX_STALENESS: &str = "max_staleness";

pub(in crate::http) struct RequestHead {
    parts: Parts,
    handle: Option<ConnectionHandle>,
    pub(in crate::http) budget: ReplyBudget,
}

/// For the handlers that read no body.
impl<S: Send + Sync> FromRequest<S> for RequestHead {
    type Rejection = Infallible;

    async fn from_request(request: Request, _: &S) -> Result<Self, Infallible> {
        Ok(RequestHead::new(request.into_parts().0))
    }
}

impl RequestHead {
    pub(in crate::http) fn new(parts: Parts) -> Self {
        let handle =
            parts.extensions.get::<ConnectInfo<ConnectionHandle>>().map(|info| info.0.clone());
        let budget = parts.extensions.get::<ReplyBudget>().cloned().unwrap_or_default();
        RequestHead { parts, handle, budget }
    }

    pub(in crate::http) fn headers(&self) -> &HeaderMap {
        &self.parts.headers
    }

    pub(in crate::http) fn sender(&self) -> Sender<'_> {
        route_access::sender(&self.parts)
    }

    pub(in crate::http) fn activity(&self) -> Option<Arc<Activity>> {
        self.handle.clone().map(|handle| handle.0)
    }

    pub(in crate::http) fn method(&self) -> &axum::http::Method {
        &self.parts.method
    }

    pub(in crate::http) fn uri(&self) -> &axum::http::Uri {
        &self.parts.uri
    }

    /// The call of an operation whose body, if it has one, was read.
    ///
    /// # Errors
    /// If the header that gives its time is malformed.
    pub(in crate::http) fn call(&self, front: &FrontEnd) -> Result<RequestContext<'_>, Error> {
        let timeout = self.timeout()?;
        Ok(self.call_within(front, timeout))
    }

    /// The context of an operation with the default time-out, whatever the request's header asks for.
    pub(in crate::http) fn call_by_default(&self, front: &FrontEnd) -> RequestContext<'_> {
        self.call_within(front, None)
    }

    fn call_within(&self, front: &FrontEnd, timeout: Option<Duration>) -> RequestContext<'_> {
        // Queueing starts when the last byte was read. The time to send the body is the client's own.
        let arrived = self.handle.as_ref().map_or_else(now, |handle| handle.0.read_at());
        let activity = self.handle.as_ref().map(|handle| handle.0.as_ref());
        let sender = Sender { authorization: authorization(self.headers()), activity };
        front.context(sender, arrived, timeout, self.text("traceparent"))
    }

    fn text(&self, name: &str) -> Option<&str> {
        self.parts.headers.get(name)?.to_str().ok()
    }

    fn timeout(&self) -> Result<Option<Duration>, Error> {
        let Some(header) = self.parts.headers.get(REQUEST_TIMEOUT) else { return Ok(None) };
        let text = header.to_str().map_err(|_| invalid(REQUEST_TIMEOUT, "is not ASCII"))?;
        validate::seconds(REQUEST_TIMEOUT, text.trim()).map(Some)
    }
}

/// Parses the consistency of a read.
///
/// # Errors
/// If it is unknown, or `max_staleness` is missing or out of place.
pub(in crate::http) fn consistency(parameters: &Parameters) -> Result<Consistency, Error> {
    consistency_of(parameters.text(CONSISTENCY)?, parameters.text(MAX_STALENESS)?)
}

pub(in crate::http) fn consistency_of(
    wanted: Option<&str>,
    staleness: Option<&str>,
) -> Result<Consistency, Error> {
    let staleness = staleness.map(|text| validate::seconds(MAX_STALENESS, text)).transpose()?;
    match (wanted.unwrap_or("linearizable"), staleness) {
        ("bounded", Some(time)) => {
            Ok(Consistency::Bounded { staleness_ms_max: validate::millis_up(time) })
        }
        ("bounded", None) => Err(invalid(MAX_STALENESS, "is required for bounded")),
        (_, Some(_)) => Err(invalid(MAX_STALENESS, "is only allowed with bounded")),
        ("linearizable", None) => Ok(Consistency::Linearizable),
        ("quorum", None) => Ok(Consistency::Quorum),
        ("lease", None) => Ok(Consistency::Lease),
        ("stale", None) => Ok(Consistency::Stale),
        _ => Err(invalid(
            CONSISTENCY,
            "is unknown; linearizable, quorum, lease, bounded and stale are allowed",
        )),
    }
}
