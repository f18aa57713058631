//! The requests that this node has denied: a counter, and the entries of `ACL LOG`.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use prometheus::IntCounterVec;
use raftcache_core::types::Reason;

use super::WithZeros as _;
use crate::runtime::clock::{Clock as _, Instant, SystemClock, now};

/// Both as in Redis.
const ENTRIES_MAX: usize = 128;
const MERGED_WITHIN: Duration = Duration::from_secs(60);

/// Where a request came from.
#[derive(Clone, Copy, Debug)]
pub struct Requester {
    /// `toplevel`, `multi` or `lua`.
    pub context: &'static str,
    /// Unknown inside a script.
    pub address: Option<SocketAddr>,
}

/// Equal denials, with the requester and the time of the last.
#[derive(Clone, Debug)]
pub struct DenialEntry {
    pub id: u64,
    pub count: u64,
    /// `auth`, `command` or `key`.
    pub reason: &'static str,
    pub object: String,
    pub user: String,
    pub from: Requester,
    /// The line of a Redis client in `CLIENT LIST`.
    pub client: Option<String>,
    pub at: Instant,
    /// Unix times of the first and the last denial.
    pub created_ms: u64,
    pub updated_ms: u64,
}

#[derive(Debug)]
pub struct DenialLog {
    /// The newest first. parking_lot: never held across an await.
    entries: Mutex<VecDeque<DenialEntry>>,
    next_id: AtomicU64,
    total: IntCounterVec,
}

impl DenialLog {
    pub(super) fn new(total: IntCounterVec) -> Self {
        let total = total.with_zeros([
            "auth",
            "channel",
            "command",
            "key",
            "protected_mode",
            "unauthenticated",
        ]);
        DenialLog { entries: Mutex::default(), next_id: AtomicU64::new(0), total }
    }

    pub fn record(&self, user: &str, reason_and_object: (&'static str, &str), from: Requester) {
        self.record_client(user, reason_and_object, from, None);
    }

    /// Like `record`, with `DenialEntry::client`.
    pub fn record_client(
        &self,
        user: &str,
        (reason, object): (&'static str, &str),
        from: Requester,
        client: Option<String>,
    ) {
        self.total.with_label_values(&[reason]).inc();
        let (mut entries, at) = (self.entries.lock(), now());
        let same = entries.iter().position(|entry| {
            (entry.reason, &*entry.object, &*entry.user, entry.from.context)
                == (reason, object, user, from.context)
                && at < entry.at + MERGED_WITHIN
        });
        let updated_ms = SystemClock.wall_ms();
        let (id, count, created_ms) = match same.and_then(|same| entries.remove(same)) {
            Some(entry) => (entry.id, entry.count + 1, entry.created_ms),
            None => (self.next_id.fetch_add(1, Ordering::Relaxed), 1, updated_ms),
        };
        entries.push_front(DenialEntry {
            id,
            count,
            reason,
            object: object.to_owned(),
            user: user.to_owned(),
            from,
            client,
            at,
            created_ms,
            updated_ms,
        });
        entries.truncate(ENTRIES_MAX);
    }

    /// Counts a request that lacks credentials, or that protected mode refuses. It gets no entry.
    pub fn count_stranger(&self, reason: &Reason) {
        if matches!(reason, Reason::Unauthenticated | Reason::ProtectedMode) {
            self.total.with_label_values(&[reason.name()]).inc();
        }
    }

    pub fn latest(&self, count: usize) -> Vec<DenialEntry> {
        self.entries.lock().iter().take(count).cloned().collect()
    }

    pub fn clear(&self) {
        self.entries.lock().clear();
    }
}
