//! `raftcache backup list`: the backups at a location and directly below it. It reads no keys.

use std::collections::BTreeSet;
use std::io::{Write as _, stdout};
use std::process::ExitCode;
use std::sync::Arc;

use raftcache_core::text::units::size;
use serde::Serialize;

use super::changes::{Changes, TimeRange, exact_utc};
use super::directory::{BackupDirectory, is_ignored};
use super::manifest::{BASE_FILE, BackupManifest, MANIFEST};
use super::store::{BackupStore, Location};
use super::verify::only_damage;
use crate::render::{aligned, utc};

/// What a directory holds.
#[derive(Debug)]
pub(super) enum BackupState {
    Complete(BackupManifest),
    /// It is being written, or was interrupted.
    Unfinished(BackupManifest),
    /// It was complete, and lacks this file.
    Damaged(BackupManifest, String),
    /// Why the manifest cannot be read.
    Unreadable(String),
}

impl BackupState {
    /// `None` if the directory has no manifest, and is no base either.
    pub(super) fn of(store: &Arc<dyn BackupStore>) -> anyhow::Result<Option<Self>> {
        let text = match BackupManifest::read_text(store) {
            Ok(Some(text)) => text,
            Ok(None) if store.list().is_ok_and(|names| names.files.contains(BASE_FILE)) => {
                return Ok(Some(BackupState::Unreadable(format!("{MANIFEST} is missing"))));
            }
            Ok(None) => return Ok(None),
            Err(error) if store.is_remote() => return Err(error),
            // Such as the directory of another user.
            Err(error) => return Ok(Some(BackupState::Unreadable(error.to_string()))),
        };
        Ok(Some(match BackupManifest::parse(&text, MANIFEST) {
            Err(error) => BackupState::Unreadable(error.to_string()),
            Ok(manifest) if manifest.ended_unix_ms.is_none() => BackupState::Unfinished(manifest),
            Ok(manifest) => match manifest.file_names().difference(&store.names()?.files).next() {
                Some(name) => BackupState::Damaged(manifest, name.clone()),
                None => BackupState::Complete(manifest),
            },
        }))
    }
}

/// One row, also as JSON. An unreadable backup has only a location, a state and a problem.
#[derive(Debug, Serialize)]
struct ListedBackup {
    location: String,
    state: &'static str,
    problem: Option<String>,
    cluster_id: Option<String>,
    begun_unix_ms: Option<u64>,
    ended_unix_ms: Option<u64>,
    keys: Option<u64>,
    bytes: Option<u64>,
    /// What a base of `follow` can restore.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    times: Vec<TimeRange>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    flushes: Vec<ListedFlush>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
struct ListedFlush {
    unix_ms: u64,
    flushed: String,
    /// If not, a restore goes to the cut of the second before.
    is_exact: bool,
}

impl ListedBackup {
    fn new(location: &Location, state: &BackupState) -> Self {
        let (state, manifest, problem) = match state {
            BackupState::Complete(manifest) => ("complete", Some(manifest), None),
            BackupState::Unfinished(manifest) => ("unfinished", Some(manifest), None),
            BackupState::Damaged(manifest, name) => {
                ("damaged", Some(manifest), Some(format!("{name:?} is missing")))
            }
            BackupState::Unreadable(problem) => ("unreadable", None, Some(problem.clone())),
        };
        ListedBackup {
            location: location.to_string(),
            state,
            problem,
            cluster_id: manifest.map(|manifest| manifest.cluster_id.clone()),
            begun_unix_ms: manifest.map(|manifest| manifest.begun_unix_ms),
            ended_unix_ms: manifest.and_then(|manifest| manifest.ended_unix_ms),
            keys: manifest.map(BackupManifest::keys),
            bytes: manifest.map(BackupManifest::bytes),
            times: Vec::new(),
            flushes: Vec::new(),
        }
    }

