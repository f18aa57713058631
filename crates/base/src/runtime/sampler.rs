//! The one task that samples how late a runtime fires a timer.
//!
//! The watchdog counts the samples (`watchdog.rs`), a node notes the gaps between them (`interruptions.rs`), and its
//! leader guard compares their lateness with that of the peers (`node/guards/lag.rs`).

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::sync::Notify;

use super::clock::now;
use super::task;

pub const INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub struct Sampler {
    count: AtomicU64,
    /// Of the newest sample.
    lateness_us: AtomicU64,
    /// It wakes its waiters in a fixed order, as a simulation needs. tokio's watch does not.
    sampled: Notify,
}

impl Sampler {
    /// Samples the current runtime until the last handle is dropped.
    pub fn start() -> Arc<Self> {
        let sampler = Arc::new(Sampler::default());
        let weak = Arc::downgrade(&sampler);
        task::spawn("sampler", async move {
            loop {
                let due = now() + INTERVAL;
                tokio::time::sleep_until(due).await;
                let Some(sampler) = weak.upgrade() else { return };
                let lateness = now().saturating_duration_since(due);
                sampler.lateness_us.store(lateness.as_micros() as u64, Relaxed);
                sampler.count.fetch_add(1, Relaxed);
                sampler.sampled.notify_waiters();
            }
        });
        sampler
    }

    /// The samples so far. A thread outside the runtime may ask.
    pub fn count(&self) -> u64 {
        self.count.load(Relaxed)
    }

    /// Waits for the next sample, and returns how late its timer fired.
    pub async fn next(&self) -> Duration {
        self.sampled.notified().await;
        Duration::from_micros(self.lateness_us.load(Relaxed))
    }
}

/// The real time for which a worker of the current runtime has not been idle, on average.
pub fn busy_time() -> Duration {
    let metrics = tokio::runtime::Handle::current().metrics();
    let workers = 0..metrics.num_workers();
    let total: Duration = workers.map(|worker| metrics.worker_total_busy_duration(worker)).sum();
    total / metrics.num_workers() as u32
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn all_waiters_see_a_stall_as_one_late_sample() {
        let sampler = Sampler::start();
        assert_eq!(sampler.next().await, Duration::ZERO);
        let stall = advance(10 * INTERVAL);
        let (one, other, ()) = tokio::join!(sampler.next(), sampler.next(), stall);
        assert_eq!([one, other], [9 * INTERVAL; 2]);
        assert_eq!(sampler.next().await, Duration::ZERO);
        assert_eq!(sampler.count(), 3);
    }
}
