//! Changes the settings of a running cluster: eviction policy, limits, hot keys and leaders. From level 2 on.

use serde::{Deserialize, Serialize};

use super::{ClusterMachine, ClusterReply, DecideMigration, LeaderShift, RecoveryStep};
use crate::cluster::backup_state::BackupCommand;
use crate::cluster::capacity::memory_shortage;
use crate::cluster::eviction_config::{
    ENTRIES_MAX, EvictionChange, EvictionConfig, SHARD_BYTES_MAX, SHARD_MEMORY_MIN,
};
use crate::cluster::hot_key_config::HotKeyConfig;
use crate::cluster::keyspace_events::KeyspaceEvents;
use crate::cluster::pop_delivery::PopDelivery;
use crate::cluster::sizing::{NodeMemory, QuotaClaim};
use crate::cluster::slot_layout::LayoutChange;
use crate::cluster::slot_quotas::SourceBytes;
use crate::cluster::table::{OnMajorityLoss, RoutingTable};
use crate::text::units::size::print_rounded;
use crate::types::limits::SHARD_BYTES_MAX_FLOOR;
use crate::types::{Generation, Level, MigrationId, NodeId, RoutingEpoch, ShardId, Slot};

/// Encoded by postcard: append only.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Reconfigure {
    /// Applies only while the last change is that of `after`, so a late repeat undoes no later change.
    Eviction {
        change: EvictionChange,
        after: RoutingEpoch,
    },
    /// A shard's group has applied the change of `epoch`.
    EvictionApplied {
        shard: ShardId,
        generation: Generation,
        epoch: RoutingEpoch,
    },
    HotKeys(HotKeyConfig),
    ShiftLeaders(LeaderShift),
    KeyspaceEvents(KeyspaceEvents),
    NodeMemory {
        node: NodeId,
        incarnation: u64,
        memory: NodeMemory,
    },
    Claim {
        shard: ShardId,
        generation: Generation,
        claim: QuotaClaim,
    },
    /// An automatic split, from so many shards to so many.
    Split {
        from: u16,
        to: u16,
    },
    /// The running automatic split leaves this slot with its owner.
    KeepSlot(u16),
    /// Moves a preferred leader to the node of its clients.
    GatherLeader {
        shard: ShardId,
        from: NodeId,
        to: NodeId,
    },
    /// Every group is to have this many replicas. `after` is as in `Eviction`.
    Replicas {
        count: u16,
        after: RoutingEpoch,
    },
    Backup(BackupCommand),
    /// Gathers or spreads the slots. `after` is as in `Eviction`, for `SlotLayout::epoch`.
    Layout {
        change: LayoutChange,
        after: RoutingEpoch,
    },
    /// Commits a migration as `DecideMigration` does, and says how much quota its slots need.
    CommitSlots {
        migration: MigrationId,
        bytes: SourceBytes,
    },
    PopDelivery(PopDelivery),
    /// Applies only to this generation, so a late repeat does not concern a later loss.
    Recovery {
        shard: ShardId,
        generation: Generation,
        step: RecoveryStep,
    },
    /// Concerns later losses only: a shard that waits or is closed stays so.
    OnMajorityLoss(OnMajorityLoss),
    /// A `Claim` with the part of its `key_bytes` that kept keys need.
    KeptClaim {
        shard: ShardId,
        generation: Generation,
        claim: QuotaClaim,
        kept_bytes: u64,
    },
}

impl Reconfigure {
    pub fn level(&self) -> Level {
        match self {
            Reconfigure::NodeMemory { .. }
            | Reconfigure::Backup(_)
            | Reconfigure::Claim { .. }
            | Reconfigure::Split { .. }
            | Reconfigure::KeepSlot(_)
            | Reconfigure::Replicas { .. }
            | Reconfigure::GatherLeader { .. } => Level::THREE,
            Reconfigure::KeptClaim { .. } => Level::KEPT_KEYS,
            Reconfigure::Eviction { change, .. }
                if change.policy.is_some_and(|of| of.spares_kept_keys()) =>
            {
                Level::KEPT_KEYS
            }
            Reconfigure::Eviction { change, .. } if change.maxmemory.is_some() => Level::THREE,
            Reconfigure::Layout { .. } => Level::SLOT_GATHERING,
            Reconfigure::CommitSlots { .. } => Level::BUDGET_SHARES,
            Reconfigure::PopDelivery(_) => Level::POP_CONFIRMATIONS,
            Reconfigure::Recovery { .. } => Level::CLOSED_SHARDS,
            Reconfigure::OnMajorityLoss(_) => Level::WAITING_BY_DEFAULT,
            _ => Level::TWO,
        }
    }
}

