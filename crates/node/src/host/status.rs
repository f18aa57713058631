//! The host's status: replicas, readiness and warnings.

use std::collections::BTreeSet;
use std::sync::Arc;

use raftcache_controller::JoinState;
use raftcache_core::cluster::table::{Migration, Phase, RoutingTable, ShardPlacement};
use raftcache_core::shard::machine::Machine;
use raftcache_core::shard::migration::ownership;
use raftcache_core::text::units::time::millis;
use raftcache_core::types::ids::names;
use raftcache_core::types::{GroupId, MigrationId, ShardId};
use raftcache_raft::apply::state_machine::StateMachine;
use raftcache_raft::apply::summary::Summary;
use raftcache_raft::election::quorum::{Quorum, QuorumState};
use raftcache_raft::replica::Replica;
use raftcache_service::ReplicaStatus;

use crate::host::Host;

/// A group may lack a leader for this multiple of the no-quorum limit: enough for an election with one split vote.
const ELECTED_WITHIN: u32 = 2;

/// Why this node cannot serve every shard. A briefly missing leader or a single unreachable node is no reason.
fn unserved(quorums: &[(GroupId, Quorum)], out_of_reach: &BTreeSet<GroupId>) -> Vec<String> {
    let shards = || quorums.iter().filter(|(group, _)| group.shard().is_some());
    let named = |wanted: &dyn Fn(&Quorum) -> bool| {
        let found = shards().filter(|(_, quorum)| wanted(quorum));
        found.map(|(group, _)| *group).collect::<BTreeSet<GroupId>>()
    };
    let is_lost = |quorum: &Quorum| quorum.state == QuorumState::Lost;
    let lost = named(&is_lost);
    let new = named(&|quorum: &Quorum| !is_lost(quorum) && quorum.led_age.is_none());
    let leaderless = named(&|quorum: &Quorum| {
        !is_lost(quorum) && quorum.led_age.is_some_and(|age| age >= ELECTED_WITHIN * quorum.limit)
    });
    let of = shards().count();
    let mut reasons = Vec::new();
    if !lost.is_empty() {
        let ages = shards().filter(|(_, quorum)| is_lost(quorum)).filter_map(|(_, q)| q.age);
        let silent = ages
            .max()
            .map_or("since the start".to_owned(), |age| format!("for {} ms", millis(age)));
        reasons.push(format!(
            "no quorum for {} ({} of {of} shards here): no majority of their replicas is heard of \
             {silent}",
            names(&lost),
            lost.len()
        ));
    }
    if !new.is_empty() {
        reasons.push(format!("{}: no leader yet, as far as this node knows", names(&new)));
    }
    if !leaderless.is_empty() {
        reasons.push(format!("{}: no leader for too long", names(&leaderless)));
    }
    if !out_of_reach.is_empty() {
        reasons.push(format!(
            "no quorum within reach for {}: no majority of the nodes that hold them is connected",
            names(out_of_reach)
        ));
    }
    reasons
}

/// The controller's figures on keys are 0.
fn replica_status<M: StateMachine>(replica: &Replica<M>) -> ReplicaStatus {
    let (progress, quorum) = (replica.progress(), replica.quorum());
    let key = replica.key();
    let Summary { digest, stats, values, databases, unspillable_bytes, .. } = replica.summary();
    ReplicaStatus {
        group: key.group,
        replica: key.replica,
        role: progress.role.to_owned(),
        leader: replica.leader().map(|leader| leader.node),
        has_quorum: quorum.state == QuorumState::Held,
        quorum_age_ms: quorum.age.map(millis),
        voters: replica.voters(),
        term: progress.term,
        last_index: progress.last_index,
        committed_index: progress.committed_index,
        applied_index: progress.applied_index,
        keys: stats.keys,
        keys_with_ttl: stats.keys_with_deadline,
        ttl_average_ms: stats.ttl_average_ms,
        databases,
        bytes: stats.bytes,
        unspillable_bytes,
        kept_bytes: stats.kept_bytes,
        idempotency_keys: stats.caller_ids,
        retry_bytes: stats.session_bytes,
        locks: stats.keys.saturating_sub(values),
        saved_bytes: stats.saved_bytes,
        bytes_max: stats.bytes_max,
        evictions: stats.evictions,
        expirations: stats.expirations,
        digest: format!("{digest:016x}"),
        log_bytes: progress.log_bytes,
        snapshot_index: progress.snapshot_index,
        follower_lag: progress.follower_lag,
    }
}

