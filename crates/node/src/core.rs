//! A node without its front ends: replicas, controller, service, peers.

use std::sync::Arc;

use anyhow::Context;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use raftcache_base::auth::Authenticator;
use raftcache_base::auth::KnownUsers;
use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::{task, watch};
use raftcache_base::transport::cluster_clock::ClusterClock;
use raftcache_base::transport::relay::RelayTransport;
use raftcache_base::transport::{Handler, SharedTransport};
use raftcache_controller::{Controller, ControllerSettings, Driver, MoveAlarm, ReplicaHost};
use raftcache_core::cluster::table::NodeInfo;
use raftcache_core::types::{NodeId, RoutingEpoch};
use raftcache_front::front_handle::Shutdown;
use raftcache_front::resp::ClientPeers;
use raftcache_front::resp::sentinel::{Sentinel, SentinelMonitor};
use raftcache_raft::election::heartbeat::Heartbeats;
use raftcache_raft::long_work::LongWork;
use raftcache_raft::replication::send_rate::SendRate;
use raftcache_raft::shard_group::ShardGroup;
use raftcache_raft::tier::residency::Residency;
use raftcache_service::follow::{Feeders, SourceDialer};
use raftcache_service::metrics::ServiceMetrics;
use raftcache_service::{Options, Registry, ServiceParts, SharedService, ShutdownPhase};
use raftcache_storage::metrics::StorageMetrics;
use raftcache_storage::replicas_started::ReplicasStarted;
use raftcache_storage::shortened_replicas::ShortenedReplicas;
use raftcache_storage::snapshot::files::SnapshotFiles;
use raftcache_storage::tier::ValueLog;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::config::{Config, Durability};
use crate::doctor::Checkup;
use crate::environment::Environment;
use crate::guards::memory_guard::MemoryGuard;
use crate::guards::{
    clock_guard, floor_guard, low_disk, memory_check, memory_guard, quorum_guard, storage_guard,
};
use crate::handler::PeerHandler;
use crate::host::{Host, held_replicas, leftovers, lost, survivor_checks, table_copy};
use crate::memory::feed_rings::RingBudget;
use crate::memory::shares::MemoryShares;
use crate::memory::{page_cache, replica_shares, spill_storage};
use crate::node_control::NodeControl;
use crate::shard_tasks::{balance_shards, connect_service, watch_delays, watch_publishers};
use crate::status_source::NodeStatusSource;
use crate::{last_majority, local_users, timeline};

/// Heartbeats after which every leader has received the status of this node's replicas.
const PROPAGATION_HEARTBEATS: u32 = 2;

/// A running node.
pub struct Node {
    service: SharedService,
    controller: Controller,
    host: Arc<Host>,
    handler: Arc<dyn Handler>,
    stops: Arc<Mutex<ShutdownPhase>>,
    /// Cancelled first: stops the driver and the guards.
    driver_cancel: CancellationToken,
    /// Cancelled last: stops everything else.
    cancel: CancellationToken,
    driver: JoinHandle<Option<()>>,
    /// Tasks that watch disk, replicas, quorums and clocks.
    guards: Vec<JoinHandle<Option<()>>>,
    clocks: JoinHandle<Option<()>>,
    controller_task: JoinHandle<Option<()>>,
}

