//! Keeps a shard that is silent, closed or locked from failing the other commands of an ordered pipeline.
//!
//! The node asks each shard for a read of the pipeline's slots. The commands of the shards that refuse it fail, and the
//! others run together, in their order (docs/adr/0014-transactions.md).
//!
//! Sent to one shard after the other instead, a thousand commands would take hundreds of commits.

use std::collections::BTreeMap;
use std::iter::repeat;
use std::ops::Range;

use bytes::Bytes;
use futures_util::future::join_all;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{Consistency, Error, Outcome, Reason, ShardId, TransactionStep};

use super::refusals::WriteProgress;
use super::{begins_command, has_several_commands};
use crate::dispatch::baseline_reads::checks_of;
use crate::dispatch::dispatcher::Dispatcher;
use crate::dispatch::indexed::Indexed;
use crate::request::Caller;
use crate::routing::local_group::LocalGroup;
use crate::safeguards::ServiceSafeguards as _;

/// Whether a request has had no effect, perhaps because one of its shards or slots is unavailable.
pub(super) fn is_outage(error: &Error) -> bool {
    error.outcome() == Outcome::Rejected
        && matches!(
            error.reason,
            Reason::NoLeader { .. }
                | Reason::NoQuorum { .. }
                | Reason::NoReplica { .. }
                | Reason::ShardClosed { .. }
                | Reason::StorageFailed { .. }
                | Reason::NotOwner { .. }
                | Reason::ScriptNotRun
                | Reason::ReadFailed { .. }
                | Reason::DeadlineBeforePropose
        )
}

fn owner(table: &RoutingTable, key: &Bytes) -> ShardId {
    table.owner(slot_of(key)).unwrap_or_default()
}

impl<G: LocalGroup> Dispatcher<G> {
    /// Whether the steps are of several commands and several shards.
    pub(super) fn may_fail_in_part(
        &self,
        steps: &Indexed<TransactionStep>,
        commands: &[Range<usize>],
    ) -> bool {
        let table = self.router.table();
        let keys = steps.items.iter().flat_map(TransactionStep::keys);
        let mut owners = keys.map(|key| owner(&table, key));
        owners.next().is_some_and(|first| owners.any(|other| other != first))
            && has_several_commands(&steps.indices, commands)
            && !is_disabled(Safeguard::OutageFailsOwnCommands)
    }

    /// Fails each command that needs an unavailable shard, as a whole (INV-9). Returns the steps of the others.
    pub(super) async fn drop_unavailable(
        &self,
        steps: Indexed<TransactionStep>,
        commands: &[Range<usize>],
        caller: &Caller,
        progress: &mut WriteProgress,
    ) -> Indexed<TransactionStep> {
        let table = self.router.table();
        let errors = self.unavailable_shards(&table, &steps.items, progress.caller(caller)).await;
        progress.renew(caller);
        let mut others = Indexed::with_capacity(steps.indices.len());
        let mut items = steps.items.into_iter();
        for indices in steps.indices.chunk_by(|_, next| !begins_command(commands, *next)) {
            let command = Vec::from_iter(items.by_ref().take(indices.len()));
            let error = (command.iter().flat_map(TransactionStep::keys))
                .find_map(|key| errors.get(&owner(&table, key)));
            match error {
                Some(error) => progress.results.extend(indices, repeat(Err(error.clone()))),
                None => others.extend(indices, command.into_iter()),
            }
        }
        others
    }

    /// The errors of the shards that serve no read of the steps' slots.
    async fn unavailable_shards(
        &self,
        table: &RoutingTable,
        steps: &[TransactionStep],
        caller: &Caller,
    ) -> BTreeMap<ShardId, Error> {
        let mut keys = BTreeMap::<ShardId, Vec<&Bytes>>::new();
        for key in steps.iter().flat_map(TransactionStep::keys) {
            keys.entry(owner(table, key)).or_default().push(key);
        }
        let mut reads = Vec::with_capacity(keys.len());
        for (shard, keys) in keys {
            let checks = checks_of(table, shard, &keys);
            reads.push(async move {
                let results = self.reads(shard, checks, Consistency::Linearizable, caller).await;
                Some((shard, results.into_iter().filter_map(Result::err).find(is_outage)?))
            });
        }
        join_all(reads).await.into_iter().flatten().collect()
    }
}
