//! The bidirectional stream: many operations on one stream, answered as they finish.
//!
//! Everything runs in the stream's own task; no operation spawns one. Replies that are ready are
//! handed out one after the other without a pause, so tonic encodes them into one HTTP/2 write.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::Stream;
use futures_util::stream::FuturesUnordered;
use raftcache_base::reply_budget::ReplyBudget;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_client::pb;
use raftcache_core::types::limits::FLAT_VALUE_BYTES_MAX;
use raftcache_core::types::{Error, Reason};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::Status;

use super::commands::{PipelineResult, read};
use super::stream_window::{StreamWindow, is_overload};
use super::{error_status, fields};
use crate::access::Sender;
use crate::front_end::FrontEnd;
use crate::idempotency::with_fingerprint;
use crate::overload_wait::WaitRule;
use crate::socket::activity::Activity;
use crate::validate;

pub type PipelineStream =
    Pin<Box<dyn Stream<Item = Result<pb::PipelineResponse, Status>> + Send + 'static>>;

/// The caller of a stream.
#[derive(Clone, Default)]
pub struct Caller {
    /// Its header `authorization`, which is checked for each operation.
    pub authorization: Vec<u8>,
    /// How long it lets the whole stream live.
    pub timeout: Option<Duration>,
    /// Its W3C `traceparent`, if it sent one.
    pub trace: Option<String>,
    /// Its connection, if that is known.
    pub activity: Option<Arc<Activity>>,
}

/// Answers the operations of `input` until it ends, breaks, or `cancel` is cancelled; then those
/// in flight are finished.
pub fn run<I>(
    front: Arc<FrontEnd>,
    input: I,
    caller: Caller,
    cancel: CancellationToken,
) -> PipelineStream
where
    I: Stream<Item = Result<pb::PipelineRequest, Status>> + Send + Unpin + 'static,
{
    let stream_deadline = caller.timeout.and_then(|timeout| now().checked_add(timeout));
    let activity = caller.activity.clone();
    let caller = Arc::new(caller);
    let (in_flight_max, bytes_max) =
        (front.limits.clients.pipeline_in_flight_max, front.limits.clients.pipeline_size_max);
    let limits = &front.limits;
    // Admit at first as many reads as the connection's budget holds values of 1 MiB.
    let longest = limits.clients.connection_replies_size_max
        / limits.commands.value_max.min(FLAT_VALUE_BYTES_MAX);
    let reply_bytes = bytes_max / longest.max(1) * 9 / 8;
    let stopping = error_status::status(&Reason::Stopping.into(), &front.table());
    let start = move |request, weight: Weight, since: Instant| {
        // Time in the socket while the pipeline was full was spent waiting for the client, not the node.
        let arrived = activity.as_ref().map_or(since, |activity| activity.read_at().max(since));
        one(Arc::clone(&front), request, weight, (arrived, stream_deadline), Arc::clone(&caller))
    };
    Box::pin(Pipeline {
        input: Input::Open(input),
        cancelled: Box::pin(cancel.cancelled_owned()),
        stopping: Some(stopping),
        in_flight: FuturesUnordered::new(),
        window: StreamWindow::new(in_flight_max),
        bytes: 0,
        bytes_max,
        reply_bytes,
        busy_at: now(),
        yielded: false,
        start,
    })
}

/// A finished request.
struct Completion {
    weight: Weight,
    reply: pb::PipelineResponse,
    met_overload: bool,
    /// Released when the reply is yielded: the response body counts its bytes from then on.
    budget: ReplyBudget,
}

/// What a request counts for while it is in flight.
#[derive(Clone, Copy)]
struct Weight {
    /// The size of the request.
    bytes: usize,
    /// The size of the value that is expected in the reply; 0 if none is.
    reply_bytes: usize,
}

fn returns_value(request: &pb::PipelineRequest) -> bool {
    use pb::pipeline_request::Operation as PipelineOperation;
    match &request.operation {
        Some(
            PipelineOperation::Get(_)
            | PipelineOperation::GetRange(_)
            | PipelineOperation::GetOrFill(_),
        ) => true,
        Some(PipelineOperation::Set(set)) => set.return_old,
        Some(PipelineOperation::Delete(delete)) => delete.return_old,
        Some(PipelineOperation::Expire(expire)) => expire.return_value,
        _ => false,
    }
}

/// Encoded bytes of the operation, including any value that it compares with.
fn weight(request: &pb::PipelineRequest) -> usize {
    request.operation.as_ref().map_or(0, |operation| operation.encoded_len())
}

enum Input<I> {
    /// More requests may come.
    Open(I),
    /// None will come; the stream ends with this once all are answered.
    Closed(Option<Status>),
}

struct Pipeline<I, M, F> {
    input: Input<I>,
    cancelled: Pin<Box<WaitForCancellationFutureOwned>>,
    /// How the stream ends when it is cancelled; taken once.
    stopping: Option<Status>,
    /// Invariant: it fits `window`. While that is full no input is read, so HTTP/2 flow control holds the client back.
    in_flight: FuturesUnordered<F>,
    window: StreamWindow,
    /// Invariant: the sum of the weights over `in_flight`. While it is not below `bytes_max` no input
    /// is read either.
    bytes: usize,
    bytes_max: usize,
    /// Expected bytes of a reply with a value: a decaying maximum of recent replies. It reserves nothing, and only
    /// keeps the stream from running far ahead of its client. Each reply is charged once its length is known.
    reply_bytes: usize,
    /// Last time the pipeline was full, or its client slow to take an answer: what it reads has
    /// not waited for this node before that.
    busy_at: Instant,
    /// The last poll yielded a reply.
    yielded: bool,
    start: M,
}

