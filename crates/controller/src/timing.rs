//! Timeouts and intervals that several parts of the controller share.

use std::time::Duration;

use raftcache_base::runtime::backoff::Backoff;

/// Timeout of one attempt to reach the controller's leader.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause before another attempt when there is no leader hint.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Replaces the first of these pauses, so that a node without a replica soon learns of an early election.
pub(crate) const ELECTION_PAUSE: Duration = Duration::from_millis(20);
/// Timeout of one report to the controller. The report is retried afterwards.
pub(crate) const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that a peer has to answer a hello.
pub(crate) const HELLO_TIMEOUT: Duration = Duration::from_secs(1);
/// Poll interval for state that has no change notification.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Backoff between retries.
pub(crate) const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
/// Interval of repeated warnings: what the node waits for, and callers from another cluster.
pub(crate) const WARN_EVERY: Duration = Duration::from_secs(30);
