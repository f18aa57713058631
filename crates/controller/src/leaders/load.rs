//! Moves the preferred leaders by load. The controller's leader proposes what `leaders::spreader` decides, and `balance`
//! transfers the leaderships.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::machine::{ClusterCommand, ClusterReply, LeaderShift, Reconfigure};
use raftcache_core::types::NodeId;
use raftcache_service::hot_keys::HotKeys;
use raftcache_service::metrics::balance_metrics::BalanceMetrics;
use tokio::time::sleep_until;
use tokio_util::sync::CancellationToken;

use crate::handle::Controller;
use crate::leaders::spreader::{LeaderMove, LoadSpreader, READING_INTERVAL, Reading};
use crate::timing::REPORT_TIMEOUT;

/// Runs until cancelled. `master` gives the node that Sentinels or a load balancer send clients to.
pub fn run(
    controller: Controller,
    hot_keys: Arc<HotKeys>,
    master: impl Fn() -> Option<NodeId> + Send + Sync + 'static,
    metrics: BalanceMetrics,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        if !controller.inner.settings.cluster.spread_by_load {
            return;
        }
        let mut spreader = LoadSpreader::default();
        let (mut tables, mut views) = (controller.table(), hot_keys.views());
        let mut next_reading = now() + READING_INTERVAL;
        let work = async {
            loop {
                // A first move follows the end of a gathering at once, and so does the next first move.
                tokio::select! {
                    biased;
                    () = sleep_until(next_reading) => {}
                    Ok(()) = views.changed() => {}
                    Ok(()) = tables.changed() => {}
                }
                let is_reading = now() >= next_reading;
                if is_reading {
                    next_reading = now() + READING_INTERVAL;
                }
                if !controller.replica().is_some_and(|replica| replica.is_leader()) {
                    spreader.forget_load();
                    continue;
                }
                let (table, view) = (Arc::clone(&tables.borrow()), hot_keys.view());
                let reading = is_reading.then(|| Reading { now: now(), master: master() });
                if let Some(due) = spreader.next_move(&table, &view, reading) {
                    propose_move(&controller, due, &metrics).await;
                }
            }
        };
        cancel.run_until_cancelled(Box::pin(work)).await;
    })
}

async fn propose_move(
    controller: &Controller,
    LeaderMove { shift, gathers }: LeaderMove,
    metrics: &BalanceMetrics,
) {
    let LeaderShift { shard, from, to, .. } = shift;
    let (command, reason, purpose) = match gathers {
        true => (Reconfigure::GatherLeader { shard, from, to }, "clients", "its clients"),
        false => (Reconfigure::ShiftLeaders(shift), "load", "spread load"),
    };
    match controller.propose(&ClusterCommand::Reconfigure(command), now() + REPORT_TIMEOUT).await {
        Ok(ClusterReply::Done { .. }) => {
            for (shard, from, to) in shift.transfers() {
                metrics.leader_moves.with_label_values(&[reason]).inc();
                tracing::info!(
                    shard = shard.0,
                    from = from.0,
                    to = to.0,
                    "moving a leader to {purpose}"
                );
            }
        }
        outcome => tracing::info!(?shift, ?outcome, "leader move not confirmed; measuring again"),
    }
}
