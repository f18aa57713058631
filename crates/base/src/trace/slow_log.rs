//! The latest slow requests of a node, over all protocols.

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
use crate::runtime::clock::Instant;

/// Upper bound of `slowlog.entries_max`.
pub const SLOW_ENTRIES_MAX: usize = 10_000;
/// Bytes that are kept of a key, as of an argument in Redis.
const TEXT_BYTES_MAX: usize = 128;

section! {
    /// The slow log: section `slowlog`.
    #[derive(Copy)]
    pub struct SlowLogSettings {
        /// A request that takes at least this long enters the [slow log](docs/operate/tracing.md#read-the-slow-log).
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
    pub client_name: String,
    pub user: Option<String>,
    pub trace_id: Option<u128>,
    pub last_wait: Option<Wait>,
}

impl SlowRequest {
    pub fn duration_us(&self) -> u32 {
        micros(self.summary.arrived, self.summary.ended)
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
    /// Newest first. Invariant: at most `entries_max`.
    entries: VecDeque<SlowEntry>,
    entries_max: usize,
    next_id: u64,
}

impl SlowLog {
    pub(super) fn new(settings: SlowLogSettings, counted: IntCounter) -> Self {
        let threshold_us = i64::try_from(settings.threshold.as_micros()).unwrap_or(i64::MAX).into();
        let ring =
            SlowEntries { entries: VecDeque::new(), entries_max: settings.entries_max, next_id: 0 };
        SlowLog { threshold_us, ring: Mutex::new(ring), counted }
    }

    #[inline]
    pub fn is_slow(&self, took: Duration) -> bool {
        u128::try_from(self.threshold_us())
            .is_ok_and(|threshold_us| took.as_micros() >= threshold_us)
    }

    pub fn push(&self, request: SlowRequest) {
        self.counted.inc();
        let ring = &mut *self.ring.lock();
        ring.entries.push_front((ring.next_id, request));
        ring.entries.truncate(ring.entries_max);
        ring.next_id += 1;
    }

    /// Newest first.
    pub fn newest(&self, count: usize) -> Vec<SlowEntry> {
        self.ring.lock().entries.iter().take(count).cloned().collect()
    }

    pub fn count(&self) -> usize {
        self.ring.lock().entries.len()
    }

    pub fn reset(&self) {
        self.ring.lock().entries.clear();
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
        ring.entries.truncate(entries_max);
    }
}
