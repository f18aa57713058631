//! Measures the process's CPU use against the CPUs that it may use.

use std::fs::read_to_string;
use std::path::Path;
use std::time::Duration;

use raftcache_base::metrics::process::cpu_seconds;
use raftcache_base::runtime::clock::{Instant, now};
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::Handle;

/// A container's quota can change while it runs, but reading it opens several files.
const QUOTA_AGE_MAX: Duration = Duration::from_secs(10);

/// Use it in a task of the node's runtime: with a single worker, it reads the calling thread's clock.
pub(crate) struct CpuMeter {
    last: CpuClocks,
    available: f64,
    available_at: Instant,
}

#[derive(Clone, Copy)]
struct CpuClocks {
    at: Instant,
    process_seconds: f64,
    thread_seconds: f64,
}

impl CpuClocks {
    fn read() -> Self {
        let thread = clock_gettime(ClockId::ThreadCPUTime);
        let thread_seconds = thread.tv_sec as f64 + thread.tv_nsec as f64 / 1e9;
        CpuClocks { at: now(), process_seconds: cpu_seconds(), thread_seconds }
    }
}

impl CpuMeter {
    pub(crate) fn start() -> Self {
        CpuMeter { available: available_cpus(), available_at: now(), last: CpuClocks::read() }
    }

    /// The use since the last call.
    pub(crate) fn take(&mut self) -> CpuUse {
        let after = CpuClocks::read();
        let before = std::mem::replace(&mut self.last, after);
        if after.at - self.available_at >= QUOTA_AGE_MAX {
            (self.available, self.available_at) = (available_cpus(), after.at);
        }
        let seconds = (after.at - before.at).as_secs_f64();
        let workers = Handle::current().metrics().num_workers();
        let thread = (after.thread_seconds - before.thread_seconds) / seconds;
        CpuUse {
            available: self.available,
            workers,
            process: (after.process_seconds - before.process_seconds) / seconds,
            only_worker: (workers == 1).then_some(thread),
        }
    }
}

/// The fractional figures are in CPUs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CpuUse {
    pub(crate) available: f64,
    workers: usize,
    pub(crate) process: f64,
    /// A single worker can be saturated while other CPUs are idle.
    only_worker: Option<f64>,
}

impl CpuUse {
    /// The CPUs that the workers can use.
    pub(crate) fn cores(self) -> f64 {
        self.available.min(self.workers as f64)
    }

    /// The used share of the available CPUs, or of a single worker's time if that is more.
    pub(crate) fn share_of_cpus(self) -> f64 {
        (self.process / self.available).max(self.only_worker.unwrap_or(0.0))
    }

    /// The used share of `cores`. The log and scripts do not count against a single worker: they run beside it.
    pub(crate) fn share_of_cores(self) -> f64 {
        if self.only_worker.is_some() { self.share_of_cpus() } else { self.process / self.cores() }
    }
}

fn available_cpus() -> f64 {
    // It knows the affinity and the quota, but rounds a quota down to whole CPUs, and up to one.
    let whole = std::thread::available_parallelism().map_or(1, usize::from) as f64;
    let cgroups = read_to_string("/proc/self/cgroup").ok();
    let quota = cgroups.and_then(|cgroups| lowest_quota(Path::new("/sys/fs/cgroup"), &cgroups));
    let allowed = read_to_string("/proc/self/status").ok().and_then(|text| allowed_cpus(&text));
    let cpus = quota.filter(|quota| *quota < whole + 1.0).unwrap_or(whole);
    allowed.map_or(cpus, |allowed| cpus.min(allowed.into()))
}

/// The CPUs in the affinity mask. A process on one CPU cannot use a quota of 1.5.
fn allowed_cpus(status: &str) -> Option<u32> {
    let mask = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed:"))?;
    Some(mask.chars().filter_map(|digit| digit.to_digit(16)).map(u32::count_ones).sum())
}

