//! Changes the libraries of functions, and decides which code a shard may run (docs/adr/0013-scripts.md).
//!
//! 1. The controller logs a change, by compare-and-set on the epoch of all libraries.
//! 2. Each shard logs `SetEviction`, which has the epoch of its leader's table, and reports that. From this entry on,
//!    no leader or coordinator with an older table runs a function there. A new group needs no such fence, because no
//!    older table names it.
//! 3. With the last report the change is in force, and is acknowledged. New code waits for this, because another shard
//!    could still run the old code after it.
//!
//! The node that took the change then waits up to 1 s for its connected peers to have the table, because a forced
//! controller knows only what its survivors know.

use std::sync::Arc;

use super::{ClusterMachine, ClusterReply};
use crate::cluster::table::RoutingTable;
use crate::types::libraries::{FunctionLookup, FunctionSource, LibraryEdit};
use crate::types::{Level, RoutingEpoch};

impl ClusterMachine {
    pub(super) fn edit_libraries(&mut self, edit: &LibraryEdit) -> Option<ClusterReply> {
        if let Some(refusal) = self.refuse_unless_formed_at(Level::FUNCTIONS) {
            return Some(refusal);
        }
        let table = &mut self.state.table;
        let role = &table.follow.role;
        let fits_role = match edit.copied {
            Some(copied) => role.is_fed && role.since == copied.since,
            None => role.source.is_none(),
        };
        if edit.after != table.libraries.epoch || !fits_role {
            return Some(ClusterReply::AlreadyDecided { epoch: table.epoch });
        }
        // The epoch that `apply` gives to the changed table.
        match table.libraries.edited(edit, RoutingEpoch(table.epoch.0 + 1)) {
            Ok(libraries) => table.libraries = Arc::new(libraries),
            Err(error) => return Some(ClusterReply::Invalid { problem: error.to_string() }),
        }
        None
    }
}

impl RoutingTable {
    /// An edit takes effect here, once no shard can run the code from before it.
    pub(super) fn advance_libraries(&mut self) {
        if self.shards_before_eviction(self.libraries.epoch).next().is_none() {
            self.libraries_in_force = self.libraries.epoch;
        }
    }
}

impl FunctionSource for RoutingTable {
    fn function_for(&self, name: &[u8], shard_epoch: RoutingEpoch) -> FunctionLookup<'_> {
        match self.libraries.function(name) {
            // INV-1: this table may lack an edit that has taken effect.
            _ if self.epoch < shard_epoch => FunctionLookup::Undecided,
            Some(found) if found.loaded <= self.libraries_in_force => FunctionLookup::Found(found),
            None if self.libraries.epoch == self.libraries_in_force => FunctionLookup::Absent,
            // INV-1: another shard may still run the old code.
            Some(_) | None => FunctionLookup::Undecided,
        }
    }
}

#[cfg(test)]
mod tests;
