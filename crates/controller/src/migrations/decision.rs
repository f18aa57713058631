//! Has the controller commit or abort a migration.

use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::machine::{
    ClusterCommand, ClusterReply, DecideMigration, Reconfigure,
};
use raftcache_core::cluster::slot_quotas::SourceBytes;
use raftcache_core::cluster::table::{Migration, Phase};
use raftcache_core::types::{Error, MigrationId, RoutingEpoch};
use raftcache_raft::shard_group::ShardGroup;

use super::Migrations;
use crate::handle::internal;
use crate::timing::REPORT_TIMEOUT;

impl Migrations {
    /// Proposes commit or abort. Returns the decision that holds, and an epoch that reflects it.
    pub(super) async fn decide(
        &self,
        (migration, entry): (MigrationId, &Migration),
        commit: bool,
        source: &ShardGroup,
    ) -> Result<(Phase, RoutingEpoch), Error> {
        let decide = if commit && self.controller.table().borrow().quotas_follow_slots() {
            let bytes = source.replica().with_machine(|machine| {
                let moved =
                    machine.bytes_in(&entry.slots, usize::MAX).expect("no shard has more keys");
                SourceBytes { moved, kept: machine.bytes().saturating_sub(moved) }
            });
            ClusterCommand::Reconfigure(Reconfigure::CommitSlots { migration, bytes })
        } else {
            ClusterCommand::DecideMigration(DecideMigration { migration, commit })
        };
        let (commit, epoch) = match self.controller.propose(&decide, now() + REPORT_TIMEOUT).await?
        {
            ClusterReply::Done { epoch } => (commit, epoch),
            ClusterReply::AlreadyDecided { epoch } => (!commit, epoch),
            other => return Err(internal(format!("the controller answered {other:?}"))),
        };
        Ok((if commit { Phase::Committed } else { Phase::Aborted }, epoch))
    }
}
