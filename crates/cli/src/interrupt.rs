//! Ends a command at SIGINT or SIGTERM by an error, so that it releases its locks and removes its temporary files.

use std::io::{self, Write as _, stderr};
use std::sync::{LazyLock, OnceLock};
use std::time::Duration;

use anyhow::{anyhow, ensure};
use raftcache_base::runtime::clock::now;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio_util::sync::CancellationToken;

use crate::exit;

/// A wrapper such as `timeout` or `sudo` can deliver one request twice within this time.
const REPEAT_TIME_MAX: Duration = Duration::from_millis(200);
const INTERRUPTED: &str = "interrupted";

static STOP: LazyLock<CancellationToken> = LazyLock::new(CancellationToken::new);
static LISTENER: OnceLock<io::Result<()>> = OnceLock::new();
static DEFERRAL: Semaphore = Semaphore::const_new(1);

/// Catches both signals until the process ends. A second signal ends the process at once.
pub fn listen() -> anyhow::Result<()> {
    let started = LISTENER.get_or_init(start_listener).as_ref();
    started.copied().map_err(|error| anyhow!("cannot listen for signals: {error}"))
}

/// The listener has its own thread, because the command's thread may block on a server that does not answer.
fn start_listener() -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (mut interrupt, mut terminate) = {
        let _entered = runtime.enter();
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?)
    };
    let mut next_signal = async move || {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    };
    let listen = move || {
        runtime.block_on(next_signal());
        let first_at = now();
        STOP.cancel();
        // A closed pipe must not end the listener.
        _ = writeln!(stderr(), "stopping; a second signal aborts");
        loop {
            runtime.block_on(next_signal());
            if now() - first_at >= REPEAT_TIME_MAX {
                std::process::exit(exit::NO.into());
            }
        }
    };
    std::thread::Builder::new().name("signals".to_owned()).spawn::<_, ()>(listen).map(drop)
}

/// Fails once `listen` has caught a signal. Long work that never awaits calls this between its steps.
pub fn check() -> anyhow::Result<()> {
    ensure!(!STOP.is_cancelled(), INTERRUPTED);
    Ok(())
}

/// Keeps `unless_interrupted` from dropping its work, until the result is dropped.
pub async fn defer() -> SemaphorePermit<'static> {
    DEFERRAL.acquire().await.expect("the semaphore is never closed")
}

/// Drops `work` at the first signal.
pub async fn unless_interrupted<T>(
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    listen()?;
    let stopped = async {
        STOP.cancelled().await;
        defer().await
    };
    tokio::select! {
        biased;
        _ = stopped => Err(anyhow!(INTERRUPTED)),
        result = work => result,
    }
}
