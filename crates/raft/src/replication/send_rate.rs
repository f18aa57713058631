//! Limits the rate at which a node sends snapshots and slots, over all its groups, to leave bandwidth for clients.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_base::runtime::clock::{Instant, now};
use tokio::time::sleep_until;

/// Shared by all replicas of a node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct SendRate {
    bytes_per_second: u64,
    /// When the next bytes may go. Held for moments.
    next: Arc<Mutex<Instant>>,
}

impl SendRate {
    pub fn new(bytes_per_second: u64) -> Self {
        SendRate { bytes_per_second: bytes_per_second.max(1), next: Arc::new(Mutex::new(now())) }
    }

    /// Waits until so many bytes may go.
    pub async fn pass(&self, bytes: usize) {
        let takes = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        let turn = {
            let mut next = self.next.lock();
            let turn = (*next).max(now());
            *next = turn + takes;
            turn
        };
        sleep_until(turn).await;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn two_that_send_share_the_rate_and_a_pause_saves_nothing_up() {
        let (rate, start) = (SendRate::new(1_000), now());
        let send = async || {
            for _ in 0..10 {
                rate.pass(100).await;
            }
        };
        join(send(), send()).await;
        assert_eq!((now() - start).as_millis(), 1_900);
        tokio::time::sleep(Duration::from_secs(60)).await;
        let start = now();
        send().await;
        assert_eq!((now() - start).as_millis(), 900);
    }
}
