//! Samples stacks with the crate `pprof`, which unwinds in a handler of `SIGPROF`. Each precaution here answers a
//! property of its version 0.15.0: check them before an update.
//!
//! The handler has `SA_RESTART`. Linux still interrupts `epoll_wait` and timed waits, which tokio and std repeat.

use std::path::Path;
use std::sync::mpsc::Receiver;
use std::time::Duration;
use std::{fs, io};

use nix::sys::signal::{Signal, raise};
use pprof::{ProfilerGuard, ProfilerGuardBuilder};

use super::cpu_profile::{CpuProfile, MappedFile, SampledStack};
use super::symbols;
use crate::runtime::clock::{Clock as _, SystemClock};

/// Not 100, so that samples do not keep step with timers.
const HERTZ_MAX: u16 = 99;
/// Bounds the memory and the file of a profile (INV-8): `pprof` keeps 1 KiB for each distinct stack.
const SAMPLES_MAX: u64 = 30_000;
/// Gives an interval of 0 microseconds, which leaves the timer off.
const NO_TIMER: i32 = i32::MAX;

/// Blocks for `duration`, or until the sender of `caller` is dropped.
pub(super) fn sample(
    scratch_dir: &Path,
    duration: Duration,
    caller: &Receiver<()>,
) -> io::Result<CpuProfile> {
    let named = |error| io::Error::other(format!("{}: {error}", scratch_dir.display()));
    // `pprof` needs a temporary file, and a container may have no /tmp. After one failure to create the file, it
    // refuses all later profiles. So try first.
    fs::create_dir_all(scratch_dir)
        .and_then(|()| tempfile::tempfile_in(scratch_dir))
        .map_err(named)?;
    // Fails from the second profile on, with the same directory already set.
    drop(tempfile::env::override_temp_dir(scratch_dir));
    let profile = record(duration, caller);
    // `pprof` keeps a file for the next profile, and would leave it behind at exit. `warm_up` replaces that file.
    fs::remove_dir_all(scratch_dir).map_err(named)?;
    let mut profile = profile?;
    symbols::resolve(&mut profile);
    Ok(profile)
}

fn record(duration: Duration, caller: &Receiver<()>) -> io::Result<CpuProfile> {
    let files = symbols::mapped_files()?;
    let hertz = hertz(duration, std::thread::available_parallelism()?.get());
    let builder = ProfilerGuardBuilder::default().blocklist(unsafe_libraries(&files)?);
    warm_up()?;
    let guard = start(builder.frequency(hertz.into()))?;
    // Each start loads the program's debug information, which nothing uses.
    backtrace::clear_symbol_cache();
    let started_us = SystemClock.wall_us();
    // Nothing is ever sent: both errors end the wait.
    _ = caller.recv_timeout(duration);
    let report = guard.report().build_unresolved().map_err(io::Error::other)?;
    drop(guard);
    let stacks = report.data.iter().map(|(stack, samples)| {
        // A return address may lie just behind the calling function.
        let frames = stack.frames.iter().enumerate();
        let addresses = frames.map(|(at, frame)| frame.ip.saturating_sub(at.min(1)) as u64);
        SampledStack {
            thread: String::from_utf8_lossy(&stack.thread_name[..stack.thread_name_length]).into(),
            addresses: addresses.collect(),
            samples: samples.unsigned_abs() as u64,
        }
    });
    Ok(CpuProfile {
        started_us,
        duration: report.timing.duration,
        period: Duration::from_secs(1) / u32::from(hertz),
        stacks: stacks.collect(),
        files,
        ..CpuProfile::default()
    })
}

fn start(builder: ProfilerGuardBuilder) -> io::Result<ProfilerGuard<'static>> {
    let stuck = |error| format!("the sampler cannot start until the node restarts ({error})");
    builder.build().map_err(|error| io::Error::other(stuck(error)))
}

/// The first signal builds the unwind tables, so its handler allocates and locks. In a thread that was interrupted
/// inside the allocator, that corrupts the heap. This thread takes the first signal here, where it holds nothing.
fn warm_up() -> io::Result<()> {
    let _handler = start(ProfilerGuardBuilder::default().frequency(NO_TIMER))?;
    Ok(raise(Signal::SIGPROF)?)
}

/// Libraries in which the handler must take no sample. It calls libgcc, which a panic or a Lua error may be running.
/// Before GCC 12 and glibc 2.35, that call also takes a lock in libc.
fn unsafe_libraries(files: &[MappedFile]) -> io::Result<&'static [&'static str]> {
    const LOCK_FREE: &[u8] = b"_dl_find_object";
    let libgcc = files.iter().find(|file| file.path.contains("/libgcc_s"));
    let libgcc = libgcc.ok_or_else(|| io::Error::other("the program is linked statically"))?;
    // A library that was replaced on disk counts as old.
    let is_lock_free = fs::read(&libgcc.path)
        .is_ok_and(|bytes| bytes.windows(LOCK_FREE.len()).any(|name| name == LOCK_FREE));
    Ok(match is_lock_free {
        true => &["libgcc_s", "ld-linux"],
        false => &["libgcc_s", "ld-linux", "libc.so", "libpthread"],
    })
}

/// Samples for each second of CPU time.
fn hertz(duration: Duration, cores: usize) -> u16 {
    let cpu_seconds = duration.as_secs().max(1) * cores as u64;
    (SAMPLES_MAX / cpu_seconds).clamp(1, HERTZ_MAX.into()) as u16
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_profile_of_many_cores_samples_less_often() {
        let cases = [(0, 1), (30, 8), (300, 8), (300, 512)];
        assert_eq!(cases.map(|(s, cores)| hertz(Duration::from_secs(s), cores)), [99, 99, 12, 1]);
    }
}
