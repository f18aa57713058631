//! Watches the process's CPU use, and sets the share of requests that the node sheds (docs/adr/0022).

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use raftcache_service::{AdmissionLimits, Shedder};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::guards::cpu_meter::CpuMeter;

/// A multiple of the kernel's default period of a quota, so that throttling does not distort a sample.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Clients keep this share even if other work, such as replication, exceeds the threshold by itself.
const ADMITTED_MIN: f64 = 0.05;
/// The largest factor by which one sample changes the admitted share.
const STEP_MAX: f64 = 1.2;

/// Runs until cancelled.
pub(crate) async fn run(shedder: Arc<Shedder>, limits: AdmissionLimits, cancel: CancellationToken) {
    let (mut control, mut meter) = (CpuControl::new(&limits), CpuMeter::start());
    while cancel.run_until_cancelled(sleep(POLL_INTERVAL)).await.is_some() {
        shedder.shed_for_cpu(1.0 - control.observe(meter.take().share_of_cpus()));
    }
}

/// All figures are shares, 0 to 1.
struct CpuControl {
    threshold: f64,
    /// The samples of one window.
    samples: VecDeque<f64>,
    admitted: f64,
}

impl CpuControl {
    fn new(limits: &AdmissionLimits) -> Self {
        let count = (limits.cpu_window.as_millis() / POLL_INTERVAL.as_millis()) as usize;
        let threshold = f64::from(limits.cpu_threshold) / 100.0;
        CpuControl { threshold, samples: vec![0.0; count].into(), admitted: 1.0 }
    }

    /// Returns the share to admit. The average only starts the shedding: it lags, so steering by it would oscillate.
    fn observe(&mut self, used: f64) -> f64 {
        self.samples.pop_front();
        self.samples.push_back(used);
        let average = self.samples.iter().sum::<f64>() / self.samples.len() as f64;
        if average > self.threshold || self.admitted < 1.0 {
            let step = (self.threshold / used).clamp(1.0 / STEP_MAX, STEP_MAX);
            self.admitted = (self.admitted * step).clamp(ADMITTED_MIN, 1.0);
        }
        self.admitted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spike_sheds_nothing_and_an_overload_settles_at_the_threshold() {
        let limits = AdmissionLimits { cpu_threshold: 80, ..AdmissionLimits::default() };
        let mut control = CpuControl::new(&limits);
        let mut admitted_after = |samples, other_work: f64, demand: f64| {
            for _ in 0..samples {
                control.observe((other_work + demand * control.admitted).min(1.0));
            }
            control.admitted
        };
        assert_eq!(admitted_after(35, 0.2, 2.0), 1.0);
        assert!((admitted_after(50, 0.2, 2.0) - 0.3).abs() < 0.01);
        assert_eq!(admitted_after(50, 0.9, 2.0), ADMITTED_MIN);
        assert_eq!(admitted_after(20, 0.0, 0.0), 1.0);
    }
}
