//! The checks of `raftcache doctor` on the disk tier. They leave nothing behind.

use std::io;
use std::path::Path;

use raftcache_base::diagnostics::finding::Finding;
use raftcache_core::text::units::size;
use raftcache_storage::tier::TierSettings;

/// The tier's size that the manual recommends, as a multiple of the data. It also holds dead space and old log entries.
const TIER_TIMES_DATA: u64 = 2;

/// `data_bytes` is the size of the node's replicas when they are full. Blocks on the device.
pub(crate) fn examine(tier: &TierSettings, data_bytes: u64) -> Option<Finding> {
    if !tier.is_on() {
        return None;
    }
    // The node creates missing directories.
    let nearest = tier.dir.ancestors().find(|dir| dir.exists()).unwrap_or(Path::new("."));
    Some(probe(tier, nearest, data_bytes).unwrap_or_else(|error| {
        let action = "Set tier.dir to a directory that the node's user may write.";
        Finding::error("tier", format!("cannot write in {}: {error}", nearest.display()), action)
    }))
}

fn probe(tier: &TierSettings, dir: &Path, data_bytes: u64) -> io::Result<Finding> {
    tempfile::tempfile_in(dir)?;
    let disk = rustix::fs::statvfs(dir)?;
    let [free, total] = [disk.f_bavail, disk.f_blocks].map(|it| it.saturating_mul(disk.f_frsize));
    let wanted = data_bytes.saturating_mul(TIER_TIMES_DATA);
    let [left, all, limit, needs] =
        [free, total, tier.size_max, wanted].map(|bytes| size::print(bytes >> 20 << 20));
    let message =
        format!("{left} of {all} are free; tier.size_max is {limit}; full shards need {needs}");
    let finding = Finding::ok("tier", message)
        .warn_if(tier.size_max < wanted, "Raise tier.size_max, or add nodes.")
        .warn_if(total < wanted, "Use a larger disk for tier.dir.");
    // TMPFS_MAGIC of statfs(2).
    #[cfg(target_os = "linux")]
    let finding = finding.warn_if(
        rustix::fs::statfs(dir)?.f_type == 0x0102_1994,
        "Move tier.dir to a disk: it is on tmpfs, which takes memory.",
    );
    Ok(finding)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_tier_and_an_unusable_directory_are_reported() {
        assert!(examine(&TierSettings::default(), 1 << 40).is_none());
        let file = tempfile::NamedTempFile::new().unwrap();
        let examined = |dir| {
            examine(&TierSettings { dir, size_max: 3 << 20, memory_max: 0 }, 3 << 20).unwrap()
        };
        let small = examined(file.path().with_extension("tier"));
        assert!(small.action.is_some() && small.message.ends_with("full shards need 6MiB"));
        assert!(examined(file.path().join("tier")).message.starts_with("cannot write in"));
    }
}
