//! The latest slow requests of a node, over all protocols.
//!
//! One slow command makes hundreds of others wait. So the *causes*, which ran for the threshold, are kept apart from the
//! requests that only waited, and have the first claim on the log and on each listing.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use prometheus::IntCounter;
use raftcache_core::section;
use raftcache_core::text::units::time;
use raftcache_core::types::NodeId;

use super::stages::{StageTimes, Wait, WaitKind, micros};
use crate::runtime::clock::{Instant, now};

/// Upper bound of `slowlog.entries_max`.
pub const SLOW_ENTRIES_MAX: usize = 10_000;
/// Bytes that are kept of a key, as of an argument in Redis.
const TEXT_BYTES_MAX: usize = 128;
/// For so long, a listing prefers a cause to newer entries.
const CAUSE_RECENT: Duration = Duration::from_secs(60 * 60);

section! {
    /// The slow log: section `slowlog`.
    #[derive(Copy)]
    pub struct SlowLogSettings {
        /// A request that takes at least this long enters the [slow log](docs/operate/monitoring.md#read-the-slow-log).
        #[serde(with = "time")]
        threshold: Duration = time::ms(10), time::ms(0)..=time::secs(600);
        /// Entries that the node keeps.
        entries_max: usize = 128, 0..=SLOW_ENTRIES_MAX;
    }
}

/// The facts about a finished request that both its span and the slow log show.
#[derive(Clone, Copy, Debug)]
pub struct RequestSummary {
    pub protocol: &'static str,
    pub command: &'static str,
    pub operations: usize,
    pub client: Option<SocketAddr>,
    pub outcome: &'static str,
    /// The name of the error's reason.
    pub error: Option<&'static str>,
    pub arrived: Instant,
    pub started: Instant,
    pub ended: Instant,
}

/// The start of a key. A request gives its key away before it is known to be slow, and this copy needs neither an
/// allocation nor a reference count.
#[derive(Debug)]
pub struct KeyPrefix {
    start: [u8; TEXT_BYTES_MAX],
    key_bytes: usize,
}

impl KeyPrefix {
    #[inline]
    pub fn of(key: &[u8]) -> Self {
        let mut prefix = KeyPrefix { start: [0; TEXT_BYTES_MAX], key_bytes: key.len() };
        let kept = key.len().min(TEXT_BYTES_MAX);
        prefix.start[..kept].copy_from_slice(&key[..kept]);
        prefix
    }

    /// The key, cut as Redis cuts an argument.
    pub fn render(&self) -> Vec<u8> {
        match self.key_bytes.saturating_sub(TEXT_BYTES_MAX) {
            0 => self.start[..self.key_bytes].to_vec(),
            more => [&self.start[..], format!("... ({more} more bytes)").as_bytes()].concat(),
        }
    }
}

/// A slow request. Its stages are computed when it is read: on an overloaded node every request is slow.
#[derive(Clone, Debug)]
pub struct SlowRequest {
    pub summary: RequestSummary,
    /// Unix time of its end.
    pub time_ms: u64,
    /// The first key.
    pub key: Option<Vec<u8>>,
    /// The SHA-1 of its script, or the name of its function.
    pub script: Option<String>,
    pub client_name: String,
    pub user: Option<String>,
    pub trace_id: Option<u128>,
    pub last_wait: Option<Wait>,
    /// See `Timeline::ran_ns`.
    pub ran_ns: u64,
}

impl SlowRequest {
    pub fn duration_us(&self) -> u32 {
        micros(self.summary.arrived, self.summary.ended)
    }

    /// The part of the duration in which it ran. Its parts on several shards may have run at the same time.
    pub fn ran_us(&self) -> u32 {
        u32::try_from(self.ran_ns / 1_000).unwrap_or(u32::MAX).min(self.duration_us())
    }

    /// Names and microseconds, which add up to the duration.
    pub fn stages(&self) -> impl Iterator<Item = (&'static str, u32)> {
        let RequestSummary { arrived, started, ended, .. } = self.summary;
        StageTimes::of_request([arrived, started, ended], self.last_wait.as_ref()).named()
    }

    pub fn forwarded_to(&self) -> Option<NodeId> {
        match self.last_wait?.kind {
            WaitKind::Forward { to, .. } => Some(to),
            WaitKind::Stage(..) | WaitKind::Entry(_) => None,
        }
    }
}

/// A request and its id. Ids grow, also across a reset.
pub type SlowEntry = (u64, SlowRequest);

#[derive(Debug)]
pub struct SlowLog {
    /// Negative: nothing is slow.
    threshold_us: AtomicI64,
    /// parking_lot: held for a copy, never across an await.
    ring: Mutex<SlowEntries>,
    counted: IntCounter,
}

