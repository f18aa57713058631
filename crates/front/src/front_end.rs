//! The wrapper around every call, for all protocols: deadline, metrics, tracing and panic recovery.

use std::ops::Deref;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::Either;
use prometheus::{Histogram, HistogramVec, IntCounter, IntGauge};
use raftcache_base::auth::User;
use raftcache_base::caller::delivery::Recipient;
use raftcache_base::metrics::Metrics;
use raftcache_base::metrics::oversized::OversizedRequests;
use raftcache_base::metrics::time_ledger::{ClientLabel, Effort, TimeLedger};
use raftcache_base::reply_budget::ReplyBudget;
use raftcache_base::runtime::clock::{Clock, Instant, SystemClock, now};
use raftcache_base::runtime::task;
use raftcache_base::spare_memory::LargeRequestMemory;
use raftcache_base::trace::{RequestSummary, SlowRequest, Timeline, Tracer, nanos};
use raftcache_client::shared::traceparent::Traceparent;
use raftcache_core::acl::{Access, Rights};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::commands::fields::Limits;
use raftcache_core::types::limits::MESSAGE_BYTES_MAX;
use raftcache_core::types::{
    Answer, CallerRequestId, Error, Keys, LimitSetting, OperationKind, Reason, Resource,
    ShardAnswer,
};
use raftcache_service::{Demand, Execute, Operation, Request, Response, ShardSpan, Shedder};
use tracing::{Instrument as _, Span};

use crate::access::{Authorization, Sender};
use crate::epilogue::Epilogue;
use crate::metrics::FrontMetrics;
use crate::overload_wait::{self, WaitRule, WaitingCalls};
use crate::request_subject::RequestSubject;
use crate::retry_hint::{RetryHint, keeps_short_hint};
use crate::script_sender::name_script_sender;
use crate::socket::activity::{Activity, LongCallPermit};
use crate::{FrontLimits, heavy_polls};

/// A reply is due this long before the caller's time-out (at most an eighth of it), so that the caller gets the
/// true outcome.
const ANSWER_MARGIN_MAX: Duration = Duration::from_millis(20);

/// Estimated bytes of one failed result in a reply.
const FAILURE_BYTES_MAX: usize = 256;

/// An operation and the identity under which it may be retried.
pub type Checked = (Operation, Option<CallerRequestId>);

/// The service behind a front end, with the front end's limits and measurements.
#[derive(Debug)]
pub struct FrontEnd {
    pub service: Arc<dyn Execute>,
    pub limits: FrontLimits,
    pub tracer: Arc<Tracer>,
    pub(crate) oversized: Arc<OversizedRequests>,
    pub(crate) spare: LargeRequestMemory,
    pub(crate) retry_hint: RetryHint,
    pub(crate) waiting_calls: WaitingCalls,
    /// A Redis connection reserves its own memory, and counts its errors as it renders them.
    pub(crate) is_resp: bool,
    shedder: Option<Arc<Shedder>>,
    ledger: Arc<TimeLedger>,
    protocol: &'static str,
    /// Histograms by operation and outcome, resolved when first needed.
    seconds: Vec<[OnceLock<Histogram>; 4]>,
    all_seconds: HistogramVec,
    in_flight: IntGauge,
    pub(crate) routing_connections: IntGauge,
    refused_on_connection: IntCounter,
    refused_long_calls: IntCounter,
}

/// Who sent a request, when, and with which deadline.
#[derive(Clone, Copy, Debug)]
pub struct RequestContext<'a> {
    pub arrived: Instant,
    pub deadline: Instant,
    /// The caller has set no deadline, so this one may grow with the request's size and with long work.
    pub is_default_deadline: bool,
    /// The caller's W3C `traceparent`, if it sent one.
    pub trace: Option<&'a str>,
    /// The connection it came on, if that is known.
    pub activity: Option<&'a Activity>,
    pub authorization: Authorization<'a>,
    /// The Redis command, where the caller sent one. Spans and the slow log show it instead of the kind of operation.
    pub command: Option<&'static str>,
    pub client: Option<&'a dyn NamedClient>,
    /// Set if the reply may hold popped elements.
    pub recipient: Option<&'a Arc<Recipient>>,
    /// See `Demand::continues`.
    pub continues: bool,
    pub wait_rule: WaitRule,
    pub span: ShardSpan,
}

