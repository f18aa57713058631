//! Counts and logs the requests that exceed a size limit. Some client libraries swallow these errors.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus::IntCounterVec;
use raftcache_core::types::{ErrorText, LimitSetting};

use super::WithZeros as _;
use crate::runtime::clock::{Instant, now};
use crate::runtime::log_limit::LogLimit;

const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// How long the status shows a refusal.
const WARNING_TIME: Duration = Duration::from_secs(15 * 60);

/// The oversized requests of one node's clients.
#[derive(Debug)]
pub struct OversizedRequests {
    counts: IntCounterVec,
    log: LogLimit<&'static str>,
    /// The time of each setting's last refusal. parking_lot: held briefly, never across an await.
    last: Mutex<BTreeMap<&'static str, Instant>>,
}

impl OversizedRequests {
    pub(super) fn new(counts: IntCounterVec) -> Self {
        let counts = counts.with_zeros(LimitSetting::ALL.iter().map(|setting| setting.name()));
        OversizedRequests { counts, log: LogLimit::new(LOG_INTERVAL), last: Mutex::default() }
    }

    /// Counts an error reply, if it is that of a size limit. The text may hold user data, and is not logged.
    #[cold]
    pub fn on_error_reply(&self, command: &str, error: &ErrorText) {
        if let Some(setting) = error.exceeded_limit() {
            self.count(command, setting);
        }
    }

    /// Counts a request that exceeded `setting`.
    #[cold]
    pub fn count(&self, command: &str, setting: LimitSetting) {
        let limit = setting.name();
        let count = self.counts.with_label_values(&[limit]);
        count.inc();
        self.last.lock().insert(limit, now());
        if self.log.allows(limit) {
            tracing::warn!(limit, command, total = count.get(), "refused an oversized request");
        }
    }

    /// One line for each limit that has refused a request lately.
    pub fn warnings(&self) -> Vec<String> {
        let mut last = self.last.lock();
        last.retain(|_, at| now() < *at + WARNING_TIME);
        let line = |(limit, at): (&&str, &Instant)| {
            let (count, ago) =
                (self.counts.with_label_values(&[*limit]).get(), (now() - *at).as_secs());
            format!("requests above {limit} were refused: {count} in all, the last {ago} s ago")
        };
        last.iter().map(line).collect()
    }
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::ErrorKind;

    use super::*;
    use crate::metrics::Metrics;

    #[tokio::test(start_paused = true)]
    async fn a_refusal_is_a_warning_for_a_while() {
        let metrics = Metrics::new();
        let text = "ERR value: too long (limits.value_max)";
        for kind in [ErrorKind::Other, ErrorKind::Limit(LimitSetting::Value)] {
            metrics.oversized.on_error_reply("set", &ErrorText::new(text, kind));
        }
        let expected = "requests above limits.value_max were refused: 1 in all, the last 0 s ago";
        assert_eq!(metrics.oversized.warnings(), [expected]);
        tokio::time::advance(WARNING_TIME).await;
        assert!(metrics.oversized.warnings().is_empty());
    }
}
