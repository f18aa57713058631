//! The sentence of each order in the events. It is the same for all protocols.

use raftcache_admin_model::{
    Ack, Change, EvictionOrder, FinishOrder, FollowStopOrder, HotKeyOrder, LeaderOrder,
    LogLevelOrder, NodeOrder, PromoteOrder, RebalanceOrder, RecoverOrder, ReplicasOrder,
    ShardOrder, SlotsOrder,
};
use raftcache_core::cluster::eviction_config::EvictionChange;
use raftcache_core::text::units::size::print_rounded;

use crate::admin::order_event::OrderSummary;

pub(crate) const CLEAR_SLOW_LOG: &str = "clear the node's slow log";
pub(crate) const DATA_LOSS: &str = ", accepting data loss";
const EVICTION: &str = ", allowing eviction";

/// An order that has a sentence. Its arguments are not validated yet.
pub trait Summarize {
    fn summary(&self) -> OrderSummary;
}

pub(crate) fn clause(applies: bool, text: &str) -> &str {
    if applies { text } else { "" }
}

/// "a, b and c", or `none`.
pub(crate) fn enumerate(items: impl IntoIterator<Item: ToString>, none: &str) -> String {
    match Vec::from_iter(items.into_iter().map(|item| item.to_string())).as_slice() {
        [] => none.to_owned(),
        [only] => only.clone(),
        [first @ .., last] => format!("{} and {last}", first.join(", ")),
    }
}

/// "nodes 1 and 2".
pub(crate) fn named(noun: &str, names: &[impl std::fmt::Display]) -> String {
    match names.len() {
        0 => format!("no {noun}"),
        count => format!("{noun}{} {}", clause(count > 1, "s"), enumerate(names, "")),
    }
}

impl Summarize for Ack {
    fn summary(&self) -> OrderSummary {
        let alarms = if self.all { "all alarms".to_owned() } else { named("alarm", &self.ids) };
        OrderSummary::new(format!("acknowledge {alarms}"))
    }
}

impl Summarize for NodeOrder {
    fn summary(&self) -> OrderSummary {
        let (node, loss) = (self.node, clause(self.accept_data_loss, DATA_LOSS));
        let background = OrderSummary::background;
        let summary = match self.change {
            Change::Drain => background(format!("drain node {node}{loss}")),
            Change::Join => background(format!("return node {node} to service{loss}")),
            Change::Maintenance => background(format!("put node {node} into maintenance{loss}")),
            Change::Replace => background(format!("replace node {node}{loss}")),
            Change::Remove => OrderSummary::new(format!("remove node {node}{loss}")),
        };
        summary.dry_run(self.dry_run)
    }
}

impl Summarize for LeaderOrder {
    fn summary(&self) -> OrderSummary {
        let text = format!("transfer the leadership of shard {} to node {}", self.shard, self.node);
        OrderSummary::background(text).dry_run(self.dry_run)
    }
}

impl Summarize for RebalanceOrder {
    fn summary(&self) -> OrderSummary {
        OrderSummary::background("rebalance the cluster").dry_run(self.dry_run)
    }
}

impl Summarize for ReplicasOrder {
    fn summary(&self) -> OrderSummary {
        let eviction = clause(self.allow_eviction, EVICTION);
        let text = format!("set the replica count to {}{eviction}", self.replicas);
        OrderSummary::background(text).dry_run(self.dry_run)
    }
}

impl Summarize for SlotsOrder {
    fn summary(&self) -> OrderSummary {
        let changes = [
            self.add.map(|count| format!("add {count} shard{}", clause(count != 1, "s"))),
            self.remove.map(|shard| format!("remove shard {shard}")),
            self.split.map(|shard| format!("split shard {shard}")),
            self.stop.then(|| "stop the migration of slots".to_owned()),
        ];
        let text = enumerate(changes.iter().flatten(), "");
        if text.is_empty() {
            return OrderSummary::step("show the migration of slots");
        }
        OrderSummary::background(text + clause(self.allow_eviction, EVICTION)).dry_run(self.dry_run)
    }
}

