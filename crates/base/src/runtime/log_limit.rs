//! Rate limit for log lines, so that a repeating line does not bury the others.

use std::time::Duration;

use parking_lot::Mutex;

use super::clock::{Instant, now};

/// Subjects tracked at a time; further subjects are not logged.
const SUBJECTS_MAX: usize = 256;

/// Allows one line per subject and interval.
#[derive(Debug)]
pub struct LogLimit<K> {
    every: Duration,
    /// When each subject was last logged. Held briefly, never across an await.
    last_logged: Mutex<Vec<(K, Instant)>>,
}

impl<K: PartialEq> LogLimit<K> {
    pub fn new(every: Duration) -> Self {
        LogLimit { every, last_logged: Mutex::default() }
    }

    /// Whether `subject` may be logged now. A true result starts its interval.
    pub fn allows(&self, subject: K) -> bool {
        let at = now();
        let mut last_logged = self.last_logged.lock();
        last_logged.retain(|(_, last)| at < *last + self.every);
        if last_logged.iter().any(|(known, _)| *known == subject)
            || last_logged.len() >= SUBJECTS_MAX
        {
            return false;
        }
        last_logged.push((subject, at));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_subject_is_told_once_an_interval_and_their_number_is_bounded() {
        let limit = LogLimit::new(Duration::from_secs(30));
        assert!(limit.allows(1) && limit.allows(2) && !limit.allows(1));
        tokio::time::advance(Duration::from_secs(29)).await;
        assert!(!limit.allows(1));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(limit.allows(1) && !limit.allows(1));
        let last_logged = (0..1_000).filter(|subject| limit.allows(*subject)).count();
        assert_eq!(last_logged, SUBJECTS_MAX - 1);
    }
}
