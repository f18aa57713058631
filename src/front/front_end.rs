//! The wrapper around every call, for all protocols: deadline, metrics, tracing and panic recovery.

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use prometheus::{Histogram, HistogramVec, IntCounter, IntGauge};
use raftcache_core::acl::{Access, Rights};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{
    Answer, CallerRequestId, Error, Keys, OperationKind, Reason, ShardAnswer, ShardOp,
};
use tracing::{Instrument as _, Span};

use super::FrontLimits;
use super::access::{Authorization, Sender};
use super::socket::activity::Activity;
use crate::metrics::Metrics;
use crate::reply_budget::ReplyBudget;
use crate::runtime::clock::{Instant, now};
use crate::runtime::task;
use crate::service::{Execute, Operation, Request, Response};

/// A reply is due this long before the caller's time-out (at most an eighth of it), so that the caller gets the
/// true outcome.
const ANSWER_MARGIN_MAX: Duration = Duration::from_millis(20);

/// Estimated bytes of one failed result in a reply.
const FAILURE_BYTES_MAX: usize = 256;

/// An operation and the identity under which it may be retried.
pub type Checked = (Operation, Option<CallerRequestId>);

/// The service behind a front end, with the front end's limits and measurements.
#[derive(Debug)]
pub struct FrontEnd<S> {
    pub service: Arc<S>,
    pub limits: FrontLimits,
    /// Histograms by operation and outcome, resolved when first needed.
    seconds: Vec<[OnceLock<Histogram>; 4]>,
    all_seconds: HistogramVec,
    in_flight: IntGauge,
    refused_on_connection: IntCounter,
}

/// The context of a call.
#[derive(Clone, Copy, Debug)]
pub struct Call<'a> {
    pub arrived: Instant,
    pub deadline: Instant,
    /// The caller's W3C `traceparent`, if it sent one.
    pub trace: Option<&'a str>,
    /// The connection it came on, if that is known.
    pub activity: Option<&'a Activity>,
    pub authorization: Authorization<'a>,
}

impl<'a> Call<'a> {
    /// The sender, if its rights are still to be checked.
    pub fn unchecked_sender(&self) -> Option<Sender<'a>> {
        match self.authorization {
            Authorization::Header(authorization) => {
                Some(Sender { authorization, activity: self.activity })
            }
            Authorization::Checked(_) => None,
        }
    }
}

const OUTCOMES: [&str; 4] = ["ok", "rejected", "unknown", "cancelled"];
const OK: usize = 0;
const CANCELLED: usize = 3;

/// One call while it runs; counts it when dropped, also when the caller went away.
struct Running<'a> {
    seconds: &'a [OnceLock<Histogram>; 4],
    all_seconds: &'a HistogramVec,
    kind: OperationKind,
    in_flight: &'a IntGauge,
    started: Instant,
    outcome: usize,
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.in_flight.dec();
        let seconds = self.seconds[self.outcome].get_or_init(|| {
            self.all_seconds.with_label_values(&[self.kind.name(), OUTCOMES[self.outcome]])
        });
        seconds.observe((now() - self.started).as_secs_f64());
    }
}

impl<S: Execute> FrontEnd<S> {
    pub fn new(service: Arc<S>, limits: FrontLimits, metrics: &Metrics) -> Self {
        let seconds =
            OperationKind::ALL.iter().map(|_| std::array::from_fn(|_| OnceLock::new())).collect();
        let all_seconds = metrics.request_seconds.clone();
        let refused = "connection_requests";
        let refused_on_connection = metrics.refused.with_label_values(&[refused]);
        let in_flight = metrics.in_flight.clone();
        FrontEnd { service, limits, seconds, all_seconds, in_flight, refused_on_connection }
    }

    /// The deadline of an operation that arrived at `arrived`, given the caller's time-out.
    pub fn deadline(&self, arrived: Instant, requested: Option<Duration>) -> Instant {
        let timeout = self.limits.timeout(requested);
        arrived + timeout.saturating_sub((timeout / 8).min(ANSWER_MARGIN_MAX))
    }

    /// The reply budget of a gRPC call with `results` results: the largest message that its client accepts.
    pub fn grpc_reply_budget(&self, activity: Option<&Activity>, results: usize) -> ReplyBudget {
        let Some(activity) = activity else { return ReplyBudget::default() };
        let bytes_max = self.limits.clients.grpc_reply_max;
        let bytes_max = bytes_max.saturating_sub(results * FAILURE_BYTES_MAX);
        activity.replies().budget(bytes_max).counted_twice()
    }

    /// The routing table, for hints in errors.
    pub fn table(&self) -> Arc<RoutingTable> {
        self.service.table()
    }

