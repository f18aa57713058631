//! Processor time of other processes.

use std::time::Duration;

use anyhow::Context as _;
use sysinfo::{Pid, ProcessRefreshKind, ProcessesToUpdate, System};

/// User and system time of these processes so far, all threads together.
///
/// # Errors
/// There is no such process.
pub fn used(pids: &[u32]) -> anyhow::Result<Duration> {
    let wanted = ProcessRefreshKind::nothing().with_cpu().without_tasks();
    let mut sum_ms = 0;
    for pid in pids.iter().copied().map(Pid::from_u32) {
        let mut system = System::new()?;
        system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), false, wanted);
        let missing = || format!("--pids: no process {pid} runs on this machine");
        sum_ms += system.process(pid).with_context(missing)?.accumulated_cpu_time();
    }
    Ok(Duration::from_millis(sum_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_process_is_named() {
        assert!(used(&[std::process::id()]).is_ok());
        let error = used(&[2_000_000_000]).unwrap_err().to_string();
        assert!(error.starts_with("--pids: no process 2000000000"), "{error}");
    }
}
