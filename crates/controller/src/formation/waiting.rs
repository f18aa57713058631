//! Explains what a starting node waits for, and which of its settings the cluster ignores.

use std::fmt::Display;
use std::time::Duration;

use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::cluster::pop_delivery::PopDelivery;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::text::units::size;
use raftcache_core::types::{Error, EvictionPolicy};

use crate::formation::join_state::JoinState;
use crate::handle::Controller;
use crate::settings::Cluster;
use crate::shard_count;
use crate::timing::WARN_EVERY;

/// Shorter waits are not logged: the other nodes may start a moment later, or be electing a leader.
const WARN_AFTER: Duration = Duration::from_secs(5);

/// The stages of a start. Each has its own log timer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum StartupStage {
    Forming,
    Joining,
    Placing,
}

/// Decides when to log a wait.
#[derive(Debug, Default)]
struct WaitLogTimer {
    next: Option<(StartupStage, Instant)>,
}

impl WaitLogTimer {
    /// Whether to log a wait in `stage` at `at`: after `WARN_AFTER`, then every `WARN_EVERY`.
    fn due(&mut self, stage: Option<StartupStage>, at: Instant) -> bool {
        let known = self.next.filter(|(known, _)| Some(*known) == stage);
        let due = known.is_some_and(|(_, next)| at >= next);
        self.next = match known {
            Some((stage, _)) if due => Some((stage, at + WARN_EVERY)),
            Some(known) => Some(known),
            None => stage.map(|stage| (stage, at + WARN_AFTER)),
        };
        due
    }
}

fn current_wait(join_state: &JoinState, table: &RoutingTable) -> Option<(StartupStage, String)> {
    match join_state {
        JoinState::Forming { waiting_for } => Some((StartupStage::Forming, waiting_for.clone())),
        JoinState::Joining { waiting_for } => Some((StartupStage::Joining, waiting_for.clone())),
        JoinState::Registered { .. } if table.slots.is_empty() => {
            let known = if table.awaits_memory_reports() {
                table.memory.nodes.len()
            } else {
                table.nodes.len()
            };
            let wanted = table.formed.nodes_min;
            Some((StartupStage::Placing, format!("{wanted} nodes to register: {known} have")))
        }
        JoinState::Registered { .. }
        | JoinState::StoreLost { .. }
        | JoinState::Failed { .. }
        | JoinState::Refused { .. } => None,
    }
}

/// Settings of this node that are ignored, because the cluster was formed with other values.
fn ignored(own: &Cluster, table: &RoutingTable) -> Vec<String> {
    let (formed, eviction) = (table.formed, table.eviction);
    // 0 stands for the cluster's size.
    let sized = |key: &'static str, own: u64, formed: u64| {
        (key, size::print(if own == 0 { formed } else { own }), size::print(formed))
    };
    let maxmemory = match eviction.maxmemory {
        0 if own.shard_bytes() == formed.bytes_max => own.maxmemory,
        0 => formed.bytes_max.saturating_mul(own.replicas_per_node()),
        bytes => bytes,
    };
    let is_auto = own.has_auto_shards() && table.is_sized_by_nodes();
    let fits = is_auto || own.replaces_auto_shards || own.first_shards() == formed.shards;
    let shards = if fits { formed.shards } else { own.shards };
    // A cluster that was resized has outgrown its founders.
    let founders = if table.resizes_groups() { formed.nodes_min.into() } else { own.expected() };
    let settings = [
        ("cluster.expected_nodes", founders.to_string(), formed.nodes_min.to_string()),
        ("cluster.shards", shard_count::print(shards), formed.shards.to_string()),
    ];
    let policy = own.eviction.unwrap_or(eviction.policy);
    let changeable = [
        sized("cluster.maxmemory", own.maxmemory, maxmemory),
        sized("cluster.shard_size_max", own.shard_size_max, formed.bytes_max),
        sized("cluster.shard_memory_max", own.shard_memory_max, eviction.shard_memory),
        ("cluster.entries_max", own.entries_max.to_string(), eviction.entries_max.to_string()),
        ("cluster.eviction", policy.to_string(), eviction.policy.to_string()),
    ];
    // After an operator's change they differ on purpose.
    let changeable = changeable.into_iter().filter(|_| eviction.epoch.0 == 0);
    let differ = settings.into_iter().chain(changeable).filter(|(_, own, formed)| own != formed);
    let text = |(key, own, formed)| {
        format!("{key} is {own} here and is ignored: the cluster was formed with {formed}")
    };
    let others = outdated_by_count(own, table).chain(ignored_choices(own, table));
    differ.map(text).chain(others).collect()
}

