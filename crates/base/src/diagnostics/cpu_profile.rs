//! A CPU profile, independent of its output format.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

#[derive(Debug, Default)]
pub struct CpuProfile {
    /// Unix time.
    pub started_us: i64,
    pub duration: Duration,
    /// The CPU time that one sample stands for.
    pub period: Duration,
    pub stacks: Vec<SampledStack>,
    /// Function names by address. A stripped file has none.
    pub functions: BTreeMap<u64, String>,
    pub files: Vec<MappedFile>,
}

#[derive(Debug)]
pub struct SampledStack {
    pub thread: String,
    /// The running function first, then its callers.
    pub addresses: Vec<u64>,
    pub samples: u64,
}

/// The code of the program or of a library in memory.
#[derive(Debug, Default)]
pub struct MappedFile {
    pub path: String,
    pub addresses: Range<u64>,
    /// Position of the first address in the file.
    pub offset: u64,
    /// Hexadecimal; empty if unknown.
    pub build_id: String,
}

impl CpuProfile {
    /// The position in `files` of the file that holds `address`.
    pub fn file_at(&self, address: u64) -> Option<usize> {
        self.files.iter().position(|file| file.addresses.contains(&address))
    }

    /// The function at `address`, or else its file.
    pub fn name_at(&self, address: u64) -> &str {
        let file = || self.files[self.file_at(address)?].path.rsplit('/').next();
        self.functions.get(&address).map(String::as_str).or_else(file).unwrap_or("unknown")
    }
}