/// The lowest quota of the process's cgroup and its ancestors, in CPUs. A container may see its own as the root.
fn lowest_quota(mount: &Path, cgroups: &str) -> Option<f64> {
    let own = cgroups.lines().filter_map(|line| line.split_once(':')?.1.split_once(":/"));
    own.filter(|(controllers, _)| controllers.split(',').any(|name| matches!(name, "" | "cpu")))
        .flat_map(|(controllers, path)| {
            let root = mount.join(if controllers.is_empty() { "" } else { "cpu" });
            Path::new(path).ancestors().filter_map(move |path| quota_of(&root.join(path)))
        })
        .reduce(f64::min)
}

/// Without a quota, version 2 has `max` and version 1 has `-1`.
fn quota_of(cgroup: &Path) -> Option<f64> {
    let read = |name| read_to_string(cgroup.join(name)).ok();
    let version_1 =
        || Some(format!("{} {}", read("cpu.cfs_quota_us")?, read("cpu.cfs_period_us")?));
    let text = read("cpu.max").or_else(version_1)?;
    let micros = |text: &str| text.trim().parse::<f64>().ok().filter(|micros| *micros > 0.0);
    let (quota, period) = text.split_once(' ')?;
    Some(micros(quota)? / micros(period)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_worker_is_busy_beside_idle_cpus() {
        let shares = |available, workers, process, only_worker| {
            let used = CpuUse { available, workers, process, only_worker };
            [used.share_of_cpus(), used.share_of_cores()]
        };
        assert_eq!(shares(8.0, 1, 1.0, Some(1.0)), [1.0, 1.0]);
        assert_eq!(shares(8.0, 1, 1.0, Some(0.25)), [0.25, 0.25], "other threads have CPUs");
        assert_eq!(shares(0.5, 1, 0.5, Some(0.25)), [1.0, 1.0], "the quota is used up");
        assert_eq!(shares(8.0, 2, 2.0, None), [0.25, 1.0]);
    }

    /// The interval is virtual and the work is counted in CPU time, so a busy machine changes neither.
    #[tokio::test(start_paused = true)]
    async fn a_single_worker_is_measured_without_the_other_threads() {
        let work = || {
            let until = CpuClocks::read().thread_seconds + 0.05;
            while CpuClocks::read().thread_seconds < until {}
        };
        let mut meter = CpuMeter::start();
        work();
        std::thread::spawn(work).join().unwrap();
        tokio::time::advance(Duration::from_millis(100)).await;
        let used = meter.take();
        assert!((0.49..0.9).contains(&used.only_worker.unwrap()), "{used:?}");
        assert!(used.process > 0.9, "{used:?}");
    }

    #[test]
    fn the_affinity_mask_is_counted() {
        assert_eq!(
            allowed_cpus("Cpus_allowed:\t1,0000000d\nCpus_allowed_list:\t0,2-3,32\n"),
            Some(4)
        );
        assert_eq!(allowed_cpus("Name:\traftcache\n"), None);
    }

    #[test]
    fn the_lowest_quota_of_either_version_counts() {
        let mount = tempfile::tempdir().unwrap();
        for (file, text) in [
            ("pod/cpu.max", "150000 100000\n"),
            ("pod/large/cpu.max", "400000 100000\n"),
            ("free/cpu.max", "max 100000\n"),
            ("cpu/cpu.cfs_quota_us", "50000\n"),
            ("cpu/cpu.cfs_period_us", "100000\n"),
            ("cpu/free/cpu.cfs_quota_us", "-1\n"),
            ("cpu/free/cpu.cfs_period_us", "100000\n"),
        ] {
            let path = mount.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        for (cgroups, expected) in [
            ("0::/pod/large\n", Some(1.5)),
            ("3:cpuset:/\n0::/free\n", None),
            ("2:cpu,cpuacct:/free/unseen\n0::/\n", Some(0.5)),
        ] {
            assert_eq!(lowest_quota(mount.path(), cgroups), expected, "{cgroups}");
        }
    }
}
