//! The status that a node gives to its service.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join};
use parking_lot::Mutex;
use raftcache_admin_model::Fault;
use raftcache_base::diagnostics::finding::Finding;
use raftcache_controller::{Controller, JoinState, MoveAlarm};
use raftcache_core::types::Level;
use raftcache_service::follow::Feeders;
use raftcache_service::metrics::ServiceMetrics;
use raftcache_service::{
    FatalEntry, NodeStatus, ReplicaStatus, ShutdownPhase, StatusSource, Verified,
};

use crate::above_quota;
use crate::config::Addresses;
use crate::doctor::{Checkup, round_trips};
use crate::guards::memory_check;
use crate::host::Host;

/// The host's status, extended by the controller's view and the shutdown phase.
pub(crate) struct NodeStatusSource {
    pub(crate) checkup: Checkup,
    pub(crate) advertised: Addresses,
    pub(crate) host: Arc<Host>,
    pub(crate) controller: Controller,
    pub(crate) stops: Arc<Mutex<ShutdownPhase>>,
    pub(crate) move_alarm: MoveAlarm,
    pub(crate) feeders: Arc<Feeders>,
    pub(crate) tier_bytes_max: Option<u64>,
}

impl StatusSource for NodeStatusSource {
    fn replicas(&self) -> Vec<ReplicaStatus> {
        self.host.replicas()
    }

    fn not_ready_because(&self) -> Vec<String> {
        let mut reasons = self.host.not_ready_because();
        // Forming and registering are in the host's reasons.
        if self.host.is_registered()
            && let Some(what) = self.controller.waiting_for()
        {
            reasons.push(format!("the shards are not placed, waiting for {what}"));
        }
        if let Some(below_floor) = self.controller.below_floor() {
            reasons.push(below_floor);
        } else if self.host.is_registered() {
            reasons.extend(self.controller.users_not_ready().map(str::to_owned));
        }
        reasons.extend(self.controller.stale_table());
        reasons.extend(self.host.start_progress().map(|start| start.text));
        if *self.stops.lock() != ShutdownPhase::No {
            reasons.push("the node is leaving".to_owned());
        }
        reasons
    }

    fn out_of_reach(&self) -> std::collections::BTreeSet<raftcache_core::types::GroupId> {
        self.host.out_of_reach()
    }

    fn tier_bytes_max(&self) -> Option<u64> {
        self.tier_bytes_max
    }

    fn details(&self) -> NodeStatus {
        let (host, controller) = (&self.host, &self.controller);
        let table = Arc::clone(&controller.table().borrow());
        let move_stalled = self.move_alarm.get();
        let mut warnings = Vec::new();
        for (key, replica) in host.shortened.subscribe().borrow().iter() {
            warnings.push(format!("replica {key} on {} is lost: {}", replica.node, replica.why));
        }
        warnings.extend(controller.ignored_settings());
        warnings.extend(move_stalled.clone());
        warnings.extend(above_quota::warnings(&table, &host.registry));
        warnings.extend(above_quota::tier_warning(&table, host.node, self.tier_bytes_max));
        let groups = host.registry.all().into_iter();
        let locked = groups
            .flat_map(|(id, group)| group.locked_batches().into_iter().map(move |one| (id, one)));
        let peers = || table.nodes.keys().copied().filter(|node| *node != host.node);
        let (connected, peers_unreachable): (Vec<_>, Vec<_>) =
            peers().partition(|node| host.transport.is_connected(*node));
        let durability = match (host.durable(), host.storage.health.unflushed()) {
            (false, _) => "memory",
            (true, false) => "wal",
            (true, true) => "wal-async",
        };
        // In a field of the literal, each lock would be held until its end.
        let stops = *self.stops.lock();
        let metrics = host.metrics.of::<ServiceMetrics>();
        let survivors = host.survivors.lock().values().cloned().collect();
        NodeStatus {
            unix_ms: Some(host.cluster_clock.corrected_wall_ms()),
            stops,
            warnings,
            faults: host.own_faults(&table),
            transactions_blocked: locked.filter_map(|(id, one)| one.alarm(id.shard()?)).collect(),
            survivors,
            feeders: self.feeders.status(),
            loading: host.start_progress().into_iter().chain(host.copy_progress()).collect(),
            move_stalled,
            durability: durability.to_owned(),
            plain_cluster_clients: metrics.balance.plain_cluster_clients.get(),
            peers: peers().count(),
            peers_connected: connected.len(),
            peers_unreachable,
            snapshot_rate_max: host.settings.snapshot_rate_max,
            auto_shards: controller.has_auto_shards(),
            gather_advice: controller.gather_advice(),
            levels: controller.levels(),
            ..NodeStatus::default()
        }
    }

    fn refuses_writes(&self) -> Vec<Fault> {
        self.host.refusals()
    }

    fn fatal_entries(&self) -> Vec<FatalEntry> {
        self.host.held_entries()
    }

    fn possible_level(&self) -> Option<Level> {
        self.controller.possible_level()
    }

    fn has_lost_store(&self) -> bool {
        matches!(*self.controller.join_state().borrow(), JoinState::StoreLost { .. })
    }

    fn storage_problem(&self) -> Option<String> {
        let stall = self.host.storage.health.stall().filter(|_| self.host.durable())?;
        Some(format!("{}: {}", self.host.node, stall.why))
    }

    fn redis_addrs(&self) -> Vec<(String, String)> {
        let all = [
            ("resp", &self.advertised.resp),
            ("resp_cluster", &self.advertised.resp_cluster),
            ("resp_sentinel", &self.advertised.resp_sentinel),
            ("sentinel", &self.advertised.sentinel),
        ];
        let open = all.into_iter().filter(|(_, addr)| !addr.is_empty());
        open.map(|(key, addr)| (key.to_owned(), addr.clone())).collect()
    }

    fn is_master(&self) -> bool {
        self.host.sentinel.on_master_check() == Some(self.host.node)
    }

    fn examine(&self) -> BoxFuture<'static, Vec<Finding>> {
        let table = Arc::clone(&self.controller.table().borrow());
        let machine = self.checkup.clone().run(table.budget_of(self.host.node));
        let host = Arc::clone(&self.host);
        Box::pin(async move {
            let (mut findings, of_clients) =
                join(machine, round_trips::examine(&host, &table)).await;
            findings.extend(of_clients);
            findings
        })
    }

    fn verify(&self) -> BoxFuture<'static, Vec<Verified>> {
        memory_check::verify(Arc::clone(&self.host)).boxed()
    }
}