impl Node {
    /// Starts a node. It forms or joins its cluster by itself; `handler` must be served to peers.
    pub fn start(config: &Config, environment: Environment) -> BoxFuture<'_, anyhow::Result<Self>> {
        Box::pin(Self::assemble(config, environment))
    }

    async fn assemble(config: &Config, environment: Environment) -> anyhow::Result<Self> {
        let (cancel, driver_cancel) = (CancellationToken::new(), CancellationToken::new());
        let registry = Registry::<ShardGroup>::default();
        let users = local_users::load(config, &environment).await?;
        let host = Arc::new(make_host(config, &environment, &registry, &cancel).await?);
        let controller = open_controller(config, &environment, &host, users, &cancel)?;
        let (stops, move_alarm) = (Arc::new(Mutex::new(ShutdownPhase::No)), MoveAlarm::default());
        let epoch_seen = Arc::new(watch::Sender::new(RoutingEpoch(0)));
        let (control, feeders) = make_control(&controller, &host, Arc::clone(&environment.dialer));
        let service = ServiceParts {
            node: NodeId(config.node.id),
            options: service_options(config),
            registry: registry.clone(),
            transport: host.relay.clone(),
            clock: Arc::clone(&host.cluster_clock),
            table: controller.table(),
            epoch_seen: Arc::clone(&epoch_seen),
            metrics: Arc::clone(&environment.metrics),
            status: Arc::new(NodeStatusSource {
                checkup: Checkup::new(config),
                advertised: config.advertised(),
                host: Arc::clone(&host),
                controller: controller.clone(),
                stops: Arc::clone(&stops),
                move_alarm: move_alarm.clone(),
                feeders: Arc::clone(&feeders),
                tier_bytes_max: config.tier.is_on().then_some(config.tier.size_max),
            }),
            control,
            session_seed: environment.session_seed,
        }
        .build();
        connect_service(&host, &service, &controller);
        let handler = Arc::new(PeerHandler {
            move_alarm: move_alarm.clone(),
            registry,
            service: service.clone(),
            controller: controller.clone(),
            host: Arc::clone(&host),
        });
        let driver = Driver::new(controller.clone(), host.clone() as Arc<dyn ReplicaHost>);
        let driver = task::spawn("driver", driver.run(driver_cancel.clone()));
        let mut guards = spawn_guards(&host, &controller, config, &driver_cancel);
        let guard = MemoryGuard::new(config, &host, &service, &controller);
        let guard = guard.run(environment.memory, driver_cancel.clone());
        guards.push(task::spawn("memory guard", guard));
        guards.extend(balance_shards(&host, &controller, &service, move_alarm, &driver_cancel));
        guards.extend(watch_delays(&host, &controller, &service, &driver_cancel));
        guards.extend(watch_publishers(&service, &driver_cancel));
        guards.extend(held_replicas::spawn(&host, &service, &driver_cancel));
        guards.push(task::spawn("feeders", feeders.run(driver_cancel.clone())));
        guards.push(local_users::spawn(config, &environment, &controller, &driver_cancel));
        let clocks = spawn_clock_poller(&host, &controller, environment.transport, &cancel);
        let epochs = watch_epochs(epoch_seen.subscribe(), controller.clone(), cancel.clone());
        task::spawn("epochs", epochs);
        Ok(Node {
            controller_task: task::spawn("controller", controller.clone().run()),
            service,
            controller,
            host,
            handler,
            stops,
            driver_cancel,
            cancel,
            driver,
            guards,
            clocks,
        })
    }

    pub fn service(&self) -> &SharedService {
        &self.service
    }

    /// The handler of frames from peers.
    pub fn handler(&self) -> Arc<dyn Handler> {
        Arc::clone(&self.handler)
    }

    /// The front end for Redis clients runs it.
    pub fn sentinel_monitor(
        &self,
        config: &Config,
        auth: Option<Authenticator>,
    ) -> SentinelMonitor {
        let sentinel = Arc::clone(&self.host.sentinel);
        let advertised = config.advertised();
        SentinelMonitor {
            sentinel,
            transport: self.host.relay.clone(),
            address: advertised.resp,
            data_address: advertised.resp_sentinel,
            sentinel_address: advertised.sentinel,
            auth,
        }
    }

    pub(crate) fn client_peers(&self) -> Arc<ClientPeers> {
        Arc::clone(&self.host.client_peers)
    }

    pub(crate) fn spawn_timeline(&self, cancel: CancellationToken) -> JoinHandle<Option<()>> {
        task::spawn(
            "timeline",
            timeline::start(Arc::clone(&self.host), self.service.clone(), cancel),
        )
    }

    /// The node's view of the cluster.
    pub fn controller(&self) -> &Controller {
        &self.controller
    }

    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.host.metrics
    }

    /// First half of a graceful stop: not ready, leaderships handed over, requests finished. The
    /// front ends must still be open, and are closed after it.
    pub fn leave(&self, times: Shutdown) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            *self.stops.lock() = ShutdownPhase::Waits;
            tokio::time::sleep(times.unready).await;
            if !self.host.durable() && !times.heal_timeout.is_zero() {
                let set_phase = |stops| *self.stops.lock() = stops;
                last_majority::wait(&self.service, &set_phase, times.heal_timeout).await;
            }
            *self.stops.lock() = ShutdownPhase::Goes;
            self.driver_cancel.cancel();
            if !times.hand_over.is_zero() {
                self.hand_over_all(now() + times.hand_over).await;
            }
            self.host.sentinel.move_clients(self.host.node, times).await;
            self.service.waiters().inspect(|waiters| waiters.stop());
            self.service.feed_hub().stop();
            self.service.admission().stop();
            if tokio::time::timeout(times.drain, self.service.admission().drain()).await.is_err() {
                tracing::warn!("requests still in flight were given up");
            }
        })
    }

    /// Transfers every leadership. A second round covers those that peers transfer here before they learn that this
    /// node is stopping.
    async fn hand_over_all(&self, deadline: Instant) {
        self.hand_over(deadline).await;
        // By then every leader knows that this node is stopping.
        let propagated = now() + PROPAGATION_HEARTBEATS * self.host.settings.heartbeat;
        if propagated < deadline {
            tokio::time::sleep_until(propagated).await;
            self.hand_over(deadline).await;
        }
        for (id, group) in self.service.registry().all().iter() {
            if group.replica().is_leader() {
                tracing::info!(of = %id, "stopping as its leader: no other replica took over");
            }
        }
    }

    async fn hand_over(&self, deadline: Instant) {
        let groups = self.service.registry().all();
        join_all(groups.iter().map(|(id, group)| async move {
            if let Err(error) = group.replica().leave(deadline).await {
                tracing::warn!(of = %id, %error, "leadership was not handed over");
            }
        }))
        .await;
        if let Some(replica) = self.host.controller_replica()
            && let Err(error) = replica.leave(deadline).await
        {
            tracing::warn!(%error, "the controller's leadership was not handed over");
        }
    }

    /// Second half: stops every task and replica, and awaits them.
    pub fn stop(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            self.driver_cancel.cancel();
            // A panicked task has been logged by its guard.
            let _ = self.driver.await;
            join_all(self.guards).await;
            self.service.shutdown().await;
            self.host.stop_all(true).await;
            if let Some(broker) = self.service.broker() {
                broker.shutdown().await;
            }
            self.cancel.cancel();
            let _ = self.controller_task.await;
            let _ = self.clocks.await;
            self.host.log_tier.close().await;
        })
    }
}

