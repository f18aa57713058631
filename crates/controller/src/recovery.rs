//! Forces a new controller on this node, when a majority of the controller's replicas is permanently lost.
//!
//! An operator orders the recovery and names the nodes whose disks are gone. The new controller starts with one voter
//! and adds the others by itself (`raftcache_core::cluster::machine::recovery`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::cluster::machine::{ClusterCommand, ClusterReply, Recover};
use raftcache_core::cluster::slot_owners::OwnerReport;
use raftcache_core::cluster::table::{ReplicaPlacement, RoutingTable};
use raftcache_core::codec::cluster_record;
use raftcache_core::types::ids::names;
use raftcache_core::types::{Error, NodeId, Reason, ReplicaId, RoutingEpoch};
use tokio::time::{sleep, timeout_at};

use crate::handle::Controller;
use crate::propose::NO_OP;
use crate::timing::{HELLO_TIMEOUT, POLL_INTERVAL, REPORT_TIMEOUT};

/// How long to look for a leader of the old controller, if the deadline allows: much longer than an election.
const LEADER_PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// What the nodes know beside the routing tables in their memory.
pub struct Remains<'a> {
    /// From this node's disk, for the case that no node has a table.
    pub table_copy: Option<RoutingTable>,
    /// Asks the shards' replicas for their slots. Also returns the nodes that gave no answer.
    pub owners: BoxFuture<'a, (Vec<OwnerReport>, BTreeSet<NodeId>)>,
}

impl std::fmt::Debug for Remains<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Remains").finish_non_exhaustive()
    }
}

fn refused(field: &'static str, problem: String) -> Error {
    Reason::InvalidArgument { field, problem }.into()
}

/// Checks that the loss of the nodes in `gone` needs a new controller, and allows one.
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
    let is_left = |placed: &&ReplicaPlacement| {
        !gone.contains(&placed.node) && !table.lost.contains(&placed.replica)
    };
    let mut sets = table.controller_group().voter_sets();
    if sets.all(|set| set.iter().filter(is_left).count() > set.len() / 2) {
        let left = Vec::from_iter(
            table.controller.iter().filter(is_left).map(|placed| placed.node.0.to_string()),
        );
        let problem = format!(
            "names no majority of the controller's nodes: start nodes {}, or name those whose disks are gone",
            left.join(", ")
        );
        return Err(refused("gone", problem));
    }
    let lost = table.lost_with(gone);
    if !lost.is_empty() && !accept_data_loss {
        let nodes = gone.iter().map(|node| node.0.to_string()).collect::<Vec<_>>().join(", ");
        let advice = match table.closes_lost_shards() {
            true => {
                "They then serve no client until `raftcache shard recover` has brought back the keys that survived"
            }
            false => {
                "Stop the applications first: `raftcache shard recover` brings back only the keys that they have \
                      not written by then"
            }
        };
        let problem = format!(
            "{} would have no majority without nodes {nodes} and start again empty; \
             --accept-data-loss (accept_data_loss in the API) allows it. {advice}",
            names(&lost)
        );
        return Err(refused("gone", problem));
    }
    Ok(())
}

/// Refuses to settle disputed slots without the `needed` nodes.
fn check_answers(needed: &BTreeSet<NodeId>) -> Result<(), Error> {
    if needed.is_empty() {
        return Ok(());
    }
    let nodes = Vec::from_iter(needed.iter().map(|node| node.0.to_string())).join(", ");
    let problem = format!(
        "leaves out nodes {nodes}, which give no answer and may have the keys of slots that were moving: start them, \
         or name those whose disks are gone"
    );
    Err(refused("gone", problem))
}

impl Controller {
    /// Forces a new controller on this node and returns the new routing table. Once the decision is saved, the recovery
    /// continues by itself, also after a restart.
    ///
    /// # Errors
    /// `InvalidArgument` if the nodes in `gone` are not a majority of the controller, if one of them answers with its
    /// registered store, if the controller has a leader, or if a silent node may have slots that were moving;
    /// `DeadlineAfterPropose` if the recovery is not finished yet.
    pub async fn recover(
        &self,
        gone: &BTreeSet<NodeId>,
        accept_data_loss: bool,
        remains: Remains<'_>,
        deadline: Instant,
    ) -> Result<Arc<RoutingTable>, Error> {
        let known = self.inner.recovery.borrow().clone();
        let recover = match known {
            Some(recover) => recover,
            None => self.decide(gone, accept_data_loss, remains, deadline).await?,
        };
        let mut tables = self.table();
        let shown = tables.wait_for(|table| table.epoch >= recover.table.epoch);
        match timeout_at(deadline, shown).await {
            Ok(Ok(table)) => Ok(Arc::clone(&table)),
            Ok(Err(_)) | Err(_) => Err(Reason::DeadlineAfterPropose.into()),
        }
    }

