//! The checks of `raftcache doctor` on the data directory. They leave nothing behind.

use std::io::{self, Write as _};
use std::path::Path;
use std::time::Duration;

use raftcache_base::diagnostics::finding::Finding;
use raftcache_base::runtime::clock::now;
use raftcache_core::text::units::size;
use raftcache_core::types::NodeId;
use raftcache_storage::disk::RealDisk;
use raftcache_storage::identity;

use crate::config::{Config, Durability};

const FLUSHES_MAX: usize = 50;
/// No flush starts after this time.
const PROBE_TIME: Duration = Duration::from_secs(1);
/// Every write in durability `wal` waits for a flush.
const FLUSH_P50_MAX: Duration = Duration::from_millis(10);
/// The disk space that the manual recommends, as a multiple of the data.
const DISK_TIMES_DATA: u64 = 6;

/// Blocks on the device.
pub(crate) fn examine(config: &Config, data_bytes: u64) -> Vec<Finding> {
    let (dir, mut findings) = (&config.node.data_dir, Vec::new());
    // The node creates missing directories.
    let nearest = dir.ancestors().find(|dir| dir.exists()).unwrap_or(Path::new("."));
    if let Err(error) = probe(config, nearest, data_bytes, &mut findings) {
        let action = match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                "Free space, or use a larger disk."
            }
            _ => "Set node.data_dir to a directory with free space that the node's user may write.",
        };
        let message = format!("cannot write in {}: {error}", nearest.display());
        findings.push(Finding::error("disk", message, action));
    } else if let Err(error) = identity::read_as(&RealDisk, dir, NodeId(config.node.id)) {
        let action =
            "Check node.id and node.data_dir. See \"A node does not start\" in the runbook.";
        findings.push(Finding::error("disk", error.to_string(), action));
    }
    findings
}

fn probe(
    config: &Config,
    dir: &Path,
    data_bytes: u64,
    findings: &mut Vec<Finding>,
) -> io::Result<()> {
    let mut file = tempfile::tempfile_in(dir)?;
    let (end, mut flushes) = (now() + PROBE_TIME, Vec::new());
    while flushes.is_empty() || (flushes.len() < FLUSHES_MAX && now() < end) {
        let started = now();
        file.write_all(&[0x5a; 4096])?;
        file.sync_data()?;
        flushes.push(now() - started);
    }
    findings.push(latency(config, flushes));
    if config.durability == Durability::Memory {
        return Ok(());
    }
    let disk = rustix::fs::statvfs(dir)?;
    let [free, total] = [disk.f_bavail, disk.f_blocks].map(|it| it.saturating_mul(disk.f_frsize));
    let wanted = data_bytes * DISK_TIMES_DATA;
    let [left, all, needs] = [free, total, wanted].map(|bytes| size::print(bytes >> 20 << 20));
    findings.push(
        Finding::ok("disk", format!("{left} of {all} are free; full shards need {needs}"))
            // The node's own files may already take a part of `wanted`. New snapshots need `data_bytes`.
            .warn_if(
                total < wanted || free < data_bytes,
                "Free space, use a larger disk, or lower maxmemory.",
            )
            .fail_if(
                free < config.wal.reserve,
                "Free space: below wal.reserve, writes are refused.",
            ),
    );
    // TMPFS_MAGIC of statfs(2).
    #[cfg(target_os = "linux")]
    if rustix::fs::statfs(dir)?.f_type == 0x0102_1994 {
        let message = "node.data_dir is on tmpfs, which a reboot empties";
        findings.push(Finding::warning("disk", message, "Use a disk, or durability memory."));
    }
    Ok(())
}

fn latency(config: &Config, mut flushes: Vec<Duration>) -> Finding {
    flushes.sort_unstable();
    let (count, p50, max) = (flushes.len(), flushes[flushes.len() / 2], flushes[flushes.len() - 1]);
    let is_slow = p50 > FLUSH_P50_MAX || max > config.raft.heartbeat;
    Finding::ok("disk", format!("{count} flushes of 4KiB: p50 {p50:.1?}, max {max:.1?}")).warn_if(
        is_slow && config.durability == Durability::Wal,
        "Every write waits for a flush. Use a faster disk that no other program loads.",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_flushes_matter_if_writes_wait_for_them() {
        let warns = |durability, ms: [u64; 3]| {
            let config = Config { durability, ..Config::default() };
            latency(&config, ms.map(Duration::from_millis).into()).action.is_some()
        };
        assert!(warns(Durability::Wal, [20, 1, 20]) && warns(Durability::Wal, [1, 900, 1]));
        assert!(!warns(Durability::Wal, [1, 20, 1]) && !warns(Durability::Memory, [900; 3]));
    }
}
