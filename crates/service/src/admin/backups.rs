//! Shard backups, and raising versions before a restore (docs/adr/0027-backups.md).

use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use raftcache_base::log_backup::{Cut, LocalLog, ShardLog};
use raftcache_base::runtime::clock::Instant;
use raftcache_core::cluster::machine::Order;
use raftcache_core::shard::machine::{version_epoch, versions_from};
use raftcache_core::types::limits::VERSION_EPOCH_MAX;
use raftcache_core::types::{
    Command, Error, GroupId, RaiseVersions, Reason, Reply, Resource, ShardAnswer, ShardId, Version,
};
use raftcache_raft::cross_shard::begin_backup;
use raftcache_raft::replica::Chunks;
use raftcache_raft::shard_group::ShardGroup;

use crate::execute::Inner;
use crate::routing::local_group::LocalGroup;

/// The epochs that a restore skips: as many as a promotion, or as two lost majorities.
const EPOCHS_SKIPPED: u32 = 2;
/// The last epoch below 2^53, which JavaScript and Lua hold exactly.
const EXACT_EPOCH_MAX: u32 = 7;
/// 2025-01-01. Never make it later: the versions of a restore would then go back.
const VERSIONS_ORIGIN_UNIX_MS: u64 = 1_735_689_600_000;

/// Clusters that take over from the same one know nothing of each other, so only the clock orders them. Their versions
/// begin within their epoch at the microseconds since the origin, which grow faster than a shard assigns versions.
fn version_at(epoch: u32, unix_ms: u64) -> Version {
    let micros = unix_ms.saturating_sub(VERSIONS_ORIGIN_UNIX_MS).saturating_mul(1_000);
    Version(versions_from(epoch).saturating_add(micros))
}

/// The version after which a cluster continues, if it restores a backup whose highest version is `saved`.
fn version_after_restore(saved: Version, unix_ms: u64) -> Version {
    let epoch = (version_epoch(saved) + EPOCHS_SKIPPED).min(VERSION_EPOCH_MAX);
    let exact = version_at(epoch.min(EXACT_EPOCH_MAX), unix_ms);
    if exact > saved { exact } else { version_at(epoch, unix_ms) }
}

impl<G: LocalGroup> Inner<G> {
    /// See `Admin::cut`.
    pub(crate) async fn cut(
        &self,
        snapshots: bool,
        deadline: Instant,
    ) -> Result<(u64, Cut), Error> {
        let table = self.dispatcher.placed(deadline).await?;
        if !snapshots {
            return self.dispatcher.coordinator.cut_for_backup(deadline).await.map(|cut| (0, cut));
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
        let above = version_after_restore(above, self.cluster_time_ms()?);
        self.raise_all(version_epoch(above), above, deadline).await.map(|()| above)
    }

    /// Orders a promotion after the restores of its source's backups, which skip to the same epoch.
    pub(crate) async fn raise_versions_of_promoted(&self, deadline: Instant) -> Result<(), Error> {
        let epoch = self.dispatcher.router.table().follow.role.version_epoch;
        // The promotion has put its epoch into the table.
        let raise =
            async { self.raise_all(0, version_at(epoch, self.cluster_time_ms()?), deadline).await };
        // INV-5: the cluster takes writes by now, so no failure may be a rejection.
        raise.await.map_err(|error| {
            let detail = format!(
                "the cluster is promoted, but its versions are not raised yet, so repeat the command: {error}"
            );
            Reason::Lost { detail }.into()
        })
    }

    fn cluster_time_ms(&self) -> Result<u64, Error> {
        Ok(self.dispatcher.coordinator.participants().upgrade().ok_or(Reason::Stopping)?.wall_ms())
    }

    async fn raise_all(&self, epoch: u32, above: Version, deadline: Instant) -> Result<(), Error> {
        let mut raised: Vec<ShardId> = Vec::new();
        loop {
            // First in the table, for later generations; then in each group, including those added meanwhile.
            // An empty shard gets the versions with its slots.
            let table = self.control.order(Order::RaiseVersions(epoch), deadline).await?;
            let new = table.active_shards().filter(|shard| !raised.contains(shard));
            let new: Vec<ShardId> = new.collect();
            if new.is_empty() {
                return Ok(());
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

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    #[test]
    fn a_later_restore_of_the_same_or_a_newer_backup_begins_above_an_earlier_one() {
        for epoch in 0..20 {
            let saved = Version(versions_from(epoch) + 5);
            let assigned = Version(version_after_restore(saved, NOW_MS).0 + 999_999);
            for newer in [saved, assigned, Version(versions_from(epoch + 1))] {
                assert!(version_after_restore(newer, NOW_MS + 1_000) > assigned, "{newer:?}");
            }
        }
    }

    #[test]
    fn restores_alone_never_pass_the_range_of_javascript() {
        let restore = |saved, day: u64| version_after_restore(saved, NOW_MS + day * 86_400_000);
        assert!((0..3_650).fold(Version(0), restore).0 < 1 << 53);
    }

    #[test]
    fn a_clock_that_is_behind_still_gives_versions_above_the_backup() {
        for epoch in 0..20 {
            let saved = version_after_restore(Version(versions_from(epoch)), NOW_MS);
            assert!([0, NOW_MS].iter().all(|ms| version_after_restore(saved, *ms) > saved));
        }
    }
}
