//! Orders the splits that `splits::policy` decides, on the controller's leader (docs/adr/0040-automatic-shards.md).

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::machine::{ClusterCommand, ClusterReply, Reconfigure};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::codec::cluster_record::encode_command;
use raftcache_core::types::{Error, Reason};
use raftcache_service::SharedService;
use raftcache_service::metrics::balance_metrics::BalanceMetrics;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::handle::Controller;
use crate::propose::decode_reply;
use crate::splits::policy::{PlannedSplit, SplitPolicy, can_split};
use crate::timing::REPORT_TIMEOUT;

const READING_INTERVAL_MAX: Duration = Duration::from_secs(3);

/// Runs until cancelled.
pub fn run(
    controller: Controller,
    service: SharedService,
    metrics: BalanceMetrics,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let settings = &controller.inner.settings.cluster;
        let mut policy = SplitPolicy::new(settings.split_size, settings.split_after);
        let work = async {
            loop {
                sleep(READING_INTERVAL_MAX.min(settings.split_after)).await;
                let view = service.hot_keys().view();
                // A node that has joined without the setting must not stop the splits when it leads.
                let is_on = view.nodes.values().any(|of| of.process.has_auto_shards);
                if !is_on || !controller.replica().is_some_and(|replica| replica.is_leader()) {
                    policy.forget();
                    continue;
                }
                let table = Arc::clone(&controller.inner.table.borrow());
                // A restore has reserved memory for these shards.
                if table.backups.reservation(controller.inner.settings.clock.wall_ms()).is_some() {
                    policy.forget();
                    continue;
                }
                let usage = service.usage().await;
                let Some(split) = policy.observe(now(), &table, &usage, &view) else { continue };
                let reason = split.reason.name();
                match controller.propose_split(&table, split).await {
                    Ok(ClusterReply::Done { .. }) => {
                        metrics.splits.with_label_values(&[reason]).inc();
                        tracing::info!(
                            from = split.from,
                            to = split.to,
                            reason,
                            "splitting the shards"
                        );
                    }
                    outcome => {
                        tracing::info!(reason, ?outcome, "split not confirmed; measuring again")
                    }
                }
            }
        };
        cancel.run_until_cancelled(Box::pin(work)).await;
    })
}

impl Controller {
    /// Whether this node asks for automatic splits, and the cluster can have them.
    pub fn has_auto_shards(&self) -> bool {
        self.inner.settings.cluster.has_auto_shards() && can_split(&self.inner.table.borrow())
    }

    /// Holds the lock of `shard_orders`, or an operator's order would take these shards for its own.
    async fn propose_split(
        &self,
        seen: &RoutingTable,
        PlannedSplit { from, to, .. }: PlannedSplit,
    ) -> Result<ClusterReply, Error> {
        let (replica, until) = (self.replica().ok_or(Reason::NotReady)?, now() + REPORT_TIMEOUT);
        let (_reads, table) = self.lock_shards(&replica, until).await?;
        if table.nodes != seen.nodes || table.eviction != seen.eviction {
            return Ok(ClusterReply::AlreadyDecided { epoch: table.epoch });
        }
        let command = ClusterCommand::Reconfigure(Reconfigure::Split { from, to });
        decode_reply(self.propose_here(&replica, encode_command(&command), until).await?)
    }
}
