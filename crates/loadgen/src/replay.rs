//! Replays a trace as an application uses a cache: it gets each key, and sets the key after a miss.
//!
//! One pipelined connection carries a window of requests. A request waits for the earlier ones of its key.
//! Otherwise two close requests would both miss.

use std::collections::HashMap;
use std::fmt;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use raftcache_client::shared::clock::now;
use serde_json::{Value, json};

use crate::drive::{Answered, Lane, Outcome};
use crate::lanes::{grpc, resp, resp_cluster};
use crate::options::{Options, Target, Via};
use crate::workload::{Op, Workload};

/// A trace has an application's real keys, which must not get generated values.
const KEY_PREFIX: &[u8] = b"trace:";
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// A sequence of requests for keys.
#[derive(Default, PartialEq, Eq, Debug)]
pub struct KeyTrace {
    /// Distinct, with the prefix.
    keys: Vec<Bytes>,
    /// Indexes into `keys`.
    requests: Vec<usize>,
}

impl KeyTrace {
    /// Takes one key from each line that is not empty.
    pub fn from_lines<'a>(
        lines: impl Iterator<Item = &'a [u8]>,
        key_bytes_max: usize,
    ) -> anyhow::Result<Self> {
        let (mut trace, mut indexes) = (Self::default(), HashMap::new());
        let bytes_max = key_bytes_max.saturating_sub(KEY_PREFIX.len());
        for (number, key) in (1_u64..).zip(lines).filter(|(_, key)| !key.is_empty()) {
            ensure!(key.len() <= bytes_max, "line {number} is longer than {bytes_max} bytes");
            let index = indexes.entry(key).or_insert_with(|| {
                trace.keys.push([KEY_PREFIX, key].concat().into());
                trace.keys.len() - 1
            });
            trace.requests.push(*index);
        }
        ensure!(!trace.keys.is_empty(), "it has no keys");
        Ok(trace)
    }
}

/// The result of a replay.
#[derive(Default, Debug)]
pub struct HitReport {
    requests: usize,
    keys: usize,
    hits: usize,
    /// Keys whose first request was a hit.
    cached_before: usize,
    elapsed: Duration,
}

impl HitReport {
    fn hit_ratio(&self) -> f64 {
        self.hits as f64 / self.requests as f64
    }

    fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.cached_before > 0 {
            let cached = self.cached_before;
            warnings.push(format!("an earlier replay left {cached} of the keys in the cache"));
        }
        if self.keys == self.requests {
            warnings.push("no line repeats; a line must hold a key and no other column".to_owned());
        }
        warnings
    }

    pub fn to_json(&self) -> Value {
        json!({
            "requests": self.requests,
            "keys": self.keys,
            "hits": self.hits,
            "misses": self.requests - self.hits,
            "hit_ratio": self.hit_ratio(),
            "seconds": self.elapsed.as_secs_f64(),
            "warnings": self.warnings(),
        })
    }
}

impl fmt::Display for HitReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { requests, keys, hits, elapsed, .. } = self;
        let (percent, misses) = (self.hit_ratio() * 100.0, requests - hits);
        writeln!(f, "{requests} requests for {keys} keys in {:.1} s", elapsed.as_secs_f64())?;
        writeln!(f, "hit ratio {percent:.2} % ({hits} hits, {misses} misses)")?;
        self.warnings().iter().try_for_each(|warning| writeln!(f, "warning: {warning}"))
    }
}

#[derive(Clone, Copy, Default)]
struct KeyProgress {
    /// Requests in the window. Only the first has an operation in flight.
    unfinished: usize,
    is_setting: bool,
    was_requested: bool,
}

/// Decides which operations to send. A key has at most one in flight, so its index serves as the lane's slot.
struct ReplayWindow<'a> {
    keys: &'a [Bytes],
    upcoming: std::slice::Iter<'a, usize>,
    progress: Vec<KeyProgress>,
    /// Invariant: the sum over `progress`.
    unfinished: usize,
    /// Keys whose next operation can be sent.
    sendable: Vec<usize>,
    report: HitReport,
}

impl<'a> ReplayWindow<'a> {
    fn new(KeyTrace { keys, requests }: &'a KeyTrace) -> Self {
        ReplayWindow {
            keys,
            upcoming: requests.iter(),
            progress: vec![KeyProgress::default(); keys.len()],
            unfinished: 0,
            sendable: Vec::new(),
            report: HitReport { requests: requests.len(), keys: keys.len(), ..Default::default() },
        }
    }

    /// Fills the window up to `size` requests. Returns false when the trace is finished.
    fn refill(&mut self, size: usize) -> bool {
        for &key in self.upcoming.by_ref().take(size - self.unfinished) {
            self.unfinished += 1;
            self.progress[key].unfinished += 1;
            if self.progress[key].unfinished == 1 {
                self.sendable.push(key);
            }
        }
        self.unfinished > 0
    }