/// Named values that differ from the cluster's, of the settings that `CONFIG SET` changes.
fn ignored_choices(own: &Cluster, table: &RoutingTable) -> impl Iterator<Item = String> {
    let text = |key: &str, here: &dyn Display, cluster: &dyn Display| {
        let parameter = key.replace('_', "-");
        format!(
            "cluster.{key} is {here} here and is ignored: the cluster has {cluster}; correct the setting, or run \
             CONFIG SET {parameter} {here}"
        )
    };
    let on_loss = table.formed.on_majority_loss;
    let named = own.on_majority_loss.filter(|here| *here != on_loss);
    let on_loss = named.map(|here| text("on_majority_loss", &here, &on_loss));
    // Before any change, `ignored` names the policy. After one, a node that promises to keep its keys still warns.
    let (policy, is_changed) = (table.eviction.policy, table.eviction.epoch.0 != 0);
    let named = own.eviction.filter(|here| *here == EvictionPolicy::NoEviction && *here != policy);
    let evicts = named.filter(|_| is_changed).map(|here| {
        format!(
            "cluster.eviction is {here} here and is ignored: the cluster evicts by {policy}; correct the setting, or \
             run raftcache eviction set {here}"
        )
    });
    // The node itself turns `at-least-once` on.
    let named = own.pop_delivery.filter(|here| *here == PopDelivery::AtMostOnce);
    let named = named.filter(|here| *here != table.pop_delivery);
    let pops = named.map(|here| text("pop_delivery", &here, &table.pop_delivery));
    [on_loss, evicts, pops].into_iter().flatten()
}

/// Settings that do not fit the cluster's number of replicas.
fn outdated_by_count(own: &Cluster, table: &RoutingTable) -> impl Iterator<Item = String> {
    let (here, count) = (own.replicas, table.formed.replicas);
    let replicas = (here != count).then(|| {
        format!(
            "cluster.replicas is {here} here and is ignored: the cluster has {count}; correct the setting, or run \
             raftcache replicas set {here}"
        )
    });
    let seeds = (count > 1 && table.resizes_groups() && own.seeds.is_empty()).then(|| {
        "cluster.seeds is empty: without its data directory, this node would form a new cluster"
            .to_owned()
    });
    replicas.into_iter().chain(seeds)
}

impl Controller {
    /// What this node still waits for before it takes part in the cluster.
    pub fn waiting_for(&self) -> Option<String> {
        let table = self.inner.table.borrow().clone();
        current_wait(&self.inner.join_state.borrow(), &table).map(|(_, what)| what)
    }

    /// Settings of this node that the cluster does not use, each with both values.
    pub fn ignored_settings(&self) -> Vec<String> {
        let table = self.inner.table.borrow().clone();
        if table.cluster_id == 0 {
            return Vec::new();
        }
        ignored(&self.inner.settings.cluster, &table)
    }

    /// The message for a node whose incarnation the cluster refuses.
    pub(crate) fn superseded(&self, known: u64) -> String {
        format!(
            "the cluster has seen start {known} of node {} and its data directory, and this is start {}: \
             it is an old copy, or its process runs twice. Never restore a data directory: give the \
             node the newest one",
            self.node().0,
            self.inner.settings.incarnation
        )
    }

