//! The time that operations ran, without their waits.
//!
//! Whoever runs a batch [`measure`]s it, and the machine marks the end of each costly operation with a [`lap`].
//! [`RunShares`] divides the result among the batch's callers. Each of them reports its part to its request's timeline.
//! A peer's frame holds the requests of many clients, so its server also keeps the times by position ([`own_times`]).

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::ops::Range;
use std::pin::{Pin, pin};

use raftcache_core::codec::forward_timing::RunTimes;
use raftcache_core::types::Query;

use super::timeline::report_ran;
use crate::runtime::clock::{Instant, now};

/// An operation that takes less shares its time with the rest of its batch.
const COSTLY_NS: u64 = 10_000;
/// The time from which the only operation of a batch is costly. It includes the work for the batch itself.
const ALONE_NS: u64 = 1_000_000;
/// One of so many single `Get`s is measured. The clock would cost the others as much as their look-up.
const GETS_PER_SAMPLE: u64 = 16;

type OwnTimes = BTreeMap<usize, u64>;

thread_local! {
    /// When the batch began, and its current lap. Set only within `measure`.
    static BEGAN: Cell<Option<(Instant, Instant)>> = const { Cell::new(None) };
    static LAPS: RefCell<OwnTimes> = const { RefCell::new(BTreeMap::new()) };
    /// Set only within `own_times`.
    static COLLECTED: RefCell<Option<OwnTimes>> = const { RefCell::new(None) };
    /// The single `Get`s until the next sample, and the time of the last one.
    static GET_SAMPLE: Cell<(u64, u64)> = const { Cell::new((0, 0)) };
}

/// Saturates after 584 years.
#[inline]
pub fn nanos(from: Instant, to: Instant) -> u64 {
    let time = to - from;
    time.as_secs().saturating_mul(1_000_000_000).saturating_add(time.subsec_nanos() as u64)
}

/// Runs `work`. Returns its time in nanoseconds, and its laps if it had any.
#[inline]
fn timed<T>(work: impl FnOnce() -> T) -> (T, u64, Option<OwnTimes>) {
    let began = now();
    BEGAN.set(Some((began, began)));
    let output = work();
    let (began, lap_began) = BEGAN.take().unwrap_or((began, began));
    (output, nanos(began, now()), if lap_began != began { Some(LAPS.take()) } else { None })
}

/// Runs a batch, and measures its operations.
pub fn measure<T>(work: impl FnOnce() -> T) -> (T, RunTimes) {
    let (output, total_ns, laps) = timed(work);
    (output, run_times(total_ns, laps.unwrap_or_default()))
}

/// Runs the reads of the current request, and reports their time.
#[inline]
pub fn measure_reads<T>(queries: &[Query], read: impl FnOnce() -> T) -> T {
    let is_get = matches!(queries, [Query::Get(_)]);
    if is_get && let (left @ 1.., ns) = GET_SAMPLE.get() {
        GET_SAMPLE.set((left - 1, ns));
        report_ran(ns);
        return read();
    }
    let (output, total_ns, laps) = timed(read);
    if is_get {
        // The thread may have lost its core during the sample.
        GET_SAMPLE.set((GETS_PER_SAMPLE - 1, total_ns.min(COSTLY_NS)));
    }
    report_ran(total_ns);
    if let Some(laps) = laps {
        report_own(laps);
    }
    output
}

/// The time since the last lap was spent on these operations, or on all if the range is empty. Has no effect outside
/// `measure`.
pub fn lap(operations: Range<usize>) {
    let Some((batch_began, began)) = BEGAN.get() else { return };
    let ended = now();
    BEGAN.set(Some((batch_began, ended)));
    let each_ns = nanos(began, ended).checked_div(operations.len() as u64);
    if let Some(each_ns @ COSTLY_NS..) = each_ns {
        LAPS.with_borrow_mut(|laps| add(laps, operations.map(|at| (at, each_ns))));
    }
}

