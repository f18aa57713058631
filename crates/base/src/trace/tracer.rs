//! Samples requests, makes their spans, and queues them for the exporter.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use parking_lot::Mutex;
use prometheus::IntCounter;
use raftcache_client::shared::traceparent::Traceparent;
use raftcache_core::codec::forward_timing::SpanContext;
use raftcache_core::types::NodeId;
use tokio::sync::Notify;
use xxhash_rust::xxh3::xxh3_128_with_seed;

use super::slow_log::{RequestSummary, SlowLog, SlowLogSettings};
use super::span::Attribute::{Number, Text};
use super::span::Span;
use super::stages::{Stage, Wait, WaitKind};
use super::timeline::{Sampled, Timeline, WAITS_MAX};
use super::trace_settings::{Ratio, TraceSettings};
use crate::metrics::Metrics;
use crate::runtime::clock::Instant;

/// Spans that wait for the exporter (INV-8). Each takes less than 1 KiB.
pub(super) const QUEUED_SPANS_MAX: usize = 8_192;
/// Spans in one export.
pub(super) const EXPORT_SPANS_MAX: usize = 512;

/// The traces and the slow log of one node.
#[derive(Debug)]
pub struct Tracer {
    pub node: NodeId,
    pub slow_log: SlowLog,
    /// `None` if tracing is off.
    ratio: Option<Ratio>,
    /// Ids and sampling follow from the seed and a counter, so that a simulation repeats.
    seed: u128,
    drawn: AtomicU64,
    /// parking_lot: held to move spans, never across an await.
    queue: Mutex<VecDeque<Span>>,
    /// The queue holds a full export.
    pub(super) filled: Notify,
    dropped: IntCounter,
}

impl Tracer {
    pub fn new(
        node: NodeId,
        tracing: &TraceSettings,
        slowlog: SlowLogSettings,
        seed: u128,
        metrics: &Metrics,
    ) -> Arc<Self> {
        Arc::new(Tracer {
            node,
            slow_log: SlowLog::new(slowlog, metrics.slow_requests.clone()),
            ratio: tracing.is_on().then_some(tracing.sample_ratio),
            seed,
            drawn: AtomicU64::new(0),
            queue: Mutex::default(),
            filled: Notify::new(),
            dropped: metrics.spans_dropped.with_label_values(&["queue_full"]),
        })
    }

    /// For a fake service: samples nothing, and its metrics are on no page.
    #[cfg(any(test, feature = "testing"))]
    pub fn for_tests() -> Arc<Self> {
        Tracer::new(NodeId::default(), &Default::default(), Default::default(), 0, &Metrics::new())
    }

    /// The timeline of a new request. The caller's `traceparent` decides whether it is sampled, or else the ratio.
    #[inline]
    pub fn begin(&self, traceparent: Option<&str>) -> Timeline {
        Timeline {
            last: None,
            ran_ns: 0,
            sampled: self.ratio.and_then(|ratio| self.sample(ratio, traceparent)),
        }
    }

    fn sample(&self, ratio: Ratio, traceparent: Option<&str>) -> Option<Arc<Sampled>> {
        let Traceparent { trace_id, parent_id, is_sampled } =
            traceparent.and_then(Traceparent::parse).unwrap_or_else(|| {
                let trace_id = self.draw().max(1);
                Traceparent { trace_id, parent_id: 0, is_sampled: ratio.includes(trace_id as u64) }
            });
        is_sampled.then(|| {
            let root = self.new_context(trace_id);
            Arc::new(Sampled { root, parent_id, count: AtomicU64::new(0), waits: Mutex::default() })
        })
    }

    fn draw(&self) -> u128 {
        xxh3_128_with_seed(&self.seed.to_le_bytes(), self.drawn.fetch_add(1, Ordering::Relaxed))
    }

    fn new_context(&self, trace_id: u128) -> SpanContext {
        SpanContext { trace_id, span_id: (self.draw() as u64).max(1) }
    }

    fn child(&self, parent: SpanContext, name: &'static str, start: Instant, end: Instant) -> Span {
        let (context, parent_id) = (self.new_context(parent.trace_id), parent.span_id);
        Span {
            name,
            kind: SpanKind::Internal,
            context,
            parent_id,
            start,
            end,
            error: None,
            attributes: Vec::new(),
        }
    }