    fn on_reply(&mut self, (key, outcome): Answered) -> anyhow::Result<()> {
        let progress = self.progress.get_mut(key).filter(|progress| progress.unfinished > 0);
        let progress = progress.context("a reply matches no request")?;
        match outcome {
            Outcome::Failed(failure) => bail!("{}: {failure}", self.keys[key].escape_ascii()),
            _ if progress.is_setting => progress.is_setting = false,
            Outcome::Missed => progress.is_setting = true,
            Outcome::Done => {
                self.report.hits += 1;
                self.report.cached_before += usize::from(!progress.was_requested);
            }
        }
        progress.was_requested = true;
        if !progress.is_setting {
            progress.unfinished -= 1;
            self.unfinished -= 1;
        }
        if progress.unfinished > 0 {
            self.sendable.push(key);
        }
        Ok(())
    }
}

/// Replays through the target's first address, with a window of `options.callers` requests.
/// The first failed operation ends the replay, because the ratio would be wrong.
pub async fn run(trace: &KeyTrace, options: &Options) -> anyhow::Result<HitReport> {
    options.check()?;
    let [Target { via, addrs, security, .. }] = options.targets.as_slice() else {
        bail!("--trace: not with --compare");
    };
    let addr = addrs.first().context("--addr: at least one")?;
    match via {
        Via::Pipeline => {
            let channel = grpc::connect(addr, security).await?;
            replay(grpc::Pipeline::open(channel, options.callers).await?, trace, options).await
        }
        Via::Resp => replay(resp::Resp::open(addr, security).await?, trace, options).await,
        Via::RespCluster => {
            replay(resp_cluster::RespCluster::open(addrs, security).await?, trace, options).await
        }
        _ => bail!("--trace: only for raftcache and Redis, --via pipeline, resp or resp-cluster"),
    }
}

async fn replay(
    mut lane: impl Lane,
    trace: &KeyTrace,
    options: &Options,
) -> anyhow::Result<HitReport> {
    let (mut window, mut workload) = (ReplayWindow::new(trace), Workload::new(options, 0));
    let began = now();
    while window.refill(options.callers) {
        let exchange = async {
            for key in window.sendable.drain(..) {
                let value = window.progress[key].is_setting.then(|| workload.value());
                lane.start(key, Op { key: trace.keys[key].clone(), value }).await?;
            }
            lane.flush().await?;
            lane.next().await
        };
        let reply = tokio::time::timeout(REPLY_TIMEOUT, exchange).await;
        window.on_reply(reply.with_context(|| format!("no reply in {REPLY_TIMEOUT:?}"))??)?;
        while let Some(reply) = lane.ready()? {
            window.on_reply(reply)?;
        }
    }
    Ok(HitReport { elapsed: now() - began, ..window.report })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::options;

    /// Keeps the newest keys, and runs the newest operation first.
    #[derive(Default)]
    struct FifoCache {
        capacity: usize,
        keys: Vec<Bytes>,
        in_flight: Vec<(usize, Op)>,
        in_flight_max: usize,
    }

    impl Lane for &mut FifoCache {
        async fn start(&mut self, slot: usize, op: Op) -> anyhow::Result<()> {
            assert!(self.in_flight.iter().all(|(_, other)| other.key != op.key));
            self.in_flight.push((slot, op));
            self.in_flight_max = self.in_flight_max.max(self.in_flight.len());
            Ok(())
        }

        async fn next(&mut self) -> anyhow::Result<Answered> {
            let (slot, Op { key, value }) = self.in_flight.pop().unwrap();
            if key == "trace:hang" {
                std::future::pending::<()>().await;
            }
            if value.is_some() {
                self.keys.insert(0, key.clone());
                self.keys.truncate(self.capacity);
            }
            let found = if key == "trace:fail" { Err("OOM") } else { Ok(self.keys.contains(&key)) };
            Ok((slot, Outcome::of(found)))
        }
    }

    impl FifoCache {
        fn new(capacity: usize) -> Self {
            Self { capacity, ..Self::default() }
        }

        async fn play(&mut self, keys: &str, callers: usize) -> anyhow::Result<HitReport> {
            let trace = KeyTrace::from_lines(keys.split(' ').map(str::as_bytes), 100)?;
            replay(self, &trace, &Options { callers, ..options() }).await
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_that_fits_misses_once_with_any_window() {
        for callers in [1, 2, 4, 64] {
            let mut cache = FifoCache::new(5);
            let report = cache.play("a b c d a a e e e b", callers).await.unwrap();
            let expected =
                "10 requests for 5 keys in 0.0 s\nhit ratio 50.00 % (5 hits, 5 misses)\n";
            assert_eq!(report.to_string(), expected);
            assert_eq!(cache.in_flight_max, callers.min(5));
        }
    }

    #[tokio::test]
    async fn only_a_miss_sets_the_key() {
        let report = FifoCache::new(2).play("a b a c a", 1).await.unwrap().to_json();
        assert_eq!((&report["misses"], &report["hit_ratio"]), (&json!(4), &json!(0.2)));
    }

    #[tokio::test]
    async fn a_misleading_ratio_has_a_warning() {
        let mut cache = FifoCache::new(5);
        assert!(cache.play("a b", 4).await.unwrap().warnings()[0].contains("no line repeats"));
        assert!(cache.play("a a c", 4).await.unwrap().warnings()[0].contains("left 1 of the keys"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_failure_or_a_hang_ends_the_replay() {
        for (keys, error) in [("a fail", "trace:fail: OOM"), ("a hang", "no reply in 30s")] {
            assert_eq!(FifoCache::new(5).play(keys, 4).await.unwrap_err().to_string(), error);
        }
    }
}