impl ClusterMachine {
    pub(super) fn reconfigure(&mut self, command: Reconfigure) -> Option<ClusterReply> {
        // The placement of the shards may wait for it.
        let may_be_early = matches!(command, Reconfigure::NodeMemory { .. })
            && self.state.table.level.has_node_sizes();
        if !may_be_early && let Some(refusal) = self.refuse_unless_formed_at(command.level()) {
            return Some(refusal);
        }
        let table = &mut self.state.table;
        let changed = match command {
            Reconfigure::Eviction { after, .. } if after != table.eviction.epoch => {
                return Some(ClusterReply::AlreadyDecided { epoch: table.epoch });
            }
            Reconfigure::Eviction { change, .. } => table.change_eviction(change),
            Reconfigure::EvictionApplied { shard, generation, epoch } => {
                let epoch = epoch.min(table.settings_epoch());
                let of = table.shards.get_mut(&shard).filter(|of| of.generation == generation)?;
                of.eviction_epoch = of.eviction_epoch.max(epoch);
                Ok(())
            }
            Reconfigure::NodeMemory { node, incarnation, memory } => {
                return self.report_memory(node, incarnation, memory);
            }
            Reconfigure::Claim { shard, generation, claim } => {
                table.record_claim(shard, generation, claim, 0);
                Ok(())
            }
            Reconfigure::KeptClaim { shard, generation, claim, kept_bytes } => {
                table.record_claim(shard, generation, claim, kept_bytes);
                Ok(())
            }
            Reconfigure::Backup(command) => {
                table.apply_backup(command, self.state.unix_ms);
                Ok(())
            }
            Reconfigure::HotKeys(config) => config.check().map(|()| table.hot_keys = config),
            Reconfigure::Replicas { count, after } => table.set_replicas(count, after),
            Reconfigure::ShiftLeaders(shift) => return self.shift_leaders(shift),
            Reconfigure::Split { from, to } => return self.split_automatically(from, to),
            Reconfigure::Layout { change, after } => return self.change_layout(change, after),
            Reconfigure::CommitSlots { migration, bytes } => {
                return self.decide_migration(DecideMigration { migration, commit: true }, bytes);
            }
            Reconfigure::KeepSlot(slot) => return self.keep_slot(Slot(slot)),
            Reconfigure::GatherLeader { shard, from, to } => {
                return self.gather_leader(shard, from, to);
            }
            Reconfigure::Recovery { shard, generation, step } => {
                self.step_recovery(shard, generation, step);
                Ok(())
            }
            Reconfigure::PopDelivery(delivery) => {
                table.pop_delivery = delivery;
                Ok(())
            }
            Reconfigure::OnMajorityLoss(action) => {
                table.formed.on_majority_loss = action;
                Ok(())
            }
            Reconfigure::KeyspaceEvents(events) => {
                table.keyspace_events = events;
                Ok(())
            }
        };
        changed.err().map(|problem| ClusterReply::Invalid { problem })
    }
}

fn check_range(field: &str, bytes: u64, least: u64) -> Result<(), String> {
    if (least..=SHARD_BYTES_MAX).contains(&bytes) {
        return Ok(());
    }
    let [bytes, least, most] = [bytes, least, SHARD_BYTES_MAX].map(print_rounded);
    Err(format!("{field}: a shard would have {bytes}; {least} to {most} is allowed"))
}

impl RoutingTable {
    fn change_eviction(&mut self, change: EvictionChange) -> Result<(), String> {
        let policy = change.policy.unwrap_or(self.eviction.policy);
        let entries_max = change.entries_max.unwrap_or(self.eviction.entries_max);
        if entries_max > ENTRIES_MAX {
            return Err(format!("entries_max: {entries_max} is more than {ENTRIES_MAX}"));
        }
        let shard_memory = change.shard_memory.unwrap_or(self.eviction.shard_memory);
        let mut eviction = EvictionConfig { policy, entries_max, shard_memory, ..self.eviction };
        let resized = change.shard_bytes.filter(|bytes| *bytes != self.formed.bytes_max);
        if shard_memory > 0 {
            check_range("shard_memory", shard_memory, SHARD_MEMORY_MIN)?;
        }
        resized.map_or(Ok(()), |bytes| check_range("size", bytes, SHARD_BYTES_MAX_FLOOR))?;
        let field =
            if shard_memory == self.eviction.shard_memory { "size" } else { "shard_memory" };
        self.check_memory(
            field,
            eviction.memory_bytes_of(resized.unwrap_or(self.formed.bytes_max)),
        )?;
        let shrinks = resized.is_some_and(|bytes| bytes < self.formed.bytes_max);
        // After nodes were added, even larger shards may not fill `maxmemory`.
        let least = if shrinks { 0 } else { eviction.maxmemory };
        let implied = resized
            .filter(|_| eviction.maxmemory > 0)
            .map(|bytes| least.max(bytes * self.most_replicas()));
        eviction.maxmemory = change.maxmemory.or(implied).unwrap_or(eviction.maxmemory);
        if shrinks || eviction.maxmemory < self.eviction.maxmemory {
            // `settle_sizes` derives it anew.
            eviction.sizes.node_bytes = 0;
        }
        if let Some(bytes) = resized {
            self.scale_quotas(bytes);
        } else if eviction == self.eviction {
            return Ok(());
        }
        // The epoch that `apply` gives to the changed table.
        self.eviction = EvictionConfig { epoch: RoutingEpoch(self.epoch.0 + 1), ..eviction };
        Ok(())
    }

