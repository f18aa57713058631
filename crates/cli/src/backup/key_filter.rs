//! The keys that a restore takes from a backup.

use raftcache_core::text::glob;
use raftcache_core::types::database::{DATABASES, split_stored_key};
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{Database, SlotSet};

#[derive(Clone, Debug, Default, clap::Args)]
pub struct KeyFilter {
    /// Restore only the keys that match this glob pattern, and no libraries of functions
    #[arg(long = "match", value_name = "PATTERN")]
    pattern: Option<String>,
    /// Restore only the keys of this database, and no libraries of functions
    #[arg(long, visible_alias = "db", value_name = "N", value_parser = parse_database)]
    database: Option<Database>,
    #[arg(skip)]
    slots: Option<SlotSet>,
}

fn parse_database(text: &str) -> Result<Database, String> {
    let database = text.parse::<u8>().ok().and_then(Database::new);
    database.ok_or_else(|| format!("it must be a number from 0 to {}", DATABASES - 1))
}

impl KeyFilter {
    pub(super) fn within(self, slots: SlotSet) -> Self {
        KeyFilter { slots: Some(slots), ..self }
    }

    pub(super) fn takes_all(&self) -> bool {
        self.pattern.is_none() && self.database.is_none() && self.slots.is_none()
    }

    pub(super) fn takes(&self, stored_key: &[u8]) -> bool {
        let (database, key) = split_stored_key(stored_key);
        self.database.is_none_or(|wanted| wanted == database)
            && self.slots.as_ref().is_none_or(|slots| slots.contains(slot_of(stored_key)))
            && self.pattern.as_ref().is_none_or(|pattern| glob::matches(pattern.as_bytes(), key).0)
    }
}
