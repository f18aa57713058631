//! Timeouts and intervals that several parts of the controller share.

use std::time::Duration;

use crate::runtime::backoff::Backoff;

/// Longest one attempt to reach the controller's leader may take.
pub(super) const ATTEMPT: Duration = Duration::from_secs(2);
/// Pause before another attempt when nothing says where the leader is.
pub(super) const PAUSE: Duration = Duration::from_millis(100);
/// Longest one report to the controller may take before it is made again.
pub(super) const REPORT: Duration = Duration::from_secs(5);
/// Longest a seed may take to answer a hello.
pub(super) const HELLO_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest a look at something without a signal is put off.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Between attempts of the controller.
pub(super) const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
/// How often a node says what it waits for, and who of another cluster calls it.
pub(super) const TELL_EVERY: Duration = Duration::from_secs(30);
