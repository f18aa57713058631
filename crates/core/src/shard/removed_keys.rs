//! The keys that a shard held and has removed, for the watches of absent keys (docs/adr/0014-transactions.md).
//!
//! A watch saw its key absent at some version. If the key is absent again, it has existed meanwhile only if an entry
//! with a higher version was removed. So each removed entry leaves its hash and its own version, not that of the
//! removal: the removal of a key that is older than the watch never matters.
//!
//! A fill is also refused by the delete of an old or absent key. So from level 6 on, a second table has the version of
//! each delete (docs/adr/0026-fills-and-hot-keys.md). No number of deletes can abort a watch.
//!
//! A bucket keeps its highest versions. Once it is full, the lowest of them stands for all other keys. So no key is
//! missed, and the state does not depend on the order of the removals, which can differ between replicas (INV-3).

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};

use super::digest::fold;
use super::removal_handover::{RemovalHandover, RemovedKey, hash_of_delete};
use crate::types::database::DATABASES;
use crate::types::wire::{Error, finish, get_u8, get_varint, put_bytes, put_varint};
use crate::types::{Database, Level, MigrationId};

/// Tag among the records of a snapshot. Its body is `DATABASES_BODY` and two versions for each database, or `KEYS_BODY` or
/// `DELETES_BODY` and the hash and version of some keys, or `HANDOVER_BODY`, a migration and its handover. A migration has only
/// the last.
pub(super) const RECORD_REMOVED_KEYS: u8 = 32;
const DATABASES_BODY: u8 = 0;
const KEYS_BODY: u8 = 1;
const HANDOVER_BODY: u8 = 2;
const DELETES_BODY: u8 = 3;
const WHAT: &str = "removed keys";

/// With `BUCKET_KEYS`, at most 816 KiB in a table. 30,000 keys fill one bucket in about 17,000.
const BUCKETS: usize = 2 * 1024;
const BUCKET_KEYS: usize = 32;
/// Buckets are allocated by pages, at their first use: each entry with scripts makes a machine, and removes few keys.
const PAGE_BUCKETS: usize = 64;
/// The latest migrations whose handovers are kept: at most 768 KiB.
const HANDOVERS_MAX: usize = 32;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct DatabaseVersions {
    /// The highest version of an entry that the database ever held.
    written: u64,
    /// `written` at the last flush. It stands for the flushed keys, which are too many to look at.
    flushed: u64,
}

#[derive(Debug, Default)]
struct VersionTable {
    /// Pages of buckets. Invariant: a bucket is sorted, and has a hash at most once.
    pages: Vec<Vec<Vec<RemovedKey>>>,
    /// Invariant: the wrapping sum of the digests of all keys.
    digest: u64,
}

#[derive(Debug, Default)]
pub struct RemovedKeys {
    /// The versions of removed entries.
    entries: VersionTable,
    /// The versions of the commands that have deleted a key, or found it absent.
    deletes: VersionTable,
    /// Empty before the first write, and then one for each database.
    databases: Vec<DatabaseVersions>,
    handovers: BTreeMap<MigrationId, RemovalHandover>,
    /// Invariant: the wrapping sum of `of_handover` over them.
    handovers_digest: u64,
}

fn of_handover(migration: MigrationId, handover: &RemovalHandover) -> u64 {
    fold(&[migration.0, handover.digest()])
}

fn record(body: &[u8]) -> Bytes {
    let mut out = BytesMut::from(&[RECORD_REMOVED_KEYS][..]);
    put_bytes(&mut out, body);
    out.freeze()
}

pub(super) fn handover_record(migration: MigrationId, handover: &RemovalHandover) -> Bytes {
    let mut body = BytesMut::from(&[HANDOVER_BODY][..]);
    put_varint(&mut body, migration.0);
    handover.encode(&mut body);
    record(&body)
}

/// Reads the body of a `handover_record`.
pub(super) fn decode_handover(mut body: Bytes) -> Result<(MigrationId, RemovalHandover), Error> {
    match get_u8(&mut body, WHAT)? {
        HANDOVER_BODY => {
            Ok((MigrationId(get_varint(&mut body, WHAT)?), RemovalHandover::decode(&mut body)?))
        }
        tag => Err(Error::Tag { what: WHAT, tag: tag.into() }),
    }
}

