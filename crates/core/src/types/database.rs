//! Databases 0 to 15, each a key space of its own.
//!
//! Inside a node a key carries its database, so that commands, routing and the keyspace need no second field. This
//! **stored key** is the client's key for database 0. Otherwise a prefix comes first: a hash tag that gives the slot
//! of the client's key, then the database. A key of database 0 that begins like the prefix gets the prefix too, so no
//! two keys meet.
//!
//! The prefix is only a layout in memory. Formats, hashes, sizes and limits use the client's key and the database.

use std::fmt;
use std::sync::LazyLock;

use bytes::Bytes;

use super::limits::SHORT_KEY_BYTES_MAX;
use super::slot::{crc16, slot_of};
use super::{Level, SLOTS, Slot, SlotSet};

/// The number of databases.
pub const DATABASES: usize = 16;

/// The prefix begins with these bytes. Two bytes that select the slot follow, then `}` and the database.
const MARK: [u8; 4] = *b"{\xffdb";
/// No text has this byte, so one comparison tells most keys from a prefix.
const MARK_BYTE: u8 = MARK[1];
const PREFIX_BYTES: usize = MARK.len() + 4;

/// A database, as `SELECT` names it. Invariant: below `DATABASES`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Database(u8);

impl Database {
    /// The default, and the only one that gRPC and `/cache` see.
    pub const ZERO: Database = Database(0);

    /// `None` if there is no such database.
    pub fn new(number: impl TryInto<u8>) -> Option<Self> {
        number.try_into().ok().filter(|number| usize::from(*number) < DATABASES).map(Database)
    }

    pub fn number(self) -> u8 {
        self.0
    }

    /// All databases, in order.
    pub fn all() -> impl Iterator<Item = Database> {
        (0..DATABASES as u8).map(Database)
    }

    /// The database of a stored key.
    #[inline]
    pub fn of(stored: &[u8]) -> Self {
        split_stored_key(stored).0
    }

    /// The lowest level that has this database.
    #[inline]
    pub fn level(self) -> Level {
        if self == Database::ZERO { Level::ONE } else { Level::TWO }
    }

    /// The stored key for a client's key in this database. It has the same slot.
    #[inline]
    pub fn stored_key(self, key: Bytes) -> Bytes {
        if self == Database::ZERO && !key.starts_with(&MARK) { key } else { self.prefixed(&key) }
    }

    #[cold]
    fn prefixed(self, key: &[u8]) -> Bytes {
        [&MARK[..], &selector(slot_of(key)), &[b'}', self.0], key].concat().into()
    }
}

impl fmt::Display for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The database and the client's key of a stored key.
#[inline(always)]
pub fn split_stored_key(stored: &[u8]) -> (Database, &[u8]) {
    match stored {
        [_, MARK_BYTE, ..] => split_prefix(stored),
        _ => (Database::ZERO, stored),
    }
}

fn split_prefix(stored: &[u8]) -> (Database, &[u8]) {
    match stored.split_first_chunk::<PREFIX_BYTES>() {
        Some((prefix, key)) if prefix.starts_with(&MARK) => {
            (Database(prefix[PREFIX_BYTES - 1] % DATABASES as u8), key)
        }
        _ => (Database::ZERO, stored),
    }
}

/// The client's key of a stored key.
#[inline(always)]
pub fn client_key(stored: &[u8]) -> &[u8] {
    split_stored_key(stored).1
}

/// The lowest level that has a stored key.
#[inline(always)]
pub fn key_level(stored: &[u8]) -> Level {
    let (database, key) = split_stored_key(stored);
    match key.len() {
        1..=SHORT_KEY_BYTES_MAX => database.level(),
        _ => Level::EXTENDED_KEYS,
    }
}

/// The keys that a scan or a count covers. By default, all keys of database 0.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KeyScope {
    pub database: Database,
    /// `None` for all slots.
    pub slots: Option<SlotSet>,
}

impl From<Database> for KeyScope {
    fn from(database: Database) -> Self {
        KeyScope { database, slots: None }
    }
}

/// Some key of this slot, to route a command that names none.
pub fn key_in_slot(slot: Slot) -> Bytes {
    [&MARK[1..], &selector(slot)].concat().into()
}

/// The two bytes that make the prefix's hash tag fall into this slot.
fn selector(slot: Slot) -> [u8; 2] {
    static SELECTORS: LazyLock<Vec<[u8; 2]>> = LazyLock::new(|| {
        let mut selectors = vec![[0; 2]; usize::from(SLOTS)];
        // Four pairs give each slot. One with a brace would end the tag early.
        for pair in (0..=u16::MAX).map(u16::to_be_bytes).filter(|pair| !pair.contains(&b'}')) {
            let tag = [MARK[1], MARK[2], MARK[3], pair[0], pair[1]];
            selectors[usize::from(crc16(&tag) % SLOTS)] = pair;
        }
        selectors
    });
    SELECTORS[usize::from(slot.0)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_key_keeps_the_slot_and_gives_the_key_back() {
        for slot in (0..SLOTS).map(Slot) {
            let key = key_in_slot(slot);
            assert_eq!(slot_of(&key), slot);
            let database = Database::new(slot.0 % 16).unwrap();
            let stored = database.stored_key(key.clone());
            assert_eq!((slot_of(&stored), split_stored_key(&stored)), (slot, (database, &key[..])));
        }
    }

    #[test]
    fn no_key_of_database_0_is_a_key_of_another() {
        let other = Database(1).stored_key("a{b}c".into());
        let imitation = Database::ZERO.stored_key(other.clone());
        assert_ne!(imitation, other);
        assert_eq!(split_stored_key(&imitation), (Database::ZERO, &other[..]));
        assert_eq!(Database::ZERO.stored_key("a".into()), "a");
        assert_eq!((Database::new(16), Database::new(-1)), (None, None));
    }
}