fn open_controller(
    config: &Config,
    environment: &Environment,
    host: &Arc<Host>,
    users: Arc<KnownUsers>,
    cancel: &CancellationToken,
) -> anyhow::Result<Controller> {
    let controller = Controller::open(
        controller_settings(config, environment, host, users),
        host.relay.clone(),
        host.clone(),
        Arc::clone(&environment.founders),
        cancel.clone(),
    )
    .context("cannot read who founded the cluster")?;
    let _ = host.table.set(controller.table()); // Both are set once, here.
    let _ = host.join_state.set(controller.join_state());
    Ok(controller)
}

fn make_control(
    controller: &Controller,
    host: &Arc<Host>,
    dialer: Arc<dyn SourceDialer>,
) -> (Arc<NodeControl>, Arc<Feeders>) {
    let control =
        Arc::new(NodeControl { controller: controller.clone(), host: Arc::clone(host), dialer });
    let (registry, metrics) =
        (host.registry.clone(), host.metrics.of::<ServiceMetrics>().follow.clone());
    let feeders = Feeders::new(host.node, registry, controller.table(), control.clone(), metrics);
    (control, Arc::new(feeders))
}

fn spawn_guards(
    host: &Arc<Host>,
    controller: &Controller,
    config: &Config,
    cancel: &CancellationToken,
) -> Vec<JoinHandle<Option<()>>> {
    let (host, cancel) = (|| Arc::clone(host), || cancel.clone());
    let check = memory_check::run(host(), controller.clone(), config.memory.verify_every, cancel());
    let shares = replica_shares::run(RingBudget::of(config), host(), controller.clone(), cancel());
    let mut guards = vec![
        task::spawn("storage guard", storage_guard::run(host(), cancel())),
        task::spawn("low disk", low_disk::run(host(), cancel())),
        task::spawn("lost replicas", lost::run(host(), cancel())),
        task::spawn("survivor checks", survivor_checks::run(host(), controller.table(), cancel())),
        task::spawn("table copy", table_copy::run(host(), controller.table(), cancel())),
        task::spawn("quorum guard", quorum_guard::run(host(), cancel())),
        task::spawn("routes", quorum_guard::find_routes(host(), cancel())),
        task::spawn("clock guard", clock_guard::run(host(), cancel())),
        task::spawn("floor guard", floor_guard::run(host(), controller.clone(), cancel())),
        task::spawn("memory check", check),
        task::spawn("replica shares", shares),
    ];
    let storage = Arc::clone(&host().storage);
    if config.durability != Durability::Memory {
        let leave =
            crate::environment::leave_memory(Arc::clone(&storage), controller.clone(), cancel());
        guards.push(task::spawn("leave memory", leave));
    }
    if !storage.disk.simulated() && page_cache::is_scarce(config) {
        guards.push(task::spawn("page cache", page_cache::run(storage, cancel())));
    }
    guards
}