    /// The message for a node that cannot reach the controller to register.
    pub(crate) fn no_controller(&self, error: &Error) -> String {
        let formation = self.inner.formation.lock();
        let foreign = formation.foreign_seeds();
        let silent: Vec<String> =
            formation.unanswered().into_iter().map(|(_, seed)| seed).collect();
        let silent: Vec<&String> =
            silent.iter().filter(|seed| foreign.iter().all(|(known, ..)| known != *seed)).collect();
        let mut text = format!("the controller's leader, to register this node ({error})");
        if !silent.is_empty() {
            text += &format!("; seeds {silent:?} do not answer");
        }
        for (seed, peer, cluster_id) in foreign {
            text += &format!("; seed {seed} is {peer} of another cluster, {cluster_id:032x}");
        }
        text
    }

    /// Logs what the node waits for: after 5 s, and then every 30 s.
    pub(crate) async fn log_waits(&self) {
        let (mut join_states, mut tables) = (self.join_state(), self.table());
        let mut timer = WaitLogTimer::default();
        loop {
            let table = tables.borrow_and_update().clone();
            let wait = current_wait(&join_states.borrow_and_update(), &table);
            let at = now();
            if timer.due(wait.as_ref().map(|(stage, _)| *stage), at)
                && let Some((_, waiting_for)) = &wait
            {
                tracing::warn!(waiting_for, "the node waits");
            }
            let next = timer.next.map_or(at, |(_, next)| next);
            tokio::select! {
                biased;
                changed = join_states.changed() => if changed.is_err() { return },
                changed = tables.changed() => if changed.is_err() { return },
                () = tokio::time::sleep_until(next), if wait.is_some() => {}
            }
        }
    }

    /// Logs the ignored settings once.
    pub(crate) async fn log_ignored_settings(&self) {
        let mut tables = self.table();
        if tables.wait_for(|table| table.cluster_id != 0).await.is_err() {
            return;
        }
        let ignored = self.ignored_settings();
        if !ignored.is_empty() {
            tracing::warn!("{}", ignored.join("; "));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_that_replaces_auto_shards_is_no_ignored_setting() {
        let mut table = RoutingTable::default();
        table.formed.shards = 1;
        let warns = |replaces_auto_shards| {
            let own = Cluster { replaces_auto_shards, ..Cluster::default() };
            ignored(&own, &table).iter().any(|text| text.starts_with("cluster.shards is 6 here"))
        };
        assert!(warns(false));
        assert!(!warns(true));
    }

    #[test]
    fn a_store_on_the_data_of_a_cache_warns_also_after_a_change_of_its_size() {
        let own = Cluster { eviction: Some(EvictionPolicy::NoEviction), ..Cluster::default() };
        let mut table = RoutingTable::default();
        for (policy, epoch, warnings) in [
            (EvictionPolicy::Lru, 0, 1),
            (EvictionPolicy::Lru, 1, 1),
            (EvictionPolicy::NoEviction, 1, 0),
        ] {
            (table.eviction.policy, table.eviction.epoch.0) = (policy, epoch);
            let all = ignored(&own, &table);
            assert_eq!(
                all.iter().filter(|it| it.starts_with("cluster.eviction")).count(),
                warnings
            );
        }
    }

    #[test]
    fn a_wait_is_told_after_5_s_and_then_every_30_s() {
        let (begin, mut timer) = (now(), WaitLogTimer::default());
        let mut due = |stage, after| timer.due(stage, begin + Duration::from_secs(after));
        let told: Vec<u64> = (0..100).filter(|s| due(Some(StartupStage::Forming), *s)).collect();
        assert_eq!(told, [5, 35, 65, 95]);
        assert!(!due(Some(StartupStage::Joining), 125), "another wait has just begun");
        assert!(due(Some(StartupStage::Joining), 130) && !due(None, 131));
        assert!(!due(Some(StartupStage::Joining), 140), "it began again");
        assert!(due(Some(StartupStage::Joining), 145));
    }
}