/// A Redis client. It may have given itself a name, and counts its own commands.
pub trait NamedClient: Sync + std::fmt::Debug {
    fn name(&self) -> String;

    /// One of its requests has run so long. `command` is set if the request had one step.
    fn on_ran(&self, command: Option<&'static str>, ns: u64);
}

impl<'a> RequestContext<'a> {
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
    front: &'a FrontEnd,
    call: &'a RequestContext<'a>,
    kind: OperationKind,
    started: Instant,
    has_ended: bool,
    subject: RequestSubject,
    operations: usize,
    /// The user that a header proved.
    authorized: Option<Arc<User>>,
    timeline: Timeline,
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        if !self.has_ended {
            self.end(None, now());
        }
    }
}

impl Running<'_> {
    /// `result` is `None` if the caller went away.
    fn end(&mut self, result: Option<&Result<Response, Error>>, ended: Instant) {
        self.has_ended = true;
        let front = self.front;
        front.in_flight.dec();
        let outcome = match result {
            None => CANCELLED,
            Some(Ok(_)) => OK,
            Some(Err(error)) => {
                let name = error.outcome().name();
                OUTCOMES.iter().position(|o| *o == name).expect("every outcome is listed")
            }
        };
        let seconds = front.seconds[self.kind as usize][outcome].get_or_init(|| {
            front.all_seconds.with_label_values(&[self.kind.name(), OUTCOMES[outcome]])
        });
        seconds.observe((ended - self.started).as_secs_f64());
        if !front.is_resp
            && let Some(setting) = result.and_then(|result| exceeded_limit(front, result))
        {
            front.oversized.count(self.call.command.unwrap_or(self.kind.name()), setting);
        }
        match self.call.client {
            Some(client) => {
                let command = self.call.command.filter(|_| self.operations == 1);
                client.on_ran(command, self.timeline.ran_ns);
            }
            None if front.is_resp => {}
            None => self.count_effort(ended),
        }
        let is_slow = front.tracer.slow_log.is_slow(ended - self.call.arrived);
        if is_slow || self.timeline.trace_id().is_some() {
            self.record(OUTCOMES[outcome], result.and_then(first_error), ended, is_slow);
        }
    }

    fn user(&self) -> Option<&User> {
        match self.call.authorization {
            Authorization::Checked(user) => user,
            Authorization::Header(_) => self.authorized.as_deref(),
        }
    }

    /// Counts a request of gRPC or HTTP.
    fn count_effort(&self, ended: Instant) {
        let (call, ran_ns) = (self.call, self.timeline.ran_ns);
        let waited_ns = nanos(call.arrived, ended).saturating_sub(ran_ns);
        let effort = Effort { calls: 1, ran_ns, waited_ns };
        let address = call.activity.and_then(|activity| Some(activity.client.address.get()?.ip()));
        let client = ClientLabel::new(address, "", self.user().map(User::name));
        let command = call.command.unwrap_or(self.kind.name());
        self.front.ledger.add(ended, [(command, effort)], [(&client, effort)]);
    }

    #[cold]
    fn record(&self, outcome: &'static str, error: Option<&Error>, ended: Instant, is_slow: bool) {
        let (call, tracer) = (self.call, &self.front.tracer);
        let summary = RequestSummary {
            protocol: self.front.protocol,
            command: call.command.unwrap_or(self.kind.name()),
            operations: self.operations,
            client: call.activity.and_then(|activity| activity.client.address.get().copied()),
            outcome: error.map_or(outcome, |error| error.outcome().name()),
            error: error.map(|error| error.reason.name()),
            arrived: call.arrived,
            started: self.started,
            ended,
        };
        tracer.end_request(&self.timeline, &summary);
        if !is_slow {
            return;
        }
        tracer.slow_log.push(SlowRequest {
            summary,
            time_ms: SystemClock.wall_ms(),
            key: self.subject.key(),
            script: self.subject.script(),
            client_name: call.client.map(NamedClient::name).unwrap_or_default(),
            user: self.user().map(|user| user.name().to_owned()),
            trace_id: self.timeline.trace_id().or_else(|| call.trace.and_then(trace_id)),
            last_wait: self.timeline.last,
            ran_ns: self.timeline.ran_ns,
        });
    }
}