// Nothing but the boxed future and `FuturesUnordered` (which boxes its own) needs to stay in place.
impl<I, M, F> Unpin for Pipeline<I, M, F> {}

impl<I, M, F> Pipeline<I, M, F>
where
    I: Stream<Item = Result<pb::PipelineRequest, Status>> + Unpin,
    M: FnMut(pb::PipelineRequest, Weight, Instant) -> F,
    F: Future<Output = Completion>,
{
    fn has_capacity(&self) -> bool {
        self.in_flight.len() < self.window.size() && self.bytes < self.bytes_max
    }

    /// Takes what has arrived, up to the limit. True if anything was started.
    fn read(&mut self, cx: &mut Context<'_>) -> bool {
        if matches!(self.input, Input::Open(_)) && self.cancelled.as_mut().poll(cx).is_ready() {
            // What was not read was surely not applied, and the status says so.
            self.input = Input::Closed(self.stopping.take());
        }
        self.window.grow(cx);
        let mut started = false;
        while self.has_capacity() {
            let Input::Open(input) = &mut self.input else { break };
            match Pin::new(input).poll_next(cx) {
                Poll::Ready(Some(Ok(request))) => {
                    let reply_bytes = if returns_value(&request) { self.reply_bytes } else { 0 };
                    let weight = Weight { bytes: weight(&request), reply_bytes };
                    self.bytes += weight.bytes + weight.reply_bytes;
                    self.in_flight.push((self.start)(request, weight, self.busy_at));
                    started = true;
                }
                Poll::Ready(Some(Err(status))) => self.input = Input::Closed(Some(status)),
                Poll::Ready(None) => self.input = Input::Closed(None),
                Poll::Pending => break,
            }
        }
        started
    }
}

impl<I, M, F> Stream for Pipeline<I, M, F>
where
    I: Stream<Item = Result<pb::PipelineRequest, Status>> + Unpin,
    M: FnMut(pb::PipelineRequest, Weight, Instant) -> F,
    F: Future<Output = Completion>,
{
    type Item = Result<pb::PipelineResponse, Status>;

    /// Ready replies first, then input: phases of draining and reading, so that operations
    /// enter the groups' queues together. Ends up pending only after input and the operations in
    /// flight were both polled, so that either wakes the task.
    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        if std::mem::take(&mut this.yielded) || !this.has_capacity() {
            this.busy_at = now();
        }
        loop {
            if let Poll::Ready(Some(answered)) = Pin::new(&mut this.in_flight).poll_next(cx) {
                let Weight { bytes, reply_bytes } = answered.weight;
                this.bytes -= bytes + reply_bytes;
                if reply_bytes > 0 {
                    let less = this.reply_bytes - this.reply_bytes / 8;
                    this.reply_bytes = answered.budget.bytes().max(less);
                }
                if answered.met_overload {
                    this.window.on_overload(this.in_flight.len());
                }
                this.yielded = true;
                return Poll::Ready(Some(Ok(answered.reply)));
            }
            if this.read(cx) {
                continue;
            }
            assert!(this.in_flight.len() <= this.window.size(), "the bound holds");
            assert!(
                this.bytes == 0 || !this.in_flight.is_empty(),
                "what is answered weighs nothing"
            );
            return match &mut this.input {
                Input::Closed(status) if this.in_flight.is_empty() => {
                    Poll::Ready(status.take().map(Err))
                }
                Input::Closed(_) | Input::Open(_) => Poll::Pending,
            };
        }
    }
}

/// Runs one operation; its failure is a reply as well.
async fn one(
    front: Arc<FrontEnd>,
    request: pb::PipelineRequest,
    weight: Weight,
    times: (Instant, Option<Instant>),
    caller: Arc<Caller>,
) -> Completion {
    let id = request.id;
    let budget = front.grpc_reply_budget(caller.activity.as_deref(), 1, None);
    let result = answer(&front, request, times, &caller, &budget).await;
    let met_overload = result.as_ref().is_err_and(is_overload);
    let result = match result {
        Ok(answered) => answered,
        Err(error) => {
            pb::pipeline_response::Result::Failure(error_status::failure(&error, &front.table()))
        }
    };
    let routing_epoch = front.table().epoch.0;
    let reply = pb::PipelineResponse { id, result: Some(result), routing_epoch };
    Completion { weight, reply, met_overload, budget }
}

async fn answer(
    front: &FrontEnd,
    request: pb::PipelineRequest,
    (arrived, stream_deadline): (Instant, Option<Instant>),
    caller: &Caller,
    budget: &ReplyBudget,
) -> Result<PipelineResult, Error> {
    let timeout = request.timeout.map(|t| fields::duration("timeout", t)).transpose()?;
    let sender =
        Sender { authorization: &caller.authorization, activity: caller.activity.as_deref() };
    let mut call = front.context(sender, arrived, timeout, caller.trace.as_deref());
    call.wait_rule = WaitRule::Never;
    if let Some(stream_deadline) = stream_deadline {
        call.deadline = call.deadline.min(stream_deadline);
        call.is_default_deadline = false;
    }
    let operation = request.operation.ok_or_else(|| {
        validate::invalid("operation", "is missing, or of a kind that this node does not know")
    })?;
    let (kind, checked, render) = read(&front.limits, operation);
    let checked = checked.map(|(operation, id)| with_fingerprint((operation.into(), id)));
    let response = front.run(kind, checked, call, budget).await?;
    render(response.into_shard()?)
}
