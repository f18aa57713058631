//! Process metrics under their standard names
//! (<https://prometheus.io/docs/instrumenting/writing_clientlibs/#process-metrics>).
//!
//! The `process` feature of `prometheus` is not used: it brings a second, older `rustix`, and counts CPU time in
//! whole seconds.

use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;
use prometheus::core::Collector;
use prometheus::proto::MetricFamily;
use prometheus::{Counter, Gauge};
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};
use sysinfo::{Process, ProcessRefreshKind, ProcessesToUpdate, System};

use super::{Description, MetricDescriptor, Section};
use crate::runtime::clock::{Clock, SystemClock};

/// Seconds since 1970.
static STARTED: OnceLock<f64> = OnceLock::new();

/// The start time of the process. The first call records it.
pub fn started() -> f64 {
    *STARTED.get_or_init(|| SystemClock.wall_us() as f64 / 1e6)
}

/// Batches of removed values that wait for a thread to free them.
pub static PENDING_FREES: AtomicU64 = AtomicU64::new(0);

/// The file that the program has read its configuration from.
pub static CONFIG_FILE: OnceLock<PathBuf> = OnceLock::new();

/// The resident memory before any data was loaded; 0 if unknown. The first call records it.
pub fn startup_bytes() -> u64 {
    static BYTES: OnceLock<u64> = OnceLock::new();
    *BYTES.get_or_init(|| resident_with_files_bytes().unwrap_or(0))
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub struct CpuUsage {
    /// CPU time in user mode.
    pub user_seconds: f64,
    /// CPU time in kernel mode.
    pub system_seconds: f64,
}

/// The CPU time of this process.
pub fn cpu_used() -> CpuUsage {
    let usage = getrusage(UsageWho::RUSAGE_SELF).expect("fails only for an unknown target");
    CpuUsage {
        user_seconds: usage.user_time().num_microseconds() as f64 / 1e6,
        system_seconds: usage.system_time().num_microseconds() as f64 / 1e6,
    }
}

/// The resident memory of this process, with mapped files.
pub fn resident_with_files_bytes() -> Option<u64> {
    read_process(ProcessRefreshKind::nothing().with_memory().without_tasks(), Process::memory)
}

/// The machine's memory in bytes; 0 on a system that does not tell it.
pub fn machine_bytes() -> u64 {
    let Ok(mut system) = System::new() else { return 0 };
    system.refresh_memory();
    system.total_memory()
}

/// Applies `read` to this process, of which the kernel is asked for the `wanted` parts.
fn read_process<T>(wanted: ProcessRefreshKind, read: impl FnOnce(&Process) -> T) -> Option<T> {
    let own = sysinfo::get_current_pid().ok()?;
    let mut system = System::new().ok()?;
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&[own]), false, wanted);
    system.process(own).map(read)
}

/// Name, unit and meaning.
type Row = (&'static str, &'static str, &'static str);

const CPU: Row = ("process_cpu_seconds_total", "seconds", "CPU time, user and system");
/// In the order of the values in `gather`.
const GAUGES: [Row; 6] = [
    ("process_open_fds", "files", "Open files and connections"),
    ("process_max_fds", "files", "Limit of open files"),
    ("process_resident_memory_bytes", "bytes", "Resident memory"),
    ("process_virtual_memory_bytes", "bytes", "Virtual memory"),
    ("process_start_time_seconds", "seconds", "Start time, seconds since 1970"),
    ("process_threads", "threads", "Threads"),
];

pub(super) fn described() -> impl Iterator<Item = MetricDescriptor> {
    let rows = GAUGES.into_iter().map(|row| ("gauge", row)).chain([("counter", CPU)]);
    rows.map(|(kind, (name, unit, meaning))| MetricDescriptor {
        name: name.to_owned(),
        kind: kind.to_owned(),
        labels: Vec::new(),
        description: Description { section: Section::Process, unit, meaning },
    })
}

/// The current values. Metrics that the kernel does not provide are omitted.
pub fn gather() -> Vec<MetricFamily> {
    let wanted = ProcessRefreshKind::nothing().with_memory().with_tasks();
    let values = read_process(wanted, |process| {
        [
            process.open_files().map(|files| files as f64),
            getrlimit(Resource::Nofile).current.map(|files| files as f64),
            Some(process.memory() as f64),
            Some(process.virtual_memory() as f64),
            Some(started()),
            // The main thread is not among the tasks.
            process.tasks().map(|tasks| (tasks.len() + 1) as f64),
        ]
    });
    let values: [_; GAUGES.len()] = values.unwrap_or_default();
    let mut families = processor_seconds().collect();
    for ((name, _, help), value) in GAUGES.into_iter().zip(values) {
        let Some(value) = value else { continue };
        let gauge = Gauge::new(name, help).expect("valid metric");
        gauge.set(value);
        families.extend(gauge.collect());
    }
    families
}

/// CPU time of the process, user and system.
pub fn cpu_seconds() -> f64 {
    let used = clock_gettime(ClockId::ProcessCPUTime);
    used.tv_sec as f64 + used.tv_nsec as f64 / 1e9
}

fn processor_seconds() -> Counter {
    let (name, _, help) = CPU;
    let counter = Counter::new(name, help).expect("valid metric");
    counter.inc_by(cpu_seconds());
    counter
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_used_is_what_the_kernel_counts() {
        let before = processor_seconds().get();
        let mut sum = 0u64;
        while processor_seconds().get() < before + 0.05 {
            sum = (0..100_000).fold(sum, |sum, n: u64| sum.wrapping_mul(31).wrapping_add(n));
        }
        std::hint::black_box(sum);
        assert!(resident_with_files_bytes().is_some_and(|bytes| bytes > 1 << 20));
        let used = cpu_used();
        let seconds = used.user_seconds + used.system_seconds;
        // Other tests use the CPU meanwhile, and the two clocks round differently.
        let counted = before..processor_seconds().get() + 0.1;
        assert!(seconds > 0.0 && counted.contains(&seconds), "{used:?}, {counted:?}");
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
    fn every_described_metric_has_a_value() {
        let families = gather();
        for metric in described() {
            assert!(families.iter().any(|family| family.name() == metric.name), "{}", metric.name);
        }
    }
}