/// Spawns the task that polls the clocks of the nodes in the routing table.
fn spawn_clock_poller(
    host: &Host,
    controller: &Controller,
    transport: SharedTransport,
    cancel: &CancellationToken,
) -> JoinHandle<Option<()>> {
    let table = controller.table();
    let nodes = move || table.borrow().nodes.keys().copied().collect();
    let clocks = Arc::clone(&host.cluster_clock);
    let metrics = Arc::clone(&host.metrics);
    task::spawn("clocks", clocks.run(host.node, transport, nodes, metrics, cancel.clone()))
}

/// Reports newer epochs seen in replies to the controller, so that it fetches the table.
async fn watch_epochs(
    mut seen: watch::Receiver<RoutingEpoch>,
    controller: Controller,
    cancel: CancellationToken,
) {
    while let Some(Ok(())) = cancel.run_until_cancelled(seen.changed()).await {
        let epoch = *seen.borrow_and_update();
        controller.saw_epoch(controller.node(), epoch);
    }
}

/// The sections that the service reads.
fn service_options(config: &Config) -> Options {
    Options {
        admission: config.admission,
        limits: config.limits,
        cache: config.cache,
        forward: config.forward,
        raft: config.raft.clone(),
        tracing: config.tracing.clone(),
        slowlog: config.slowlog,
        feed: config.feed,
        pubsub_bytes_max: config.resp.pubsub_size_max,
        reads: config.cluster.own_reads(),
        ..Options::default()
    }
}

fn start_residency(
    log: ValueLog,
    config: &Config,
    environment: &Environment,
    cancel: &CancellationToken,
) -> Arc<Residency> {
    let metrics = environment.metrics.of::<StorageMetrics>().tier.clone();
    Residency::start(log, MemoryShares::of(config).values, metrics, cancel.clone())
}