/// The lowest level that has a record with this body.
pub(super) fn level_of_body(body: &[u8]) -> Level {
    match body.first() {
        Some(&HANDOVER_BODY) => Level::REMOVAL_HANDOVERS,
        Some(&DELETES_BODY) => Level::DELETED_KEYS,
        _ => Level::REMOVED_KEYS,
    }
}

/// The page of a hash, and its bucket there.
fn bucket_of(hash: u32) -> (usize, usize) {
    (hash as usize % BUCKETS / PAGE_BUCKETS, hash as usize % PAGE_BUCKETS)
}

impl VersionTable {
    fn note(&mut self, hash: u32, version: u64) {
        let (new, (page, at)) = (RemovedKey { version, hash }, bucket_of(hash));
        self.pages.resize_with(BUCKETS / PAGE_BUCKETS, Vec::new);
        self.pages[page].resize_with(PAGE_BUCKETS, Vec::new);
        let bucket = &mut self.pages[page][at];
        let own = bucket.iter().position(|key| key.hash == hash);
        if let Some(replaced) = own.or((bucket.len() == BUCKET_KEYS).then_some(0)) {
            if bucket[replaced] >= new {
                return;
            }
            self.digest = self.digest.wrapping_sub(bucket.remove(replaced).digest());
        }
        let place = bucket.partition_point(|key| *key < new);
        bucket.insert(place, new);
        self.digest = self.digest.wrapping_add(new.digest());
    }

    /// The highest version of this hash, or a higher one; 0 for none.
    fn last(&self, hash: u32) -> u64 {
        let (page, at) = bucket_of(hash);
        let bucket = self.pages.get(page).and_then(|page| page.get(at));
        let removed = bucket.and_then(|bucket| {
            let lowest = bucket.first().filter(|_| bucket.len() == BUCKET_KEYS);
            bucket.iter().find(|key| key.hash == hash).or(lowest)
        });
        removed.map_or(0, |key| key.version)
    }

    /// The highest version that a forgotten key may have had.
    fn floor(&self) -> u64 {
        let full = self.pages.iter().flatten().filter(|bucket| bucket.len() == BUCKET_KEYS);
        full.map(|bucket| bucket[0].version).max().unwrap_or(0)
    }

    fn keys(&self) -> impl Iterator<Item = RemovedKey> {
        self.pages.iter().flatten().flatten().copied()
    }

    /// The body of one record for each page.
    fn export(&self, tag: u8) -> impl Iterator<Item = BytesMut> {
        self.pages.iter().map(move |page| {
            let mut body = BytesMut::from(&[tag][..]);
            page.iter().flatten().for_each(|key| key.encode(&mut body));
            body
        })
    }

    fn import(&mut self, input: &mut Bytes) -> Result<(), Error> {
        while !input.is_empty() {
            let RemovedKey { version, hash } = RemovedKey::decode(input)?;
            self.note(hash, version);
        }
        Ok(())
    }
}

impl RemovedKeys {
    /// Any key may have existed up to this version, because the shard has kept no removed keys so far.
    pub fn begin_at(&mut self, version: u64) {
        self.databases = vec![DatabaseVersions { written: version, flushed: version }; DATABASES];
    }

    #[inline]
    pub fn on_write(&mut self, database: Database, version: u64) {
        if self.databases.is_empty() {
            self.begin_at(0);
        }
        let written = &mut self.databases[usize::from(database.number())].written;
        *written = version.max(*written);
    }

    /// A database is flushed, or all with `None`.
    pub fn on_flush(&mut self, database: Option<Database>) {
        for (versions, of) in self.databases.iter_mut().zip(Database::all()) {
            if database.is_none_or(|flushed| flushed == of) {
                versions.flushed = versions.written;
            }
        }
        if self.databases.iter().all(|versions| versions.flushed == versions.written) {
            self.entries = VersionTable::default();
        }
    }

    /// A key of this hash has existed with this version. Invariant: `on_write` has seen that version or a higher one.
    pub fn note(&mut self, hash: u32, version: u64) {
        self.entries.note(hash, version);
    }

