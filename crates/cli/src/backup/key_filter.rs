//! The keys that a restore takes from a backup.

use raftcache_core::text::glob;
use raftcache_core::types::database::{DATABASES, split_stored_key};
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{Database, SlotSet};

/// The key of `restore::journal`. It describes the cluster that holds it, so no restore copies it.
pub(super) const JOURNAL_KEY: &str = "raftcache:restored";

#[derive(Clone, Debug, Default, clap::Args)]
pub struct KeyFilter {
    /// Restore only the keys that match this glob pattern, and no libraries of functions
    #[arg(long = "match", value_name = "PATTERN")]
    pattern: Option<String>,
    /// Leave out the keys that match this glob pattern; may be repeated
    #[arg(long, value_name = "PATTERN")]
    exclude: Vec<String>,
    /// Restore only the keys of this database, and no libraries of functions
    #[arg(long, visible_alias = "db", value_name = "N", value_parser = parse_database)]
    database: Option<Database>,
    #[arg(skip)]
    slots: Option<SlotSet>,
    #[arg(skip)]
    skips_journal: bool,
}

pub(super) fn parse_database(text: &str) -> Result<Database, String> {
    let database = text.parse::<u8>().ok().and_then(Database::new);
    database.ok_or_else(|| format!("it must be a number from 0 to {}", DATABASES - 1))
}

impl KeyFilter {
    /// With `slots`, it takes only their keys.
    pub(super) fn for_restore(self, slots: Option<SlotSet>) -> Self {
        KeyFilter { slots, skips_journal: true, ..self }
    }

    pub(super) fn takes_all(&self) -> bool {
        self.takes_libraries() && self.exclude.is_empty()
    }

    pub(super) fn takes_libraries(&self) -> bool {
        self.pattern.is_none() && self.database.is_none() && self.slots.is_none()
    }

    pub(super) fn takes(&self, stored_key: &[u8]) -> bool {
        let (database, key) = split_stored_key(stored_key);
        let matches = |pattern: &String| glob::matches(pattern.as_bytes(), key).0;
        self.database.is_none_or(|wanted| wanted == database)
            && self.slots.as_ref().is_none_or(|slots| slots.contains(slot_of(stored_key)))
            && self.pattern.as_ref().is_none_or(matches)
            && !self.exclude.iter().any(matches)
            && !(self.skips_journal && key == JOURNAL_KEY.as_bytes())
    }
}
