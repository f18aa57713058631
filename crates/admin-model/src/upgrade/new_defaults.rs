//! Decides which new defaults a cluster takes when an upgrade finishes (docs/adr/0011-levels.md).

use std::fmt::{self, Display};
use std::str::FromStr;

use raftcache_core::cluster::defaults::{self, Choices};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{EvictionPolicy, Level};
use serde::{Deserialize, Serialize};

use crate::NodeStatus;

/// A setting of the cluster whose default depends on the level.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum LevelSetting {
    Eviction,
    OnMajorityLoss,
    PopDelivery,
}

impl LevelSetting {
    const ALL: [Self; 3] = [Self::Eviction, Self::OnMajorityLoss, Self::PopDelivery];

    /// Its key in a node's configuration, and its parameter of `CONFIG SET`.
    fn names(self) -> [&'static str; 2] {
        match self {
            Self::Eviction => ["cluster.eviction", "maxmemory-policy"],
            Self::OnMajorityLoss => ["cluster.on_majority_loss", "on-majority-loss"],
            Self::PopDelivery => ["cluster.pop_delivery", "pop-delivery"],
        }
    }
}

impl Display for LevelSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.names()[0])
    }
}

/// Takes either name, and the key also without its section.
impl FromStr for LevelSetting {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_named = |name: &&str| *name == text || name.strip_prefix("cluster.") == Some(text);
        Self::ALL.into_iter().find(|setting| setting.names().iter().any(is_named)).ok_or_else(
            || format!("unknown setting; use one of {}", Self::ALL.map(String::from).join(", ")),
        )
    }
}

impl TryFrom<String> for LevelSetting {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<LevelSetting> for String {
    fn from(setting: LevelSetting) -> Self {
        setting.to_string()
    }
}

/// A setting that has the default of the cluster's level, while the next level has another.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NewDefault {
    pub setting: LevelSetting,
    pub from: String,
    pub to: String,
    /// `None` if `finish` changes the setting.
    pub stays_because: Option<String>,
}

/// What `finish` does about the new defaults.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DefaultsPlan {
    pub listed: Vec<NewDefault>,
    pub changes: Choices,
}

impl DefaultsPlan {
    /// Plans the raise of `table` to `target`. `nodes` must be all nodes, because any of them may name a value.
    pub fn new(
        table: &RoutingTable,
        target: Level,
        nodes: &[&NodeStatus],
        keep: &[LevelSetting],
    ) -> Self {
        let mut planner = Planner { nodes, keep, listed: Vec::new() };
        let levels = [table.level, target.max(table.level)];
        let is_durable = nodes.iter().all(|node| node.durability != "memory");
        let eviction = planner.decide(
            LevelSetting::Eviction,
            (table.eviction.policy, levels.map(defaults::eviction)),
            |named| named.eviction,
            crowded_shard(nodes),
        );
        let on_majority_loss = planner.decide(
            LevelSetting::OnMajorityLoss,
            (
                table.formed.on_majority_loss,
                levels.map(|level| defaults::on_majority_loss(level, is_durable)),
            ),
            |named| named.on_majority_loss,
            chosen_cache(table, nodes),
        );
        let pop_delivery = planner.decide(
            LevelSetting::PopDelivery,
            (table.pop_delivery, levels.map(defaults::pop_delivery)),
            |named| named.pop_delivery,
            None,
        );
        let changes = Choices { eviction, on_majority_loss, pop_delivery };
        DefaultsPlan { listed: planner.listed, changes }
    }
}

struct Planner<'a> {
    nodes: &'a [&'a NodeStatus],
    keep: &'a [LevelSetting],
    listed: Vec<NewDefault>,
}

impl Planner<'_> {
    /// Lists the setting if it has the `old` default, and returns the `new` one if the cluster takes it.
    fn decide<T: Copy + PartialEq + Display>(
        &mut self,
        setting: LevelSetting,
        (present, [old, new]): (T, [T; 2]),
        named: fn(Choices) -> Option<T>,
        obstacle: Option<String>,
    ) -> Option<T> {
        if present != old || old == new {
            return None;
        }
        let names = || self.nodes.iter().filter_map(|of| Some((of.node, named(of.levels.named)?)));
        let stays_because = match names().find(|(_, value)| *value == old) {
            _ if self.keep.contains(&setting) => Some("the order keeps it".to_owned()),
            Some((node, value)) => Some(format!("node {} names {value}", node.0)),
            None => obstacle.filter(|_| names().all(|(_, value)| value != new)),
        };
        let change = stays_because.is_none().then_some(new);
        let (from, to) = (old.to_string(), new.to_string());
        self.listed.push(NewDefault { setting, from, to, stays_because });
        change
    }
}

