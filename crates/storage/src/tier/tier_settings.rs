//! The section `[tier]`.

use std::path::PathBuf;

use raftcache_core::section;
use raftcache_core::text::units::size;

section! {
    /// The disk tier of one node.
    pub struct TierSettings {
        /// Directory for the cold values of this node alone. Empty turns the tier off.
        dir: PathBuf = PathBuf::new();
        /// Size of the tier's files, with their dead space.
        #[serde(with = "size")]
        size_max: u64 = 64 << 30, 1 << 20..=16 << 40;
        /// Memory for the values that may move to disk. 0 derives it from `memory.process_max`.
        #[serde(with = "size")]
        memory_max: u64 = 0, 0..=1 << 50;
    }
}

impl TierSettings {
    pub fn is_on(&self) -> bool {
        !self.dir.as_os_str().is_empty()
    }
}
