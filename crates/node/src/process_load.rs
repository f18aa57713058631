//! Measures how busy the node is, for automatic splits, leader moves and its status.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_controller::Controller;
use raftcache_front::metrics::FrontMetrics;
use raftcache_service::hot_keys::{HotKeys, ProcessLoad};
use raftcache_service::metrics::ServiceMetrics;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::guards::cpu_meter::{CpuMeter, CpuUse};
use crate::host::Host;

const PERIOD: Duration = Duration::from_secs(2);
/// A node is busy once it has used this much of its cores for `BUSY_PERIODS` in a row.
const BUSY_PERCENT: u16 = 90;
const BUSY_PERIODS: u32 = 5;

/// Runs until cancelled. The nodes of one process all report its CPU use, and simulated ones report none.
pub(crate) async fn run(
    host: Arc<Host>,
    controller: Controller,
    hot_keys: Arc<HotKeys>,
    cancel: CancellationToken,
) {
    let mut meter = (!host.shard_files.is_simulated()).then(CpuMeter::start);
    let metrics = host.metrics.of::<ServiceMetrics>();
    let routing = host.metrics.of::<FrontMetrics>().routing_connections.clone();
    let percent = |share: f64| (100.0 * share) as u16;
    let (mut began, mut published) = (now(), ProcessLoad::default());
    let mut busy_periods = 0u32;
    while cancel.run_until_cancelled(sleep(PERIOD)).await.is_some() {
        let period = std::mem::replace(&mut began, now()).elapsed();
        let cpu = meter.as_mut().map(CpuMeter::take);
        let groups = host.registry.all().into_iter();
        let times = groups.map(|(_, group)| group.replica().timer().take_apply_time());
        let applying = Vec::from_iter(times.map(|time| time.div_duration_f64(period)));
        let has_auto_shards = controller.has_auto_shards();
        metrics.balance.auto_shards.set(has_auto_shards.into());
        let load = ProcessLoad {
            cores: cpu.map_or(1.0, CpuUse::cores).ceil() as u16,
            cpu_percent: percent(cpu.map_or(0.0, CpuUse::share_of_cores)),
            apply_percent: percent(applying.iter().copied().fold(0.0, f64::max)),
            has_routing_clients: metrics.balance.topology_requests.get() > 0 || routing.get() > 0,
            has_auto_shards,
            apply_percent_total: percent(applying.iter().sum()),
            allows_gathering: controller.allows_gathering(),
        };
        busy_periods = if load.cpu_percent >= BUSY_PERCENT { busy_periods + 1 } else { 0 };
        host.is_cpu_busy.store(busy_periods >= BUSY_PERIODS, Ordering::Relaxed);
        if let Some(cpu) = cpu {
            let mut resources = host.metrics.resources.lock();
            resources.cpu_percent = Some(percent(cpu.process / cpu.available));
            resources.cpu_millicores = Some((1e3 * cpu.available).round() as u32);
        }
        // Only changes are published, so a load that a simulation has set stays.
        if std::mem::replace(&mut published, load) != load {
            hot_keys.set_process_load(load);
        }
    }
}
