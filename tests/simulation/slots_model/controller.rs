//! The controller: the product's own state machine, in a cluster of two shards.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};

use raftcache_core::cluster::machine::{
    ChangeShards, ClusterCommand, ClusterMachine, ClusterReply, DecideMigration, EndMigration,
    Form, Founder, Recover, RegisterNode, ReportLost, StartMigration,
};
use raftcache_core::cluster::ring;
use raftcache_core::cluster::table::{Migration, NodeInfo, Phase, RoutingTable};
use raftcache_core::types::Level;
use raftcache_core::types::limits::SHARD_BYTES_MAX_FLOOR;
use raftcache_core::types::{MigrationId, NodeId, ReplicaId, ShardId, Slot, SlotSet};

use crate::slots_model::machines::{Machine, Machines};

/// Slots that the model looks at: the first shard has them in the beginning.
pub const SLOTS: usize = 2;
/// Some of them, a bit each.
pub type SlotBits = u8;

static KNOWN: LazyLock<[Slot; SLOTS]> = LazyLock::new(|| {
    let owners = ring::assign(&[ShardId(0), ShardId(1)]);
    let mut first = (0..).map(Slot).zip(owners).filter(|(_, owner)| *owner == ShardId(0));
    std::array::from_fn(|_| first.next().expect("half of all slots are of the first shard").0)
});

/// The same slots as the product names them.
pub fn set_of(bits: SlotBits) -> SlotSet {
    (0..SLOTS).filter(|at| bits & (1 << at) != 0).map(|at| KNOWN[at]).collect()
}

/// Those of the model among some slots.
pub fn bits_of(slots: &SlotSet) -> SlotBits {
    (0..SLOTS).filter(|at| slots.contains(KNOWN[*at])).map(|at| 1 << at).sum()
}

/// What nodes and operators ask of the controller.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Step {
    /// The leader of a shard begins to give slots to the other one.
    Start { from: usize, slots: SlotBits },
    /// What becomes of a migration.
    Decide { migration: u8, commit: bool },
    /// A group has nothing left to do for it.
    End { migration: u8, shard: usize },
    /// All replicas of a shard are gone.
    Lose(usize),
    /// An operator wants all slots of a shard to be the other one's.
    Empty(usize),
    /// A node hears of the table, and of no later one.
    Keep,
    /// All replicas of the controller are gone: it begins anew from that table.
    Recover,
}

/// What is known of a migration.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Known {
    pub id: u8,
    pub from: usize,
    pub slots: SlotBits,
    /// `Some(true)` once it is committed, `Some(false)` once it is given up.
    pub decided: Option<bool>,
    /// Whether each shard has nothing left to do.
    pub ended: [bool; 2],
    /// The controller before may have committed it.
    pub doubtful: bool,
}

/// All of the table that decides what happens to the slots.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct View {
    /// What each shard owns.
    pub owned: [SlotBits; 2],
    /// What each shard is to own in the end.
    pub target: [SlotBits; 2],
    pub migrations: Vec<Known>,
    pub last_migration: u8,
    /// Slots that each group began with, and the epoch of its versions.
    pub genesis: [(SlotBits, u32); 2],
    /// Generation of each group, and the highest epoch of any version that it may have.
    pub generations: [(u32, u32); 2],
    /// How often the controller has begun anew.
    pub lineage: u64,
    /// The table from which it may have to.
    pub kept: Option<Box<View>>,
}

/// It takes long to apply a command, and all tests come to the same states.
pub static CONTROLLERS: LazyLock<Machines<Controller>> = LazyLock::new(Machines::default);

#[derive(Clone)]
pub struct Controller {
    machine: ClusterMachine,
    index: u64,
    /// Migrations by their order: a controller that begins anew counts on from another number.
    started: Vec<MigrationId>,
    kept: Option<Arc<RoutingTable>>,
    pub view: View,
}

impl Controller {
    /// Two shards of one replica each. The first one is to give its slots away.
    pub fn formed() -> Self {
        let (machine, view) = (ClusterMachine::default(), View::default());
        let (started, kept) = (Vec::new(), None);
        let mut controller = Controller { machine, index: 0, started, kept, view };
        let founders = vec![Founder { node: NodeId(1), store_id: 1 }];
        let form = Form {
            cluster_id: 1,
            founders,
            nodes_min: 3,
            shards: 2,
            replicas: 1,
            bytes_max: SHARD_BYTES_MAX_FLOOR,
            reads: Default::default(),
            on_majority_loss: Default::default(),
            pop_delivery: Default::default(),
            seed: 1,
            level: Level::ONE,
            eviction: Default::default(),
        };
        assert!(controller.log(ClusterCommand::Form(form)));
        for node in 1..=3 {
            let info = NodeInfo { store_id: node.into(), weight: 1, ..NodeInfo::default() };
            let (node, lost) = (NodeId(node), Vec::new());
            let register = RegisterNode { node, info, incarnation: 1, lost, level: Level::ONE };
            assert!(controller.log(ClusterCommand::RegisterNode(register)));
        }
        assert!(controller.apply(&Step::Empty(0)));
        controller
    }