    fn add_changes(&mut self, base: BackupDirectory) -> anyhow::Result<()> {
        let Some(mut changes) = Changes::of(base)? else { return Ok(()) };
        let (flushes, intact) = match only_damage(changes.flushes())? {
            Ok(flushes) => (flushes, changes.check_none_missing()),
            // What came before the damage can still be restored.
            Err(damage) => {
                let names = changes.segments.iter().copied().filter(|name| name.has_flush);
                let names = Vec::from_iter(names);
                let first = changes.open_all(&names).position(|segment| segment.header().is_err());
                changes.segments.retain(|name| first.is_none_or(|at| *name < names[at]));
                (changes.flushes()?, Err(damage))
            }
        };
        self.times = changes.ranges();
        let flushes = flushes.into_iter().map(|(flush, _)| ListedFlush {
            unix_ms: flush.cut.unix_ms,
            flushed: flush.scope() + if flush.is_partial { ", node by node" } else { "" },
            is_exact: !flush.cut.shards.is_empty(),
        });
        self.flushes = flushes.collect();
        intact
    }

    fn row(self) -> Vec<String> {
        let problem = self.problem.map(|problem| format!(": {problem}")).unwrap_or_default();
        let cells = [
            Some(self.location),
            self.begun_unix_ms.map(utc),
            self.cluster_id.map(|id| id.chars().take(8).collect()),
            self.keys.map(|keys| keys.to_string()),
            self.bytes.map(size::print_rounded),
            Some(format!("{}{problem}", self.state)),
        ];
        cells.map(|cell| cell.as_deref().unwrap_or("-").replace(char::is_control, "?")).into()
    }
}

/// Writes the backups, the oldest first.
///
/// # Errors
/// If the location cannot be listed.
pub fn run_list(location: &Location, json: bool) -> anyhow::Result<ExitCode> {
    let (root, mut backups) = (location.store()?, Vec::new());
    let names = root.names()?.directories.into_iter().filter(|name| !is_ignored(name));
    for store in names.map(|name| root.child(&name)).chain([Arc::clone(&root)]) {
        let Some(state) = BackupState::of(&store)? else { continue };
        let mut listed = ListedBackup::new(&store.location(), &state);
        if let BackupState::Complete(manifest) = state
            && let Err(damage) =
                only_damage(listed.add_changes(BackupDirectory::with_manifest(store, manifest)))?
        {
            (listed.state, listed.problem) = ("damaged", Some(format!("{damage:#}")));
        }
        backups.push(listed);
    }
    backups.sort_by_key(|backup| backup.begun_unix_ms);
    let mut out = stdout();
    if json {
        writeln!(out, "{}", serde_json::to_string_pretty(&backups)?)?;
    } else if backups.is_empty() {
        writeln!(out, "no backups in {location}")?;
    } else {
        let times = times_text(&backups);
        let rows = backups.into_iter().map(ListedBackup::row).collect();
        let head = ["LOCATION", "BEGUN", "CLUSTER", "KEYS", "SIZE", "STATE"];
        out.write_all((aligned(&head, rows) + &times).as_bytes())?;
    }
    Ok(ExitCode::SUCCESS)
}

/// The values that `restore --until` takes.
fn times_text(backups: &[ListedBackup]) -> String {
    let mut text = String::new();
    let times = TimeRange::text(backups.iter().flat_map(|backup| backup.times.clone()).collect());
    if !times.is_empty() {
        text += &format!("\nrestore --until takes these times:{times}\n");
    }
    // Two bases overlap.
    let flushes = BTreeSet::from_iter(backups.iter().flat_map(|backup| &backup.flushes));
    if !flushes.is_empty() {
        text += "\nand these, for the state just before a flush or a loss:\n";
    }
    for ListedFlush { unix_ms, flushed, is_exact } in flushes {
        let remark = if *is_exact { "" } else { " (without the writes since the cut before it)" };
        text += &format!("  {}  {flushed}{remark}\n", exact_utc(*unix_ms));
    }
    text
}
