//! The background tasks that look after the shards.

use std::sync::Arc;

use futures_util::future::join3;
use raftcache_base::runtime::{task, watchdog};
use raftcache_base::transport::SharedTransport;
use raftcache_controller::leaders::load;
use raftcache_controller::splits::auto_split;
use raftcache_controller::{Controller, Migrations, MoveAlarm, Quotas, ShardSetting};
use raftcache_service::SharedService;
use raftcache_service::metrics::ServiceMetrics;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::guards::leader_guard;
use crate::host::Host;
use crate::process_load;

/// Tells all nodes which local shards are doing long work, notes when this node stalls or hears no peer, hands its
/// leaderships over while it lags, and lets the protocols take turns while it is overloaded.
pub(crate) fn watch_delays(
    host: &Arc<Host>,
    controller: &Controller,
    service: &SharedService,
    cancel: &CancellationToken,
) -> [JoinHandle<Option<()>>; 2] {
    let sampler = watchdog::sampler();
    let guard = leader_guard::run(Arc::clone(host), Arc::clone(&sampler), cancel.clone());
    let (node, work, busy) = (host.node, host.long_work.clone(), service.busy_shards());
    let (table, cancel) = (controller.table(), cancel.clone());
    let transport: SharedTransport = host.relay.clone();
    let interruptions = Arc::clone(&host.metrics.interruptions);
    let (service, is_simulated) = (Arc::clone(service), host.shard_files.is_simulated());
    let delays = async move {
        let long_work = busy.announce((node, &work), &transport, &table);
        let interruptions = interruptions.watch(&sampler, || table.borrow().nodes.len());
        let turns = service.take_turns(&sampler, is_simulated);
        cancel.run_until_cancelled(join3(long_work, interruptions, turns)).await;
    };
    [task::spawn("leader guard", guard), task::spawn("delays", delays)]
}

/// Closes this node's subscribers when a peer has lost messages.
pub(crate) fn watch_publishers(
    service: &SharedService,
    cancel: &CancellationToken,
) -> Option<JoinHandle<Option<()>>> {
    let (broker, cancel) = (Arc::clone(service.broker()?), cancel.clone());
    Some(task::spawn("pubsub heartbeats", async move {
        cancel.run_until_cancelled(broker.watch_peers()).await;
    }))
}

/// Splits shards, moves slots and memory between them, raises their levels, finds their hot keys, and places their leaders.
pub(crate) fn balance_shards(
    host: &Arc<Host>,
    controller: &Controller,
    service: &SharedService,
    move_alarm: MoveAlarm,
    cancel: &CancellationToken,
) -> [JoinHandle<Option<()>>; 8] {
    let migrations = Migrations::new(controller.clone(), service.clone(), move_alarm);
    let hot_keys = Arc::clone(service.hot_keys());
    let metrics = || host.metrics.of::<ServiceMetrics>().balance.clone();
    let sentinel = Arc::clone(&host.sentinel);
    let master = move || sentinel.followed_master();
    let leaders =
        load::run(controller.clone(), Arc::clone(&hot_keys), master, metrics(), cancel.clone());
    let splits = auto_split::run(controller.clone(), service.clone(), metrics(), cancel.clone());
    let load = process_load::run(
        Arc::clone(host),
        controller.clone(),
        Arc::clone(&hot_keys),
        cancel.clone(),
    );
    let quotas = Quotas::new(controller.clone(), service.clone());
    let reconcile = |setting: ShardSetting| {
        setting.reconcile(controller.clone(), service.clone(), cancel.clone())
    };
    [
        task::spawn("migrations", migrations.run(cancel.clone())),
        task::spawn("hot keys", hot_keys.run(controller.table(), cancel.clone())),
        task::spawn("leader load", leaders),
        task::spawn("automatic splits", splits),
        task::spawn("process load", load),
        task::spawn("roles", reconcile(ShardSetting::Role)),
        task::spawn("quotas", quotas.run(cancel.clone())),
        task::spawn("levels", reconcile(ShardSetting::Level)),
    ]
}

/// Gives replicas what they need of the service, and starts its coordinator. Call it before any replica starts.
pub(crate) fn connect_service(host: &Host, service: &SharedService, controller: &Controller) {
    if let Some(broker) = service.broker() {
        host.broker.get_or_init(|| Arc::clone(broker));
    }
    host.hot_keys.get_or_init(|| Arc::clone(service.hot_keys()));
    host.participants.get_or_init(|| service.coordinator().participants());
    service.coordinator().start(controller.table(), host.shard_files.is_simulated());
}
