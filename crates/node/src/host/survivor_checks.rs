//! Reads the replicas that closed shards had on this node, so that `raftcache shard recover` can choose among them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use raftcache_admin_model::{SurvivorCondition, SurvivorStatus};
use raftcache_base::runtime::watch;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{GroupId, LogKey};
use raftcache_raft::replica::survivor::{Inspection, inspect};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::host::Host;

/// How often to look whether a replica has been set aside.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Checks each such replica once. Runs until cancelled.
pub(crate) async fn run(
    host: Arc<Host>,
    mut tables: watch::Receiver<Arc<RoutingTable>>,
    cancel: CancellationToken,
) {
    let work = async {
        loop {
            let mut due = host.named_by_closed(&tables.borrow_and_update());
            host.survivors.lock().retain(|key, _| due.remove(key));
            for key in &due {
                if let Some(status) = host.check_survivor(*key).await {
                    host.survivors.lock().insert(*key, status);
                }
            }
            tokio::select! {
                biased;
                changed = tables.changed() => if changed.is_err() { return },
                () = sleep(POLL_INTERVAL), if !due.is_empty() => {}
            }
        }
    };
    cancel.run_until_cancelled(Box::pin(work)).await;
}

impl Host {
    /// The replicas that closed shards had on this node.
    pub(super) fn named_by_closed(&self, table: &RoutingTable) -> BTreeSet<LogKey> {
        let keys = table.closed.iter().flat_map(|(shard, closed)| {
            let own = closed.replicas.iter().filter(|placed| placed.node == self.node);
            own.map(|placed| LogKey { group: GroupId::of_shard(*shard), replica: placed.replica })
        });
        keys.collect()
    }

    /// `None` until the replica is set aside, and while the log store is closed.
    async fn check_survivor(&self, key: LogKey) -> Option<SurvivorStatus> {
        let wal = self.storage.shard_wal.as_ref().map(|slot| slot.get()).transpose().ok()?;
        let (started, files) = (Arc::clone(&self.started), Arc::clone(&self.shard_files));
        let check = move || {
            if !started.lock().contains(key) {
                return Some((SurvivorCondition::Missing, (0, 0)));
            }
            if !started.lock().is_set_aside(key) {
                return None;
            }
            let has_lost_log = match &wal {
                Some(wal) => !wal.keys().ok()?.contains(&key),
                None => false,
            };
            let Inspection { last, was_voter, is_cut_short, damage } =
                inspect(key, &files, wal.as_deref());
            let condition = match damage {
                Some(error) => {
                    tracing::error!(replica = %key, %error, "the replica of a closed shard is damaged");
                    SurvivorCondition::Damaged
                }
                None if has_lost_log || is_cut_short || !was_voter => SurvivorCondition::Partial,
                None => SurvivorCondition::Intact,
            };
            Some((condition, last))
        };
        let (condition, (last_term, last_index)) = self.shard_files.offload(check).await?;
        let (shard, replica) = (key.group.shard()?, key.replica);
        Some(SurvivorStatus { shard, replica, condition, last_term, last_index })
    }
}
