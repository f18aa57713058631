//! The state of a follower cluster, and the orders that change it: `/admin/follow`.

use std::time::Duration;

use futures_util::future::join_all;
use raftcache_admin_model::{
    FeederState, FeederStatus, FollowPage, FollowStopOrder, NodeStatus, PromoteOrder, RATE_DEFAULT,
};
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::cluster::follow_config::{FollowOrder, FollowPhase};
use raftcache_core::text::units::size;
use raftcache_core::types::{Error, GroupId, ShardId};
use raftcache_service::follow::SourceAccess;
use raftcache_service::{Admin, StartFollowing};
use serde::Deserialize;

use crate::access::Category;
use crate::admin::order_event::OrderSummary;
use crate::admin::order_wording::{DATA_LOSS, Summarize, clause, enumerate};
use crate::admin::orders::Perform;
use crate::validate::invalid;

/// How long to wait for another node.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);

/// Asks every node, unless the cluster follows nothing.
pub async fn follow_page(service: &dyn Admin) -> FollowPage {
    follow_page_by(service, now() + 2 * NODE_TIMEOUT).await
}

pub async fn follow_page_by(service: &dyn Admin, deadline: Instant) -> FollowPage {
    let (table, mut shards) = (service.table(), Vec::new());
    if table.follow.phase != FollowPhase::None {
        let own = service.status();
        let until = now() + NODE_TIMEOUT.min(deadline.saturating_duration_since(now()) / 2);
        let others = Vec::from_iter(table.nodes.keys().copied().filter(|node| *node != own.node));
        let answers =
            join_all(others.into_iter().map(|node| service.peer_status(node, until))).await;
        // The shards of a node that does not answer are shown as unknown.
        let nodes = Vec::from_iter(answers.into_iter().flatten().chain([own]));
        shards.extend(table.shards.iter().map(|(shard, of)| {
            of_leader(*shard, &nodes)
                .unwrap_or_else(|| unknown(*shard, of.role.halted_slots.into()))
        }));
    }
    FollowPage {
        state: table.follow.phase.name().to_owned(),
        from: table.follow.addrs.clone(),
        bytes_per_second_max: table.follow.rate,
        lag_ms: FeederStatus::highest_lag_ms(&shards),
        shards,
    }
}

/// The report of the leader with the highest term.
fn of_leader(shard: ShardId, nodes: &[NodeStatus]) -> Option<FeederStatus> {
    let reports = nodes.iter().filter_map(|node| {
        let replica = node.replicas.iter().find(|of| of.group == GroupId::of_shard(shard))?;
        Some((replica.term, node.feeders.iter().find(|of| of.shard == shard)?))
    });
    reports.max_by_key(|(term, _)| *term).map(|(_, report)| report.clone())
}

fn unknown(shard: ShardId, halted_slots: usize) -> FeederStatus {
    let (state, problem) = (FeederState::Unknown, Some("no leader reports it".to_owned()));
    FeederStatus { shard, node: None, state, lag_ms: None, copying_slots: 0, halted_slots, problem }
}

/// Body of `POST /admin/follow/start`. It replaces all earlier settings, so stored credentials never go to a new address.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FollowStartOrder {
    pub from: Vec<String>,
    /// For example `32MiB` or `32MiB/s`.
    pub rate: Option<String>,
    pub replace_keys: bool,
    pub accept_data_loss: bool,
    pub source: SourceAccess,
}

impl FollowStartOrder {
    /// The order for the audit log, without credentials.
    pub fn audited(&self) -> String {
        let FollowStartOrder { rate, replace_keys, accept_data_loss, .. } = self;
        let from =
            Vec::from_iter(self.from.iter().filter_map(|addr| addr.trim().rsplit('@').next()));
        format!(
            "FollowStart replace_keys={replace_keys} accept_data_loss={accept_data_loss} from={from:?} rate={rate:?}"
        )
    }
}

impl Summarize for FollowStartOrder {
    fn summary(&self) -> OrderSummary {
        // Anything but HOST:PORT may hold a password.
        let from = self.from.iter().map(|addr| match addr.trim().parse::<http::uri::Authority>() {
            Ok(at) if at.port_u16().is_some() && !addr.contains(['@', ',']) => addr.trim(),
            _ => "an invalid address",
        });
        let from = enumerate(from, "no address");
        let rate = self.rate.as_ref().map(|it| format!(", limited to {it}")).unwrap_or_default();
        let keys = clause(self.replace_keys, ", replacing all keys");
        let loss = clause(self.accept_data_loss, DATA_LOSS);
        OrderSummary::background(format!("follow the cluster at {from}{rate}{keys}{loss}"))
    }
}

impl Perform for FollowStartOrder {
    type Answer = FollowPage;

    fn category(&self) -> Option<Category> {
        let may_delete = self.replace_keys || self.accept_data_loss;
        Some(if may_delete { Category::FOLLOW_WITH_LOSS } else { Category::FOLLOW })
    }

    async fn perform(self, service: &dyn Admin, deadline: Instant) -> Result<Self::Answer, Error> {
        let rate = self.rate.as_deref().unwrap_or(RATE_DEFAULT).trim();
        let start = StartFollowing {
            from: self
                .from
                .iter()
                .map(|addr| addr.trim().to_owned())
                .filter(|addr| !addr.is_empty())
                .collect(),
            access: self.source,
            bytes_per_second: size::parse(rate.strip_suffix("/s").unwrap_or(rate))
                .map_err(|why| invalid("rate", why))?,
            replace_keys: self.replace_keys,
            accept_data_loss: self.accept_data_loss,
        };
        service.start_following(start, deadline).await?;
        Ok(follow_page_by(service, deadline).await)
    }
}

impl Perform for FollowStopOrder {
    type Answer = FollowPage;

    async fn perform(self, service: &dyn Admin, deadline: Instant) -> Result<Self::Answer, Error> {
        service.change_follow(FollowOrder::Stop, deadline).await?;
        Ok(follow_page_by(service, deadline).await)
    }
}

impl Perform for PromoteOrder {
    type Answer = FollowPage;

    async fn perform(self, service: &dyn Admin, deadline: Instant) -> Result<Self::Answer, Error> {
        if let Some(why) = follow_page_by(service, deadline).await.incomplete_copy() {
            tracing::warn!(why, "promoting a follower that may lack keys");
        }
        service.change_follow(FollowOrder::Promote, deadline).await?;
        Ok(follow_page_by(service, deadline).await)
    }
}
