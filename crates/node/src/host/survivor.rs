//! Loads a replica that was set aside on this node, for `raftcache shard recover`.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_controller::HostError;
use raftcache_core::cluster::reconcile::abandoned;
use raftcache_core::shard::machine::{Machine, MachineConfig};
use raftcache_core::types::{Error, GroupId, LogKey, Reason, ReplicaId, ShardId, SlotSet};
use raftcache_raft::first_level::first_level;
use raftcache_raft::replica::survivor::recover_machine;
use raftcache_service::{Survivor, SurvivorState};
use raftcache_storage::replicas_started::SetAside;
use tokio::time::{sleep, timeout_at};

use crate::host::{Host, disk_failed};

/// How often to check whether the replica has been set aside.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Host {
    /// Loads a set-aside replica of the shard, by default the latest. Waits for one that is about to be set aside.
    pub(crate) async fn survivor(
        &self,
        shard: ShardId,
        replica: Option<ReplicaId>,
        deadline: Instant,
    ) -> Result<Survivor, Error> {
        let mut permit = self.recovering.permit()?;
        let group = GroupId::of_shard(shard);
        let wait = async {
            while self.awaits_set_aside(group).await? {
                sleep(POLL_INTERVAL).await;
            }
            Ok::<_, Error>(())
        };
        timeout_at(deadline, wait).await.map_err(|_| Reason::DeadlineBeforePropose)??;
        let is_meant = |aside: &&SetAside| {
            aside.key.group == group && replica.is_none_or(|replica| aside.key.replica == replica)
        };
        let aside = self.started.lock().set_aside().iter().rfind(is_meant).copied();
        let aside = aside.ok_or_else(|| Reason::InvalidArgument {
            field: "shard",
            problem: format!(
                "node {} has set {} aside of shard {}; see raftcache store list there",
                self.node.0,
                replica.map_or("nothing".to_owned(), |replica| format!("no {replica}")),
                shard.0
            ),
        })?;
        // The first batch needs the remaining time.
        let until = now() + deadline.saturating_duration_since(now()) / 2;
        let machine =
            permit.machine(aside.key, self.read_set_aside(shard, aside.key)?, until).await?;
        let state = machine.map(|machine| SurvivorState {
            log_time_ms: machine.log_time_at(self.clock.wall_ms(), aside.at_ms),
            machine,
        });
        let fatal = self.fatal_entries.as_ref().map(|entries| entries.indexes(aside.key));
        Ok(Survivor {
            permit,
            replica: aside.key.replica,
            set_aside_unix_ms: aside.at_ms,
            skipped_entries: fatal.unwrap_or_default(),
            state,
        })
    }

    /// Whether a local replica of the group is no longer in the routing table, and so about to be set aside.
    async fn awaits_set_aside(&self, group: GroupId) -> Result<bool, Error> {
        let Some(table) = self.current_table() else {
            return Ok(false);
        };
        let mut present = self.present().await.map_err(|error| match error {
            HostError::Failed(error) => error,
            other => disk_failed(&format!("{other:?}")),
        })?;
        present.retain(|key| key.group == group);
        let store_id = table.nodes.get(&self.node).map_or(0, |info| info.store_id);
        Ok(!abandoned(&table, self.node, store_id, &present).is_empty())
    }

    fn read_set_aside(
        &self,
        shard: ShardId,
        key: LogKey,
    ) -> Result<BoxFuture<'static, Result<Machine, Error>>, Error> {
        let wal = self.storage.shard_wal.as_ref().map(|slot| slot.get()).transpose();
        let wal = wal.map_err(|error| disk_failed(&error))?;
        let table = self.current_table().ok_or(Reason::NotReady)?;
        // All groups of a cluster share one hash seed, so migrated keys keep their positions.
        let hash_seed = table.shards.values().next().map_or(0, |of| of.hash_seed);
        // Used if the replica had no snapshot yet.
        let limits = table.limits_for_replay(shard, key.replica);
        let (eviction, bytes_max) = limits.ok_or_else(|| Reason::InvalidArgument {
            field: "shard",
            problem: format!("replica {key} is too old: its limits are no longer known"),
        })?;
        let level = table.shards.get(&shard).map_or(table.level, |of| of.genesis.level);
        let mut config = MachineConfig {
            bytes_max,
            hash_seed,
            owned: SlotSet::all(),
            versions_from: 0,
            migrations_after: Default::default(),
            level,
        };
        let (files, residency) = (Arc::clone(&self.shard_files), self.residency.clone());
        let marker = self.fatal_entries.as_ref().map(|entries| entries.recovery_marker(key));
        Ok(Box::pin(async move {
            let (directory, log) = (Arc::clone(&files), wal.clone());
            let found = files.offload(move || match (directory.current(key)?, log) {
                (None, Some(log)) => first_level(key, log.as_ref(), level),
                _ => Ok(level),
            });
            config.level = found.await.map_err(|error| disk_failed(&error))?;
            let mut empty =
                Box::new(Machine::new(config).with_eviction(eviction.into()).with_guessed_slots());
            if let Some(residency) = &residency {
                empty.set_tier(Arc::clone(residency.usage()));
            }
            let recovered =
                recover_machine(key, &files, wal, residency.as_ref(), marker.as_ref(), empty);
            recovered.await.map_err(|error| disk_failed(&error))
        }))
    }
}
