//! An operator's orders, and the commands that carry them out.

use super::{ChangeNode, ChangeShards, ClusterCommand, Reconfigure, RecoveryStep, TransferLeader};
use crate::cluster::backup_state::BackupCommand;
use crate::cluster::eviction_config::EvictionChange;
use crate::cluster::hot_key_config::HotKeyConfig;
use crate::cluster::keyspace_events::KeyspaceEvents;
use crate::cluster::pop_delivery::PopDelivery;
use crate::cluster::slot_layout::LayoutChange;
use crate::cluster::table::{OnMajorityLoss, RoutingTable};
use crate::types::{Generation, ShardId};

/// An operator's request to a formed cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Order {
    /// Change a node's state (`NodeChange`).
    ChangeNode(ChangeNode),
    /// Make another node lead a shard.
    TransferLeader(TransferLeader),
    /// Spread leaders over the nodes.
    SpreadLeaders,
    /// Let a shard that lost its majority serve without its keys.
    RestartShard(ShardId),
    /// Begin or end the recovery of this generation of a shard.
    Recovery(ShardId, Generation, RecoveryStep),
    /// Change the shards, with counts given as totals.
    ChangeShards(ChangeShards),
    /// Add this many shards to the current number.
    AddShards(u16),
    /// Create a shard that takes half of this shard's slots.
    SplitShard(ShardId),
    /// Make every shard assign versions of this epoch or a later one.
    RaiseVersions(u32),
    /// Record a backup, or reserve memory for a restore.
    Backup(BackupCommand),
    /// Change the eviction policy or the limits.
    SetEviction(EvictionChange),
    /// Change how hot keys are detected and mitigated.
    SetHotKeys(HotKeyConfig),
    /// Change `notify-keyspace-events`.
    SetKeyspaceEvents(KeyspaceEvents),
    /// Change `pop-delivery`.
    SetPopDelivery(PopDelivery),
    /// Change `on-majority-loss`. The caller has checked for level 6.
    SetOnMajorityLoss(OnMajorityLoss),
    /// Give every shard and the controller this many replicas.
    SetReplicas(u16),
    /// Gather or spread the slots, whatever the load. No front end offers it.
    ChangeLayout(LayoutChange),
}

impl Order {
    /// The command that carries the order out in the cluster that `table` describes.
    pub fn command(self, table: &RoutingTable) -> ClusterCommand {
        let with =
            |more: u16| u16::try_from(table.shards.len()).unwrap_or(u16::MAX).saturating_add(more);
        match self {
            Order::AddShards(count) => {
                ClusterCommand::ChangeShards(ChangeShards::Add { shards: with(count) })
            }
            Order::SplitShard(shard) => {
                ClusterCommand::ChangeShards(ChangeShards::Split { shard, shards: with(1) })
            }
            Order::ChangeNode(change) => ClusterCommand::ChangeNode(change),
            Order::TransferLeader(transfer) => ClusterCommand::TransferLeader(transfer),
            Order::SpreadLeaders => ClusterCommand::SpreadLeaders,
            Order::RestartShard(shard) => ClusterCommand::RestartShard(shard),
            Order::Recovery(shard, generation, step) => {
                ClusterCommand::Reconfigure(Reconfigure::Recovery { shard, generation, step })
            }
            Order::ChangeShards(change) => ClusterCommand::ChangeShards(change),
            Order::RaiseVersions(epoch) => ClusterCommand::RaiseVersions(epoch),
            Order::Backup(command) => ClusterCommand::Reconfigure(Reconfigure::Backup(command)),
            Order::SetEviction(change) => {
                let after = table.eviction.epoch;
                ClusterCommand::Reconfigure(Reconfigure::Eviction { change, after })
            }
            Order::SetReplicas(count) => ClusterCommand::Reconfigure(Reconfigure::Replicas {
                count,
                after: table.replicas_epoch,
            }),
            Order::ChangeLayout(change) => {
                let after = table.layout.epoch;
                ClusterCommand::Reconfigure(Reconfigure::Layout { change, after })
            }
            Order::SetHotKeys(config) => ClusterCommand::Reconfigure(Reconfigure::HotKeys(config)),
            Order::SetPopDelivery(to) => ClusterCommand::Reconfigure(Reconfigure::PopDelivery(to)),
            Order::SetOnMajorityLoss(to) => {
                ClusterCommand::Reconfigure(Reconfigure::OnMajorityLoss(to))
            }
            Order::SetKeyspaceEvents(events) => {
                ClusterCommand::Reconfigure(Reconfigure::KeyspaceEvents(events))
            }
        }
    }
}