impl FrontEnd {
    pub fn new(
        protocol: &'static str,
        service: Arc<dyn Execute>,
        limits: FrontLimits,
        metrics: &Metrics,
    ) -> Self {
        let seconds =
            OperationKind::ALL.iter().map(|_| std::array::from_fn(|_| OnceLock::new())).collect();
        let all_seconds = metrics.of::<FrontMetrics>().request_seconds.clone();
        let refused = "connection_requests";
        let refused_on_connection = metrics.refused.with_label_values(&[refused]);
        let in_flight = metrics.of::<FrontMetrics>().in_flight.clone();
        FrontEnd {
            shedder: service.shedder(),
            retry_hint: RetryHint::new(now()),
            waiting_calls: WaitingCalls::default(),
            tracer: service.tracer(),
            oversized: Arc::clone(&metrics.oversized),
            ledger: Arc::clone(&metrics.time_ledger),
            spare: metrics.budgets.spare.clone(),
            is_resp: protocol == "resp",
            service,
            limits,
            protocol,
            seconds,
            all_seconds,
            in_flight,
            routing_connections: metrics.of::<FrontMetrics>().routing_connections.clone(),
            refused_on_connection,
            refused_long_calls: metrics.refused.with_label_values(&[Resource::LongCalls.label()]),
        }
    }

    /// The deadline of an operation that arrived at `arrived`, given the caller's time-out.
    pub fn deadline(&self, arrived: Instant, requested: Option<Duration>) -> Instant {
        let timeout = self.limits.timeout(requested);
        arrived + timeout.saturating_sub((timeout / 8).min(ANSWER_MARGIN_MAX))
    }

