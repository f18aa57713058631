//! Takes one CPU profile at a time, on a thread of its own.

use std::path::PathBuf;
use std::sync::{OnceLock, mpsc};
use std::time::Duration;

use tokio::sync::{Semaphore, oneshot};

use super::cpu_profile::CpuProfile;
use crate::runtime::task;

pub const DURATION_DEFAULT: Duration = Duration::from_secs(30);
pub const DURATION_MAX: Duration = Duration::from_secs(300);
/// Free memory that a profile needs: the sampler's tables, the unwind tables and the symbols.
const MEMORY_MIB: u64 = 128;
/// `pprof` reads its table through 4096 nested iterators.
const STACK_BYTES: usize = 16 << 20;

/// The timer and the signal handler belong to the process.
static RUNNING: Semaphore = Semaphore::const_new(1);
static RESOURCES: OnceLock<ProfilerResources> = OnceLock::new();

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("another profile is running in this process; try again when it has ended")]
    Busy,
    #[error("a profile needs {MEMORY_MIB}MiB below memory.process_max, and {0}MiB are left")]
    Memory(u64),
    #[error("this process cannot take CPU profiles: they need Linux on x86-64 with a shared glibc")]
    Unsupported,
    #[error("the profile failed: {0}")]
    Failed(String),
}

pub struct ProfilerResources {
    /// Created for each profile, and removed after it with its contents.
    pub scratch_dir: PathBuf,
    /// Bytes left below the process's memory limit; `None` if unknown.
    pub free_memory: Box<dyn Fn() -> Option<u64> + Send + Sync>,
}

/// Allows profiles. If a process runs several nodes, the first one provides the resources.
pub fn provide(resources: ProfilerResources) {
    RESOURCES.get_or_init(|| resources);
}

/// Samples all threads for `duration` and renders the result. Dropping the future stops the sampling.
pub async fn profile(
    duration: Duration,
    render: fn(&CpuProfile) -> Vec<u8>,
) -> Result<Vec<u8>, Error> {
    let resources = RESOURCES.get().ok_or(Error::Unsupported)?;
    let permit = RUNNING.try_acquire().map_err(|_| Error::Busy)?;
    if let Some(free) = (resources.free_memory)().filter(|free| free >> 20 < MEMORY_MIB) {
        return Err(Error::Memory(free >> 20));
    }
    let (_waiting, caller) = mpsc::sync_channel::<()>(0);
    let (done, result) = oneshot::channel();
    let work = move || {
        let rendered = sample(resources, duration, &caller).map(|profile| render(&profile));
        // Before the reply, so that the caller can start the next profile.
        drop(permit);
        // Fails if the caller has left.
        drop(done.send(rendered));
    };
    let thread = std::thread::Builder::new().name("profiler".to_owned()).stack_size(STACK_BYTES);
    thread.spawn(task::inherit(work)).map_err(|error| Error::Failed(error.to_string()))?;
    result.await.map_err(|_| Error::Failed("its thread panicked".to_owned()))?
}

fn sample(
    resources: &ProfilerResources,
    duration: Duration,
    caller: &mpsc::Receiver<()>,
) -> Result<CpuProfile, Error> {
    cfg_select! {
        all(target_os = "linux", target_arch = "x86_64", target_env = "gnu") => {
            super::sampler::sample(&resources.scratch_dir, duration, caller)
                .map_err(|error| Error::Failed(error.to_string()))
        }
        _ => {
            _ = (resources, duration, caller);
            Err(Error::Unsupported)
        }
    }
}
