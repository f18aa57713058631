//! Begins the controller anew on this node, when most of its replicas are gone for good.
//!
//! An operator orders it and names the nodes whose disks are gone. All the rest is as if the controller had one voter
//! and lost the others: it finds new ones by itself (`core::cluster::recovery`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_core::cluster::machine::alarms::AckAlarms;
use raftcache_core::cluster::machine::{ClusterCommand, ClusterReply, Recover};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::codec::cluster_record;
use raftcache_core::types::ids::names;
use raftcache_core::types::{Error, NodeId, Reason, ReplicaId, RoutingEpoch};
use tokio::time::{sleep, timeout_at};

use super::handle::Controller;
use super::timing::{POLL_INTERVAL, REPORT};
use crate::runtime::clock::{Instant, now};

/// How long a leader of the controller is looked for, if there is time: much longer than an election.
const LOOKS_FOR_LEADER: Duration = Duration::from_secs(10);

fn refused(field: &'static str, problem: String) -> Error {
    Reason::InvalidArgument { field, problem }.into()
}

/// Whether a controller that has lost these nodes for good needs to be begun anew, and may be.
fn check(
    table: &RoutingTable,
    node: NodeId,
    gone: &BTreeSet<NodeId>,
    accept_data_loss: bool,
) -> Result<(), Error> {
    if table.cluster_id == 0 {
        let problem =
            format!("cannot be given up: node {} knows no routing table, ask another one", node.0);
        return Err(refused("gone", problem));
    }
    if let Some(unknown) = gone.iter().find(|id| !table.nodes.contains_key(id) || **id == node) {
        return Err(refused("gone", format!("{} is no other node of the cluster", unknown.0)));
    }
    let left: Vec<String> = table
        .controller
        .iter()
        .filter(|placed| !gone.contains(&placed.node) && !table.lost.contains(&placed.replica))
        .map(|placed| placed.node.0.to_string())
        .collect();
    if left.len() > table.controller.len() / 2 {
        let problem = format!(
            "names no majority of the controller's nodes: start nodes {}, or name those whose disks are gone",
            left.join(", ")
        );
        return Err(refused("gone", problem));
    }
    let lost = table.lost_with(gone);
    if !lost.is_empty() && !accept_data_loss {
        let nodes = gone.iter().map(|node| node.0.to_string()).collect::<Vec<_>>().join(", ");
        let problem = format!(
            "{} would have no majority without nodes {nodes} and start again empty; accept_data_loss allows it",
            names(&lost)
        );
        return Err(refused("gone", problem));
    }
    Ok(())
}

impl Controller {
    /// Begins the controller anew on this node; answers the new routing table. From the time on when that is saved it
    /// goes on by itself, also after a restart.
    ///
    /// # Errors
    /// `InvalidArgument` if the nodes in `gone` are no majority of the controller's, if one of them answers with the
    /// data directory that is known, or if the controller has a leader; `DeadlineAfterPropose` if it is not done yet.
    pub async fn recover(
        &self,
        gone: &BTreeSet<NodeId>,
        accept_data_loss: bool,
        deadline: Instant,
    ) -> Result<Arc<RoutingTable>, Error> {
        let known = self.inner.recovery.borrow().clone();
        let recover = match known {
            Some(recover) => recover,
            None => self.decide(gone, accept_data_loss, deadline).await?,
        };
        let mut tables = self.table();
        let shown = tables.wait_for(|table| table.epoch >= recover.table.epoch);
        match timeout_at(deadline, shown).await {
            Ok(Ok(table)) => Ok(Arc::clone(&table)),
            Ok(Err(_)) | Err(_) => Err(Reason::DeadlineAfterPropose.into()),
        }
    }

    /// Saves how the controller begins anew here.
    async fn decide(
        &self,
        gone: &BTreeSet<NodeId>,
        accept_data_loss: bool,
        deadline: Instant,
    ) -> Result<Arc<Recover>, Error> {
        let asked = self.known_peers().into_iter().map(|peer| self.fetch(peer, Duration::ZERO));
        // One that does not answer knows nothing newer.
        drop(join_all(asked).await);
        let table = Arc::clone(&self.inner.table.borrow());
        check(&table, self.node(), gone, accept_data_loss)?;
        let stores = gone.iter().map(|node| (*node, self.store_known(*node)));
        let run = stores.map(async |(node, store)| self.runs_on(node, store).await.then_some(node));
        if let Some(node) = join_all(run).await.into_iter().flatten().next() {
            let problem = format!("node {} runs, and has its data directory", node.0);
            return Err(refused("gone", problem));
        }
        // Changes nothing, and whoever leads a controller that knows its cluster answers with its epoch.
        let nothing = ClusterCommand::AckAlarms(AckAlarms::Ids(Vec::new()));
        let left = deadline.saturating_duration_since(now());
        let answer = self.propose(&nothing, now() + (left / 2).min(LOOKS_FOR_LEADER)).await;
        if matches!(answer, Ok(ClusterReply::Done { epoch }) if epoch > RoutingEpoch(0)) {
            let problem = "cannot all be gone: the controller has a leader".to_owned();
            return Err(refused("gone", problem));
        }
        // Random in each life of a node.
        let seed = self.inner.settings.seed;
        let table = table.recovered(self.node(), seed.wrapping_add(self.node().0));
        let recover = Recover { table, seed, gone: gone.clone() };
        let command =
            cluster_record::encode_command(&ClusterCommand::Recover(Box::new(recover.clone())));
        // Persist, then begin: the replica of before is given up for good.
        self.inner
            .founders
            .save_recovery(Some(&command))
            .map_err(|error| Error::from(Reason::StorageFailed { detail: error.to_string() }))?;
        tracing::warn!(
            epoch = recover.table.epoch.0,
            ?gone,
            "an operator begins the controller anew on this node"
        );
        let recover = Arc::new(recover);
        self.inner.recovery.send_replace(Some(Arc::clone(&recover)));
        Ok(recover)
    }