impl Host {
    pub(crate) fn current_table(&self) -> Option<Arc<RoutingTable>> {
        self.table.get().map(|table| Arc::clone(&table.borrow()))
    }

    /// False for a shard without slots: it is new, or all its slots have migrated.
    fn has_slots(&self, group: GroupId) -> bool {
        let (Some(table), Some(shard)) = (self.current_table(), group.shard()) else { return true };
        table.slots.is_empty() || table.slots.contains(&shard)
    }

    /// Asks the local controller replica. A node without one judges by its connections to the nodes that have one.
    fn controller_lacks_quorum(&self, table: &RoutingTable) -> bool {
        if let Some(replica) = self.controller_replica() {
            return replica.has_lost_quorum();
        }
        let nodes = table.controller.iter().map(|placed| placed.node);
        let connected = nodes.filter(|node| self.transport.is_connected(*node)).count();
        let is_elsewhere = table.controller.iter().all(|placed| placed.node != self.node);
        is_elsewhere && !table.controller.is_empty() && connected <= table.controller.len() / 2
    }

    /// Keys are served without the controller, except those of a migration that waits for its decision.
    pub(super) fn controller_warning(&self) -> Option<String> {
        let table = self.current_table().filter(|table| self.controller_lacks_quorum(table))?;
        let mut text = "no quorum of the controller: nothing is placed or moved".to_owned();
        let running = table.migrations.values().filter(|known| known.phase == Phase::Running);
        let slots: usize = running.map(|known| known.slots.len()).sum();
        if slots > 0 {
            text += &format!("; {slots} slots were moving, and are not served if they are fenced");
        }
        Some(text)
    }

    /// Reports slots that a local replica has fenced for a decision that the controller cannot make.
    fn fenced_slots(&self) -> Vec<String> {
        let table = self.current_table().filter(|table| !table.migrations.is_empty());
        let Some(table) = table.filter(|table| self.controller_lacks_quorum(table)) else {
            return Vec::new();
        };
        let is_fenced = |migration: MigrationId, shard: ShardId| {
            let standing = |machine: &Machine| machine.ownership().slot_state(migration);
            let group = self.registry.get(GroupId::of_shard(shard));
            let standing = group.and_then(|group| group.replica().try_with_machine(standing)?);
            matches!(standing, Some(ownership::SlotState::Fenced | ownership::SlotState::Sealed))
        };
        let fenced = table.migrations.iter().filter(|(id, known)| {
            known.phase == Phase::Running
                && (is_fenced(**id, known.from) || is_fenced(**id, known.to))
        });
        let reason = |(_, known): (&MigrationId, &Migration)| {
            format!(
                "{} slots are fenced on their way from {} to {}, and are not served until the controller has a \
                 quorum",
                known.slots.len(),
                known.from,
                known.to
            )
        };
        fenced.map(reason).collect()
    }

    /// Groups whose replica is being moved to this node. The node serves without them, so they do not affect
    /// readiness.
    fn arriving(&self) -> BTreeSet<GroupId> {
        let Some(table) = self.current_table() else { return BTreeSet::new() };
        let moves_here = |placement: &ShardPlacement| {
            placement.all().any(|placed| placed.node == self.node)
                && !placement.replicas.iter().any(|placed| placed.node == self.node)
        };
        let arriving = table.shards.iter().filter(|(_, placement)| moves_here(placement));
        let controller = table.controller_group().joining().iter().find(|it| it.node == self.node);
        let arriving = arriving.map(|(shard, _)| GroupId::of_shard(*shard));
        arriving.chain(controller.map(|_| GroupId::CONTROLLER)).collect()
    }

    /// The replicas that run here, the controller's included.
    pub(crate) fn replicas(&self) -> Vec<ReplicaStatus> {
        let controller = self.controller_replica();
        let mut all: Vec<_> = controller.iter().map(replica_status).collect();
        for (_, group) in self.registry.all() {
            all.push(replica_status(group.replica()));
        }
        all
    }

