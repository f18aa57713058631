//! Lets openraft's timer run only where an election may be due. Elections are all that it is needed for, as
//! `heartbeat.rs` beats for all groups, and it wakes two tasks of each replica 33 times a second.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use raftcache_base::runtime::clock::{Instant, now};

/// A replica's last contact with its leader, and whether openraft's timer runs.
#[derive(Debug)]
pub(super) struct ElectionTimer {
    start: Instant,
    /// Milliseconds from the start to the last sign of life of a leader; `u64::MAX`: there was none.
    leader_contact_ms: AtomicU64,
    runs: AtomicBool,
}

impl ElectionTimer {
    /// The timer starts out running, as openraft's does.
    pub(super) fn new() -> Self {
        let (leader_contact_ms, runs) = (AtomicU64::new(u64::MAX), AtomicBool::new(true));
        ElectionTimer { start: now(), leader_contact_ms, runs }
    }

    /// Records a contact with a leader; openraft's time-out counts from `at` or later.
    pub(super) fn on_leader_contact(&self, at: Instant) {
        let ms = at.saturating_duration_since(self.start).as_millis();
        self.leader_contact_ms.store(u64::try_from(ms).unwrap_or(u64::MAX), Ordering::Release);
    }

    /// Whether the timer must run from now on; `None` if nothing changes. Call it at least once in each `interval`:
    /// then the timer runs before the shortest election time-out, `shortest`, is over.
    pub(super) fn switch(
        &self,
        leads: bool,
        interval: Duration,
        shortest: Duration,
    ) -> Option<bool> {
        let leader_contact_ms = self.leader_contact_ms.load(Ordering::Acquire);
        let is_quiet = || {
            let contact = self.start.checked_add(Duration::from_millis(leader_contact_ms));
            // It is asked again after one interval, and openraft takes up to a fifth of one to wake.
            contact.is_none_or(|contact| now() + 2 * interval >= contact + shortest)
        };
        let must_run = !leads && (leader_contact_ms == u64::MAX || is_quiet());
        (self.runs.swap(must_run, Ordering::AcqRel) != must_run).then_some(must_run)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(150);
    const SHORTEST: Duration = Duration::from_millis(750);

    #[tokio::test(start_paused = true)]
    async fn it_stands_still_while_a_leader_is_heard_of_and_runs_before_an_election_is_due() {
        let timer = ElectionTimer::new();
        let switch = || timer.switch(false, INTERVAL, SHORTEST);
        assert_eq!(switch(), None, "nobody was heard of: it goes on running");
        timer.on_leader_contact(now());
        assert_eq!(switch(), Some(false));
        let mut intervals = 0;
        while switch().is_none() {
            tokio::time::advance(INTERVAL).await;
            intervals += 1;
        }
        assert!(intervals * INTERVAL < SHORTEST, "it runs after {intervals} intervals");
        assert_eq!(switch(), None, "it goes on running");
        timer.on_leader_contact(now());
        assert_eq!(switch(), Some(false));
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_needs_none_and_one_that_was_deposed_does() {
        let timer = ElectionTimer::new();
        assert_eq!(timer.switch(true, INTERVAL, SHORTEST), Some(false));
        assert_eq!(timer.switch(false, INTERVAL, SHORTEST), Some(true));
    }
}