async fn make_host(
    config: &Config,
    environment: &Environment,
    registry: &Registry<ShardGroup>,
    cancel: &CancellationToken,
) -> anyhow::Result<Host> {
    let node = NodeId(config.node.id);
    let heartbeats = Heartbeats::start(config.raft.heartbeat, cancel.clone());
    let (storage, stocked) = (Arc::clone(&environment.storage), Arc::clone(&environment.storage));
    let (disk, dir) = (Arc::clone(&storage.disk), storage.data_dir.clone());
    let opened = raftcache_storage::disk::offload(&storage.disk, move || {
        let shards = SnapshotFiles::new(Arc::clone(&disk), dir.join("snapshots"))?;
        let shards = if stocked.shard_wal.is_some() { shards } else { shards.without_sync() };
        let control = SnapshotFiles::new(Arc::clone(&disk), dir.join("controller-snapshots"))?;
        let shortened_on_disk = ShortenedReplicas::open(Arc::clone(&disk), &dir)?;
        let mut started = ReplicasStarted::open(disk, &dir)?;
        leftovers::mark_missing_as_lost(&stocked, &shards, &mut started)?;
        anyhow::Ok((shards, control, started, shortened_on_disk, held_replicas::open(&stocked)))
    });
    let (shard_files, control_files, started, shortened_on_disk, fatal_entries) = opened.await?;
    let (tier, log_tier) = spill_storage::open(config, environment, cancel).await?;
    let relay = RelayTransport::new(node, Arc::clone(&environment.transport));
    Ok(Host {
        node,
        transport: Arc::clone(&environment.transport),
        client_peers: ClientPeers::new(relay.clone()),
        relay,
        sentinel: Arc::new(Sentinel::new(&config.sentinel)),
        peer_space: Default::default(),
        is_cpu_busy: Default::default(),
        lag: Default::default(),
        heartbeats,
        beat: Default::default(),
        long_work: LongWork::default(),
        send_rate: SendRate::new(config.raft.snapshot_rate_max),
        settings: config.raft.clone(),
        metrics: Arc::clone(&environment.metrics),
        storage,
        shard_files: Arc::new(shard_files),
        control_files: Arc::new(control_files),
        clock: Arc::clone(&environment.clock),
        cluster_clock: ClusterClock::new(Arc::clone(&environment.clock)),
        registry: registry.clone(),
        started: Arc::new(parking_lot::Mutex::new(started)),
        controller: parking_lot::Mutex::default(),
        control_storage: parking_lot::Mutex::default(),
        closed: tokio::sync::RwLock::new(false),
        stalled: std::sync::atomic::AtomicUsize::new(0),
        leaving: parking_lot::Mutex::default(),
        recovering: Default::default(),
        survivors: parking_lot::Mutex::default(),
        table_at_start: parking_lot::Mutex::default(),
        starts: Default::default(),
        lost: parking_lot::Mutex::default(),
        shortened: lost::shortened_earlier(node, &shortened_on_disk),
        shortened_on_disk: Arc::new(parking_lot::Mutex::new(shortened_on_disk)),
        fatal_entries,
        held_in_minority: parking_lot::Mutex::default(),
        damaged: parking_lot::Mutex::default(),
        unreachable_since: parking_lot::Mutex::default(),
        table: std::sync::OnceLock::new(),
        join_state: std::sync::OnceLock::new(),
        broker: std::sync::OnceLock::new(),
        hot_keys: std::sync::OnceLock::new(),
        participants: std::sync::OnceLock::new(),
        log_tier,
        residency: tier.clone().map(|log| start_residency(log, config, environment, cancel)),
        tier,
    })
}

/// The node's placement weight: its memory limit in MiB, rounded so that machines of one kind are equal.
fn weight(memory: u64) -> u32 {
    let mib = (memory >> 20).max(1);
    // The two highest bits, rounded.
    let unit = 1 << mib.ilog2().saturating_sub(1);
    u32::try_from((mib + unit / 2) / unit * unit).unwrap_or(u32::MAX)
}

fn controller_settings(
    config: &Config,
    environment: &Environment,
    host: &Host,
    users: Arc<KnownUsers>,
) -> ControllerSettings {
    let advertised = config.advertised();
    // The address that `CLUSTER SLOTS` and `MOVED` name, on either port.
    let resp_addr = match config.listen.resp_cluster {
        Some(_) => advertised.resp_cluster,
        None => advertised.resp,
    };
    let memory = memory_guard::limit(config.memory.process_max);
    ControllerSettings {
        node: NodeId(config.node.id),
        info: NodeInfo {
            store_id: environment.store_id,
            peer_addr: advertised.peer,
            grpc_addr: advertised.grpc,
            http_addr: advertised.http,
            zone: config.node.zone.clone(),
            resp_addr,
            weight: weight(memory),
        },
        incarnation: environment.incarnation,
        lost: host.lost_before(),
        last_replica: host.last_replica(),
        cluster: config.cluster.clone(),
        shard_memory: config.cluster.shard_memory(config.tier.is_on(), memory),
        is_durable: config.durability != Durability::Memory,
        seed: environment.seed,
        level_max: environment.level_max,
        directory: Arc::clone(&environment.directory),
        users,
        clock: Arc::clone(&environment.clock),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machines_of_one_kind_weigh_the_same() {
        let weigh = |mib: u64| weight(mib << 20);
        assert_eq!([15_700, 16_000, 16_384].map(weigh), [16_384; 3]);
        assert_eq!((weigh(8_000), weigh(24_000), weigh(512)), (8_192, 24_576, 512));
        // Nobody knows.
        assert_eq!((weight(0), weight(u64::MAX)), (1, u32::MAX));
    }
}
