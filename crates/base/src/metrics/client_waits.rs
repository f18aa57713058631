//! Counts the Redis clients that wait where others are refused (INV-10). Their overload shows only here, and as latency.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus::{HistogramVec, IntGauge};

use super::Section;
use crate::metric_set;
use crate::runtime::clock::{Instant, now};

/// The status mentions waits once the node has had some for this long without a break.
const LASTING: Duration = Duration::from_secs(1);

metric_set! {
    pub struct ClientWaits(r) {
        /// Since when `waiting` is above 0. parking_lot: held for moments, and while `waiting` changes.
        since: Arc<Mutex<Option<Instant>>> = Arc::default();
        /// Requests of Redis clients that [wait for a limit](../operate/shed-load.md#redis-clients-wait).
        #[metric(Section::Requests, "requests")]
        pub waiting: IntGauge = r.gauge("requests_waiting", "Requests of Redis clients that wait for a limit");
        /// How long the requests of Redis clients waited, by the `limit` that first held them up.
        #[metric(Section::Requests, "seconds")]
        pub seconds: HistogramVec =
            r.latencies("request_wait_seconds", "Waits of Redis clients for a limit", &["limit"]);
    }
}

/// Counts one wait until it is dropped.
#[derive(Debug)]
#[must_use]
pub struct ClientWait<'a> {
    waits: &'a ClientWaits,
    limit: &'static str,
    began: Instant,
}

impl ClientWaits {
    pub fn begin(&self, limit: &'static str) -> ClientWait<'_> {
        let began = now();
        let mut since = self.since.lock();
        since.get_or_insert(began);
        self.waiting.inc();
        ClientWait { waits: self, limit, began }
    }

    /// The line of the node's status, if requests have been waiting for a while.
    pub fn warning(&self) -> Option<String> {
        let lasted = now() - (*self.since.lock())?;
        (lasted >= LASTING).then(|| {
            format!(
                "overloaded for {} s: {} requests of Redis clients wait; raftcache_request_wait_seconds names the limit",
                lasted.as_secs(),
                self.waiting.get()
            )
        })
    }
}

impl Drop for ClientWait<'_> {
    fn drop(&mut self) {
        let ClientWaits { since, waiting, seconds } = self.waits;
        seconds.with_label_values(&[self.limit]).observe((now() - self.began).as_secs_f64());
        let mut since = since.lock();
        waiting.dec();
        since.take_if(|_| waiting.get() == 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::Metrics;

    #[tokio::test(start_paused = true)]
    async fn the_status_mentions_only_waits_without_a_break() {
        let waits = &Metrics::new().waits;
        let first = waits.begin("batches");
        assert_eq!(waits.warning(), None);
        tokio::time::advance(2 * LASTING).await;
        let second = waits.begin("reply_bytes");
        drop(first);
        assert!(waits.warning().unwrap().starts_with("overloaded for 2 s: 1 requests"));
        drop(second);
        let _third = waits.begin("batches");
        assert_eq!(waits.warning(), None);
        assert_eq!(waits.seconds.with_label_values(&["batches"]).get_sample_sum(), 2.0);
    }
}