    /// The first replica of a controller that is being begun anew here.
    pub(super) fn begun(&self) -> Option<ReplicaId> {
        let recovery = self.inner.recovery.borrow();
        recovery.as_ref()?.table.controller.first().map(|placed| placed.replica)
    }

    /// Gives that replica its state, once it leads.
    pub(super) async fn keep_recovered(&self) {
        let mut recoveries = self.inner.recovery.subscribe();
        let mut replicas = self.inner.replica.subscribe();
        loop {
            let recover = match recoveries.wait_for(Option::is_some).await {
                Ok(found) => found.clone().expect("waited for it"),
                Err(_) => return,
            };
            let replica = replicas.borrow_and_update().clone();
            let begun = replica.filter(|replica| Some(replica.key().replica) == self.begun());
            if let Some(replica) = begun.filter(|replica| replica.is_leader()) {
                let command = ClusterCommand::Recover(Box::new((*recover).clone()));
                let command = cluster_record::encode_command(&command);
                let reply = self.propose_here(&replica, command, now() + REPORT).await;
                match reply.map(cluster_record::decode_reply) {
                    Ok(Ok(ClusterReply::Done { epoch })) => {
                        // By the table of before, the replica that was given up would run here again.
                        let mut tables = self.table();
                        let shown = tables.wait_for(|table| table.epoch >= epoch);
                        if matches!(timeout_at(now() + REPORT, shown).await, Ok(Ok(_))) {
                            self.recovered();
                        }
                    }
                    other => tracing::warn!(?other, "the controller is not begun yet: tried again"),
                }
            }
            tokio::select! {
                biased;
                _ = recoveries.changed() => {}
                _ = replicas.changed() => {}
                () = sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// It has its state in its log.
    pub(super) fn recovered(&self) {
        match self.inner.founders.save_recovery(None) {
            Ok(()) => drop(self.inner.recovery.send_replace(None)),
            // Looked at again: a second time the command changes nothing.
            Err(error) => tracing::warn!(%error, "cannot note that the controller has begun anew"),
        }
    }
}

#[cfg(test)]
mod tests {
    use raftcache_core::cluster::table::{NodeInfo, ReplicaPlacement, ShardPlacement};
    use raftcache_core::types::{Generation, ShardId};

    use super::*;

    #[test]
    fn a_majority_must_be_named_of_other_nodes_that_exist() {
        let info = |store_id| NodeInfo { store_id, ..NodeInfo::default() };
        let placed = |id| ReplicaPlacement { replica: ReplicaId(id), node: NodeId(id) };
        let mut table = RoutingTable {
            nodes: (1..=4).map(|id| (NodeId(id), info(id.into()))).collect(),
            controller: [1, 2, 3].map(placed).to_vec(),
            ..RoutingTable::default()
        };
        let said = |table: &RoutingTable, gone: &[u64]| {
            let gone = gone.iter().copied().map(NodeId).collect();
            check(table, NodeId(1), &gone, false).map_err(|error| error.to_string())
        };
        assert!(said(&table, &[2, 3]).unwrap_err().contains("knows no routing table"));
        table.cluster_id = 7;
        assert_eq!(said(&table, &[2, 3]), Ok(()));
        assert!(said(&table, &[2]).unwrap_err().contains("start nodes 1, 3"));
        assert!(said(&table, &[2, 4]).unwrap_err().contains("no majority"));
        assert!(said(&table, &[1, 2]).unwrap_err().contains("1 is no other node"));
        assert!(said(&table, &[2, 9]).unwrap_err().contains("9 is no other node"));
        table.lost.insert(ReplicaId(3));
        assert_eq!(said(&table, &[2]), Ok(()));
        let placement = ShardPlacement::new(Generation(1), 0, 0, [4, 5, 6].map(placed).to_vec());
        table.shards.insert(ShardId(0), placement);
        assert_eq!(said(&table, &[2, 4]), Ok(()));
        table.lost.insert(ReplicaId(5));
        assert!(
            said(&table, &[2, 4])
                .unwrap_err()
                .contains("shard 0 would have no majority without nodes 2, 4")
        );
        assert_eq!(check(&table, NodeId(1), &[2, 4].map(NodeId).into(), true), Ok(()));
    }
}
