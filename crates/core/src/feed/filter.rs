//! Selects the keys that a reader gets, and how much of their values.

use bytes::Bytes;

use crate::types::database::split_stored_key;
use crate::types::slot::{hash_tag, slot_of};
use crate::types::{Database, SlotSet};

/// By default: all keys of all databases, without values.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Filter {
    /// `None` for all databases.
    pub database: Option<Database>,
    pub keys: KeyMatch,
    pub detail: Detail,
}

/// A condition on the client's key.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum KeyMatch {
    #[default]
    All,
    Key(Bytes),
    Prefix(Bytes),
}

/// The content that effects carry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Detail {
    #[default]
    Keys,
    /// The values of strings.
    Values,
    /// The values of strings and collections.
    Replication,
    /// The values of strings and collections; an edited value may come as a `Content::Delta`. Needs level 3.
    Deltas,
}

impl Detail {
    /// Whether the reader is a follower cluster.
    pub fn replicates(self) -> bool {
        self >= Detail::Replication
    }
}

impl Filter {
    pub fn matches(&self, stored_key: &[u8]) -> bool {
        let (database, key) = split_stored_key(stored_key);
        self.database.is_none_or(|wanted| wanted == database)
            && match &self.keys {
                KeyMatch::All => true,
                KeyMatch::Key(wanted) => key == wanted,
                KeyMatch::Prefix(prefix) => key.starts_with(prefix),
            }
    }

    /// Whether a flush of this database, or of all, concerns the reader.
    pub fn matches_flush(&self, database: Option<Database>) -> bool {
        self.database.zip(database).is_none_or(|(wanted, flushed)| wanted == flushed)
    }

    /// The slots that can hold a matching key.
    pub fn slots(&self) -> SlotSet {
        match &self.keys {
            KeyMatch::Key(key) => [slot_of(key)].into_iter().collect(),
            KeyMatch::Prefix(prefix) if hash_tag(prefix).is_some() => {
                [slot_of(prefix)].into_iter().collect()
            }
            KeyMatch::All | KeyMatch::Prefix(_) => SlotSet::all(),
        }
    }
}
