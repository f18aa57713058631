//! The names that the keys of a restore get.
//!
//! A prefix must keep each key's hash tag, so it cannot contain `{`. No name inside a value changes.

use bytes::Bytes;
use raftcache_core::types::Database;
use raftcache_core::types::database::split_stored_key;
use raftcache_core::types::limits::KEY_BYTES_MAX;

use super::key_filter::parse_database;
use super::part_batches::Entries;
use super::verify::Inventory;
use crate::exit::Error;

#[derive(Clone, Debug, Default, clap::Args)]
pub(super) struct Destination {
    /// Restore into this database, and no libraries. The chosen keys must be of one database
    #[arg(long, value_name = "N", value_parser = parse_database)]
    to_database: Option<Database>,
    /// Put this text before the name of each key, and restore no libraries
    #[arg(long, value_name = "TEXT", value_parser = parse_prefix)]
    prefix: Option<String>,
}

fn parse_prefix(text: &str) -> Result<String, &'static str> {
    match text {
        "" => Err("it must not be empty"),
        _ if text.contains('{') => Err("it must not contain {, which would change the hash tags"),
        _ => Ok(text.to_owned()),
    }
}

impl Destination {
    pub fn is_in_place(&self) -> bool {
        self.to_database.is_none() && self.prefix.is_none()
    }

    /// Whether each key keeps its slot and its size.
    pub fn keeps_slots(&self) -> bool {
        self.prefix.is_none()
    }

    pub fn prefix_bytes(&self) -> usize {
        self.prefix.as_ref().map_or(0, String::len)
    }

    pub fn database(&self, of_backup: Database) -> Database {
        self.to_database.unwrap_or(of_backup)
    }

    pub fn rename(&self, mut entries: Entries) -> Entries {
        for entry in &mut entries {
            entry.key = self.key(std::mem::take(&mut entry.key));
        }
        entries
    }

    /// The stored key in the cluster for a stored key of the backup.
    pub fn key(&self, stored: Bytes) -> Bytes {
        if self.is_in_place() {
            return stored;
        }
        let (database, key) = split_stored_key(&stored);
        let prefix = self.prefix.as_deref().unwrap_or_default();
        self.database(database).stored_key([prefix.as_bytes(), key].concat().into())
    }

    /// Refuses names that could collide, or are too long.
    pub fn check(&self, inventory: &Inventory) -> Result<(), Error> {
        let key_bytes = inventory.longest_key_bytes + self.prefix_bytes();
        let problem = if self.to_database.is_some() && inventory.databases.len() > 1 {
            let numbers = Vec::from_iter(inventory.databases.iter().map(Database::to_string));
            format!(
                "--to-database: the backup has keys in the databases {}; choose one with --database",
                numbers.join(", ")
            )
        } else if key_bytes > KEY_BYTES_MAX {
            format!("--prefix: a key would have {key_bytes} bytes, at most {KEY_BYTES_MAX}")
        } else {
            return Ok(());
        };
        Err(Error::Usage(format!("{problem} (nothing was restored)")))
    }
}
