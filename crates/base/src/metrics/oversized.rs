//! Counts and logs the requests that exceed a size limit. Some client libraries swallow these errors.
//!
//! Such an error may come from a parser, a check, another node's state machine or a script. Only its text reaches the
//! front end in every case, so the limit is recognised by the setting that the text names.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus::IntCounterVec;
use raftcache_core::types::{Error, Reason};

use crate::runtime::clock::{Instant, now};
use crate::runtime::log_limit::LogLimit;

const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// How long the status shows a refusal.
const WARNING_TIME: Duration = Duration::from_secs(15 * 60);
/// A script can return an error of any length.
const SEARCHED_CHARS_MAX: usize = 512;

/// The values of the label `limit`.
const SETTINGS: [&str; 16] = [
    "limits.key_max",
    "limits.value_max",
    "limits.request_max",
    "limits.transaction_operations_max",
    "limits.transaction_size_max",
    "limits.reads_reply_size_max",
    "limits.script_time_max",
    "limits.script_memory_max",
    "limits.script_size_max",
    "limits.script_writes_max",
    "cluster.maxmemory",
    "clients.message_max",
    "resp.command.arguments_max",
    "resp.command.bulk_max",
    "resp.command.request_max",
    "resp.keys_size_max",
];

/// Errors that name several settings, or keep the text of Redis or of level 2.
const PHRASES: [(&str, &str); 6] = [
    ("(proto-max-bulk-len)", "limits.value_max"),
    ("value: the cache entry takes", "cluster.maxmemory"),
    ("the replies of the transaction take", "limits.reads_reply_size_max"),
    ("reply: takes more than", "limits.request_max"),
    // Not among `SETTINGS`: the other errors that name it are transient.
    ("reply: the node has memory for", "memory.process_max"),
    ("work: the command touches", "limits.request_max"),
];

fn setting_of(text: &str) -> Option<&'static str> {
    let text = text.char_indices().nth(SEARCHED_CHARS_MAX).map_or(text, |(end, _)| &text[..end]);
    let phrase = PHRASES.into_iter().find(|(phrase, _)| text.contains(phrase));
    let named = |rest: &str| SETTINGS.into_iter().find(|setting| rest.starts_with(setting));
    phrase.map(|(_, setting)| setting).or_else(|| text.split('(').skip(1).find_map(named))
}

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
        // An alert sees the first refusal only if its series exists before.
        for setting in SETTINGS.into_iter().chain(PHRASES.map(|(_, setting)| setting)) {
            counts.with_label_values(&[setting]).inc_by(0);
        }
        OversizedRequests { counts, log: LogLimit::new(LOG_INTERVAL), last: Mutex::default() }
    }

    /// Counts an error that a client gets, if it is that of a size limit. The text may hold user data, and is not logged.
    #[cold]
    pub fn on_error_text(&self, command: &str, text: &str) {
        let Some(limit) = setting_of(text) else { return };
        let count = self.counts.with_label_values(&[limit]);
        count.inc();
        self.last.lock().insert(limit, now());
        if self.log.allows(limit) {
            tracing::warn!(limit, command, total = count.get(), "refused an oversized request");
        }
    }

    /// As `on_error_text`. A reply that was too large is left out: gRPC clients ask for the rest as a matter of course.
    #[cold]
    pub fn on_error(&self, command: &str, error: &Error) {
        use Reason::{InvalidArgument, ScriptStopped, TooLarge};
        if matches!(error.reason, InvalidArgument { .. } | TooLarge { .. } | ScriptStopped { .. }) {
            self.on_error_text(command, &error.to_string());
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
    use raftcache_core::types::Refusal;
    use raftcache_core::types::commands::StopCause;

    use super::*;
    use crate::metrics::Metrics;

    #[test]
    fn every_size_refusal_of_a_shard_is_recognised() {
        let (bytes, bytes_max) = (2, 1);
        let is_limit = |cause: &StopCause| !matches!(cause, StopCause::Killed | StopCause::Fault);
        let causes = StopCause::ALL.into_iter().filter(is_limit);
        for refusal in causes.map(|cause| Refusal::ScriptStopped { cause, limit: 1 }).chain([
            Refusal::TooLarge { bytes, bytes_max },
            Refusal::ReplyTooLarge { bytes, bytes_max },
            Refusal::TooMuchWork { bytes, bytes_max },
        ]) {
            let text = Error::from(refusal).to_string();
            assert!(setting_of(&text).is_some(), "{text}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_is_a_warning_for_a_while() {
        let metrics = Metrics::new();
        metrics.oversized.on_error_text("get", "ERR unknown command 'limits.value_max'");
        metrics.oversized.on_error_text("set", "ERR value: too long (limits.value_max, lowered)");
        let expected = "requests above limits.value_max were refused: 1 in all, the last 0 s ago";
        assert_eq!(metrics.oversized.warnings(), [expected]);
        tokio::time::advance(WARNING_TIME).await;
        assert!(metrics.oversized.warnings().is_empty());
    }
}
