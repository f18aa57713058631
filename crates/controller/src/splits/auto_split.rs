//! Orders what `splits::layout_policy` decides, on the controller's leader (docs/adr/0016-shards.md).

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::machine::{ClusterCommand, ClusterReply, Reconfigure};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::codec::cluster_record::encode_command;
use raftcache_core::types::{Error, Reason};
use raftcache_service::GatherAdvice;
use raftcache_service::SharedService;
use raftcache_service::metrics::balance_metrics::BalanceMetrics;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::handle::Controller;
use crate::propose::decode_reply;
use crate::splits::layout_policy::{LayoutPolicy, ShardDecision};
use crate::splits::policy::PlannedSplit;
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
        let mut policy = LayoutPolicy::new(settings.split_size, settings.split_after);
        let mut views = service.hot_keys().views();
        let work = async {
            loop {
                *controller.inner.gather_advice.lock() = policy.advice();
                let urgent = async {
                    while views.changed().await.is_ok() {
                        if policy.is_urgent(&controller.inner.table.borrow(), &views.borrow()) {
                            return;
                        }
                    }
                };
                tokio::select! {
                    biased;
                    () = sleep(READING_INTERVAL_MAX.min(settings.split_after)) => {}
                    () = urgent => {}
                }
                let view = service.hot_keys().view();
                let table = Arc::clone(&controller.inner.table.borrow());
                let leads = controller.replica().is_some_and(|replica| replica.is_leader());
                // A restore has reserved memory for these shards.
                let restores =
                    table.backups.reservation(controller.inner.settings.clock.wall_ms()).is_some();
                let may_decide = leads && !restores && table.reaches_floor();
                if !may_decide || !LayoutPolicy::needs_reading(&table, &view) {
                    policy.forget();
                    continue;
                }
                let usage = service.usage().await;
                let Some(decision) = policy.observe(now(), &table, &usage, &view) else { continue };
                report(decision, &controller.propose_decision(&table, decision).await, &metrics);
            }
        };
        cancel.run_until_cancelled(Box::pin(work)).await;
    })
}

fn report(
    decision: ShardDecision,
    outcome: &Result<ClusterReply, Error>,
    metrics: &BalanceMetrics,
) {
    let is_done = matches!(outcome, Ok(ClusterReply::Done { .. }));
    match decision {
        ShardDecision::Split(PlannedSplit { from, to, reason }) if is_done => {
            metrics.splits.with_label_values(&[reason.name()]).inc();
            tracing::info!(from, to, reason = reason.name(), "splitting the shards");
        }
        ShardDecision::Split(PlannedSplit { reason, .. }) => {
            tracing::info!(
                reason = reason.name(),
                ?outcome,
                "split not confirmed; measuring again"
            );
        }
        ShardDecision::Layout(change) if is_done => {
            tracing::info!(?change, "changing the layout of the slots");
        }
        ShardDecision::Layout(change) => {
            tracing::info!(?change, ?outcome, "layout not confirmed; measuring again");
        }
    }
}

impl Controller {
    /// Whether this node asks for automatic splits, and the cluster can have them.
    pub fn has_auto_shards(&self) -> bool {
        self.inner.settings.cluster.has_auto_shards()
            && self.inner.table.borrow().is_sized_by_nodes()
    }

    /// See `Cluster::allows_gathering`.
    pub fn allows_gathering(&self) -> Option<bool> {
        self.inner.settings.cluster.allows_gathering
    }

    /// Why the slots do not gather although many requests span shards. Only the leader knows.
    pub fn gather_advice(&self) -> Option<GatherAdvice> {
        self.inner.gather_advice.lock().clone()
    }

    /// Holds the lock of `shard_orders`, or an operator's order would take these shards for its own.
    async fn propose_decision(
        &self,
        seen: &RoutingTable,
        decision: ShardDecision,
    ) -> Result<ClusterReply, Error> {
        let (replica, until) = (self.replica().ok_or(Reason::NotReady)?, now() + REPORT_TIMEOUT);
        let (_reads, table) = self.lock_shards(&replica, until).await?;
        if table.nodes != seen.nodes || table.eviction != seen.eviction {
            return Ok(ClusterReply::AlreadyDecided { epoch: table.epoch });
        }
        let command = ClusterCommand::Reconfigure(match decision {
            ShardDecision::Split(PlannedSplit { from, to, .. }) => Reconfigure::Split { from, to },
            ShardDecision::Layout(change) => {
                Reconfigure::Layout { change, after: seen.layout.epoch }
            }
        });
        decode_reply(self.propose_here(&replica, encode_command(&command), until).await?)
    }
}
