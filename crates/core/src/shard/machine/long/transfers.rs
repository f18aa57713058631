//! The steps of a transfer that need a long entry: one that joins the fragments of a large element, and one that serves a
//! very large slot.

use crate::collection::joins_fragments;
use crate::shard::follower::is_long_update;
use crate::shard::machine::Machine;
use crate::shard::pieces::CollectionPiece;
use crate::shard::snapshot::record::{Record, get_record};
use crate::testing::tiny;
use crate::types::commands::TransferValue;
use crate::types::{Command, Migrate, MigrationStep};

/// Keys that an ordinary entry moves from a staging to the keyspace. Only a slot that migrates alone has more.
const OWNED_KEYS_MAX: u64 = 16 * 1024;

impl Machine {
    pub(super) fn is_long_transfer(&self, command: &Command) -> bool {
        match command {
            Command::Migrate(migrate) => self.is_long_migration_step(migrate),
            Command::RestorePiece(restore) => matches!(
                CollectionPiece::decode(restore.piece.clone()),
                Ok(CollectionPiece::Page(numbered)) if joins_fragments(&numbered.page)
            ),
            Command::TransferValue(step) => {
                matches!(&**step, TransferValue::Receive { page, .. } if joins_fragments(&page.bytes))
            }
            other => is_long_update(other),
        }
    }

    fn is_long_migration_step(&self, migrate: &Migrate) -> bool {
        let Some(staging) = self.stagings.get(&migrate.migration) else { return false };
        match &migrate.step {
            MigrationStep::Own => staging.keys() > tiny::or(OWNED_KEYS_MAX, 2),
            MigrationStep::Stage(part) if staging.tree_after(None).is_some() => {
                let mut records = part.records.clone();
                // Apply refuses a malformed part.
                std::iter::from_fn(|| get_record(&mut records).ok()).any(|record| {
                    matches!(record, Record::Page(page) if joins_fragments(page.entry.parts().value))
                })
            }
            _ => false,
        }
    }
}
