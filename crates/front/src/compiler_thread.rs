//! Runs Lua's compiler, which needs a large stack, for `SCRIPT LOAD` and `FUNCTION LOAD`.

use raftcache_base::runtime::clock::Instant;
use raftcache_base::runtime::{heavy, task};
use raftcache_core::types::{Error, Reason};
use tokio::sync::{Semaphore, oneshot};

/// Threads that a process has at a time: a compiler cannot be interrupted.
static COMPILERS: Semaphore = Semaphore::const_new(2);

pub(crate) async fn run<T: Send + 'static>(
    deadline: Instant,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    let failed = Error::script_fault;
    let result = async {
        let permit = COMPILERS.acquire().await.map_err(|error| failed(error.to_string()))?;
        let (sender, receiver) = oneshot::channel();
        let thread = std::thread::Builder::new().name("script-compiler".to_owned());
        // The caller may be gone.
        let work = move || drop((sender.send(work()), permit));
        let started = thread.stack_size(raftcache_script::STACK_BYTES).spawn(work);
        let started =
            started.map_err(|error| failed(format!("no thread for the compiler: {error}")))?;
        if heavy::runs_in_place() {
            // A simulation's time stands still during a blocking task. The receiver reports a panic.
            drop(task::spawn_blocking(move || drop(started.join())));
        }
        receiver.await.map_err(|_| failed("the compiler failed".to_owned()))
    };
    tokio::time::timeout_at(deadline, result).await.map_err(|_| Reason::DeadlineBeforePropose)?
}