    /// The command with this version has deleted a key of this hash, or found it absent.
    pub fn note_delete(&mut self, hash: u32, version: u64) {
        self.deletes.note(hash, version);
    }

    /// The highest version that a removed key of this database and hash has had, or a higher one; 0 for none.
    pub fn last(&self, database: Database, hash: u32) -> u64 {
        let versions = self.databases.get(usize::from(database.number()));
        self.entries.last(hash).max(versions.map_or(0, |of| of.flushed))
    }

    /// The version of the last delete of a key of this hash, or a higher one; 0 for none.
    pub fn last_delete(&self, hash: u32) -> u64 {
        self.deletes.last(hash)
    }

    /// For the target of a migration from a shard at `version`. Any key of its slots may have changed up to `floor`.
    pub fn to_hand_over(&self, floor: u64, version: u64) -> RemovalHandover {
        let floor = floor.max(self.entries.floor()).max(self.deletes.floor());
        let floor = self.databases.iter().map(|of| of.flushed).fold(floor, u64::max);
        let deletes =
            self.deletes.keys().map(|key| RemovedKey { hash: hash_of_delete(key.hash), ..key });
        RemovalHandover::new(version, floor, self.entries.keys().chain(deletes))
    }

    pub fn handover(&self, migration: MigrationId) -> Option<&RemovalHandover> {
        self.handovers.get(&migration)
    }

    pub fn put_handover(&mut self, migration: MigrationId, handover: RemovalHandover) {
        self.take_handover(migration);
        self.handovers_digest =
            self.handovers_digest.wrapping_add(of_handover(migration, &handover));
        self.handovers.insert(migration, handover);
        if let Some(oldest) = self.handovers.keys().nth_back(HANDOVERS_MAX).copied() {
            self.take_handover(oldest);
        }
    }

    pub fn take_handover(&mut self, migration: MigrationId) -> Option<RemovalHandover> {
        let handover = self.handovers.remove(&migration)?;
        self.handovers_digest =
            self.handovers_digest.wrapping_sub(of_handover(migration, &handover));
        Some(handover)
    }

    /// Changes with each removal and each delete.
    pub fn keys_digest(&self) -> u64 {
        self.entries.digest.wrapping_add(self.deletes.digest.rotate_left(1))
    }

    /// 0 before the first write.
    pub fn digest(&self) -> u64 {
        self.databases
            .iter()
            .fold(self.keys_digest().wrapping_add(self.handovers_digest), |hash, of| {
                fold(&[hash, of.written, of.flushed])
            })
    }

    /// The records of a snapshot, in any order. None before the first write.
    pub fn export(&self) -> Vec<Bytes> {
        let mut databases = BytesMut::from(&[DATABASES_BODY][..]);
        for versions in &self.databases {
            put_varint(&mut databases, versions.written);
            put_varint(&mut databases, versions.flushed);
        }
        let pages = self.entries.export(KEYS_BODY).chain(self.deletes.export(DELETES_BODY));
        let own = pages.chain([databases]).filter(|body| body.len() > 1).map(|body| record(&body));
        own.chain(self.handovers.iter().map(|(migration, it)| handover_record(*migration, it)))
            .collect()
    }