    pub(crate) fn not_ready_because(&self) -> Vec<String> {
        let mut reasons = Vec::new();
        match self.join_state.get().map(|join_state| join_state.borrow().clone()) {
            None => reasons.push("the node is starting".to_owned()),
            Some(JoinState::Registered { .. }) => {}
            Some(JoinState::Forming { waiting_for }) => {
                reasons.push(format!("the cluster is forming, waiting for {waiting_for}"));
            }
            Some(JoinState::Joining { waiting_for }) => {
                reasons.push(format!("the node is not registered, waiting for {waiting_for}"));
            }
            Some(JoinState::StoreLost { known, why }) => reasons.push(format!(
                "this node's store is not the one the cluster knows ({known:032x}), whose logs are gone; {why}"
            )),
            Some(JoinState::Failed { problem } | JoinState::Refused { problem }) => {
                reasons.push(problem);
            }
        }
        if self.table_of_lost_controller().is_some() {
            let node = self.node.0;
            reasons.push(format!(
                "the controller has lost its log: run raftcache controller recover --from {node}"
            ));
        }
        reasons.extend(self.stall_fault().map(|fault| fault.text));
        for (key, why) in self.lost.lock().iter() {
            reasons.push(format!("replica {key} is lost: {why}"));
        }
        for (key, replica) in self.shortened.subscribe().borrow().iter() {
            // The controller's replica counts only once the table lists it as lost: without a majority nothing would
            // replace it.
            if replica.node == self.node && key.group != GroupId::CONTROLLER {
                reasons.push(format!("replica {key} is lost: {}", replica.why));
            }
        }
        reasons.extend(self.held_in_minority.lock().iter().cloned());
        // A rolling restart must wait until this node is a full voter again.
        let still = |group: GroupId| format!("{group} restarted just now and does not vote yet");
        let arriving = self.arriving();
        if self.controller_replica().is_some_and(|replica| replica.in_restart_guard())
            && !arriving.contains(&GroupId::CONTROLLER)
        {
            reasons.push(still(GroupId::CONTROLLER));
        }
        for (group, running) in self.registry.all() {
            if running.replica().in_restart_guard() && !arriving.contains(&group) {
                reasons.push(still(group));
            }
            if running.replica().check_running().is_err() {
                reasons.push(format!("the replica of {group} has stopped"));
            }
        }
        let mut quorums = self.quorums();
        quorums.retain(|(group, _)| !arriving.contains(group) && self.has_slots(*group));
        let mut out_of_reach = self.out_of_reach();
        out_of_reach.retain(|group| self.has_slots(*group));
        reasons.extend(unserved(&quorums, &out_of_reach));
        reasons.extend(self.fenced_slots());
        reasons
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// What a shard's replica knows: since when of a majority, and since when of a leader.
    fn shard(shard: u16, age_ms: Option<u64>, led_ms: Option<u64>) -> (GroupId, Quorum) {
        let limit = Duration::from_millis(2_000);
        let state = match age_ms {
            None => QuorumState::Starting,
            Some(age_ms) if age_ms < 2_000 => QuorumState::Held,
            Some(_) => QuorumState::Lost,
        };
        let (age, led_age) = (age_ms.map(Duration::from_millis), led_ms.map(Duration::from_millis));
        (GroupId::of_shard(ShardId(shard)), Quorum { state, age, led_age, limit })
    }

    #[test]
    fn a_node_is_ready_unless_it_cannot_serve_a_shard_for_long() {
        let none = BTreeSet::new();
        let well = shard(0, Some(100), Some(100));
        // A leader was killed a moment ago, and its successor is being elected.
        let election = shard(1, Some(20), Some(3_990));
        assert_eq!(unserved(&[well, election], &none), Vec::<String>::new());
        let (id, quorum) = shard(0, Some(60_000), Some(60_000));
        assert_ne!(id, GroupId::CONTROLLER);
        let controller = (GroupId::CONTROLLER, quorum);
        assert_eq!(unserved(&[controller, well], &none), Vec::<String>::new(), "keys are served");

        let lost = [well, shard(1, Some(2_000), Some(2_000)), shard(2, Some(2_034), Some(2_500))];
        let expected = "no quorum for shards 1-2 (2 of 3 shards here): no majority of their replicas is heard \
                    of for 2034 ms";
        assert_eq!(unserved(&lost, &none), [expected]);
        let new = unserved(&[well, shard(1, None, None)], &none);
        assert_eq!(new, ["shard 1: no leader yet, as far as this node knows"]);
        let leaderless = unserved(&[shard(3, Some(20), Some(4_000))], &none);
        assert_eq!(leaderless, ["shard 3: no leader for too long"]);
        let away = unserved(&[well], &BTreeSet::from([GroupId::of_shard(ShardId(7))]));
        assert!(away[0].starts_with("no quorum within reach for shard 7:"), "{away:?}");
    }
}