    /// Checks the preconditions and saves the recovery command.
    async fn decide(
        &self,
        gone: &BTreeSet<NodeId>,
        accept_data_loss: bool,
        remains: Remains<'_>,
        deadline: Instant,
    ) -> Result<Arc<Recover>, Error> {
        let arrived = now();
        let fetches = self.known_peers().into_iter().map(|peer| self.fetch(peer, Duration::ZERO));
        // Peers that do not answer are assumed to have no newer table.
        drop(join_all(fetches).await);
        // A peer that restarted may have users but no table.
        self.exchange_users(self.known_peers(), now() + HELLO_TIMEOUT).await;
        self.users().check_arrival(arrived)?;
        let table = Arc::clone(&self.inner.table.borrow());
        let table = remains.table_copy.filter(|_| table.cluster_id == 0).map_or(table, Arc::new);
        check(&table, self.node(), gone, accept_data_loss)?;
        let stores = gone.iter().map(|node| (*node, self.known_store_id(*node)));
        let run = stores.map(async |(node, store)| self.runs_on(node, store).await.then_some(node));
        if let Some(node) = join_all(run).await.into_iter().flatten().next() {
            let problem = format!("node {} runs, and has its data directory", node.0);
            return Err(refused("gone", problem));
        }
        // A no-op that probes for a leader: the leader of a formed controller answers with its epoch.
        let left = deadline.saturating_duration_since(now());
        let answer = self.propose(&NO_OP, now() + (left / 2).min(LEADER_PROBE_TIMEOUT)).await;
        if matches!(answer, Ok(ClusterReply::Done { epoch }) if epoch > RoutingEpoch(0)) {
            let problem = "cannot all be gone: the controller has a leader".to_owned();
            return Err(refused("gone", problem));
        }
        // Random in each incarnation.
        let seed = self.inner.settings.seed;
        let table = RoutingTable::clone(&table).with_newer_users(self.users().newest());
        let last_known = table.last_migration;
        let mut table = table.recovered(self.node(), seed.wrapping_add(self.node().0));
        if table.level.has_closing_at_loss() {
            // Only now: the last decisions of the old controller have arrived during the probe.
            let (reports, silent) = remains.owners.await;
            let disputed = table.adopt_owners(&reports, last_known, gone);
            if !disputed.is_empty() {
                check_answers(&table.needed_answers(&silent, gone))?;
                tracing::warn!(?disputed, "shards have slots without a single owner, and restart");
            }
        }
        let recover = Recover { table, seed, gone: gone.clone() };
        let command =
            cluster_record::encode_command(&ClusterCommand::Recover(Box::new(recover.clone())));
        // Persist, then start: the old replica is abandoned permanently.
        self.inner
            .founders
            .save_recovery(Some(&command))
            .map_err(|error| Error::from(Reason::StorageFailed { detail: error.to_string() }))?;
        tracing::warn!(
            epoch = recover.table.epoch.0,
            ?gone,
            "an operator forces a new controller on this node"
        );
        let recover = Arc::new(recover);
        self.inner.recovery.send_replace(Some(Arc::clone(&recover)));
        Ok(recover)
    }

    /// The first replica of the new controller, while a recovery is in progress here.
    pub(crate) fn recovery_replica(&self) -> Option<ReplicaId> {
        let recovery = self.inner.recovery.borrow();
        recovery.as_ref()?.table.controller.first().map(|placed| placed.replica)
    }

    /// Proposes the recovered state to the new controller's replica, once it leads.
    pub(crate) async fn run_recovery(&self) {
        let mut recoveries = self.inner.recovery.subscribe();
        let mut replicas = self.inner.replica.subscribe();
        loop {
            let recover = match recoveries.wait_for(Option::is_some).await {
                Ok(found) => found.clone().expect("waited for it"),
                Err(_) => return,
            };
            let replica = replicas.borrow_and_update().clone();
            let forced =
                replica.filter(|replica| Some(replica.key().replica) == self.recovery_replica());
            if let Some(replica) = forced.filter(|replica| replica.is_leader()) {
                let command = ClusterCommand::Recover(Box::new((*recover).clone()));
                let command = cluster_record::encode_command(&command);
                let reply = self.propose_here(&replica, command, now() + REPORT_TIMEOUT).await;
                match reply.map(cluster_record::decode_reply) {
                    Ok(Ok(ClusterReply::Done { epoch })) => {
                        // Wait for the new table: by the old one, the abandoned replica would run here again.
                        let mut tables = self.table();
                        let shown = tables.wait_for(|table| table.epoch >= epoch);
                        if matches!(timeout_at(now() + REPORT_TIMEOUT, shown).await, Ok(Ok(_))) {
                            self.finish_recovery();
                        }
                    }
                    other => tracing::warn!(?other, "the new controller is not ready; will retry"),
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

    /// Ends the recovery: the new controller has its state in its log.
    pub(crate) fn finish_recovery(&self) {
        match self.inner.founders.save_recovery(None) {
            Ok(()) => drop(self.inner.recovery.send_replace(None)),
            // Retried later: the command is idempotent.
            Err(error) => tracing::warn!(%error, "cannot record the end of the recovery"),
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
        let refusal = said(&table, &[2, 4]).unwrap_err();
        assert!(refusal.contains("shard 0 would have no majority without nodes 2, 4"), "{refusal}");
        assert!(refusal.contains("--accept-data-loss (accept_data_loss in the API)"), "{refusal}");
        assert_eq!(check(&table, NodeId(1), &[2, 4].map(NodeId).into(), true), Ok(()));
    }
}
