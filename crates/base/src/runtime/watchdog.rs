//! Watches whether the runtime makes progress, from a thread of its own.
//!
//! The runtime's [`Sampler`] takes samples, and the thread counts its polls that found no new one. So time in which
//! the whole process was stopped or suspended does not count. After `stall` the thread logs an error and the
//! liveness check fails. After `abort` it aborts the process, so that a supervisor can restart it: a stalled
//! runtime answers no health check, so nothing outside can detect the stall.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::RwLock;
use tokio::runtime::{self, Handle};

use super::sampler::Sampler;
use super::task;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Time without a sample after which the liveness check fails.
    pub stall: Duration,
    /// Time without a sample after which the process aborts; `None`: never.
    pub abort: Option<Duration>,
}

#[derive(Debug)]
pub struct Watchdog {
    runtime: runtime::Id,
    sampler: Arc<Sampler>,
    /// Duration of the current stall; 0 while it is shorter than `Options::stall`.
    stalled_ms: AtomicU64,
}

/// One for each runtime of this process; `raftcache dev` has several. Held briefly.
static PROCESS: RwLock<Vec<Arc<Watchdog>>> = RwLock::new(Vec::new());

/// The longest current stall among this process's runtimes, if one has reached `Options::stall`.
pub fn current_stall() -> Option<Duration> {
    PROCESS.read().iter().filter_map(|watchdog| watchdog.current_stall()).max()
}

/// The sampler for a node that starts on the current runtime: that of its watchdog. Tests and simulations have no
/// watchdog, and each of their nodes gets its own, which pauses with it.
pub fn sampler() -> Arc<Sampler> {
    let (process, runtime) = (PROCESS.read(), Handle::current().id());
    let watchdog = process.iter().find(|watchdog| watchdog.runtime == runtime);
    watchdog.map_or_else(Sampler::start, |watchdog| Arc::clone(&watchdog.sampler))
}

/// Watches the current runtime until the process exits.
///
/// # Errors
/// No thread can be started.
pub fn watch_process(options: Options) -> std::io::Result<()> {
    let watchdog = Watchdog::start(options, || std::process::abort())?;
    PROCESS.write().push(watchdog);
    Ok(())
}

impl Watchdog {
    /// Watches the current runtime until the last handle is dropped.
    fn start(options: Options, end: impl FnOnce() + Send + 'static) -> std::io::Result<Arc<Self>> {
        let watchdog = Arc::new(Watchdog {
            runtime: Handle::current().id(),
            sampler: Sampler::start(),
            stalled_ms: AtomicU64::new(0),
        });
        let watched = Arc::downgrade(&watchdog);
        let watch = task::inherit(move || watch(&watched, options, end));
        std::thread::Builder::new().name("watchdog".to_owned()).spawn(watch)?;
        Ok(watchdog)
    }

    fn current_stall(&self) -> Option<Duration> {
        let stalled_ms = self.stalled_ms.load(Ordering::Relaxed);
        (stalled_ms > 0).then(|| Duration::from_millis(stalled_ms))
    }
}

fn watch(watched: &Weak<Watchdog>, options: Options, end: impl FnOnce()) {
    let (mut seen, mut still) = (0, Duration::ZERO);
    loop {
        std::thread::sleep(POLL_INTERVAL);
        let Some(watchdog) = watched.upgrade() else { return };
        let samples = watchdog.sampler.count();
        let before = still;
        still = if samples == seen { still + POLL_INTERVAL } else { Duration::ZERO };
        seen = samples;
        let stalled = still >= options.stall;
        let stalled_ms = if stalled { still.as_millis() } else { 0 };
        watchdog.stalled_ms.store(u64::try_from(stalled_ms).unwrap_or(u64::MAX), Ordering::Relaxed);
        if stalled && before < options.stall {
            tracing::error!(?still, "the runtime is stalled: no task runs, no request is served");
        } else if before >= options.stall && still.is_zero() {
            tracing::warn!(stood_still = ?before, "the runtime resumed");
        }
        if options.abort.is_some_and(|limit| still >= limit) {
            tracing::error!(?still, "aborting the stalled process, so that it can be restarted");
            return end();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::runtime::clock::now;

    #[test]
    fn a_runtime_that_stands_still_is_told_and_ended_and_one_that_is_busy_is_not() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (ended_tx, ended) = mpsc::channel();
        let stall = 2 * POLL_INTERVAL;
        let options = Options { stall, abort: Some(20 * POLL_INTERVAL) };
        let watchdog = runtime.block_on(async {
            let end = move || ended_tx.send(()).unwrap();
            let watchdog = Watchdog::start(options, end).unwrap();
            // Work in short pieces, for several times as long as it takes to be told.
            let until = now() + 4 * stall;
            while now() < until {
                tokio::task::yield_now().await;
            }
            watchdog
        });
        assert_eq!(watchdog.current_stall(), None);
        assert!(ended.try_recv().is_err(), "it worked all the time");
        // Nobody drives the runtime any more.
        let (began, timeout) = (now(), Duration::from_secs(30));
        while watchdog.current_stall().is_none() {
            assert!(now() < began + timeout, "it is not told");
            std::thread::yield_now();
        }
        assert!(now() - began >= stall - POLL_INTERVAL, "not before its time");
        // It goes on, and that is seen.
        runtime.block_on(async {
            let until = now() + timeout;
            while watchdog.current_stall().is_some() {
                assert!(now() < until, "it is not told that it goes on");
                tokio::task::yield_now().await;
            }
        });
        ended.recv_timeout(timeout).expect("it is ended after a long standstill");
        assert!(watchdog.current_stall() >= Some(20 * POLL_INTERVAL));
    }
}
