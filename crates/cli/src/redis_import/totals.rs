//! The result of an import.

use serde::Serialize;

use crate::render::count_lines;

/// Numbers of keys, and of function libraries.
#[derive(Debug, Default, Serialize)]
pub(crate) struct ImportTotals {
    pub copied: u64,
    /// They existed in the cluster, and were kept.
    pub present: u64,
    /// They expired or were deleted at the source before they were read.
    pub gone: u64,
    /// Each is named on standard error.
    pub failed: u64,
    /// Imported keys, or the cluster's own.
    pub evicted: u64,
    pub libraries_copied: u64,
    pub libraries_present: u64,
    pub libraries_failed: u64,
}

impl ImportTotals {
    pub fn text(&self) -> String {
        let others = [
            (self.present, "keys existed and were kept; --replace overwrites them"),
            (self.gone, "keys expired or were deleted at the source meanwhile"),
            (self.failed, "keys were NOT COPIED whole"),
            (self.evicted, "keys were EVICTED meanwhile"),
            (self.libraries_copied, "function libraries were copied"),
            (self.libraries_present, "function libraries existed and were kept"),
            (self.libraries_failed, "function libraries were NOT COPIED"),
        ];
        format!("copied {} keys\n{}", self.copied, count_lines(&others))
    }

    /// Keys with any result.
    pub fn done(&self) -> u64 {
        self.copied + self.present + self.gone + self.failed
    }

    pub fn is_complete(&self) -> bool {
        self.failed + self.libraries_failed == 0
    }
}