    /// The context of a gRPC or HTTP request, given the caller's time-out.
    #[inline]
    pub(crate) fn context<'a>(
        &self,
        sender: Sender<'a>,
        arrived: Instant,
        timeout: Option<Duration>,
        trace: Option<&'a str>,
    ) -> RequestContext<'a> {
        RequestContext {
            arrived,
            deadline: self.deadline(arrived, timeout),
            is_default_deadline: timeout.is_none(),
            trace,
            activity: sender.activity,
            authorization: Authorization::Header(sender.authorization),
            command: None,
            client: None,
            recipient: None,
            continues: false,
            wait_rule: WaitRule::AmongFew,
            span: ShardSpan::default(),
        }
    }

    /// Admits a call that may keep its stream for long, if its connection is known.
    pub(crate) fn admit_long_call<A: Deref<Target = Activity>>(
        &self,
        activity: Option<A>,
    ) -> Result<Option<LongCallPermit<A>>, Error> {
        let calls_max = self.limits.clients.streams_per_connection_max as usize;
        let permit = activity.map(|activity| LongCallPermit::take(activity, calls_max));
        permit.transpose().inspect_err(|_| self.refused_long_calls.inc())
    }

    /// The node's settings, lowered to the limits of the cluster.
    pub fn limits_in_force(&self) -> Limits {
        self.limits.commands.within(self.service.request_limits())
    }

    /// The reply budget of a gRPC call with `results` results: the largest message that its client accepts. The client may
    /// have `announced` that size.
    pub fn grpc_reply_budget(
        &self,
        activity: Option<&Activity>,
        results: usize,
        announced: Option<usize>,
    ) -> ReplyBudget {
        let Some(activity) = activity else { return ReplyBudget::default() };
        let bytes_max = match (announced, self.limits.clients.grpc_reply_max) {
            (Some(bytes), MESSAGE_BYTES_MAX) => {
                bytes.min(self.limits_in_force().reads_reply_size_max).max(MESSAGE_BYTES_MAX)
            }
            (_, setting) => setting,
        };
        let bytes_max = bytes_max - (results * FAILURE_BYTES_MAX).min(bytes_max / 2);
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
    #[inline]
    pub fn run(
        &self,
        kind: OperationKind,
        checked: Result<Checked, Error>,
        call: RequestContext<'_>,
        budget: &ReplyBudget,
    ) -> impl Future<Output = Result<Response, Error>> {
        // A recipient serves one run of a pop, unless the caller's id makes all runs one.
        let may_wait = |(operation, request_id): &Checked| {
            call.wait_rule.covers(operation) && (call.recipient.is_none() || request_id.is_some())
        };
        match checked {
            Ok(checked) if may_wait(&checked) => {
                Either::Right(Box::pin(overload_wait::run(self, kind, checked, call, budget)))
            }
            checked => Either::Left(self.run_from(now(), kind, checked, call, budget)),
        }
    }

    /// [`Self::run`] for a caller that has just read the clock.
    pub(crate) async fn run_from(
        &self,
        started: Instant,
        kind: OperationKind,
        checked: Result<Checked, Error>,
        call: RequestContext<'_>,
        budget: &ReplyBudget,
    ) -> Result<Response, Error> {
        self.in_flight.inc();
        let operation = checked.as_ref().ok().map(|(operation, _)| operation);
        // An error of Redis carries no hint.
        let adapts_hint = !self.is_resp && !operation.is_some_and(keeps_short_hint);
        let mut running = Running {
            front: self,
            call: &call,
            kind,
            started,
            has_ended: false,
            subject: RequestSubject::of(operation),
            operations: operation.map_or(1, Operation::weight),
            authorized: None,
            timeline: self.tracer.begin(call.trace),
        };
        let result = {
            let sampled = running.timeline.trace_id();
            let execute = pin!(self.execute(
                kind,
                checked,
                &call,
                budget,
                (started, sampled),
                &mut running.authorized
            ));
            // A panic must cost neither the other streams of the connection nor the caller its answer.
            task::guarded("request", running.timeline.follow(execute)).await
        };
        let mut result = result.unwrap_or_else(|| {
            Err(Reason::Internal { detail: "the request's task panicked".to_owned() }.into())
        });
        let ended = now();
        if adapts_hint {
            self.retry_hint.on_result(&mut result, ended, call.deadline);
        }
        running.end(Some(&result), ended);
        result
    }

    #[inline]
    fn shed(
        &self,
        operation: &Operation,
        user: Option<&User>,
        call: &RequestContext<'_>,
    ) -> Result<(), Error> {
        let Some(shedder) = &self.shedder else { return Ok(()) };
        let address = call.activity.and_then(|activity| Some(activity.client.address.get()?.ip()));
        shedder.admit(Demand { operation, user, address, continues: call.continues }, now())
    }

    #[inline]
    fn is_redis_client(&self, call: &RequestContext<'_>) -> bool {
        self.is_resp && call.activity.is_some()
    }

    #[inline]
    fn extension_s(&self, call: &RequestContext<'_>) -> u16 {
        if call.is_default_deadline { self.limits.extension_s() } else { 0 }
    }

    /// Whether the deadline had passed when the request `started`, and cannot grow. The service checks again, so the time
    /// of a login need not count here.
    #[inline]
    fn has_expired(&self, call: &RequestContext<'_>, started: Instant) -> bool {
        // An earlier part of the command may have waited for room, or for long work.
        let has_cause = || {
            self.is_redis_client(call) || self.service.busy_shards().explains(None, call.deadline)
        };
        call.deadline <= started && !(self.extension_s(call) > 0 && has_cause())
    }

    async fn execute(
        &self,
        kind: OperationKind,
        checked: Result<Checked, Error>,
        call: &RequestContext<'_>,
        budget: &ReplyBudget,
        (started, sampled): (Instant, Option<u128>),
        authorized: &mut Option<Arc<User>>,
    ) -> Result<Response, Error> {
        let RequestContext { arrived, deadline, trace, activity, authorization, .. } = *call;
        let held = activity.map(Activity::operation).transpose();
        let _held = held.inspect_err(|_| self.refused_on_connection.inc())?;
        let (mut operation, mut request_id) = checked?;
        let auth = self.service.auth();
        let user = match authorization {
            Authorization::Checked(user) => user,
            Authorization::Header(authorization) => {
                let check = |rights: &Rights| rights.check_operation(&operation);
                *authorized = Sender { authorization, activity }.authorize(auth, check).await?;
                authorized.as_deref()
            }
        };
        if let (Some(user), Some(request_id)) = (user, &mut request_id) {
            request_id.id = user.scope(request_id.id);
        }
        name_script_sender(&mut operation, &*self.service, user, activity);
        let mut epilogue = Epilogue::of(&operation, auth, user, activity);
        budget.admit().map_err(|error| Epilogue::fail(&mut epilogue, error))?;
        if self.has_expired(call, started) {
            return Err(Epilogue::fail(&mut epilogue, Reason::DeadlineBeforePropose.into()));
        }
        self.shed(&operation, user, call).map_err(|error| Epilogue::fail(&mut epilogue, error))?;
        let (log_span, trace) = span(kind, sampled, trace);
        // The reservation for reading the message has ended.
        let bytes = if self.is_resp { 0 } else { operation.payload_bytes() };
        let _spare = (bytes > MESSAGE_BYTES_MAX).then(|| Box::new(self.spare.hold(bytes)));
        let request = Request {
            span: self.span_of(&operation, call.span, request_id.is_some()),
            operation,
            request_id,
            arrived,
            deadline,
            extension_s: self.extension_s(call),
            trace,
            is_redis: self.is_redis_client(call),
            recipient: call.recipient.cloned(),
            budget: budget.clone(),
        };
        let mut response = if log_span.is_disabled() {
            match self.service.execute(request).await {
                Ok(response) => response,
                Err(error) => return Err(Epilogue::fail(&mut epilogue, error)),
            }
        } else {
            let result = self.service.execute(request).instrument(log_span.clone()).await;
            let error = result.as_ref().err().map(tracing::field::display);
            log_span.in_scope(|| tracing::debug!(error, "answered"));
            result.map_err(|error| Epilogue::fail(&mut epilogue, error))?
        };
        if budget.bytes() > MESSAGE_BYTES_MAX {
            heavy_polls::enter().await;
        }
        if let Some(mut epilogue) = epilogue {
            epilogue.succeed(auth, call.unchecked_sender()).await?;
        }
        if let Some(user) = user {
            hide_unreadable_keys(user.rights(), &mut response);
        }
        Ok(response)
    }
}