#[derive(Debug)]
struct SlowEntries {
    /// Newest first. Invariant: with `waiters`, at most `entries_max`.
    causes: VecDeque<SlowEntry>,
    waiters: VecDeque<SlowEntry>,
    entries_max: usize,
    next_id: u64,
}

/// Divides `places` among so many causes and waiters. The waiters may claim a quarter, or old causes would hide a slow disk
/// for ever.
pub fn causes_first(places: usize, causes: usize, waiters: usize) -> (usize, usize) {
    let causes = causes.min(places - waiters.min(places / 4));
    (causes, waiters.min(places - causes))
}

impl SlowEntries {
    fn trim(&mut self) {
        let (causes, waiters) =
            causes_first(self.entries_max, self.causes.len(), self.waiters.len());
        self.causes.truncate(causes);
        self.waiters.truncate(waiters);
    }
}

impl SlowLog {
    pub(super) fn new(settings: SlowLogSettings, counted: IntCounter) -> Self {
        let threshold_us = i64::try_from(settings.threshold.as_micros()).unwrap_or(i64::MAX).into();
        let (causes, waiters) = Default::default();
        let ring = SlowEntries { causes, waiters, entries_max: settings.entries_max, next_id: 0 };
        SlowLog { threshold_us, ring: Mutex::new(ring), counted }
    }

    #[inline]
    pub fn is_slow(&self, took: Duration) -> bool {
        u128::try_from(self.threshold_us())
            .is_ok_and(|threshold_us| took.as_micros() >= threshold_us)
    }

    /// Whether it ran for the threshold, or may have. A run time comes with the answer, and a caller over gRPC or HTTP
    /// that gives up on its script takes the request with it.
    pub fn is_cause(&self, request: &SlowRequest) -> bool {
        let RequestSummary { protocol, outcome, .. } = request.summary;
        let is_unanswered = protocol != "resp" && matches!(outcome, "cancelled" | "unknown");
        is_unanswered && request.script.is_some()
            || self.is_slow(Duration::from_micros(request.ran_us().into()))
    }

    pub fn push(&self, request: SlowRequest) {
        self.counted.inc();
        let is_cause = self.is_cause(&request);
        let ring = &mut *self.ring.lock();
        let entries = if is_cause { &mut ring.causes } else { &mut ring.waiters };
        entries.push_front((ring.next_id, request));
        ring.trim();
        ring.next_id += 1;
    }

    /// The newest entry, whose id monitors poll, then recent causes as `causes_first` allows, then the newest others.
    /// Sorted newest first.
    pub fn newest(&self, count: usize) -> Vec<SlowEntry> {
        let (ring, at) = (self.ring.lock(), now());
        let is_recent = |(_, cause): &&SlowEntry| at < cause.summary.ended + CAUSE_RECENT;
        let recent = ring.causes.iter().take_while(is_recent).count();
        let (preferred, _) = causes_first(count, recent, ring.waiters.len());
        let causes = ring.causes.iter().take(count).enumerate();
        let causes = causes.map(|(place, entry)| (place >= preferred, entry));
        let waiters = ring.waiters.iter().take(count).map(|entry| (true, entry));
        let mut ranked = Vec::from_iter(causes.chain(waiters));
        let newest = ranked.iter().map(|(_, (id, _))| *id).max();
        ranked.sort_by_key(|(is_other, (id, _))| (Some(*id) != newest, *is_other, Reverse(*id)));
        let mut entries =
            Vec::from_iter(ranked.into_iter().take(count).map(|(_, entry)| entry.clone()));
        drop(ring);
        entries.sort_by_key(|(id, _)| Reverse(*id));
        entries
    }

    pub fn count(&self) -> usize {
        let ring = self.ring.lock();
        ring.causes.len() + ring.waiters.len()
    }

    pub fn reset(&self) {
        let mut ring = self.ring.lock();
        ring.causes.clear();
        ring.waiters.clear();
    }

    #[inline]
    pub fn threshold_us(&self) -> i64 {
        self.threshold_us.load(Ordering::Relaxed)
    }

    pub fn set_threshold_us(&self, threshold_us: i64) {
        self.threshold_us.store(threshold_us, Ordering::Relaxed);
    }

    pub fn entries_max(&self) -> usize {
        self.ring.lock().entries_max
    }

    pub fn set_entries_max(&self, entries_max: usize) {
        assert!(entries_max <= SLOW_ENTRIES_MAX, "the caller checks the range");
        let mut ring = self.ring.lock();
        ring.entries_max = entries_max;
        ring.trim();
    }
}