    /// Queues the spans of a client's request, if it is sampled.
    pub fn end_request(&self, timeline: &Timeline, request: &RequestSummary) {
        let Some(sampled) = &timeline.sampled else { return };
        let mut attributes = vec![
            ("db.system.name", Text("raftcache".into())),
            ("db.operation.name", Text(request.command.into())),
            ("raftcache.protocol", Text(request.protocol.into())),
            ("raftcache.operations", Number(request.operations as u64)),
            ("raftcache.outcome", Text(request.outcome.into())),
        ];
        attributes.extend(
            request.client.map(|client| ("client.address", Text(client.ip().to_string().into()))),
        );
        let omitted = sampled.count.load(Ordering::Relaxed).saturating_sub(WAITS_MAX);
        attributes.extend((omitted > 0).then_some(("raftcache.waits_omitted", Number(omitted))));
        let root = Span {
            name: request.command,
            kind: SpanKind::Server,
            context: sampled.root,
            parent_id: sampled.parent_id,
            start: request.arrived,
            end: request.ended,
            error: request.error,
            attributes,
        };
        let mut spans = vec![
            root,
            self.child(sampled.root, Stage::Queue.name(), request.arrived, request.started),
        ];
        for (wait, ended) in sampled.waits.lock().iter() {
            self.add_wait(&mut spans, sampled.root, wait, *ended);
        }
        self.enqueue(spans);
    }

    /// Queues the spans of a peer's frame below each of `parents`, unless tracing is off on this node.
    pub fn end_frame(
        &self,
        parents: &[SpanContext],
        (received, ended): (Instant, Instant),
        last: Option<&Wait>,
        error: Option<&'static str>,
    ) {
        if self.ratio.is_none() {
            return;
        }
        for parent in parents {
            let serve = Span {
                kind: SpanKind::Server,
                error,
                ..self.child(*parent, "serve", received, ended)
            };
            let (context, mut spans) = (serve.context, vec![serve]);
            if let Some(wait) = last {
                self.add_wait(&mut spans, context, wait, ended);
            }
            self.enqueue(spans);
        }
    }

    fn add_wait(&self, spans: &mut Vec<Span>, parent: SpanContext, wait: &Wait, ended: Instant) {
        let span = |stage: Stage, start, end| self.child(parent, stage.name(), start, end);
        match wait.kind {
            WaitKind::Stage(stage, until) => spans.push(span(stage, wait.began, until)),
            WaitKind::Entry(entry) => {
                spans.extend(entry.intervals(wait.began).map(|(stage, start, end)| {
                    let mut span = span(stage, start, end);
                    if stage == Stage::Replicate {
                        span.attributes = vec![
                            ("raftcache.entry.index", Number(entry.index)),
                            ("raftcache.entry.writes", Number(entry.writes.into())),
                        ];
                    }
                    span
                }))
            }
            WaitKind::Forward { to, shard, span_id, frame } => {
                spans.push(span(
                    Stage::ForwardWait,
                    wait.began,
                    frame.map_or(ended, |frame| frame.sent),
                ));
                spans.extend(frame.map(|frame| Span {
                    kind: SpanKind::Client,
                    context: SpanContext { span_id, ..parent },
                    attributes: vec![
                        ("raftcache.peer", Number(to.0)),
                        ("raftcache.shard", Number(shard.0.into())),
                    ],
                    ..span(Stage::Forward, frame.sent, ended)
                }));
            }
        }
    }

    /// Queues all of the spans or none. Never waits for the exporter.
    fn enqueue(&self, spans: Vec<Span>) {
        let mut queue = self.queue.lock();
        if queue.len() + spans.len() > QUEUED_SPANS_MAX {
            return self.dropped.inc_by(spans.len() as u64);
        }
        queue.extend(spans);
        if queue.len() >= EXPORT_SPANS_MAX {
            self.filled.notify_one();
        }
    }

    /// Removes the oldest spans, as many as fit one export.
    pub fn take_spans(&self) -> Vec<Span> {
        let mut queue = self.queue.lock();
        let count = queue.len().min(EXPORT_SPANS_MAX);
        queue.drain(..count).collect()
    }
}