    /// Runs a checked operation, and charges its reply to `budget`. The caller keeps the budget until the reply is
    /// sent.
    ///
    /// # Errors
    /// The error of the check or the service; `DeadlineBeforePropose` if the deadline has passed;
    /// `ResourceExhausted` if the connection has too many operations in flight, or it or the node holds too many
    /// unsent reply bytes. A write is refused for these reasons before it starts, never after.
    pub async fn run(
        &self,
        kind: OperationKind,
        checked: Result<Checked, Error>,
        call: Call<'_>,
        budget: &ReplyBudget,
    ) -> Result<Response, Error> {
        self.in_flight.inc();
        let mut running = Running {
            seconds: &self.seconds[kind as usize],
            all_seconds: &self.all_seconds,
            kind,
            in_flight: &self.in_flight,
            started: now(),
            outcome: CANCELLED,
        };
        // A panic must cost neither the other streams of the connection nor the caller its answer.
        let execute = pin!(self.execute(kind, checked, call, budget));
        let result = task::guarded("request", execute).await.unwrap_or_else(|| {
            Err(Reason::Internal { detail: "the request's task panicked".to_owned() }.into())
        });
        running.outcome = match &result {
            Ok(_) => OK,
            Err(error) => {
                let name = error.outcome().name();
                OUTCOMES.iter().position(|o| *o == name).expect("every outcome is listed")
            }
        };
        result
    }

    async fn execute(
        &self,
        kind: OperationKind,
        checked: Result<Checked, Error>,
        call: Call<'_>,
        budget: &ReplyBudget,
    ) -> Result<Response, Error> {
        let Call { arrived, deadline, trace, activity, authorization } = call;
        let held = activity.map(Activity::operation).transpose();
        let _held = held.inspect_err(|_| self.refused_on_connection.inc())?;
        let (operation, mut request_id) = checked?;
        let auth = self.service.auth();
        let authorized;
        let user = match authorization {
            Authorization::Checked(user) => user,
            Authorization::Header(authorization) => {
                let check = |rights: &Rights| rights.check_operation(&operation);
                authorized = Sender { authorization, activity }.authorize(auth, check).await?;
                authorized.as_deref()
            }
        };
        if let (Some(user), Some(request_id)) = (user, &mut request_id) {
            request_id.id = user.scope(request_id.id);
        }
        // It may wait for a long time, and its user may lose the key meanwhile.
        let waiting = matches!(operation, Operation::Shard(ShardOp::GetOrFill(_)))
            .then(|| Box::new(operation.clone()));
        budget.admit()?;
        if deadline <= now() {
            return Err(Reason::DeadlineBeforePropose.into());
        }
        let (span, trace) = span(kind, trace);
        let budget = budget.clone();
        let request = Request { operation, request_id, arrived, deadline, trace, budget };
        let execute = pin!(async {
            let result = self.service.execute(request).await;
            tracing::debug!(error = result.as_ref().err().map(tracing::field::display), "answered");
            result
        });
        let mut response = execute.instrument(span).await?;
        if let (Some(operation), Some(sender)) = (waiting, call.unchecked_sender()) {
            sender.authorize(auth, |rights| rights.check_operation(&operation)).await?;
        }
        if let Some(user) = user {
            hide_unreadable_keys(user.rights(), &mut response);
        }
        Ok(response)
    }
}

/// Filters the answers that list keys which the request did not name.
fn hide_unreadable_keys(rights: &Rights, response: &mut Response) {
    if let Response::Scanned { keys, .. }
    | Response::Shard(ShardAnswer::Read { answer: Answer::Keys(Keys { keys, .. }), .. }) =
        response
    {
        keys.retain(|key| rights.has_key(key, Access::READ));
    }
}

/// A span with the caller's trace id, or one drawn here, and that id. Costs one branch while debug is off:
/// then the id is 0, and no node follows the request.
fn span(kind: OperationKind, trace: Option<&str>) -> (Span, u128) {
    let span =
        tracing::debug_span!("request", operation = kind.name(), trace = tracing::field::Empty);
    if span.is_disabled() {
        return (span, 0);
    }
    let id = trace.and_then(trace_id).unwrap_or_else(|| rand::random::<u128>().max(1));
    span.record("trace", format!("{id:032x}"));
    (span, id)
}

/// The trace id of a `traceparent` (<https://www.w3.org/TR/trace-context/#traceparent-header>):
/// version, 32 hex digits of trace id (not all zero), 16 of parent id, flags.
fn trace_id(traceparent: &str) -> Option<u128> {
    let mut parts = traceparent.split('-');
    let (_version, id) = (parts.next()?, parts.next()?);
    let wellformed = id.len() == 32 && id.bytes().all(|b| b.is_ascii_hexdigit());
    let id = wellformed.then(|| u128::from_str_radix(id, 16).ok()).flatten()?;
    (id != 0).then_some(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trace_id_is_taken_only_from_a_wellformed_header() {
        let id = "4bf92f3577b34da6a3ce929d0e0e4736";
        assert_eq!(
            trace_id(&format!("00-{id}-00f067aa0ba902b7-01")),
            u128::from_str_radix(id, 16).ok()
        );
        assert_eq!(trace_id(&format!("00-{}-00f067aa0ba902b7-01", "0".repeat(32))), None);
        assert_eq!(trace_id("00-4bf92f-00f067aa0ba902b7-01"), None);
        assert_eq!(trace_id("00"), None);
        assert_eq!(trace_id(&format!("00-{}-x", "z".repeat(32))), None);
    }
}
