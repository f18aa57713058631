//! The peaks and rates of `INFO`. They are sampled once a second, so that no command pays for them.

use std::sync::Arc;
use std::time::Duration;

use raftcache_base::runtime::clock::now;

use crate::resp::clients::efforts::EffortCollector;
use crate::resp::shared::Resp;

const INTERVAL: Duration = Duration::from_secs(1);
/// As in Redis, a buffer is recent for eight seconds.
const RECENT_SAMPLES: usize = 8;

#[derive(Debug, Default)]
pub(in crate::resp) struct InfoSamples {
    peak_bytes: u64,
    /// From and to Redis clients, and then from and to peers.
    pub(in crate::resp) kib_per_second: [f64; 4],
    /// The largest input and output buffer of each sample.
    buffers: [[usize; 2]; RECENT_SAMPLES],
}

impl InfoSamples {
    /// Returns the peak of `used_memory`.
    pub(in crate::resp) fn raise_peak(&mut self, used_bytes: u64) -> u64 {
        self.peak_bytes = self.peak_bytes.max(used_bytes);
        self.peak_bytes
    }

    /// The largest input and output buffer among the recent samples and `current`.
    pub(in crate::resp) fn largest_buffers(&self, current: [usize; 2]) -> [usize; 2] {
        self.buffers.iter().fold(current, |a, b| [a[0].max(b[0]), a[1].max(b[1])])
    }
}

/// Takes samples until the node stops. Also sweeps the idle timers and feeds the time ledger, which need no wake-up of
/// their own.
pub(in crate::resp) async fn run(resp: Arc<Resp>) {
    let peers = &resp.metrics.peers;
    let mut before = [0, 0, peers.received_bytes.get(), peers.sent_bytes.get()];
    let mut sampled = now();
    let _collector = EffortCollector::register(&resp.clients, &resp.metrics);
    while resp.cancel.run_until_cancelled(tokio::time::sleep(INTERVAL)).await.is_some() {
        let used = resp.front.service.used_bytes();
        resp.clients.sweep_idle_timers();
        resp.metrics.time_ledger.collect();
        let survey = resp.clients.survey();
        let [input, output, ..] = survey.traffic;
        let bytes = [input, output, peers.received_bytes.get(), peers.sent_bytes.get()];
        let seconds = (now() - sampled).as_secs_f64();
        let mut samples = resp.clients.samples.lock();
        samples.raise_peak(used);
        samples.kib_per_second = std::array::from_fn(|at| {
            bytes[at].saturating_sub(before[at]) as f64 / 1024.0 / seconds
        });
        samples.buffers.rotate_right(1);
        samples.buffers[0] = survey.largest_buffers;
        (before, sampled) = (bytes, now());
    }
}
