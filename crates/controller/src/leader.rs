//! Proposals on the controller's leader, and the leader's half of the compare-and-set in `shard_orders`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::cluster::machine::{ChangeShards, ClusterCommand, ClusterReply};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::codec::cluster_record::{
    decode_command, encode_command, encode_entry, encode_reply,
};
use raftcache_core::types::{Error, NodeId, Outcome, Reason};
use raftcache_raft::apply::cluster_machine::ClusterStateMachine;
use raftcache_raft::apply::state_machine::Applied;
use raftcache_raft::controller_group::ControllerGroup;
use tokio::sync::RwLockWriteGuard;
use tokio::time::timeout_at;

use crate::handle::{Controller, ShardsRead, internal};

/// A no-op barrier: when it is applied, so is every entry that was proposed before it.
pub(crate) const READ_SHARDS: ClusterCommand =
    ClusterCommand::ChangeShards(ChangeShards::Add { shards: 0 });
/// How long the leader keeps a node's read: well beyond `splits::shard_orders::SEND_WITHIN`.
const READ_RETENTION: Duration = Duration::from_secs(60);

impl Controller {
    /// Proposes the command of node `from`, unless it creates shards and the set of shards changed since that node read
    /// it.
    pub(crate) async fn propose_from(
        &self,
        from: NodeId,
        replica: &ControllerGroup,
        command: Bytes,
        until: Instant,
    ) -> Result<Bytes, Error> {
        match decode_command(command.clone()) {
            Ok(READ_SHARDS) => {
                let (mut reads, table) = self.lock_shards(replica, until).await?;
                let shards = table.shards.keys().copied().collect();
                reads.insert(from, ShardsRead { shards, at: now() });
                Ok(encode_reply(&ClusterReply::Done { epoch: table.epoch }))
            }
            Ok(ClusterCommand::ChangeShards(change)) => {
                let (mut reads, table) = self.lock_shards(replica, until).await?;
                if matches!(change, ChangeShards::Add { .. } | ChangeShards::Split { .. }) {
                    let read = reads.get(&from);
                    if read.is_some_and(|read| !read.shards.iter().eq(table.shards.keys())) {
                        return Ok(encode_reply(&ClusterReply::AlreadyDecided {
                            epoch: table.epoch,
                        }));
                    }
                    // A retry of this record is logged as it is, and changes nothing.
                    reads.remove(&from);
                }
                self.propose_here(replica, command, until).await
            }
            Ok(ClusterCommand::SetLevel(set)) => {
                // Checked before it is logged too: an older build that has just joined could not read the entry.
                let (_reads, table) = self.lock_shards(replica, until).await?;
                match set.check(&table) {
                    Ok(()) => self.propose_here(replica, command, until).await,
                    Err(problem) => Ok(encode_reply(&ClusterReply::Invalid { problem })),
                }
            }
            Ok(
                ClusterCommand::StartMigration(_)
                | ClusterCommand::EndMigration(_)
                | ClusterCommand::RegisterNode(_),
            ) => {
                let shared = timeout_at(until, self.inner.shard_orders.reads.read()).await;
                let _shared = shared.map_err(|_| Reason::DeadlineBeforePropose)?;
                self.propose_here(replica, command, until).await
            }
            Ok(ClusterCommand::LoadScript(load)) => {
                match self.confirm_load(replica, &load, until).await {
                    Some(epoch) => Ok(encode_reply(&ClusterReply::Done { epoch })),
                    None => self.propose_for_client(replica, command, until).await,
                }
            }
            Ok(
                ClusterCommand::FlushScripts
                | ClusterCommand::EditLibraries(_)
                | ClusterCommand::Reconfigure(_)
                | ClusterCommand::Follow(_)
                | ClusterCommand::SetUsers(_),
            ) => self.propose_for_client(replica, command, until).await,
            Ok(_) | Err(_) => self.propose_here(replica, command, until).await,
        }
    }

    /// Clients cause these commands, so they must leave room for the controller's own.
    async fn propose_for_client(
        &self,
        replica: &ControllerGroup,
        command: Bytes,
        until: Instant,
    ) -> Result<Bytes, Error> {
        let permit = timeout_at(until, self.inner.script_writes.acquire()).await;
        let _permit = permit.ok().and_then(Result::ok).ok_or(Reason::DeadlineBeforePropose)?;
        // Followers with a full log would take no entries at all. The sender retries while a snapshot is written.
        if !replica.log_has_capacity() {
            return Err(Reason::NotReady.into());
        }
        self.propose_here(replica, command, until).await
    }

    /// Returns the table that reflects all earlier proposals. While the guard is held, no shard is created or removed,
    /// no migration starts or ends, and no node registers.
    ///
    /// # Errors
    /// Always `Rejected`: nothing was changed.
    pub(crate) async fn lock_shards(
        &self,
        replica: &ControllerGroup,
        until: Instant,
    ) -> Result<(RwLockWriteGuard<'_, BTreeMap<NodeId, ShardsRead>>, Arc<RoutingTable>), Error>
    {
        let reads = timeout_at(until, self.inner.shard_orders.reads.write()).await;
        let mut reads = reads.map_err(|_| Reason::DeadlineBeforePropose)?;
        reads.retain(|_, read| read.at.elapsed() < READ_RETENTION);
        match self.propose_here(replica, encode_command(&READ_SHARDS), until).await {
            Ok(_) => Ok((reads, replica.with_machine(ClusterStateMachine::table))),
            Err(error) if error.outcome() == Outcome::Rejected => Err(error),
            Err(_) => Err(Reason::DeadlineBeforePropose.into()),
        }
    }

    /// Proposes the command to the local replica, which leads. Undecodable commands are refused here: in the log they
    /// would stop every replica.
    pub(crate) async fn propose_here(
        &self,
        replica: &ControllerGroup,
        command: Bytes,
        until: Instant,
    ) -> Result<Bytes, Error> {
        if let Err(error) = decode_command(command.clone()) {
            let problem = error.to_string();
            return Err(Reason::InvalidArgument { field: "command", problem }.into());
        }
        let entry = encode_entry(self.inner.settings.clock.wall_ms(), command);
        match replica.propose(entry, until).await? {
            Applied::Opaque(reply) => Ok(reply),
            other => Err(internal(format!("the controller answered {other:?}"))),
        }
    }
}
