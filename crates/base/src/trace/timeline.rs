//! Collects the waits of one request.
//!
//! All parts of a request are polled by one future. So a wait reaches its timeline through a variable of the thread,
//! which has a meaning only during that poll. A request that is not sampled needs no allocation and no lock.

use std::cell::Cell;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use parking_lot::Mutex;
use raftcache_core::codec::forward_timing::SpanContext;

use super::stages::{Stage, Wait, WaitKind};
use crate::runtime::clock::{Instant, now};

/// Waits of one request that get spans.
pub(super) const WAITS_MAX: u64 = 64;

thread_local! {
    static POLLED: PollReports = const { PollReports { last: Cell::new(None), ran_ns: Cell::new(0) } };
}

/// What the current poll has reported.
struct PollReports {
    /// The last wait that ended.
    last: Cell<Option<Wait>>,
    ran_ns: Cell<u64>,
}

tokio::task_local! {
    static SAMPLED: Arc<Sampled>;
}

/// The state of a sampled request.
#[derive(Debug)]
pub(super) struct Sampled {
    pub(super) root: SpanContext,
    /// The caller's span; 0 if the trace starts here.
    pub(super) parent_id: u64,
    /// Includes the waits beyond `WAITS_MAX`.
    pub(super) count: AtomicU64,
    /// Each wait and its end. parking_lot: only the request's task locks it.
    pub(super) waits: Mutex<Vec<(Wait, Instant)>>,
}

impl Sampled {
    /// The number of the next wait, from 1, if it gets spans.
    fn admit(&self) -> Option<u64> {
        Some(self.count.fetch_add(1, Ordering::Relaxed) + 1).filter(|count| *count <= WAITS_MAX)
    }

    #[cold]
    fn push(&self, wait: Wait) {
        let is_admitted = match wait.kind {
            WaitKind::Forward { span_id, .. } => span_id != 0,
            WaitKind::Stage(..) | WaitKind::Entry(_) => self.admit().is_some(),
        };
        if is_admitted {
            self.waits.lock().push((wait, now()));
        }
    }
}

/// The waits of a request: the last one, and all of them if the request is sampled.
#[derive(Debug, Default)]
pub struct Timeline {
    pub last: Option<Wait>,
    /// The time that its operations ran, over all shards and attempts.
    pub ran_ns: u64,
    pub(super) sampled: Option<Arc<Sampled>>,
}

impl Timeline {
    /// Runs `work`, and collects the waits that it reports.
    pub fn follow<F: Future>(&mut self, mut work: Pin<&mut F>) -> impl Future<Output = F::Output> {
        std::future::poll_fn(move |cx| self.poll(work.as_mut(), cx))
    }

    #[inline]
    fn poll<F: Future>(&mut self, work: Pin<&mut F>, cx: &mut Context<'_>) -> Poll<F::Output> {
        POLLED.with(|reports| {
            reports.last.set(None);
            reports.ran_ns.set(0);
            let polled = match &self.sampled {
                None => work.poll(cx),
                Some(sampled) => SAMPLED.sync_scope(Arc::clone(sampled), || work.poll(cx)),
            };
            if let last @ Some(_) = reports.last.get() {
                self.last = last;
            }
            self.ran_ns = self.ran_ns.saturating_add(reports.ran_ns.get());
            polled
        })
    }

    /// `None` if the request is not sampled.
    #[inline]
    pub fn trace_id(&self) -> Option<u128> {
        self.sampled.as_ref().map(|sampled| sampled.root.trace_id)
    }
}

/// Reports a wait of the current request that has just ended. Has no effect outside `Timeline::follow`.
#[inline]
pub fn report(began: Instant, kind: WaitKind) {
    let wait = Wait { began, kind };
    POLLED.with(|reports| reports.last.set(Some(wait)));
    // An error means that the request is not sampled.
    let _ = SAMPLED.try_with(|sampled| sampled.push(wait));
}

/// Reports that operations of the current request have run so long. Has no effect outside `Timeline::follow`.
#[inline]
pub fn report_ran(ns: u64) {
    POLLED.with(|reports| reports.ran_ns.set(reports.ran_ns.get().saturating_add(ns)));
}

/// Reports a wait of the current request in `stage` that has just ended. For rare waits: it reads the clock.
pub fn report_stage(began: Instant, stage: Stage) {
    report(began, WaitKind::Stage(stage, now()));
}

/// The span of a forward that the current request is about to make, if the request is sampled.
#[inline]
pub fn forward_span() -> Option<SpanContext> {
    let next = |sampled: &Arc<Sampled>| {
        let span_id = sampled.root.span_id.wrapping_add(sampled.admit()?).max(1);
        Some(SpanContext { span_id, ..sampled.root })
    };
    SAMPLED.try_with(next).ok().flatten()
}
