use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::eviction_config::EvictionConfig;
use raftcache_core::cluster::machine::{
    ChangeShards, ClusterCommand, ClusterMachine, ClusterReply, Form, Founder, Reconfigure,
    RegisterNode,
};
use raftcache_core::cluster::sizing::NodeMemory;
use raftcache_core::cluster::table::NodeInfo;
use raftcache_core::types::{GroupId, Level};
use raftcache_service::ReplicaStatus;

use super::*;

pub(crate) const GIB: u64 = 1 << 30;
const MAXMEMORY: u64 = 12 * GIB;

pub(crate) struct SplitScene {
    pub(crate) machine: ClusterMachine,
    index: u64,
    pub(crate) view: HotView,
}

impl SplitScene {
    fn new(nodes: u64) -> Self {
        Self::formed(nodes, 1, Level::THREE)
    }

    pub(crate) fn formed(nodes: u64, shards: u16, level: Level) -> Self {
        let mut scene =
            SplitScene { machine: ClusterMachine::default(), index: 0, view: HotView::default() };
        scene.apply(ClusterCommand::Form(Form {
            cluster_id: 1,
            founders: (1..=3).map(|id| Founder { node: NodeId(id), store_id: id.into() }).collect(),
            nodes_min: 3,
            shards,
            replicas: 3,
            bytes_max: MAXMEMORY,
            reads: Default::default(),
            on_majority_loss: Default::default(),
            pop_delivery: Default::default(),
            seed: 1,
            level,
            eviction: EvictionConfig { maxmemory: MAXMEMORY, ..Default::default() },
        }));
        (1..=nodes).for_each(|id| scene.join(id, MAXMEMORY));
        scene
    }

    pub(crate) fn apply(&mut self, command: ClusterCommand) -> bool {
        self.index += 1;
        matches!(self.machine.apply(self.index, 0, command), ClusterReply::Done { .. })
    }

    pub(crate) fn reconfigure(&mut self, command: Reconfigure) -> bool {
        self.apply(ClusterCommand::Reconfigure(command))
    }

    pub(crate) fn join(&mut self, id: u64, maxmemory: u64) {
        let (node, info) =
            (NodeId(id), NodeInfo { store_id: id.into(), weight: 1, ..Default::default() });
        let register =
            RegisterNode { node, info, incarnation: 1, lost: Vec::new(), level: Level::MAX };
        assert!(self.apply(ClusterCommand::RegisterNode(register)));
        let memory = NodeMemory { maxmemory, ..Default::default() };
        assert!(self.reconfigure(Reconfigure::NodeMemory { node, incarnation: 1, memory }));
        self.view.nodes.insert(node, NodeActivity::default());
    }

    pub(crate) fn leader(&mut self) -> &mut NodeActivity {
        let leader = self.view.nodes.get_mut(&NodeId(1)).unwrap();
        leader.shards.insert(ShardId(0), 10_000);
        leader
    }

    /// Runs until no split comes for ten minutes. Returns each one's wait in seconds, and its number of shards.
    fn run(&mut self, bytes: u64) -> Vec<(u64, u16)> {
        let (mut policy, mut splits) =
            (SplitPolicy::new(4 * GIB, Duration::from_secs(300)), Vec::new());
        loop {
            let (table, began) = (self.machine.table(), now());
            let bytes = bytes / table.shards.len() as u64;
            let status = |shard| ReplicaStatus {
                group: GroupId::of_shard(shard),
                bytes,
                ..Default::default()
            };
            let usage = ShardUsage::new(
                table.shards.keys().flat_map(|shard| [*shard; 3]).map(status).collect(),
            );
            let due = (0..600).step_by(10).find_map(|at| {
                Some((
                    at,
                    policy.observe(began + Duration::from_secs(at), &table, &usage, &self.view)?,
                ))
            });
            let Some((at, PlannedSplit { from, to, .. })) = due else { return splits };
            assert!(self.reconfigure(Reconfigure::Split { from, to }));
            assert!(!self.reconfigure(Reconfigure::Split { from, to }), "a repeat");
            // The policy does not look at the slots.
            self.apply(ClusterCommand::ChangeShards(ChangeShards::Stop));
            let table = self.machine.table();
            assert!(table.nodes.keys().all(|node| table.budget_of(*node) == MAXMEMORY));
            splits.push((at, to));
        }
    }
}

#[test]
fn size_splits_unless_requests_span_slots() {
    let mut scene = SplitScene::new(3);
    assert_eq!(scene.run(4 * GIB), []);
    scene.leader().mix.spanning = 101;
    assert_eq!(scene.run(MAXMEMORY), []);
    scene.leader().mix.spanning = 100;
    assert_eq!(scene.run(MAXMEMORY), [(300, 2), (300, 3)]);
}

#[test]
fn a_full_node_splits_into_as_many_shards_as_gain_room() {
    for (nodes, shards) in [(4, 4), (5, 3), (6, 2), (9, 2)] {
        let mut scene = SplitScene::new(nodes);
        scene.leader().mix.spanning = 10_000;
        assert_eq!(scene.run(8 * GIB), []);
        assert_eq!(scene.run(9 * GIB), [(30, shards)], "{nodes} nodes");
    }
}

#[test]
fn a_small_node_gets_no_more_than_it_holds() {
    let mut scene = SplitScene::new(3);
    scene.join(4, GIB);
    assert_eq!(scene.run(MAXMEMORY), []);
}

#[test]
fn load_splits_while_cores_or_nodes_are_idle() {
    let mut scene = SplitScene::new(3);
    let process = &mut scene.leader().process;
    (process.cores, process.cpu_percent, process.apply_percent) = (4, 40, 75);
    assert_eq!(scene.run(0), [(300, 2), (300, 3), (300, 4)]);

    let mut scene = SplitScene::new(3);
    scene.leader().process.cpu_percent = 95;
    assert_eq!(scene.run(0), [], "its own plain clients");
    scene.leader().process.has_routing_clients = true;
    assert_eq!(scene.run(0), [(300, 2), (300, 3)]);
}

#[test]
fn a_split_is_in_snapshots_and_keeps_no_slot_from_a_removal() {
    let mut scene = SplitScene::new(3);
    assert!(scene.reconfigure(Reconfigure::Split { from: 1, to: 2 }));
    assert!(scene.reconfigure(Reconfigure::KeepSlot(7)));
    assert!(!scene.reconfigure(Reconfigure::KeepSlot(u16::MAX)));
    let decoded = ClusterMachine::decode_snapshot(&scene.machine.encode_snapshot()).unwrap();
    assert!(decoded == scene.machine && decoded.table().balancing.is_splitting);
    assert!(scene.apply(ClusterCommand::ChangeShards(ChangeShards::Remove(ShardId(0)))));
    assert!(!scene.reconfigure(Reconfigure::KeepSlot(7)));
}
