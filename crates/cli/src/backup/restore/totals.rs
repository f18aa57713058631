//! The result of `raftcache backup restore`.

use raftcache_core::types::ShardId;
use serde::Serialize;

use crate::backup::changes::exact_utc;
use crate::backup::key_filter::JOURNAL_KEY;
use crate::backup::restore_settings::RestoredSettings;
use crate::existing_keys::{Differences, KeyAction};
use crate::render::count_lines;

/// Also as JSON. The counts from `written` to `refused` add up to the backup's keys.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Restored {
    /// The instant that `--until` has chosen.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until_unix_ms: Option<u64>,
    /// Nothing was changed, and the counts tell what a restore would do.
    pub dry_run: bool,
    pub written: u64,
    /// Only in a dry run: a restore counts them as `written`.
    pub replaced: u64,
    pub merged: u64,
    /// Keys that exist, and are equal.
    pub present: u64,
    /// Collections whose old elements an earlier restore has added.
    pub restored_earlier: u64,
    /// Keys that exist in a closed shard. Only a restore or a recovery can have written them.
    pub uncompared: u64,
    #[serde(flatten)]
    pub differences: Differences,
    /// Keys that have expired since the backup.
    pub expired: u64,
    /// Keys that the cluster refuses.
    pub refused: u64,
    /// The reason of one refusal.
    pub why: Option<String>,
    /// Locks in the backup, which are never restored.
    pub locks: u64,
    /// Keys that the cluster evicted meanwhile: restored ones, or its own. With `--closed-only`, those of the closed shards.
    pub evicted: u64,
    /// The closed shards that have opened.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub opened: Vec<ShardId>,
    /// `None` if the backup has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub libraries: Option<RestoredLibraries>,
    /// `None` if they could not be compared.
    pub settings: Option<RestoredSettings>,
    /// The restore has written to the journal.
    #[serde(skip)]
    pub has_recorded: bool,
}

/// The libraries of functions.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct RestoredLibraries {
    pub written: u64,
    pub present: u64,
    /// Each library that exists with other code.
    pub different: Vec<String>,
    /// The reason of each refusal.
    pub refused: Vec<String>,
}

impl Restored {
    pub fn done(&self) -> u64 {
        let existing = self.present + self.restored_earlier + self.uncompared;
        let different = self.replaced + self.merged + self.differences.different;
        self.written + existing + different + self.refused
    }

    /// Whether nothing was lost, so that a closed shard may open.
    pub fn is_complete(&self, allow_eviction: bool) -> bool {
        self.refused == 0
            && self.libraries.as_ref().is_none_or(|all| all.refused.is_empty())
            && self.settings.as_ref().is_none_or(|all| all.lost_scripts == 0)
            && (self.evicted == 0 || allow_eviction)
    }

    pub fn lose(&mut self, why: String) {
        self.refused += 1;
        self.why = Some(why);
    }

    pub fn has_differences(&self) -> bool {
        self.differences.different > 0
            || self.libraries.as_ref().is_some_and(|all| !all.different.is_empty())
    }

    pub fn text(&self) -> String {
        let Restored { written, expired, refused, why, locks, differences, .. } = self;
        let (restored, were) =
            if self.dry_run { ("would restore", "would be") } else { ("restored", "were") };
        let mut text = format!("{restored} {written} keys");
        text += &self
            .until_unix_ms
            .map_or("\n".to_owned(), |unix_ms| format!(" as of {}\n", exact_utc(unix_ms)));
        text += &differences.lines(KeyAction::Written);
        if self.done() + expired + locks == 0 {
            text += "the backup has no key, or none that --match and --database choose\n";
        }
        text += &count_lines(&[(self.replaced, &format!("{were} replaced"))]);
        text += &differences.lines(KeyAction::Replaced);
        text += &count_lines(&[(self.merged, &format!("{were} merged"))]);
        text += &differences.lines(KeyAction::Merged);
        let earlier = format!(
            "were restored or merged by an earlier run, and stay as they are; to merge one again, delete {JOURNAL_KEY} and choose only that key with --match"
        );
        text += &count_lines(&[(self.restored_earlier, &earlier)]);
        text += &differences.lines(KeyAction::RestoredEarlier);
        text += &count_lines(&[
            (self.present, "were there already and are equal"),
            (self.uncompared, "were in a closed shard already, and stay without a comparison"),
            (*expired, "have expired since the backup"),
            (*locks, "locks are not restored: they may have other owners by now"),
            (self.evicted, "keys were EVICTED meanwhile"),
        ]);
        if let Some(why) = why {
            text += &format!("{refused} are LOST: {why}\n");
        }
        text += &differences.text();
        if self.has_recorded {
            text += &format!(
                "the key {JOURNAL_KEY} keeps --merge from adding elements twice; delete it when you are done\n"
            );
        }
        self.opened.iter().for_each(|shard| text += &format!("{shard} is open again\n"));
        if let Some(RestoredLibraries { written, present, different, refused }) = &self.libraries {
            text += &format!(
                "{restored} {written} libraries of functions; {present} were there already\n"
            );
            different.iter().for_each(|how| text += &format!("a library DIFFERS: {how}\n"));
            refused.iter().for_each(|why| text += &format!("a library is LOST: {why}\n"));
        }
        text += &self.settings.as_ref().map(RestoredSettings::text).unwrap_or_default();
        if self.dry_run {
            text += "this was a dry run: nothing was changed\n";
        }
        text
    }
}
