//! Runs the replica of the controller that belongs on this node.
//!
//! After a start the node resumes the replica that ran here last: there is no routing table before the controller runs.
//! Once this incarnation is registered, the table decides.

use std::collections::BTreeSet;
use std::future::pending;
use std::sync::Arc;

use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{Error, NodeId, Reason, ReplicaId};
use raftcache_raft::controller_group::ControllerGroup;
use tokio::time::sleep;

use crate::formation::join_state::JoinState;
use crate::handle::Controller;
use crate::host::HostError;
use crate::timing::BACKOFF;

impl Controller {
    /// Runs each controller replica that is placed here, one after the other. Never returns. `founder` is a founder's
    /// first replica. With `initialize` this node initializes the group with the founders.
    pub(crate) async fn run_replicas(&self, founder: Option<ReplicaId>, initialize: bool) {
        let last = self.inner.host.last_replica(founder).await;
        if self.recovery_replica().is_some_and(|forced| last > Some(forced)) {
            // A later replica has replaced the one that the recovery created.
            self.finish_recovery();
        }
        let mut current = self.recovery_replica().or(last);
        loop {
            let is_forced = current.is_some() && current == self.recovery_replica();
            let initialize = is_forced || (initialize && current == founder);
            let next = match current {
                Some(replica) => self.run_replica(replica, initialize).await,
                None => self.wait_for_placement(None).await,
            };
            let (from, to) = (current.map(|replica| replica.0), next.map(|replica| replica.0));
            tracing::info!(from, to, "the controller's replica on this node changed");
            current = next;
        }
    }

    /// Runs a replica until the placement on this node changes, and returns the new replica, if any. If the disk fails,
    /// the replica stops. It restarts under the same id once the disk accepts writes, as after a process restart.
    async fn run_replica(&self, id: ReplicaId, initialize: bool) -> Option<ReplicaId> {
        let mut backoff = BACKOFF;
        loop {
            let replica = match self.inner.host.open(id).await {
                Ok(replica) => replica,
                // The driver reports the loss, and the controller places a new replica.
                Err(HostError::LogLost(_)) => return self.wait_for_placement(Some(id)).await,
                Err(HostError::Failed(error)) if error.retryable() => {
                    tracing::warn!(%error, "cannot open the controller's replica; will retry");
                    sleep(backoff.pause()).await;
                    continue;
                }
                Err(error) => {
                    self.fail(format!("the controller's replica: {error}"));
                    return pending().await;
                }
            };
            backoff.reset();
            self.inner.replica.send_replace(Some(replica.clone()));
            let next = tokio::select! {
                biased;
                () = self.inner.host.disk_failed() => None,
                () = self.initialize_then_wait(&replica, initialize) => None,
                next = self.wait_for_placement(Some(id)) => Some(next),
            };
            self.inner.replica.send_replace(None);
            self.inner.host.close();
            replica.shutdown().await;
            if let Some(next) = next {
                return next;
            }
        }
    }

    /// Waits until a replica other than `current`, or none, is placed here. Meanwhile deletes the data of moved
    /// replicas.
    async fn wait_for_placement(&self, current: Option<ReplicaId>) -> Option<ReplicaId> {
        let (mut tables, mut join_states) = (self.table(), self.join_state());
        let mut recoveries = self.inner.recovery.subscribe();
        let mut deleted = BTreeSet::new();
        loop {
            let table = Arc::clone(&tables.borrow_and_update());
            let join_state = join_states.borrow_and_update().clone();
            recoveries.mark_unchanged();
            let forced = self.recovery_replica();
            if forced > current {
                return forced;
            }
            // An older table may describe an earlier incarnation, or come from an abandoned controller.
            let is_known =
                matches!(join_state, JoinState::Registered { epoch } if table.epoch >= epoch);
            if is_known && forced.is_none() {
                // A replica placed on the store that replaced this one must not start here as well.
                let own_store = self.inner.settings.info.store_id;
                let is_own = table.nodes.get(&self.node()).is_some_and(|n| n.store_id == own_store);
                let here = if is_own { placed(&table, self.node(), current) } else { None };
                if here != current {
                    return here;
                }
                let mut moved = table.moved.clone();
                moved.retain(|replica| Some(*replica) != current);
                if moved != deleted {
                    match self.inner.host.delete(moved.clone()).await {
                        Ok(()) => deleted = moved,
                        Err(error) => {
                            tracing::warn!(%error, "cannot delete moved replicas; will retry")
                        }
                    }
                }
            }
            tokio::select! {
                biased;
                Ok(()) = tables.changed() => {}
                Ok(()) = join_states.changed() => {}
                Ok(()) = recoveries.changed() => {}
                else => return pending().await,
            }
        }
    }

    /// With `initialize`, makes the founders the group's first members. Never returns.
    async fn initialize_then_wait(&self, replica: &ControllerGroup, initialize: bool) {
        let mut backoff = BACKOFF;
        while initialize && let Err(error) = self.initialize(replica).await {
            tracing::warn!(%error, "cannot initialize the controller");
            sleep(backoff.pause()).await;
        }
        pending().await
    }

    async fn initialize(&self, replica: &ControllerGroup) -> Result<(), Error> {
        if replica.is_initialized().await? {
            return Ok(());
        }
        let own = replica.key().replica;
        if self.recovery_replica() == Some(own) {
            return replica.initialize(&[(own, self.node())]).await;
        }
        let members: Vec<(ReplicaId, NodeId)> = {
            let formation = self.inner.formation.lock();
            let founders = formation.settled().ok_or(Reason::NotReady)?;
            let placements = founders.members().iter().map(|founder| founder.placement());
            placements.map(|placement| (placement.replica, placement.node)).collect()
        };
        replica.initialize(&members).await
    }
}

/// The controller replica that `node` should run. A lost replica is never started, and keeps running only until its
/// replacement is placed.
fn placed(table: &RoutingTable, node: NodeId, current: Option<ReplicaId>) -> Option<ReplicaId> {
    let group = table.controller_group();
    let mut here = group.joining().iter().chain(group.placed).filter(|placed| placed.node == node);
    let may_run = |id: ReplicaId| !table.lost.contains(&id) || Some(id) == current;
    here.find(|placed| may_run(placed.replica)).map(|placed| placed.replica)
}

#[cfg(test)]
mod tests {
    use raftcache_core::cluster::table::{Replacing, ReplicaPlacement};

    use super::*;

    #[test]
    fn a_lost_replica_is_never_begun_and_the_one_that_joins_comes_first() {
        let at =
            |replica, node| ReplicaPlacement { replica: ReplicaId(replica), node: NodeId(node) };
        let mut table =
            RoutingTable { controller: vec![at(1, 1), at(2, 2)], ..RoutingTable::default() };
        let here = |table: &RoutingTable, current: Option<u64>| {
            placed(table, NodeId(2), current.map(ReplicaId)).map(|replica| replica.0)
        };
        assert_eq!(here(&table, None), Some(2));
        table.lost.insert(ReplicaId(2));
        assert_eq!(here(&table, None), None, "a new disk");
        assert_eq!(here(&table, Some(2)), Some(2), "until another is placed");
        table.controller_replacing = Some(Replacing::new(at(9, 2), ReplicaId(2)));
        assert_eq!((here(&table, Some(2)), here(&table, None)), (Some(9), Some(9)));
        table.controller_replacing = Some(Replacing::new(at(9, 3), ReplicaId(2)));
        assert_eq!(here(&table, Some(9)), None);
    }
}
