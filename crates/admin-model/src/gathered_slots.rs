//! What operators see of gathered slots (docs/operate/nodes.md#let-shards-split-automatically).

use raftcache_core::cluster::slot_layout::{LayoutReason, SlotLayout};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::ShardId;
use serde::{Deserialize, Serialize};

/// The controller's last decision to gather or spread the slots.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LayoutSummary {
    /// `gathering`, `gathered`, `merged`, `spreading`, `spread` or `uneven`.
    pub state: String,
    /// The shard in which the slots gather.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shard: Option<ShardId>,
    /// `transactions`, `size`, `load`, `nodes`, `operator` or `setting`.
    pub reason: String,
    /// The state and the reason as a sentence.
    pub text: String,
}

impl LayoutSummary {
    /// `None` if the slots have never gathered, or the shards have changed since they merged.
    pub fn new(table: &RoutingTable) -> Option<Self> {
        let SlotLayout { home, is_spreading, reason, .. } = table.layout;
        let (name, because) = match reason? {
            LayoutReason::Transactions => ("transactions", "many requests spanned shards"),
            LayoutReason::Size => ("size", "the data exceeded cluster.split_size"),
            LayoutReason::Load => ("load", "the load needed more cores"),
            LayoutReason::Nodes => ("nodes", "replicas were placed on other nodes"),
            LayoutReason::Operator => ("operator", "of an operator's command"),
            LayoutReason::Setting => ("setting", "a node's configuration fixed the shards"),
            LayoutReason::Cancelled => {
                ("operator", "their migration was cancelled; raftcache shard add spreads them")
            }
            LayoutReason::Split => return None,
        };
        let state = match home {
            Some(_) if table.gathered_in().is_some() => "gathered",
            Some(_) => "gathering",
            None if reason == Some(LayoutReason::Cancelled) => "uneven",
            None if is_spreading => "spreading",
            None if reason != Some(LayoutReason::Transactions) => "spread",
            None if table.shards.len() == 1 => "merged",
            None => return None,
        };
        let place = home.map_or_else(String::new, |shard| format!(" in {shard}"));
        let text = format!("the slots are {state}{place}, because {because}");
        Some(LayoutSummary { state: state.to_owned(), shard: home, reason: name.to_owned(), text })
    }
}

/// Many requests span shards, and the slots cannot gather.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GatherAdvice {
    /// The share of the logged writes that those requests cause.
    pub spanning_percent: u64,
    pub obstacle: String,
    pub remedy: String,
}
