//! SIGTERM and SIGINT stop the process gracefully; a second one stops it at once.

use anyhow::Context;
use raftcache_base::runtime::{heavy, task, watchdog};
use raftcache_node::config::Runtime;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// Exit code of a process that did not wait for its graceful stop.
const FORCED: i32 = 130;

/// Runs `work` on a new runtime under a watchdog. The first signal cancels the token.
pub fn run_until_signal<F>(
    settings: &Runtime,
    work: impl FnOnce(CancellationToken) -> F,
) -> anyhow::Result<()>
where
    F: Future<Output = anyhow::Result<()>>,
{
    let runtime = match settings.workers() {
        // One worker cannot steal work, and this scheduler avoids the atomics and wake-ups of work stealing.
        1 => tokio::runtime::Builder::new_current_thread().enable_all().build(),
        workers => task::runtime(None, workers),
    };
    let runtime = runtime.context("cannot start the runtime")?;
    heavy::use_threads();
    runtime.block_on(async {
        watchdog::watch_process(settings.watchdog()).context("cannot start the watchdog")?;
        let mut terminate = signal(SignalKind::terminate()).context("cannot listen for SIGTERM")?;
        let mut interrupt = signal(SignalKind::interrupt()).context("cannot listen for SIGINT")?;
        let cancel = CancellationToken::new();
        let watched = cancel.clone();
        task::spawn("signals", async move {
            for again in [false, true] {
                let name = tokio::select! {
                    biased;
                    _ = terminate.recv() => "SIGTERM",
                    _ = interrupt.recv() => "SIGINT",
                };
                if again {
                    tracing::warn!(signal = name, "forced to stop");
                    std::process::exit(FORCED);
                }
                tracing::info!(signal = name, "shutting down; signal again to force");
                watched.cancel();
            }
        });
        work(cancel).await
    })
}
