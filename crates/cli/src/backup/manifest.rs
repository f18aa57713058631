//! `backup.json`: assigns each slot to one snapshot, and says whether the backup is complete.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raftcache_core::shard::snapshot::record;
use raftcache_core::types::{GroupId, Level, LogKey, ReplicaId, ShardId, SlotSet, Version, wire};
use serde::{Deserialize, Serialize};

use super::store::BackupStore;
use crate::exit::Error;

pub(super) const MANIFEST: &str = "backup.json";
/// A payload of `FUNCTION DUMP`.
pub(super) const LIBRARIES: &str = "functions.dump";
/// The attachment that makes a backup a base.
pub(super) const BASE_FILE: &str = "base.json";
const MANIFEST_BYTES_MAX: u64 = 256 << 20;
/// Version of the directory's layout.
const FORMAT: u32 = 1;
/// The layout with libraries.
pub(super) const LIBRARIES_FORMAT: u32 = 2;
/// The oldest snapshot format in a released backup. Never raise it: every backup must restore.
const SNAPSHOTS_MIN: u64 = 6;

/// The contents of `backup.json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BackupManifest {
    /// Layout of the directory.
    pub format: u32,
    /// The highest layout of the snapshots in it.
    pub snapshots: u8,
    /// Version of the program that wrote it.
    pub program: String,
    pub cluster_id: String,
    /// Start of the backup, milliseconds since 1970.
    pub begun_unix_ms: u64,
    /// A base counts as begun no earlier than this, so that it is the newest also after a clock has gone back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_before_unix_ms: Option<u64>,
    /// Completion of the backup; null while slots are missing.
    pub ended_unix_ms: Option<u64>,
    /// In the order in which they were taken.
    pub parts: Vec<BackupPart>,
    /// The SHA-1 of `functions.dump`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub libraries: Option<String>,
    /// The SHA-1 of each further file, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub attachments: BTreeMap<String, String>,
}

impl BackupManifest {
    pub(super) fn new(cluster_id: &str, unix_ms: u64) -> Self {
        BackupManifest {
            format: FORMAT,
            snapshots: record::format_of(Level::ONE),
            program: env!("CARGO_PKG_VERSION").to_owned(),
            cluster_id: cluster_id.to_owned(),
            begun_unix_ms: unix_ms,
            not_before_unix_ms: None,
            ended_unix_ms: None,
            parts: Vec::new(),
            libraries: None,
            attachments: BTreeMap::new(),
        }
    }

    /// Tells the newer of two backups.
    pub(super) fn order(&self) -> u64 {
        self.begun_unix_ms.max(self.not_before_unix_ms.unwrap_or(0))
    }

    /// `None` if the store has none.
    pub(super) fn read(store: &Arc<dyn BackupStore>) -> anyhow::Result<Option<Self>> {
        let path = store.location().join(MANIFEST).display().to_string();
        Ok(Self::read_text(store)?.map(|text| Self::parse(&text, &path)).transpose()?)
    }

    pub(super) fn read_text(store: &Arc<dyn BackupStore>) -> anyhow::Result<Option<Vec<u8>>> {
        let text = store.read(MANIFEST, MANIFEST_BYTES_MAX);
        text.map_err(|error| store.failure("read", MANIFEST, &error))
    }

    pub(super) fn parse(text: &[u8], path: &str) -> Result<Self, Error> {
        let damaged = |error| Error::Usage(format!("{path} is damaged: {error}"));
        // The formats come first: a newer manifest may have other fields.
        let formats: Formats = serde_json::from_slice(text).map_err(damaged)?;
        formats.check().map_err(|problem| Error::Usage(format!("{path}: {problem}")))?;
        serde_json::from_slice(text).map_err(damaged)
    }

    /// Whether `backup follow` has taken it.
    pub(super) fn is_base(&self) -> bool {
        self.attachments.contains_key(BASE_FILE)
    }

    /// Slots that are in no part.
    pub(super) fn missing(&self) -> SlotSet {
        let mut missing = SlotSet::all();
        self.parts.iter().for_each(|part| missing.remove_all(&part.slots));
        missing
    }

    /// The files that it refers to.
    pub(super) fn file_names(&self) -> BTreeSet<String> {
        let libraries = self.libraries.as_ref().map(|_| LIBRARIES.to_owned());
        let others = self.attachments.keys().cloned().chain(libraries);
        self.parts.iter().map(BackupPart::file_name).chain(others).collect()
    }

    pub(super) fn keys(&self) -> u64 {
        self.parts.iter().map(|part| part.keys).fold(0, u64::saturating_add)
    }

    /// Logical bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.parts.iter().map(|part| part.bytes).fold(0, u64::saturating_add)
    }
}

/// One snapshot of a shard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BackupPart {
    pub shard: ShardId,
    /// Counts a shard's parts from 1. A shard gets another part if slots migrate to it during the backup.
    pub number: u64,
    /// Slots that are to be read from it. No other part has one of them.
    pub slots: SlotSet,
    /// When it was taken, milliseconds since 1970.
    pub taken_unix_ms: u64,
    /// Keys in these slots, without locks. Some backups count every entry of the file here, so `verify` and `restore`
    /// count for themselves.
    pub keys: u64,
    /// Their logical bytes.
    pub bytes: u64,
    /// The highest version that the shard had assigned.
    pub version: Version,
    /// Digest of the snapshot's whole state.
    pub digest: u64,
}

impl BackupPart {
    pub(super) fn file_name(&self) -> String {
        part_file_name(self.key())
    }

    pub(super) fn key(&self) -> LogKey {
        part_key(self.shard, self.number)
    }

    /// The part's name in messages.
    pub fn name(&self) -> String {
        format!("part {} of shard {}", self.number, self.shard.0)
    }
}

pub(super) fn part_file_name(key: LogKey) -> String {
    format!("{}.snap", key.file_stem())
}

pub(super) fn part_key(shard: ShardId, number: u64) -> LogKey {
    LogKey { group: GroupId::of_shard(shard), replica: ReplicaId(number) }
}

/// The format numbers of a manifest.
#[derive(Deserialize)]
struct Formats {
    format: u64,
    snapshots: Option<u64>,
}

impl Formats {
    fn check(&self) -> Result<(), String> {
        let layout = ("the backup", self.format, 1, LIBRARIES_FORMAT.into());
        let (min, max) = (SNAPSHOTS_MIN, record::FORMAT.into());
        let snapshots = self.snapshots.map(|found| ("each snapshot", found, min, max));
        for (what, found, min, max) in std::iter::once(layout).chain(snapshots) {
            if found > max {
                return Err(wire::Newer { what, found, max }.to_string());
            }
            if found < min {
                return Err(format!("{what} has format {found}, but the first release has {min}"));
            }
        }
        Ok(())
    }
}