/// A cache of collections would soon refuse writes if it stopped evicting them.
fn crowded_shard(nodes: &[&NodeStatus]) -> Option<String> {
    let mut replicas = nodes.iter().flat_map(|node| &node.replicas);
    let crowded = replicas.find(|replica| replica.kept_bytes > replica.bytes_max / 2)?;
    Some(format!(
        "collections fill over half of the quota of shard {}, and the new policy would not evict them",
        crowded.group.shard()?.0
    ))
}

/// An operator who has chosen to evict any key runs a cache, which should serve on after a loss.
fn chosen_cache(table: &RoutingTable, nodes: &[&NodeStatus]) -> Option<String> {
    let policy: EvictionPolicy = table.eviction.policy;
    let is_chosen = policy != defaults::eviction(table.level)
        || nodes.iter().any(|node| node.levels.named.eviction == Some(policy));
    (is_chosen && !policy.protects_keys())
        .then(|| format!("the chosen policy {} evicts any key", policy.redis_name()))
}

#[cfg(test)]
mod tests {
    use raftcache_core::cluster::pop_delivery::PopDelivery;
    use raftcache_core::cluster::table::OnMajorityLoss;
    use raftcache_core::types::{GroupId, ShardId};

    use super::LevelSetting::{Eviction, OnMajorityLoss as Loss, PopDelivery as Pops};
    use super::*;
    use crate::ReplicaStatus;

    type Change = fn(&mut RoutingTable, &mut NodeStatus);

    /// The settings that `finish` changes in a default cluster of level 5, after `change` of it and one of its nodes.
    fn changed(change: Change, keep: &[LevelSetting]) -> Vec<LevelSetting> {
        let mut table = RoutingTable { level: Level::FIVE, ..RoutingTable::default() };
        let plain = NodeStatus { durability: "wal".to_owned(), ..NodeStatus::default() };
        let mut other = plain.clone();
        change(&mut table, &mut other);
        let DefaultsPlan { listed, changes } =
            DefaultsPlan::new(&table, Level::SIX, &[&plain, &other], keep);
        let listed = listed.iter().filter(|of| of.stays_because.is_none()).map(|of| of.setting);
        let logged = [
            changes.eviction.map(|_| Eviction),
            changes.on_majority_loss.map(|_| Loss),
            changes.pop_delivery.map(|_| Pops),
        ];
        let logged = Vec::from_iter(logged.into_iter().flatten());
        assert_eq!(Vec::from_iter(listed), logged);
        logged
    }

    fn shard_with(kept_bytes: u64) -> ReplicaStatus {
        let group = GroupId::of_shard(ShardId(2));
        ReplicaStatus { group, kept_bytes, bytes_max: 100, ..ReplicaStatus::default() }
    }

    #[test]
    fn only_values_that_nobody_has_chosen_change() {
        let cases: [(Change, &[LevelSetting]); 12] = [
            (|_, _| {}, &[Eviction, Loss, Pops]),
            (|table, _| table.level = Level::ONE, &[Eviction, Loss, Pops]),
            (|table, _| table.level = Level::SIX, &[]),
            (|table, _| table.eviction.policy = EvictionPolicy::NoEviction, &[Loss, Pops]),
            (|table, _| table.eviction.policy = EvictionPolicy::Lfu, &[Pops]),
            (|_, node| node.levels.named.eviction = Some(EvictionPolicy::Lru), &[Pops]),
            (
                |_, node| node.levels.named.eviction = Some(EvictionPolicy::NoEviction),
                &[Eviction, Loss, Pops],
            ),
            (|_, node| node.durability = "memory".to_owned(), &[Eviction, Pops]),
            (|_, node| node.replicas.push(shard_with(50)), &[Eviction, Loss, Pops]),
            (|_, node| node.replicas.push(shard_with(51)), &[Loss, Pops]),
            (
                |_, node| node.levels.named.pop_delivery = Some(PopDelivery::AtMostOnce),
                &[Eviction, Loss],
            ),
            (
                |table, node| {
                    table.eviction.policy = EvictionPolicy::Lfu;
                    node.levels.named.on_majority_loss = Some(OnMajorityLoss::Wait);
                },
                &[Loss, Pops],
            ),
        ];
        for (row, (change, expected)) in cases.into_iter().enumerate() {
            assert_eq!(changed(change, &[]), expected, "row {row}");
        }
        assert_eq!(changed(|_, _| {}, &[Eviction, Pops]), [Loss]);
    }

    #[test]
    fn a_setting_has_the_names_of_the_configuration_and_of_redis() {
        for name in ["cluster.eviction", "eviction", "maxmemory-policy"] {
            assert_eq!(name.parse(), Ok(Eviction));
        }
        assert!("lru".parse::<LevelSetting>().unwrap_err().contains("cluster.pop_delivery"));
    }
}
