//! Processor time of other processes, from Linux's `/proc`.

use std::time::Duration;

use anyhow::Context as _;

/// `/proc` counts in ticks of `USER_HZ`, which is 100 whatever the kernel's own frequency is.
const TICK_MS: u64 = 10;

/// User and system time of these processes so far, all threads together.
///
/// # Errors
/// There is no such process, or no `/proc`.
pub fn used(pids: &[u32]) -> anyhow::Result<Duration> {
    let mut sum = 0;
    for pid in pids {
        let path = format!("/proc/{pid}/stat");
        let stat = std::fs::read_to_string(&path).with_context(|| {
            format!("--pids: cannot read {path}; the process must run on this machine, under Linux")
        })?;
        sum += ticks(&stat).with_context(|| format!("--pids: {path} has no processor time"))?;
    }
    Ok(Duration::from_millis(sum * TICK_MS))
}

/// Fields 14 and 15 of proc_pid_stat(5). Field 2 is a name, which may hold spaces and brackets.
fn ticks(stat: &str) -> Option<u64> {
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some(user + system)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_and_system_time_are_found_behind_any_name() {
        assert_eq!(ticks("7 (a) b) S 1 7 7 0 -1 4194304 90 0 0 0 120 34 5 6 20 0"), Some(154));
        assert_eq!(ticks("7 (a) S 1"), None);
    }

    #[test]
    fn a_missing_process_is_named() {
        let error = used(&[u32::MAX]).unwrap_err().to_string();
        assert!(error.starts_with("--pids: cannot read /proc/4294967295/stat"), "{error}");
    }
}
