//! Shard backups, and raising versions before a restore (docs/adr/0015-backups.md).

use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use raftcache_base::log_backup::{Cut, LocalLog, ShardLog};
use raftcache_base::runtime::clock::Instant;
use raftcache_core::cluster::machine::Order;
use raftcache_core::shard::machine::{version_epoch, versions_from};
use raftcache_core::types::{
    Command, Error, GroupId, RaiseVersions, Reason, Reply, Resource, ShardAnswer, ShardId, Version,
};
use raftcache_raft::cross_shard::begin_backup;
use raftcache_raft::replica::Chunks;
use raftcache_raft::shard_group::ShardGroup;

use crate::execute::Inner;
use crate::routing::local_group::LocalGroup;

impl<G: LocalGroup> Inner<G> {
    /// See `Admin::cut`.
    pub(crate) async fn cut(
        &self,
        snapshots: bool,
        deadline: Instant,
    ) -> Result<(u64, Cut), Error> {
        let table = self.dispatcher.placed(deadline).await?;
        if !snapshots {
            return self.dispatcher.coordinator.cut(deadline).await.map(|cut| (0, cut));
        }
        table.check_all_open()?;
        let peers = self.dispatcher.coordinator.participants().upgrade().ok_or(Reason::Stopping)?;
        begin_backup(&*peers, self.dispatcher.node, deadline).await
    }

    /// See `Admin::local_logs`.
    pub(crate) fn local_logs(&self) -> impl Iterator<Item = (LocalLog, ShardGroup)> {
        self.dispatcher.router.registry().all().into_iter().filter_map(|(id, local)| {
            let group = local.into_shard_group()?;
            let log = ShardLog { shard: id.shard()?, generation: group.generation()? };
            Some((LocalLog { log, leads: group.replica().is_leader() }, group))
        })
    }

    /// See `Admin::log_chunks`.
    pub(crate) fn log_chunks(&self, log: ShardLog, after: Option<u64>) -> Result<Chunks, Error> {
        let absent = Reason::NotLeader { group: GroupId::of_shard(log.shard), leader: None };
        let (_, group) = self.local_logs().find(|(local, _)| local.log == log).ok_or(absent)?;
        Ok(group.replica().log_chunks(after))
    }

    /// See `Admin::back_up`.
    pub(crate) async fn back_up(
        &self,
        shard: ShardId,
        backup: Option<u64>,
        deadline: Instant,
    ) -> Result<Chunks, Error> {
        let permit = Arc::clone(&self.backing_up).try_lock_owned();
        let permit = permit.map_err(|_| Error::exhausted(Resource::Backups, 1))?;
        let router = &self.dispatcher.router;
        let (table, group) = (router.table(), GroupId::of_shard(shard));
        if !table.shards.contains_key(&shard) {
            let problem = format!("there is no shard {}", shard.0);
            return Err(Reason::InvalidArgument { field: "shard", problem }.into());
        }
        table.check_open(shard)?;
        let Some(local) = router.registry().get(group) else {
            return Err(Reason::NotLeader { group, leader: router.leader(group) }.into());
        };
        let chunks = match backup {
            Some(backup) => local.backup_chunks(backup)?,
            None => local.snapshot(deadline).await?,
        };
        // Held until the stream is dropped.
        Ok(chunks.inspect(move |_| _ = &permit).boxed())
    }

    /// See `Admin::raise_versions`.
    pub(crate) async fn raise_versions(
        &self,
        above: Version,
        deadline: Instant,
    ) -> Result<Version, Error> {
        let epoch = version_epoch(above) + 1;
        let above = Version(versions_from(epoch));
        let mut raised: Vec<ShardId> = Vec::new();
        loop {
            // First in the table, for later generations; then in each group, including those added meanwhile.
            // An empty shard gets the versions with its slots.
            let table = self.control.order(Order::RaiseVersions(epoch), deadline).await?;
            let new = table.active_shards().filter(|shard| !raised.contains(shard));
            let new: Vec<ShardId> = new.collect();
            if new.is_empty() {
                return Ok(above);
            }
            let raise = || Command::RaiseVersions(RaiseVersions { above });
            let raises =
                new.iter().map(|shard| self.dispatcher.run_internal(*shard, raise(), deadline));
            for answer in join_all(raises).await {
                match answer {
                    Ok(Reply::Done) => {}
                    Ok(_) => return Err(ShardAnswer::mismatch()),
                    // The shard was removed; the new owners of its slots are raised too.
                    Err(Error { reason: Reason::NotOwner { .. }, .. }) => {}
                    Err(error) => return Err(error),
                }
            }
            raised.extend(new);
        }
    }
}