    /// Reads the body of a record of `export`.
    ///
    /// # Errors
    /// If it is malformed.
    pub fn import(&mut self, mut body: Bytes) -> Result<(), Error> {
        if body.first() == Some(&HANDOVER_BODY) {
            let (migration, handover) = decode_handover(body)?;
            self.put_handover(migration, handover);
            return Ok(());
        }
        let input = &mut body;
        match get_u8(input, WHAT)? {
            DATABASES_BODY => {
                self.begin_at(0);
                for versions in &mut self.databases {
                    versions.written = get_varint(input, WHAT)?;
                    versions.flushed = get_varint(input, WHAT)?;
                }
            }
            KEYS_BODY => self.entries.import(input)?,
            DELETES_BODY => self.deletes.import(input)?,
            tag => return Err(Error::Tag { what: WHAT, tag: tag.into() }),
        }
        finish(input, WHAT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::digest::mix;
    use crate::types::wire::hex;

    fn noted(removals: impl Iterator<Item = (u32, u64)>) -> RemovedKeys {
        let mut keys = RemovedKeys::default();
        removals.for_each(|(hash, version)| keys.note(hash, version));
        keys
    }

    #[test]
    fn a_full_bucket_misses_no_key_in_any_order() {
        let removal = |n: u64| ((mix(n) % 100) as u32 * BUCKETS as u32, mix(n + 999) % 150);
        let (keys, reversed) = (noted((0..300).map(removal)), noted((0..300).rev().map(removal)));
        assert_eq!((keys.digest(), keys.export()), (reversed.digest(), reversed.export()), "INV-3");
        assert_eq!(keys.entries.pages[0][0].capacity(), BUCKET_KEYS, "INV-8");
        let mut highest = BTreeMap::new();
        for (hash, version) in (0..300).map(removal) {
            let known = highest.entry(hash).or_insert(0);
            *known = version.max(*known);
        }
        let last = |hash| keys.last(Database::ZERO, hash);
        assert!(highest.iter().all(|(hash, version)| last(*hash) >= *version));
        let exact = highest.iter().filter(|(hash, version)| last(**hash) == **version);
        assert!(exact.count() >= BUCKET_KEYS);
    }

    #[test]
    fn thirty_thousand_keys_hardly_ever_stand_for_another() {
        let keys = noted((1..=30_000).map(|n| (mix(n) as u32, n)));
        let full = keys.entries.pages.iter().flatten().filter(|bucket| bucket.len() == BUCKET_KEYS);
        assert!(full.count() <= 1);
    }

    #[test]
    fn the_keys_go_once_every_database_is_flushed() {
        let (mut keys, one) = (noted([(7, 3)].into_iter()), Database::new(1).unwrap());
        keys.on_write(Database::ZERO, 4);
        keys.on_write(one, 5);
        keys.on_flush(Some(one));
        assert_eq!((keys.last(Database::ZERO, 7), keys.export().len()), (3, 2));
        keys.on_flush(Some(Database::ZERO));
        assert_eq!((keys.last(Database::ZERO, 7), keys.export().len()), (4, 1));
    }

    #[test]
    fn a_handover_misses_no_key_and_only_the_latest_are_kept() {
        // The first keys share a bucket, and are the newest.
        let removal =
            |n: u64| (if n < 50 { n as u32 * BUCKETS as u32 } else { mix(n) as u32 }, 9_000 - n);
        for removals in [0..5_000, 50..5_000] {
            let handover = noted(removals.clone().map(removal)).to_hand_over(0, 9_000);
            let mut removed = removals.map(removal);
            assert!(removed.all(|(hash, version)| handover.has_existed_since(hash, version - 1)));
            assert!(!handover.has_existed_since(7, 8_990));
        }
        let (mut keys, handover) =
            (RemovedKeys::default(), noted([(7, 3)].into_iter()).to_hand_over(1, 4));
        (0..40).for_each(|migration| keys.put_handover(MigrationId(migration), handover.clone()));
        let records = keys.export();
        assert_eq!(
            (records.len(), &hex(&records[0])[..]),
            (HANDOVERS_MAX, "2009020804010700000003")
        );
    }

    #[test]
    fn golden_bytes() {
        assert_eq!(
            (RemovedKeys::default().digest(), RemovedKeys::default().export().len()),
            (0, 0)
        );
        let mut keys = RemovedKeys::default();
        keys.on_write(Database::ZERO, 5);
        keys.on_flush(None);
        keys.on_write(Database::ZERO, 300);
        keys.note(0x0403_0201, 300);
        keys.note_delete(0x0403_0201, 301);
        let records = keys.export();
        let databases = format!("202200ac0205{}", "00".repeat(30));
        let golden = ["20070101020304ac02", "20070301020304ad02", &databases[..]];
        assert_eq!(Vec::from_iter(records.iter().map(|record| hex(record))), golden);
        let mut copy = RemovedKeys::default();
        for record in records {
            assert!(copy.import(record.slice(2..record.len() - 1)).is_err());
            copy.import(record.slice(2..)).unwrap();
        }
        assert_eq!(copy.digest(), keys.digest());
    }
}
