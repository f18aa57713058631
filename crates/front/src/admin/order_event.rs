//! Adds an order to the cluster's events, with its outcome.

use std::net::IpAddr;

use raftcache_base::auth::{DEFAULT_USER, User};
use raftcache_base::metrics::denials::Requester;
use raftcache_base::metrics::event_log::{
    ClusterEvent, ClusterEventKind, EventLog, OrderOutcome, REPEAT_MS,
};
use raftcache_base::runtime::clock::{Clock as _, SystemClock};
use raftcache_core::types::{Error, Outcome};

/// A live import sends a batch only when its source changes, which may be rare.
const BATCH_REPEAT_MS: u64 = 60 * REPEAT_MS;

/// How an order appears in the events.
pub struct OrderSummary {
    /// An imperative sentence without secrets.
    text: String,
    /// `None` if only a failure is listed.
    on_success: Option<OrderOutcome>,
    repeat_ms: u64,
}

impl OrderSummary {
    /// An order that is complete when the node answers.
    pub fn new(text: impl Into<String>) -> Self {
        Self { text: text.into(), on_success: Some(OrderOutcome::Done), repeat_ms: REPEAT_MS }
    }

    /// An order whose work continues after the answer.
    pub fn background(text: impl Into<String>) -> Self {
        Self { on_success: Some(OrderOutcome::Accepted), ..Self::new(text) }
    }

    /// An auxiliary call of a command, which is listed only if it fails.
    pub fn step(text: impl Into<String>) -> Self {
        Self { on_success: None, ..Self::new(text) }
    }

    /// One of many calls. `text` must be the same for all, so that they count as repeats.
    pub fn batch(text: impl Into<String>) -> Self {
        Self { repeat_ms: BATCH_REPEAT_MS, ..Self::new(text) }
    }

    /// The text says it too, because a dry run may be rejected.
    pub fn dry_run(self, is_dry_run: bool) -> Self {
        if !is_dry_run {
            return self;
        }
        let text = format!("plan to {}", self.text);
        Self { text, on_success: Some(OrderOutcome::DryRun), ..self }
    }
}

/// An error in the form of some protocol.
pub trait OrderFailure {
    /// The outcome and its reason.
    fn explain(&self) -> (OrderOutcome, String);
}

impl OrderFailure for Error {
    fn explain(&self) -> (OrderOutcome, String) {
        match self.outcome() {
            Outcome::Rejected => (OrderOutcome::Rejected, self.to_string()),
            Outcome::Unknown => (OrderOutcome::Unknown, self.to_string()),
        }
    }
}

/// The authorized sender of an order. A call that only reads drops it, and is not listed.
pub struct OrderOrigin<'a> {
    events: &'a EventLog,
    user: String,
    client: Option<IpAddr>,
}

impl<'a> OrderOrigin<'a> {
    pub fn new(events: &'a EventLog, user: Option<&User>, from: Requester) -> Self {
        let user = user.map_or(DEFAULT_USER, User::name).to_owned();
        OrderOrigin { events, user, client: from.address.map(|address| address.ip()) }
    }

    pub fn begin(self, summary: OrderSummary) -> OrderEvent<'a> {
        OrderEvent {
            origin: self,
            summary,
            arrived_unix_ms: SystemClock.wall_ms(),
            outcome: Some(OrderOutcome::Unknown),
            detail: Some("the call ended before its answer".to_owned()),
        }
    }

    /// Lists an order that takes effect at once and cannot fail.
    pub fn done(self, text: &str) {
        self.begin(OrderSummary::new(text)).succeed();
    }
}

/// A running order. It is listed when dropped, so a cancelled call is listed too, with an unknown outcome.
#[must_use]
pub struct OrderEvent<'a> {
    origin: OrderOrigin<'a>,
    summary: OrderSummary,
    /// The event's time, so that an order precedes its effects.
    arrived_unix_ms: u64,
    outcome: Option<OrderOutcome>,
    detail: Option<String>,
}

impl OrderEvent<'_> {
    pub fn succeed(&mut self) {
        (self.outcome, self.detail) = (self.summary.on_success, None);
    }

    pub fn set_outcome(&mut self, (outcome, detail): (OrderOutcome, String)) {
        (self.outcome, self.detail) = (Some(outcome), Some(detail));
    }

    /// Takes the outcome from `result`, and returns that unchanged.
    pub fn end<T, E: OrderFailure>(self, result: Result<T, E>) -> Result<T, E> {
        self.end_with(result, |_| None)
    }

    /// Takes the outcome from `result`, and returns that unchanged. `shortfall` finds the work that an `Ok` left out.
    pub fn end_with<T, E: OrderFailure>(
        mut self,
        result: Result<T, E>,
        shortfall: impl FnOnce(&T) -> Option<(OrderOutcome, String)>,
    ) -> Result<T, E> {
        match result.as_ref().map_or_else(|error| Some(error.explain()), shortfall) {
            Some(explained) => self.set_outcome(explained),
            None => self.succeed(),
        }
        result
    }
}

impl Drop for OrderEvent<'_> {
    fn drop(&mut self) {
        let Some(outcome) = self.outcome else { return };
        let event = ClusterEvent {
            user: Some(std::mem::take(&mut self.origin.user)),
            client: self.origin.client,
            ..ClusterEvent::new(ClusterEventKind::Order, &self.summary.text, self.arrived_unix_ms)
        };
        let event = event.with_outcome(outcome, self.detail.as_deref());
        self.origin.events.record_within(event, self.summary.repeat_ms);
    }
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::Reason;

    use super::*;

    #[test]
    fn only_a_complete_order_is_listed_as_done() {
        use OrderOutcome::{Accepted, Done, DryRun, Rejected, Unknown};
        let order = || OrderSummary::new("order");
        for (summary, answer, expected) in [
            (order(), Some(Ok(())), Some(Done)),
            (order(), Some(Err(Reason::NotReady)), Some(Rejected)),
            (order(), Some(Err(Reason::DeadlineAfterPropose)), Some(Unknown)),
            (order(), None, Some(Unknown)),
            (order().dry_run(true), Some(Ok(())), Some(DryRun)),
            (OrderSummary::background("order"), Some(Ok(())), Some(Accepted)),
            (OrderSummary::step("order"), Some(Ok(())), None),
            (OrderSummary::step("order"), Some(Err(Reason::NotReady)), Some(Rejected)),
        ] {
            let (log, from) = (EventLog::default(), Requester { context: "", address: None });
            let event = OrderOrigin::new(&log, None, from).begin(summary);
            match answer {
                Some(answer) => drop(event.end(answer.map_err(Error::from))),
                None => drop(event),
            }
            assert_eq!(log.since(0).first().and_then(|event| event.outcome), expected);
        }
    }
}
