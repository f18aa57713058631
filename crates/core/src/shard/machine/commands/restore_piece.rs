//! `RestorePiece`: collects the pieces of a collection, and stores it whole or not at all.

use bytes::Bytes;

use crate::collection::{Large, page_level};
use crate::shard::keyspace::{Entry, EntryParts, NEVER, Shape, logical_bytes};
use crate::shard::machine::Machine;
use crate::shard::machine::capacity::evict::Footprint;
use crate::shard::pieces::{CollectionPiece, NumberedPage};
use crate::shard::uploads::Upload;
use crate::types::database::client_key;
use crate::types::limits::{DRAIN_RESERVE_SHARE, UPLOAD_IDLE_MS_MAX};
use crate::types::{CollectionType, Refusal, Reply, RestorePiece, ValueKind, Version};

/// Logical bytes of the entry that the piece belongs to.
fn entry_bytes(key: &[u8], piece: &CollectionPiece) -> u64 {
    // A piece may state any size.
    let stated = usize::try_from(piece.logical_bytes()).unwrap_or(usize::MAX).min(usize::MAX / 4);
    logical_bytes(client_key(key).len() + stated)
}

fn is_stream(piece: &CollectionPiece) -> bool {
    let CollectionPiece::Page(numbered) = piece else { return false };
    Large::for_page(&numbered.page, 0)
        .is_ok_and(|tree| tree.collection_type() == CollectionType::Stream)
}

impl Machine {
    /// A repeated, late or damaged piece stores nothing: the reply names the piece that is needed.
    pub(super) fn restore_piece(&mut self, restore: &RestorePiece, version: u64) -> Reply {
        let key = &restore.key;
        let needs =
            |number: u64| Reply::Integer { version: Version(0), value: number.cast_signed() };
        if let Some(refusal) = self.check_key(key) {
            return Reply::Refused(refusal);
        }
        if let Some(id) = self.find_alive(key) {
            self.drop_upload(key);
            return Reply::ConditionFailed {
                current: Some(Version(self.keyspace.get(id).version)),
            };
        }
        let Ok(piece) = CollectionPiece::decode(restore.piece.clone()) else { return needs(0) };
        if let Err(refusal) = self.check_restored_size(key, &piece) {
            self.drop_upload(key);
            return Reply::Refused(refusal);
        }
        let deadline_ms = match self.deadline(restore.expiry, NEVER) {
            Ok(deadline_ms) => deadline_ms,
            Err(refusal) => return Reply::Refused(refusal),
        };
        let own_wall_ms = self.wall_offset_ms.map(|ms| self.log_time_ms.saturating_add_signed(ms));
        let wall_ms = match own_wall_ms.or(CollectionPiece::date_ms(&restore.piece)) {
            None if piece.has_side() && piece.level() <= self.level => {
                return Reply::Refused(Refusal::NoWallTime);
            }
            known => known.unwrap_or(0),
        };
        let entry = match &piece {
            CollectionPiece::Small(_)
                if piece.level() > self.level || piece.validate().is_err() =>
            {
                return needs(0);
            }
            CollectionPiece::Small(value) => {
                let parts =
                    EntryParts::not_kept(key, value, ValueKind::Bytes, deadline_ms, version);
                self.keyspace.make(parts).with_shape(Shape::Collection)
            }
            CollectionPiece::Page(page) => match self.upload_page(key, page) {
                Some(tree) => {
                    let tree = tree.with_clock(|clock| clock.moved(wall_ms, self.log_time_ms));
                    Entry::of_tree(self.keyspace.seed(), key, tree, deadline_ms, version)
                        .with_kept(self.keeps_marked(restore.is_kept))
                }
                None => return needs(self.uploads.get(key).map_or(0, |upload| upload.next)),
            },
        };
        if deadline_ms > self.log_time_ms {
            self.insert(&entry.view());
        } else {
            self.garbage.trees.extend(entry.into_tree());
        }
        Reply::Set { version: Version(version), created: true }
    }

    /// Returns the collection once it is complete and has the stated digest.
    fn upload_page(&mut self, key: &[u8], numbered: &NumberedPage) -> Option<Large> {
        let NumberedPage { digest, logical_bytes, number, ref page } = *numbered;
        if self.uploads.get(key).is_some_and(|upload| upload.digest != digest) {
            self.drop_upload(key);
        }
        if number != self.uploads.get(key).map_or(0, |upload| upload.next) {
            return None;
        }
        let mut tree = match self.uploads.take(key) {
            Some(upload) => upload.tree,
            None => Large::for_page(page, self.keyspace.seed()).ok()?,
        };
        let absorbed = if page_level(page) > self.level { None } else { tree.absorb(page).ok() };
        match absorbed.filter(|_| tree.logical_bytes() <= logical_bytes) {
            Some(true) if tree.digest() == digest && tree.view().is_storable() => {
                // A `Refill` is in the log time of the group that was exported.
                return Some(tree.with_refill(None));
            }
            Some(false) => {
                let (key, next) = (Bytes::copy_from_slice(key), number.saturating_add(1));
                let deadline_ms = self.log_time_ms.saturating_add(UPLOAD_IDLE_MS_MAX);
                let upload = Upload { key, tree, digest, next, deadline_ms };
                self.uploads.push(upload, self.collection_bytes_max(), &mut self.garbage.trees);
            }
            Some(true) | None => self.garbage.trees.push(tree),
        }
        None
    }

    fn drop_upload(&mut self, key: &[u8]) {
        self.garbage.trees.extend(self.uploads.take(key).map(|upload| upload.tree));
    }

    /// The bytes of the key's upload that `charged_bytes` counts.
    fn charged_upload_bytes(&self, key: &[u8]) -> u64 {
        let upload = self.uploads.get(key).filter(|_| self.charges_staged());
        upload.map_or(0, |upload| upload.tree.logical_bytes())
    }

    fn check_restored_size(&self, key: &[u8], piece: &CollectionPiece) -> Result<(), Refusal> {
        let (bytes, mut bytes_max) = (entry_bytes(key, piece), self.collection_bytes_max());
        // Its consumers may have grown it into the reserve.
        if bytes > bytes_max && self.level.has_drain_reserve() && is_stream(piece) {
            bytes_max += bytes_max / DRAIN_RESERVE_SHARE;
        }
        if bytes > bytes_max {
            return Err(Refusal::TooLarge { bytes, bytes_max });
        }
        let added = Footprint::in_memory(bytes, 1)
            .plus(self.staged_footprint())
            .saturating_sub(Footprint::in_memory(self.charged_upload_bytes(key), 0));
        if self.eviction().policy.protects_keys()
            && !self.batches.is_committing
            && !self.protected().plus(added).fits(self.footprint_max())
        {
            return Err(Refusal::OutOfMemory);
        }
        Ok(())
    }

    /// Every piece asks for the quota of its whole collection.
    pub(in crate::shard::machine) fn growth_of_piece(&self, restore: &RestorePiece) -> u64 {
        let Ok(piece) = CollectionPiece::decode(restore.piece.clone()) else { return 0 };
        let bytes = entry_bytes(&restore.key, &piece).min(self.shared_bytes());
        bytes.saturating_sub(self.charged_upload_bytes(&restore.key))
    }
}
