//! The result of an import.

use serde::Serialize;

use crate::existing_keys::{Differences, KeyAction};
use crate::render::count_lines;

/// Numbers of keys, and of function libraries.
#[derive(Debug, Default, Serialize)]
pub(crate) struct ImportTotals {
    /// Nothing was written. The numbers say what would be.
    pub dry_run: bool,
    pub copied: u64,
    /// In a dry run, the `copied` keys that would replace another value.
    #[serde(skip)]
    pub replaced: u64,
    /// The cluster had them, with the same value and TTL.
    pub present: u64,
    #[serde(flatten)]
    pub differences: Differences,
    /// They expired or were deleted at the source before they were read.
    pub gone: u64,
    /// Each is named on standard error.
    pub failed: u64,
    /// Imported keys, or the cluster's own.
    pub evicted: u64,
    /// All keys of the cluster at the start, unless the import has deleted those that it selects.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys_before: Option<u64>,
    pub libraries_copied: u64,
    pub libraries_present: u64,
    pub libraries_different: u64,
    pub libraries_failed: u64,
    pub libraries_only_in_cluster: u64,
}

impl ImportTotals {
    pub fn text(&self) -> String {
        let (verb, copied) = match self.dry_run {
            true => ("would copy", "function libraries would be copied"),
            false => ("copied", "function libraries were copied"),
        };
        let mut text = format!("{verb} {} keys\n", self.copied);
        text += &self.differences.lines(KeyAction::Written);
        text += &count_lines(&[(self.replaced, "keys of these would replace another value:")]);
        text += &self.differences.lines(KeyAction::Replaced);
        // Without `--replace`, each key of both sides is counted.
        let may_be_stale = |keys: &u64| *keys > self.present + self.differences.different;
        let before = self.keys_before.filter(may_be_stale).unwrap_or(0);
        text += &count_lines(&[
            (self.present, "keys existed and are equal"),
            (self.gone, "keys expired or were deleted at the source meanwhile"),
            (self.failed, "keys were NOT COPIED whole"),
            (self.evicted, "keys were EVICTED meanwhile"),
            (before, "keys were in the cluster before; those that the source lacks STAY"),
            (self.libraries_copied, copied),
            (self.libraries_present, "function libraries existed and are equal"),
            (self.libraries_different, "function libraries DIFFER and stay as they are"),
            (self.libraries_failed, "function libraries were NOT COPIED"),
            (self.libraries_only_in_cluster, "function libraries are only in the cluster"),
        ]);
        text += &self.differences.text();
        let different = self.differences.different + self.libraries_different;
        if different > 0 {
            text += "--replace overwrites what differs\n";
        }
        if different + before + self.libraries_only_in_cluster > 0 {
            text += "after a rehearsal, pass --delete-existing: it also removes what the source has deleted since\n";
        }
        text
    }

    /// Keys with any result.
    pub fn done(&self) -> u64 {
        self.copied + self.present + self.differences.different + self.gone + self.failed
    }

    pub fn is_complete(&self) -> bool {
        self.failed + self.differences.different + self.libraries_failed + self.libraries_different
            == 0
    }
}