    fn log(&mut self, command: ClusterCommand) -> bool {
        self.index += 1;
        matches!(self.machine.apply(self.index, 0, command), ClusterReply::Done { .. })
    }

    fn replicas(&self, shard: usize) -> Vec<ReplicaId> {
        let table = self.machine.table();
        table.shards[&id(shard)].all().map(|placed| placed.replica).collect()
    }
}

fn id(shard: usize) -> ShardId {
    ShardId(shard as u16)
}

/// Slots of which the table says that they are this shard's.
fn named(shard: usize, says: impl Fn(Slot) -> Option<ShardId>) -> SlotBits {
    (0..SLOTS).filter(|at| says(KNOWN[*at]) == Some(id(shard))).map(|at| 1 << at).sum()
}

impl Controller {
    fn known(&self, (migration, known): (&MigrationId, &Migration)) -> Known {
        let order = self.started.iter().position(|started| started == migration);
        let from = usize::from(known.from.0);
        let mut ended = [known.source_ended, known.target_ended];
        ended.rotate_left(from);
        Known {
            id: order.expect("it was started") as u8 + 1,
            from,
            slots: bits_of(&known.slots),
            decided: (known.phase != Phase::Running).then_some(known.phase == Phase::Committed),
            ended,
            doubtful: known.doubtful,
        }
    }

    fn look(&self, kept: Option<Box<View>>) -> View {
        let table = self.machine.table();
        View {
            owned: [0, 1].map(|shard| named(shard, |slot| table.owner(slot))),
            target: [0, 1].map(|shard| named(shard, |slot| table.target_of(slot))),
            migrations: table.migrations.iter().map(|known| self.known(known)).collect(),
            last_migration: self.started.len() as u8,
            genesis: [0, 1].map(|shard| {
                let genesis = &table.shards[&id(shard)].genesis;
                (bits_of(&genesis.slots), genesis.version_epoch)
            }),
            generations: [0, 1].map(|shard| {
                let placement = &table.shards[&id(shard)];
                (placement.generation.0, placement.version_epoch)
            }),
            lineage: table.lineage(),
            kept,
        }
    }

    /// Whoever is left has the table that was kept.
    fn recover(&mut self) -> bool {
        let Some(kept) = self.kept.take() else { return false };
        let table = kept.recovered(NodeId(1), 0);
        (self.machine, self.index) = (ClusterMachine::default(), 0);
        let recover = Recover { table, seed: 1, gone: BTreeSet::new() };
        self.log(ClusterCommand::Recover(Box::new(recover)))
    }
}

impl Machine for Controller {
    type Step = Step;
    type View = View;

    fn view(&self) -> View {
        self.view.clone()
    }

    fn apply(&mut self, step: &Step) -> bool {
        let done = match *step {
            Step::Start { from, slots } => {
                let driver = self.started.len() as u64;
                let (from, to, slots) = (id(from), id(1 - from), set_of(slots));
                let start = StartMigration { from, to, slots, driver };
                let done = self.log(ClusterCommand::StartMigration(start));
                self.started.extend(done.then(|| self.machine.table().last_migration));
                done
            }
            Step::Decide { migration, commit } => {
                let migration = self.started[usize::from(migration) - 1];
                self.log(ClusterCommand::DecideMigration(DecideMigration { migration, commit }))
            }
            Step::End { migration, shard } => {
                let (migration, shard) = (self.started[usize::from(migration) - 1], id(shard));
                self.log(ClusterCommand::EndMigration(EndMigration { migration, shard }))
            }
            Step::Lose(shard) => {
                let (node, replicas) = (NodeId(1), self.replicas(shard));
                let report = ReportLost { node, incarnation: 1, replicas };
                self.log(ClusterCommand::ReportLost(report))
            }
            Step::Empty(shard) => {
                self.log(ClusterCommand::ChangeShards(ChangeShards::Stop))
                    && self.log(ClusterCommand::ChangeShards(ChangeShards::Remove(id(shard))))
            }
            Step::Keep => {
                self.kept = Some(self.machine.table());
                let now = View { kept: None, ..self.view.clone() };
                self.view.kept = Some(Box::new(now));
                true
            }
            Step::Recover => self.recover(),
        };
        let kept = self.view.kept.take().filter(|_| self.kept.is_some());
        self.view = self.look(kept);
        done
    }
}
