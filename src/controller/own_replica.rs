//! Runs the replica of the controller that belongs on this node.
//!
//! After a start that is the one that ran here last: before the controller runs there is no routing table to ask. Once
//! this life of the node is registered the table says.

use std::collections::BTreeSet;
use std::future::pending;
use std::sync::Arc;

use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{Error, NodeId, Reason, ReplicaId};
use tokio::time::sleep;

use super::handle::Controller;
use super::host::HostError;
use super::standing::Standing;
use super::timing::BACKOFF;
use crate::raft::cluster_machine::ClusterStateMachine;
use crate::raft::replica::Replica;

impl Controller {
    /// Runs one replica after the other, as they are placed here. Never comes back. A `founder` has one from the
    /// beginning, and the one that is to `initialize` makes them known to each other.
    pub(super) async fn keep_replica(&self, founder: Option<ReplicaId>, initialize: bool) {
        let last = self.inner.host.last(founder).await;
        if self.begun().is_some_and(|begun| last > Some(begun)) {
            // One that ran here later took its place.
            self.recovered();
        }
        let mut current = self.begun().or(last);
        loop {
            let begins = current.is_some() && current == self.begun();
            let initialize = begins || (initialize && current == founder);
            let next = match current {
                Some(replica) => self.run_replica(replica, initialize).await,
                None => self.placed_instead(None).await,
            };
            let (from, to) = (current.map(|replica| replica.0), next.map(|replica| replica.0));
            tracing::info!(from, to, "this node has another replica of the controller, or none");
            current = next;
        }
    }

    /// Runs a replica until another one, or none, is placed here, and answers that. When the disk under it fails it
    /// ends, and begins again under the same id once the disk takes writes, as after a restart of the process.
    async fn run_replica(&self, id: ReplicaId, initialize: bool) -> Option<ReplicaId> {
        let mut backoff = BACKOFF;
        loop {
            let replica = match self.inner.host.open(id).await {
                Ok(replica) => replica,
                // The driver tells the cluster, which places another one.
                Err(HostError::LogLost(_)) => return self.placed_instead(Some(id)).await,
                Err(HostError::Failed(error)) if error.retryable() => {
                    tracing::warn!(%error, "the controller's replica: tried again");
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
                () = self.inner.host.over() => None,
                () = self.keep_initialized(&replica, initialize) => None,
                next = self.placed_instead(Some(id)) => Some(next),
            };
            self.inner.replica.send_replace(None);
            self.inner.host.close();
            replica.shutdown().await;
            if let Some(next) = next {
                return next;
            }
        }
    }

    /// Waits until another replica than `current`, or none, is placed here. Meanwhile it deletes what earlier ones
    /// left.
    async fn placed_instead(&self, current: Option<ReplicaId>) -> Option<ReplicaId> {
        let (mut tables, mut standings) = (self.table(), self.standing());
        let mut recoveries = self.inner.recovery.subscribe();
        let mut deleted = BTreeSet::new();
        loop {
            let table = Arc::clone(&tables.borrow_and_update());
            let standing = standings.borrow_and_update().clone();
            recoveries.mark_unchanged();
            let begun = self.begun();
            if begun > current {
                return begun;
            }
            // An older table may speak of an earlier life of the node, or be of a controller that is given up.
            let is_known =
                matches!(standing, Standing::Registered { epoch } if table.epoch >= epoch);
            if is_known && begun.is_none() {
                // What is placed on this node's successor must not begin here as well.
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
                        Err(error) => tracing::warn!(%error, "what replicas left is deleted later"),
                    }
                }
            }
            tokio::select! {
                biased;
                Ok(()) = tables.changed() => {}
                Ok(()) = standings.changed() => {}
                Ok(()) = recoveries.changed() => {}
                else => return pending().await,
            }
        }
    }

    /// Makes the founders members, if that is this node's to do. Never comes back.
    async fn keep_initialized(&self, replica: &Replica<ClusterStateMachine>, initialize: bool) {
        if initialize {
            self.initialize_founders(replica).await;
        }
        std::future::pending().await
    }

    async fn initialize_founders(&self, replica: &Replica<ClusterStateMachine>) {
        let mut backoff = BACKOFF;
        loop {
            match self.initialize(replica).await {
                Ok(()) => return,
                Err(error) => tracing::warn!(%error, "cannot initialize the controller"),
            }
            sleep(backoff.pause()).await;
        }
    }

    async fn initialize(&self, replica: &Replica<ClusterStateMachine>) -> Result<(), Error> {
        if replica.is_initialized().await? {
            return Ok(());
        }
        let own = replica.key().replica;
        if self.begun() == Some(own) {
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

/// The replica of the controller that `node` should run. One that is lost is not begun, and goes on only until another
/// is there.
fn placed(table: &RoutingTable, node: NodeId, current: Option<ReplicaId>) -> Option<ReplicaId> {
    let group = table.controller_group();
    let joins = group.replacing.map(|replacing| replacing.joins);
    let mut here = joins.iter().chain(group.placed).filter(|placed| placed.node == node);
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