/// Also if only a part of the request failed.
fn first_error(result: &Result<Response, Error>) -> Option<&Error> {
    match result {
        Ok(Response::Multi(parts)) => parts.iter().find_map(|part| part.as_ref().err()),
        other => other.as_ref().err(),
    }
}

/// The first size limit that a request or one of its steps exceeded.
fn exceeded_limit(front: &FrontEnd, result: &Result<Response, Error>) -> Option<LimitSetting> {
    let of = |error: &Error| error.exceeded_limit(&front.limits_in_force());
    match result {
        Ok(Response::Multi(parts)) => parts.iter().find_map(|part| of(part.as_ref().err()?)),
        other => of(other.as_ref().err()?),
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
fn span(kind: OperationKind, sampled: Option<u128>, trace: Option<&str>) -> (Span, u128) {
    let span =
        tracing::debug_span!("request", operation = kind.name(), trace = tracing::field::Empty);
    if span.is_disabled() {
        return (span, 0);
    }
    let id = sampled
        .or_else(|| trace.and_then(trace_id))
        .unwrap_or_else(|| rand::random::<u128>().max(1));
    span.record("trace", format!("{id:032x}"));
    (span, id)
}

fn trace_id(traceparent: &str) -> Option<u128> {
    Traceparent::parse(traceparent).map(|parsed| parsed.trace_id)
}
