//! The rule that the keys of an operation belong to one shard.

use std::collections::BTreeSet;

use bytes::Bytes;
use raftcache_core::shard::replies::session::Slots;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{Command, Error, Reason, Sent, ShardAnswer, ShardOp, Write};

use super::{Dispatcher, ShardRequest};
use crate::request::Caller;
use crate::routing::local_group::LocalGroup;
use crate::routing::router::Route;

impl<G: LocalGroup> Dispatcher<G> {
    /// How many shards own the keys of an operation now.
    pub(super) fn shards_of(&self, operation: &ShardOp) -> u64 {
        let table = self.router.table();
        if table.has_one_active_shard() {
            return 1;
        }
        let slots = match operation {
            ShardOp::Write(write) => Slots::of(&write.command).as_slice().to_vec(),
            ShardOp::Read { query, .. } => query.keys().map(|key| slot_of(key)).collect(),
            ShardOp::GetOrFill(_) => return 1,
        };
        let owners = slots.iter().map(|slot| table.owner(*slot));
        owners.collect::<BTreeSet<_>>().len() as u64
    }

    /// Looks up the remembered reply of a retried cross-shard command, which may have been applied while its keys
    /// belonged to one shard. Any current owner of its slots may have the reply.
    ///
    /// # Errors
    /// The command may have been applied, and its reply is forgotten.
    pub(crate) async fn first_reply(
        &self,
        command: &Command,
        caller: &Caller,
    ) -> Result<Option<ShardAnswer>, Error> {
        if caller.request_id.is_none_or(|caller_id| caller_id.sent == Sent::First) {
            return Ok(None);
        }
        let (slots, table) = (Slots::of(command), self.router.table());
        let owners = slots.as_slice().iter().filter_map(|slot| table.owner(*slot));
        for shard in owners.collect::<BTreeSet<_>>() {
            let operation = command.clone().into();
            let request =
                ShardRequest { operation, route: Route::Shard(shard), caller: caller.clone() };
            match self.run(&request).await {
                Err(Error { reason: Reason::NotOwner { .. }, .. }) => {}
                answer => return answer.map(Some),
            }
        }
        Ok(None)
    }

    /// Whether an operation is known to need more than one shard.
    #[inline]
    pub(crate) fn spans_shards(&self, operation: &ShardOp) -> bool {
        match operation {
            ShardOp::Write(Write { command, .. }) => {
                self.one_shard(command.key(), command.other_keys()).is_err()
                    || matches!(command, Command::Script(_))
                        && self.spanning_scripts.has_any(command)
            }
            ShardOp::Read { query, .. } => self.one_shard(query.key(), query.other_keys()).is_err(),
            ShardOp::GetOrFill(_) => false,
        }
    }

    /// Refuses keys of different shards. If a slot migrates later, the state machine refuses.
    pub(crate) fn one_shard(&self, key: Option<&Bytes>, others: &[Bytes]) -> Result<(), Error> {
        if others.is_empty() {
            return Ok(());
        }
        let table = self.router.table();
        let owners = key.into_iter().chain(others).map(|key| table.owner(slot_of(key)));
        match owners.collect::<BTreeSet<_>>().len() as u64 {
            1 => Ok(()),
            shards => Err(Reason::CrossShard { shards }.into()),
        }
    }
}