impl Summarize for RecoverOrder {
    fn summary(&self) -> OrderSummary {
        if self.gone.is_empty() {
            return OrderSummary::background("force a new controller");
        }
        let (gone, loss) = (named("node", &self.gone), clause(self.accept_data_loss, DATA_LOSS));
        OrderSummary::background(format!("force a new controller with {gone} gone{loss}"))
    }
}

impl Summarize for ShardOrder {
    fn summary(&self) -> OrderSummary {
        let (shard, eviction) = (self.shard, clause(self.allow_eviction, EVICTION));
        if self.generation.is_some() {
            return OrderSummary::new(format!("open shard {shard} after a restore"));
        }
        if self.empty {
            return OrderSummary::background(format!("restart shard {shard} empty"));
        }
        let from = self.replica.map(|id| format!(" from replica {id}")).unwrap_or_default();
        OrderSummary::batch(format!("recover a batch of keys of shard {shard}{from}{eviction}"))
    }
}

impl Summarize for FinishOrder {
    fn summary(&self) -> OrderSummary {
        OrderSummary::new("finish the upgrade")
    }
}

impl Summarize for FollowStopOrder {
    fn summary(&self) -> OrderSummary {
        OrderSummary::background("stop following the source cluster")
    }
}

impl Summarize for PromoteOrder {
    fn summary(&self) -> OrderSummary {
        OrderSummary::background("promote this follower cluster")
    }
}

fn set(settings: &[Option<String>], none: &str) -> OrderSummary {
    OrderSummary::new(format!("set {}", enumerate(settings.iter().flatten(), none)))
}

impl Summarize for EvictionOrder {
    fn summary(&self) -> OrderSummary {
        let settings = [
            self.policy.as_ref().map(|it| format!("the eviction policy to {it}")),
            self.entries_max.map(|it| format!("the entry limit to {it}")),
            self.size.as_ref().map(|it| format!("the cache size to {it}")),
            self.shard_size.as_ref().map(|it| format!("the shard size to {it}")),
            self.shard_memory.as_ref().map(|it| format!("the shard memory to {it}")),
        ];
        set(&settings, "no eviction setting")
    }
}

/// Names the fields that `CONFIG SET` can change.
impl Summarize for EvictionChange {
    fn summary(&self) -> OrderSummary {
        let settings = [
            self.policy.map(|it| format!("the eviction policy to {}", it.redis_name())),
            self.maxmemory.map(|it| format!("maxmemory to {}", print_rounded(it))).or_else(|| {
                self.shard_bytes.map(|it| format!("the shard size to {}", print_rounded(it)))
            }),
        ];
        set(&settings, "no eviction setting")
    }
}

impl Summarize for HotKeyOrder {
    fn summary(&self) -> OrderSummary {
        let rate = |name, rate| format!("the hot-key {name} to {rate} requests a second");
        let settings = [
            self.threshold_requests_per_second.map(|it| rate("threshold", it)),
            self.threshold_percent.map(|it| format!("the hot-key threshold to {it}%")),
            self.detection_window_seconds.map(|it| format!("the hot-key window to {it} s")),
            self.mitigation_strategy.as_ref().map(|it| format!("the hot-key mitigation to {it}")),
            self.limit_requests_per_second.map(|it| rate("limit", it)),
        ];
        set(&settings, "no hot-key setting")
    }
}

impl Summarize for LogLevelOrder {
    fn summary(&self) -> OrderSummary {
        let Some(level) = &self.level else { return OrderSummary::step("show the log level") };
        let duration = self.duration.as_ref().map(|it| format!(" for {it}")).unwrap_or_default();
        OrderSummary::new(format!("set the node's log level to {level}{duration}"))
    }
}