/// Runs `wait`, and keeps its time out of the current `measure`.
pub fn unmeasured<T>(wait: impl FnOnce() -> T) -> T {
    let (measured, began) = (BEGAN.take(), now());
    let output = wait();
    let waited = now() - began;
    BEGAN.set(measured.map(|(batch, lap)| (batch + waited, lap + waited)));
    output
}

fn add(times: &mut OwnTimes, more: impl IntoIterator<Item = (usize, u64)>) {
    for (at, ns) in more {
        let sum = times.entry(at).or_default();
        *sum = sum.saturating_add(ns);
    }
}

/// The run times of a batch that took `total_ns`, including `own_ns`.
pub fn run_times(total_ns: u64, own_ns: OwnTimes) -> RunTimes {
    RunTimes {
        shared_ns: own_ns.values().fold(total_ns, |left, ns| left.saturating_sub(*ns)),
        own_ns,
    }
}

/// Says which operations of the current request have taken a part of its reported time.
#[cold]
fn report_own(own_ns: impl IntoIterator<Item = (usize, u64)>) {
    COLLECTED.with_borrow_mut(|collected| {
        if let Some(collected) = collected {
            add(collected, own_ns);
        }
    });
}

/// Reports a batch that belongs wholly to the current request.
pub fn report_batch(times: RunTimes) {
    report_ran(times.own_ns.values().fold(times.shared_ns, |sum, ns| sum.saturating_add(*ns)));
    report_own(times.own_ns);
}

/// Runs `work`, and returns the times that it reports for single operations.
pub async fn own_times<F: Future>(mut work: Pin<&mut F>) -> (F::Output, OwnTimes) {
    let mut own = Some(OwnTimes::new());
    let poll = poll_fn(|cx| {
        let outer = COLLECTED.replace(own.take());
        let polled = work.as_mut().poll(cx);
        own = COLLECTED.replace(outer);
        polled
    });
    let output = poll.await;
    (output, own.unwrap_or_default())
}

/// Runs `work` on some operations of the current request: those at `positions`.
pub async fn at_positions<F: Future>(positions: &[usize], work: F) -> F::Output {
    let (output, own) = own_times(pin!(work)).await;
    report_own(own.into_iter().filter_map(|(at, ns)| Some((*positions.get(at)?, ns))));
    output
}

/// The time of a batch, for division among its callers.
#[derive(Debug, Default)]
pub struct RunShares {
    each_ns: u64,
    own_ns: OwnTimes,
}

/// One caller's part of a batch.
#[derive(Debug, Default)]
pub struct RunShare {
    total_ns: u64,
    /// By position among the caller's operations.
    own_ns: Vec<(usize, u64)>,
}

impl RunShares {
    pub fn new(times: RunTimes, operations: usize) -> Self {
        let RunTimes { shared_ns, mut own_ns } = times;
        // A long entry has one write, which may come from a frame of many.
        if operations == 1 && shared_ns >= ALONE_NS {
            add(&mut own_ns, [(0, shared_ns)]);
            return RunShares { each_ns: 0, own_ns };
        }
        RunShares { each_ns: shared_ns / operations.max(1) as u64, own_ns }
    }

    /// The time of these operations. It saturates, because a peer may report anything.
    #[inline]
    pub fn total_ns(&self, operations: Range<usize>) -> u64 {
        let shared_ns = self.each_ns.saturating_mul((operations.end - operations.start) as u64);
        if self.own_ns.is_empty() {
            return shared_ns;
        }
        self.own_ns.range(operations).fold(shared_ns, |sum, (_, ns)| sum.saturating_add(*ns))
    }

    #[inline]
    pub fn share(&self, operations: Range<usize>) -> RunShare {
        let Range { start, end } = operations;
        let mut share = RunShare { total_ns: self.total_ns(operations), own_ns: Vec::new() };
        if !self.own_ns.is_empty() {
            share.own_ns.extend(self.own_ns.range(start..end).map(|(at, ns)| (at - start, *ns)));
        }
        share
    }
}

impl RunShare {
    /// Reports it for the current request.
    #[inline]
    pub fn report(self) {
        report_ran(self.total_ns);
        if !self.own_ns.is_empty() {
            report_own(self.own_ns);
        }
    }
}
