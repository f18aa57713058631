//! Watches the process's CPU use, and sets the share of requests that the node sheds (docs/adr/0027).

use std::collections::VecDeque;
use std::fs::read_to_string;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raftcache_base::metrics::process::cpu_seconds;
use raftcache_base::runtime::clock::now;
use raftcache_service::{AdmissionLimits, Shedder};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// A multiple of the kernel's default period of a quota, so that throttling does not distort a sample.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Clients keep this share even if other work, such as replication, exceeds the threshold by itself.
const ADMITTED_MIN: f64 = 0.05;
/// The largest factor by which one sample changes the admitted share.
const STEP_MAX: f64 = 1.2;

/// Runs until cancelled.
pub(crate) async fn run(shedder: Arc<Shedder>, limits: AdmissionLimits, cancel: CancellationToken) {
    let (mut control, mut last) =
        (CpuControl::new(&limits), (now(), cpu_seconds(), only_worker_seconds()));
    while cancel.run_until_cancelled(sleep(POLL_INTERVAL)).await.is_some() {
        let (at, process, worker) = (now(), cpu_seconds(), only_worker_seconds());
        // Read each time: a container's quota can change while it runs.
        let used = ((process - last.1) / available_cpus()).max(worker - last.2);
        shedder.shed_for_cpu(1.0 - control.observe(used / (at - last.0).as_secs_f64()));
        last = (at, process, worker);
    }
}

/// CPU time of a runtime's only worker, which is saturated while other CPUs are idle. 0 with several workers.
pub(crate) fn only_worker_seconds() -> f64 {
    if tokio::runtime::Handle::current().metrics().num_workers() > 1 {
        return 0.0;
    }
    let used = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    used.tv_sec as f64 + used.tv_nsec as f64 / 1e9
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

pub(crate) fn available_cpus() -> f64 {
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
