//! The section `[tier]`.

use std::path::PathBuf;

use raftcache_core::section;
use raftcache_core::text::units::size;

section! {
    /// The disk tier of one node.
    pub struct TierSettings {
        /// Directory for the cold values of this node alone. Empty turns the tier off. The node deletes its own files
        /// there when it starts and stops.
        dir: PathBuf = PathBuf::new();
        /// Size of the tier's files, with their dead space. The files grow on demand.
        #[serde(with = "size")]
        size_max: u64 = 64 << 30, 1 << 20..=16 << 40;
        /// Memory for the values that may move to disk; below `memory.process_max`. `0B` means a quarter of that limit.
        #[serde(with = "size")]
        memory_max: u64 = 0, 0..=1 << 50;
    }
}

impl TierSettings {
    pub fn is_on(&self) -> bool {
        !self.dir.as_os_str().is_empty()
    }
}
