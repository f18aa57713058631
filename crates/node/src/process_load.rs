//! Measures how busy the node is, for automatic splits and leader moves.

use std::sync::Arc;
use std::time::Duration;

use raftcache_base::metrics::process::cpu_seconds;
use raftcache_base::runtime::clock::now;
use raftcache_controller::Controller;
use raftcache_front::metrics::FrontMetrics;
use raftcache_service::hot_keys::{HotKeys, ProcessLoad};
use raftcache_service::metrics::ServiceMetrics;
use tokio::runtime::Handle;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::cpu_guard::{available_cpus, only_worker_seconds};
use crate::host::Host;

const PERIOD: Duration = Duration::from_secs(2);

/// Runs until cancelled. The nodes of one process all report its CPU use, and simulated ones report none.
pub(crate) async fn run(
    host: Arc<Host>,
    controller: Controller,
    hot_keys: Arc<HotKeys>,
    cancel: CancellationToken,
) {
    let is_real = !host.shard_files.is_simulated();
    let workers = Handle::current().metrics().num_workers() as f64;
    let cpus = if is_real { available_cpus() } else { 1.0 };
    let cores = cpus.min(workers);
    // A single worker is measured by itself, because the log and scripts run beside it on other CPUs.
    let process_cores = if workers > 1.0 { cores } else { cpus };
    let metrics = host.metrics.of::<ServiceMetrics>();
    let grpc = host.metrics.of::<FrontMetrics>().connections.with_label_values(&["grpc"]);
    let read =
        || (now(), if is_real { (cpu_seconds(), only_worker_seconds()) } else { (0.0, 0.0) });
    let mut last = read();
    while cancel.run_until_cancelled(sleep(PERIOD)).await.is_some() {
        let (began, (cpu_before, worker_before)) = last;
        last = read();
        let (ended, (cpu, worker)) = last;
        let seconds = (ended - began).as_secs_f64();
        let percent = |busy_seconds: f64| (100.0 * busy_seconds / seconds) as u16;
        let groups = host.registry.all().into_iter();
        let applying = groups.map(|(_, group)| group.replica().timer().take_apply_time()).max();
        let has_auto_shards = controller.has_auto_shards();
        metrics.balance.auto_shards.set(has_auto_shards.into());
        hot_keys.set_process_load(ProcessLoad {
            cores: cores.ceil() as u16,
            cpu_percent: percent(((cpu - cpu_before) / process_cores).max(worker - worker_before)),
            apply_percent: percent(applying.unwrap_or_default().as_secs_f64()),
            has_routing_clients: metrics.balance.topology_requests.get() > 0 || grpc.get() > 0,
            has_auto_shards,
        });
    }
}
