//! The texts of loaded scripts, from level 2 on. They are replicated state of the controller, but no part of the
//! routing table.
//!
//! In a snapshot they follow the first chunk, oldest first:
//!
//! ```text
//! chunk = one or more of (log index of the last load, varint | text, bytes)
//! ```

use std::collections::{BTreeMap, VecDeque};

use bytes::{Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{ClusterMachine, ClusterReply};
use crate::types::limits::{APPEND_BYTES_MAX, SCRIPT_BYTES_MAX, SNAPSHOT_CHUNK_BYTES};
use crate::types::script::{ScriptSha, ScriptSource};
use crate::types::wire::{Error, get_bytes, get_varint, put_bytes, put_varint};
use crate::types::{Level, RoutingEpoch};

/// Most scripts that are kept, whatever a command allows.
const SCRIPTS_MAX: u64 = 1 << 20;
/// Most bytes of texts that are kept, whatever a command allows.
const BYTES_MAX: u64 = 64 << 20;
/// A script counts as the newest while the newer ones take at most one part in this many of each bound.
const NEWEST_SHARE: u64 = 8;
// A load fits in one append, and so does a snapshot chunk that ends with the longest text.
const _: () = assert!(SNAPSHOT_CHUNK_BYTES + SCRIPT_BYTES_MAX + 1024 < APPEND_BYTES_MAX);

/// Stores a script as the newest, and drops the oldest ones beyond the bounds. The script itself is always kept.
///
/// The bounds are the proposer's settings. They are in the command so that all replicas drop the same scripts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LoadScript {
    /// At most `SCRIPT_BYTES_MAX` bytes.
    pub text: Bytes,
    pub scripts_max: u64,
    /// Bytes of all texts.
    pub bytes_max: u64,
}

impl LoadScript {
    fn bounds(&self) -> (u64, u64) {
        (self.scripts_max.min(SCRIPTS_MAX), self.bytes_max.min(BYTES_MAX))
    }
}

/// The loaded scripts.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StoredScripts {
    /// By the log index of their last load.
    by_index: BTreeMap<u64, ScriptSource>,
    /// Invariant: the inverse of `by_index`.
    indexes: BTreeMap<ScriptSha, u64>,
    /// Invariant: the sum of the texts' lengths.
    bytes: u64,
    /// Invariant: the wrapping sum of `digest_of` over `by_index`. So no digest reads the texts.
    digest: u64,
}

fn digest_of(index: u64, sha: ScriptSha) -> u64 {
    xxh3_64_with_seed(&sha.0, index)
}

impl StoredScripts {
    pub fn get(&self, sha: &ScriptSha) -> Option<&ScriptSource> {
        self.by_index.get(self.indexes.get(sha)?)
    }

    /// Whether `load`, whose text has this digest, needs no log entry: it would drop no script, and its own is among the
    /// newest.
    pub fn has_loaded(&self, sha: &ScriptSha, load: &LoadScript) -> bool {
        let Some(index) = self.indexes.get(sha) else { return false };
        let (scripts_max, bytes_max) = load.bounds();
        let (mut count, mut bytes) = (0, 0);
        self.count() <= scripts_max
            && self.bytes <= bytes_max
            && self.by_index.range(index + 1..).all(|(_, newer)| {
                (count, bytes) = (count + 1, bytes + newer.text.len() as u64);
                count <= scripts_max / NEWEST_SHARE && bytes <= bytes_max / NEWEST_SHARE
            })
    }

    /// Oldest first. The texts are shared, not copied.
    pub fn texts(&self) -> Vec<Bytes> {
        self.by_index.values().map(|source| source.text.clone()).collect()
    }

    /// Bytes of all texts.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The number of scripts and their digest.
    pub(super) fn summary(&self) -> (u64, u64) {
        (self.count(), self.digest)
    }

    /// The log index of the last load; 0 without scripts.
    pub(super) fn last_index(&self) -> u64 {
        self.by_index.last_key_value().map_or(0, |(index, _)| *index)
    }

    fn count(&self) -> u64 {
        self.by_index.len() as u64
    }

