//! Large collections that are partly restored. They are replicated, and kept beside the keyspace, so no client ever
//! sees a partial value. An upload may be dropped at any time: its sender then starts again.

use std::collections::VecDeque;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::digest::fold;
use super::incoming_values::IncomingValue;
use super::keyspace::Entry;
use crate::collection::Large;
use crate::types::database::split_stored_key;
use crate::types::limits::{UPLOADS_MAX, VALUE_TRANSFERS_MAX};
use crate::types::wire::Error;

/// In a snapshot, this page number marks an `IncomingValue`. Level 4.
pub(super) const INCOMING_MARK: u64 = u64::MAX;

/// The pages of one collection so far.
#[derive(Debug)]
pub struct Upload {
    pub key: Bytes,
    pub tree: Large,
    /// The digest of the complete collection.
    pub digest: u64,
    /// The number of the next page.
    pub next: u64,
    /// When it is dropped, log time in milliseconds.
    pub deadline_ms: u64,
}

/// The uploads of a shard.
#[derive(Debug, Default)]
pub struct Uploads {
    /// Invariant: at most `UPLOADS_MAX`, with distinct keys, by deadline.
    all: VecDeque<Upload>,
    /// Values from other shards, oldest first. Only the digest and the snapshot treat them as uploads. Invariant: at most
    /// `VALUE_TRANSFERS_MAX`.
    pub(super) incoming: Vec<IncomingValue>,
}

impl Uploads {
    /// Logical bytes of the collections.
    #[inline]
    pub fn bytes(&self) -> u64 {
        self.all.iter().map(|upload| upload.tree.logical_bytes()).sum()
    }

    pub fn get(&self, key: &[u8]) -> Option<&Upload> {
        self.all.iter().find(|upload| upload.key == key)
    }

    pub fn take(&mut self, key: &[u8]) -> Option<Upload> {
        self.all.remove(self.all.iter().position(|upload| upload.key == key)?)
    }

    /// Adds the upload of a key that has none. Moves the oldest to `garbage` while all exceed `bytes_max`.
    pub fn push(&mut self, upload: Upload, bytes_max: u64, garbage: &mut Vec<Large>) {
        self.all.push_back(upload);
        while self.all.len() > UPLOADS_MAX || (self.all.len() > 1 && self.bytes() > bytes_max) {
            garbage.extend(self.all.pop_front().map(|oldest| oldest.tree));
        }
    }

    /// Moves the abandoned uploads to `garbage`.
    #[inline]
    pub fn expire(&mut self, log_time_ms: u64, garbage: &mut Vec<Large>) {
        while self.all.front().is_some_and(|oldest| oldest.deadline_ms <= log_time_ms) {
            garbage.extend(self.all.pop_front().map(|oldest| oldest.tree));
        }
    }

    pub fn digest(&self) -> u64 {
        let incoming =
            self.incoming.iter().fold(0, |hash, value| fold(&[hash, value.state_digest()]));
        self.all.iter().fold(incoming, |hash, Upload { key, tree, digest, next, deadline_ms }| {
            let (database, key) = split_stored_key(key);
            let key = xxh3_64_with_seed(key, database.number().into());
            fold(&[hash, key, tree.digest(), *digest, *next, *deadline_ms])
        })
    }

    /// For a snapshot: entries with the digest in place of the version, and `next` in place of the mark.
    pub fn export(&self, seed: u64) -> impl Iterator<Item = (Entry, u64)> {
        let uploads =
            self.all.iter().map(move |Upload { key, tree, digest, next, deadline_ms }| {
                (Entry::of_tree(seed, key, tree.clone(), *deadline_ms, *digest), *next)
            });
        uploads.chain(self.incoming.iter().map(move |value| (value.to_entry(seed), INCOMING_MARK)))
    }

    /// Adds an item of `export`.
    ///
    /// # Errors
    /// If there are too many, or the key has one.
    pub fn import(&mut self, entry: Entry, next: u64) -> Result<(), Error> {
        if next == INCOMING_MARK {
            let value = IncomingValue::from_entry(entry)
                .filter(|_| self.incoming.len() < VALUE_TRANSFERS_MAX);
            self.incoming.push(value.ok_or(Error::Malformed { what: "incoming value" })?);
            return Ok(());
        }
        let key = Bytes::copy_from_slice(entry.view().key());
        let (digest, deadline_ms) = (entry.version, entry.deadline_ms);
        let fits = self.all.len() < UPLOADS_MAX && self.get(&key).is_none();
        let tree = entry.into_tree().filter(|_| fits).ok_or(Error::Malformed { what: "upload" })?;
        self.all.push_back(Upload { key, tree, digest, next, deadline_ms });
        Ok(())
    }
}