    /// Checks that every node can keep `bytes` of each replica in memory. A cache that is too large may always shrink.
    fn check_memory(&self, field: &str, bytes: u64) -> Result<(), String> {
        let grows = bytes > self.eviction.memory_bytes_of(self.formed.bytes_max);
        match self.nodes.keys().find_map(|node| memory_shortage(self, *node, bytes)) {
            Some(shortage) if grows => Err(format!("{field}: {shortage}; add memory or nodes")),
            _ => Ok(()),
        }
    }

    /// Each quota stays as many steps from the average as it is, so the quotas of a node still add up to its budget.
    pub(super) fn scale_quotas(&mut self, average: u64) {
        let (old_average, old_step) = (self.formed.bytes_max, self.quota_step());
        self.formed.bytes_max = average;
        if self.quotas_follow_slots() {
            return self.scale_slot_quotas();
        }
        let step = self.quota_step();
        for quota in self.shards.values_mut().map(|placement| &mut placement.quota) {
            let distance = (quota.bytes_max.abs_diff(old_average) / old_step).saturating_mul(step);
            quota.bytes_max = match quota.bytes_max > old_average {
                true => average.saturating_add(distance),
                false => average.saturating_sub(distance),
            };
            // The shards report again.
            (quota.held, quota.wants, quota.spare) = (quota.held.max(quota.bytes_max), false, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{Cluster, form, placed_on, register, report};
    use super::super::{ChangeShards, ClusterCommand, Form, Recover, ReportQuota, SetClusterLevel};
    use super::*;
    use crate::codec::cluster_record::{decode_command, encode_command};
    use crate::types::{EvictionPolicy, SLOTS, SetEviction};

    const KEEP: EvictionChange = EvictionChange {
        policy: None,
        entries_max: None,
        shard_bytes: None,
        shard_memory: None,
        maxmemory: None,
    };
    const PROTECT: EvictionChange =
        EvictionChange { policy: Some(EvictionPolicy::NoEviction), ..KEEP };

    fn apply(cluster: &mut Cluster, command: Reconfigure) -> ClusterReply {
        cluster
            .apply(decode_command(encode_command(&ClusterCommand::Reconfigure(command))).unwrap())
    }

    fn change(cluster: &mut Cluster, change: EvictionChange) -> bool {
        let after = cluster.machine.table().eviction.epoch;
        matches!(apply(cluster, Reconfigure::Eviction { change, after }), ClusterReply::Done { .. })
    }

    fn two_shards() -> Cluster {
        let mut cluster = Cluster::formed(3, 2);
        assert!(!change(&mut cluster, PROTECT), "level 1");
        let stores = cluster.machine.table().stores();
        cluster.done(ClusterCommand::SetLevel(SetClusterLevel::new(Level::TWO, stores)));
        cluster
    }

    fn report_quota(cluster: &mut Cluster, shard: u16, wants: bool, spare: u64) {
        let (shard, generation) = (ShardId(shard), Generation(1));
        cluster.done(ClusterCommand::ReportQuota(ReportQuota {
            shard,
            generation,
            bytes_max: 0,
            wants,
            spare,
        }));
    }

    fn quotas_kib(cluster: &Cluster) -> Vec<u64> {
        cluster.machine.table().shards.values().map(|of| of.quota.bytes_max >> 10).collect()
    }

    fn lose_majorities(cluster: &mut Cluster) {
        let old = cluster.machine.table();
        cluster.done(report(1, 1, &[1, 2].map(|node| placed_on(&old, node)).concat()));
    }

    #[test]
    fn a_lost_generation_is_replayed_under_its_own_limits_or_not_at_all() {
        let (mut cluster, mut lost) = (two_shards(), Vec::new());
        for entries in 1..=10 {
            assert!(change(
                &mut cluster,
                EvictionChange { entries_max: Some(100 * entries), ..PROTECT }
            ));
            lost.push(cluster.machine.table().shards[&ShardId(0)].clone());
            lose_majorities(&mut cluster);
        }
        let restored = ClusterMachine::decode_snapshot(&cluster.machine.encode_snapshot()).unwrap();
        for (at, of) in lost.iter().enumerate() {
            let limits = restored.table().limits_for_replay(ShardId(0), of.replicas[0].replica);
            assert_eq!(limits, (at >= 3).then_some((of.genesis.eviction, of.bytes_max)), "{at}");
        }
    }

    #[test]
    fn a_forced_controller_learns_a_forgotten_change_from_a_shard() {
        let mut cluster = two_shards();
        let table = cluster.machine.table().recovered(NodeId(1), 0);
        let grow =
            EvictionChange { shard_bytes: Some(2 << 20), shard_memory: Some(1 << 20), ..PROTECT };
        assert!(change(&mut cluster, grow));
        let applied = cluster.machine.table().eviction_of(ShardId(0));
        let mut forced = Cluster::default();
        forced.done(ClusterCommand::Recover(Box::new(Recover { table, seed: 1, gone: [].into() })));
        assert_eq!(forced.machine.table().forgotten_eviction(applied), Some(grow));
        assert!(change(&mut forced, EvictionChange { policy: Some(EvictionPolicy::Lfu), ..KEEP }));
        assert_eq!(forced.machine.table().forgotten_eviction(applied), None, "a new order wins");
    }

    #[test]
    fn protected_keys_need_level_2_and_move_in_portions_that_a_target_can_stage() {
        let mut cluster = two_shards();
        assert!(cluster.machine.table().eviction.may_form_at(Level::ONE));
        assert!(change(&mut cluster, PROTECT));
        let table = cluster.machine.table();
        assert!(table.eviction.may_form_at(Level::TWO) && !table.eviction.may_form_at(Level::ONE));
        assert_eq!(table.migration_bytes_max(), 1 << 20);
    }

    #[test]
    fn settings_outlast_late_repeats_snapshots_and_a_forced_controller() {
        let mut cluster = two_shards();
        assert!(change(&mut cluster, PROTECT));
        let epoch = cluster.machine.table().epoch;
        let lru = EvictionChange { policy: Some(EvictionPolicy::Lru), ..KEEP };
        let late = Reconfigure::Eviction { change: lru, after: RoutingEpoch(0) };
        assert_eq!(apply(&mut cluster, late), ClusterReply::AlreadyDecided { epoch });
        for (shard, generation) in [(ShardId(0), Generation(1)), (ShardId(1), Generation(9))] {
            apply(&mut cluster, Reconfigure::EvictionApplied { shard, generation, epoch });
        }
        for detection_window_seconds in [7, 0] {
            apply(
                &mut cluster,
                Reconfigure::HotKeys(HotKeyConfig {
                    detection_window_seconds,
                    ..HotKeyConfig::default()
                }),
            );
        }
        let restored = ClusterMachine::decode_snapshot(&cluster.machine.encode_snapshot()).unwrap();
        assert_eq!(restored, cluster.machine);
        let table = restored.table().recovered(NodeId(1), 0);
        let recover =
            ClusterCommand::Recover(Box::new(Recover { table, seed: 1, gone: [].into() }));
        let mut forced = Cluster::default();
        forced.done(decode_command(encode_command(&recover)).unwrap());
        let table = forced.machine.table();
        assert_eq!(
            (Some(table.eviction.policy), table.hot_keys.detection_window_seconds),
            (PROTECT.policy, 7)
        );
        assert!(table.shards_before_eviction(epoch).eq([ShardId(1)]));
    }

    #[test]
    fn new_shards_and_generations_begin_with_the_current_settings() {
        let mut cluster = two_shards();
        assert!(change(
            &mut cluster,
            EvictionChange { entries_max: Some(1_000), shard_bytes: Some(4 << 20), ..PROTECT }
        ));
        let old = cluster.machine.table();
        lose_majorities(&mut cluster);
        cluster.done(ClusterCommand::ChangeShards(ChangeShards::Add { shards: 3 }));
        let table = cluster.machine.table();
        assert_eq!(table.shards.len(), 3);
        for (shard, of) in &table.shards {
            let first = 1_000 * old.owned_by(*shard).len() as u64 / u64::from(SLOTS);
            let wanted = first.max(333);
            assert_eq!(of.genesis.eviction, EvictionConfig { entries_max: first, ..old.eviction });
            assert_eq!((of.bytes_max, of.eviction_epoch), (4 << 20, old.epoch));
            assert!(table.eviction_of(*shard).entries_max >= wanted, "moving slots count twice");
        }
    }

    #[test]
    fn a_cluster_forms_with_its_policy_only_above_level_1() {
        let eviction = EvictionConfig {
            policy: EvictionPolicy::Arc,
            entries_max: 9,
            shard_memory: 1 << 20,
            ..EvictionConfig::default()
        };
        for (level, expected) in [(Level::ONE, EvictionConfig::default()), (Level::TWO, eviction)] {
            let (mut cluster, form) =
                (Cluster::default(), Form { level, eviction, ..form(1, 1, 1) });
            cluster.done(decode_command(encode_command(&ClusterCommand::Form(form))).unwrap());
            let ClusterCommand::RegisterNode(mut node) = register(1, 1) else {
                panic!("no registration")
            };
            node.level = level;
            cluster.done(ClusterCommand::RegisterNode(node));
            assert_eq!(cluster.machine.table().shards[&ShardId(0)].genesis.eviction, expected);
        }
    }

    #[test]
    fn quotas_scale_within_the_nodes_memory_and_protected_keys_keep_theirs() {
        let mut cluster = two_shards();
        report_quota(&mut cluster, 1, false, 64 << 10);
        report_quota(&mut cluster, 0, true, 0);
        report_quota(&mut cluster, 1, false, 1);
        assert_eq!(quotas_kib(&cluster), [1_088, 960]);
        cluster.machine.state.table.nodes.values_mut().for_each(|node| node.weight = 16);
        for (bytes, fits) in [(0, false), (5 << 20, false), (u64::MAX, false), (4 << 20, true)] {
            assert_eq!(
                change(&mut cluster, EvictionChange { shard_bytes: Some(bytes), ..PROTECT }),
                fits
            );
        }
        report_quota(&mut cluster, 1, true, 1);
        assert_eq!(quotas_kib(&cluster), [4 * 1_088, 4 * 960], "the larger shard cannot evict");
        assert!(change(&mut cluster, EvictionChange { policy: Some(EvictionPolicy::Lfu), ..KEEP }));
        assert_eq!(quotas_kib(&cluster)[0], 4 * 1_024);
    }

    #[test]
    fn with_shard_memory_the_size_may_exceed_the_nodes_memory() {
        let mut cluster = two_shards();
        cluster.machine.state.table.nodes.values_mut().for_each(|node| node.weight = 16);
        let to = |bytes| EvictionChange {
            shard_bytes: Some(1 << 30),
            shard_memory: Some(bytes),
            ..KEEP
        };
        assert!(change(&mut cluster, to(4 << 20)));
        let table = cluster.machine.table();
        for bytes in [0, 1, 5 << 20, u64::MAX] {
            assert!(!change(&mut cluster, to(bytes)), "{bytes}");
        }
        assert_eq!(cluster.machine.table(), table);
        assert_eq!(table.eviction_of(ShardId(0)).shard_memory, 4 << 20);
        lose_majorities(&mut cluster);
        let restored = ClusterMachine::decode_snapshot(&cluster.machine.encode_snapshot()).unwrap();
        assert_eq!(restored.table().shards[&ShardId(0)].genesis.eviction.shard_memory, 4 << 20);
    }

    #[test]
    fn a_lower_limit_comes_in_steps_and_never_from_a_stale_table() {
        let mut cluster = two_shards();
        let stale = cluster.machine.table();
        let next = |table: &RoutingTable, applied| {
            table.next_eviction_step(table.eviction_of(ShardId(0)), applied, 10_000)
        };
        assert_eq!(next(&stale, SetEviction::default()), None);
        assert!(change(&mut cluster, EvictionChange { entries_max: Some(1_000), ..PROTECT }));
        let table = cluster.machine.table();
        let steps = Vec::from_iter(std::iter::successors(Some(SetEviction::default()), |last| {
            next(&table, *last)
        }));
        let part = 1_000 * table.owned_by(ShardId(0)).len() as u64 / u64::from(SLOTS);
        assert!(steps.iter().map(|step| step.entries_max).eq([0, 5_904, 1_808, part]));
        assert_eq!(next(&stale, steps[3]), None);
    }
}