    fn load(&mut self, index: u64, load: &LoadScript) {
        let sha = ScriptSha::of(&load.text);
        // A copy, because the text is a slice of a log entry or of a peer's frame.
        let copy = || ScriptSource { sha, text: Bytes::copy_from_slice(&load.text) };
        let source = self.remove(sha).unwrap_or_else(copy);
        self.push(index, source);
        let (scripts_max, bytes_max) = load.bounds();
        while self.count() > 1 && (self.count() > scripts_max || self.bytes > bytes_max) {
            let (_, oldest) = self.by_index.first_key_value().expect("there are two or more");
            self.remove(oldest.sha);
        }
    }

    fn push(&mut self, index: u64, source: ScriptSource) {
        assert!(index > self.last_index(), "scripts are loaded in log order");
        self.bytes += source.text.len() as u64;
        self.digest = self.digest.wrapping_add(digest_of(index, source.sha));
        self.indexes.insert(source.sha, index);
        self.by_index.insert(index, source);
    }

    fn remove(&mut self, sha: ScriptSha) -> Option<ScriptSource> {
        let index = self.indexes.remove(&sha)?;
        let source = self.by_index.remove(&index).expect("`indexes` is the inverse of `by_index`");
        self.bytes -= source.text.len() as u64;
        self.digest = self.digest.wrapping_sub(digest_of(index, sha));
        Some(source)
    }

    /// The scripts as they are now, for a snapshot. The texts are shared, not copied.
    pub fn walk(&self) -> ScriptWalk {
        let texts = self.by_index.iter().map(|(index, source)| (*index, source.text.clone()));
        ScriptWalk(texts.collect())
    }

    /// Adds the scripts of the next chunk of a `ScriptWalk`.
    ///
    /// # Errors
    /// The chunk is malformed, out of order, or exceeds the bounds.
    pub fn restore_chunk(&mut self, mut chunk: Bytes) -> Result<(), Error> {
        const WHAT: &str = "scripts of a cluster snapshot";
        loop {
            let index = get_varint(&mut chunk, WHAT)?;
            let text = get_bytes(&mut chunk, WHAT)?;
            let fits = text.len() <= SCRIPT_BYTES_MAX
                && self.count() < SCRIPTS_MAX
                && self.bytes + text.len() as u64 <= BYTES_MAX;
            let source = ScriptSource::new(Bytes::copy_from_slice(&text));
            if !fits || index <= self.last_index() || self.indexes.contains_key(&source.sha) {
                return Err(Error::Malformed { what: WHAT });
            }
            self.push(index, source);
            if chunk.is_empty() {
                return Ok(());
            }
        }
    }
}

/// The scripts that a snapshot has yet to write.
#[derive(Debug, Default)]
pub struct ScriptWalk(VecDeque<(u64, Bytes)>);

impl ScriptWalk {
    /// The next chunk: up to `bytes_max` bytes, and the script that crosses that limit. `None` at the end.
    pub fn next_chunk(&mut self, bytes_max: usize) -> Option<Bytes> {
        let mut chunk = BytesMut::new();
        while let Some((index, text)) = self.0.pop_front() {
            put_varint(&mut chunk, index);
            put_bytes(&mut chunk, &text);
            if chunk.len() >= bytes_max {
                break;
            }
        }
        (!chunk.is_empty()).then(|| chunk.freeze())
    }
}

impl ClusterMachine {
    /// The loaded scripts as applied.
    pub fn scripts(&self) -> &StoredScripts {
        &self.scripts
    }

    pub(super) fn load_script(&mut self, load: &LoadScript) -> ClusterReply {
        self.refuse_scripts().unwrap_or_else(|| {
            self.scripts.load(self.state.applied, load);
            ClusterReply::Done { epoch: self.published.epoch }
        })
    }

    /// Changes the table even if no script is stored: nodes also cache the scripts of `EVAL`.
    pub(super) fn flush_scripts(&mut self) -> Option<ClusterReply> {
        let refused = self.refuse_scripts();
        if refused.is_none() {
            self.scripts = StoredScripts::default();
            // The epoch that `apply` gives to the changed table.
            self.state.table.script_flush_epoch = RoutingEpoch(self.state.table.epoch.0 + 1);
        }
        refused
    }

    fn refuse_scripts(&self) -> Option<ClusterReply> {
        let error = self.state.table.level.allows(Level::SCRIPTS).err()?;
        Some(ClusterReply::Invalid { problem: error.to_string() })
    }
}

#[cfg(test)]
mod tests;
