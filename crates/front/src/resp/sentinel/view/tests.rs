use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::table::{NodeInfo, ReplicaPlacement, ShardPlacement};
use raftcache_core::types::limits::SENTINEL_NAMES_MAX;
use raftcache_core::types::{Generation, ReplicaId, ShardId};

use super::*;
use crate::resp::sentinel::port_state::SentinelPortState;
use crate::resp::sentinel::{choose_master, events};

/// Three nodes that exchange reports in rounds of 250 ms.
struct ThreeNodes {
    views: [SentinelView; 3],
    fitness: [Fitness; 3],
    /// The position of a node that neither hears nor is heard.
    isolated: Option<usize>,
    /// The connections of the isolated node are down too.
    is_disconnected: bool,
    at: Instant,
    table: RoutingTable,
}

fn id(position: usize) -> NodeId {
    NodeId(position as u64 + 1)
}

impl ThreeNodes {
    /// The shards are not placed yet.
    fn forming() -> Self {
        ThreeNodes {
            views: Default::default(),
            fitness: [Fitness::NoQuorum; 3],
            isolated: None,
            is_disconnected: false,
            at: now(),
            table: RoutingTable {
                nodes: (0..3).map(|at| (id(at), NodeInfo::default())).collect(),
                ..RoutingTable::default()
            },
        }
    }

    fn settled() -> Self {
        let mut nodes = ThreeNodes { fitness: [Fitness::Ready; 3], ..Self::forming() };
        nodes.table.slots = vec![ShardId(0)];
        nodes.run(3);
        assert_eq!(nodes.masters(), [Some(1); 3]);
        nodes
    }

    /// A new cluster, whose only shard node 2 should lead. That node is not ready yet.
    fn placed() -> Self {
        let mut nodes = Self::forming();
        nodes.run(12);
        assert_eq!(nodes.masters(), [None; 3]);
        let replicas =
            [1, 0, 2].map(|at| ReplicaPlacement { node: id(at), replica: ReplicaId(at as u64) });
        let placement = ShardPlacement::new(Generation::default(), 1, 1, replicas.into());
        nodes.table.shards.insert(ShardId(0), placement);
        nodes.table.slots = vec![ShardId(0)];
        nodes.fitness = [Fitness::Ready, Fitness::NotReady, Fitness::Ready];
        nodes
    }

    fn masters(&self) -> [Option<u64>; 3] {
        self.views.each_ref().map(|view| view.master.map(|node| node.0))
    }

    fn report(&self, from: usize) -> SentinelReport {
        let (view, host) = (&self.views[from], format!("n{}", from + 1));
        let details = Some(ReportDetails {
            data_address: Some((host.clone(), 6380)),
            sentinel_address: Some((host.clone(), 26379)),
            candidate: view.candidate(),
            master: view.master,
            epoch: view.epoch,
            is_cut_off: view.is_cut_off,
            ..ReportDetails::default()
        });
        let fitness = self.fitness[from];
        SentinelReport {
            fitness,
            is_used: false,
            has_named_receiver: false,
            host,
            port: 6379,
            details,
        }
    }

    /// Returns the events of node 3.
    fn run(&mut self, rounds: usize) -> Vec<String> {
        let table = self.table.clone();
        let mut published = Vec::new();
        for _ in 0..rounds {
            self.at += Duration::from_millis(250);
            let old = self.views[2].clone();
            for to in [2, 1, 0] {
                let hears =
                    |from: &usize| *from == to || ![Some(*from), Some(to)].contains(&self.isolated);
                let reports = (0..3)
                    .filter(hears)
                    .map(|from| (id(from), (self.report(from), self.at)))
                    .collect();
                let is_connected =
                    |node: NodeId| !self.is_disconnected || hears(&(node.0 as usize - 1));
                self.views[to].observe(reports, &table, is_connected, self.at);
                self.views[to].decide(id(to), &table, self.at);
            }
            published.extend(events::between(&old, &self.views[2], id(2), "m"));
        }
        published.iter().map(|(channel, message)| format!("{channel} {message}")).collect()
    }
}

fn assert_in_order(events: &[String], expected: &[&str]) {
    let mut rest = events.iter();
    for event in expected {
        assert!(rest.any(|it| it == event), "{event} in {events:#?}");
    }
}

#[test]
fn a_silent_master_is_replaced_and_returns_as_a_replica() {
    let mut nodes = ThreeNodes::settled();
    nodes.isolated = Some(0);
    assert!(nodes.run(3).is_empty());
    let failover = [
        "+sdown master m n1 6380",
        "+odown master m n1 6380 #quorum 2/2",
        "+promoted-slave slave n2:6380 n2 6380 @ m n1 6380",
        "+slave-reconf-done slave n3:6380 n3 6380 @ m n1 6380",
        "+switch-master m n1 6380 n2 6380",
        "+slave slave n1:6380 n1 6380 @ m n2 6380",
        "+sdown slave n1:6380 n1 6380 @ m n2 6380",
    ];
    assert_in_order(&nodes.run(2), &failover);
    assert!(nodes.views[1].has_master_role(id(1)) && !nodes.views[2].has_master_role(id(2)));
    nodes.isolated = None;
    let back = [
        "-sdown slave n1:6380 n1 6380 @ m n2 6380",
        "+convert-to-slave slave n1:6380 n1 6380 @ m n2 6380",
    ];
    assert_in_order(&nodes.run(6), &back);
    assert_eq!(nodes.views.map(|view| view.epoch), [2; 3]);
}

fn switches(events: &[String]) -> usize {
    events.iter().filter(|event| event.starts_with("+switch-master")).count()
}

#[test]
fn the_first_master_is_the_node_that_leads_although_others_are_ready_before_it() {
    let mut nodes = ThreeNodes::placed();
    nodes.run(2);
    assert_eq!(nodes.masters(), [Some(2); 3], "before it is ready");
    nodes.run(8);
    nodes.fitness[1] = Fitness::Ready;
    nodes.run(40);
    assert_eq!(nodes.masters(), [Some(2); 3]);
    assert_eq!(nodes.views.map(|view| view.epoch), [1; 3]);
}

#[test]
fn the_first_master_is_replaced_if_it_stays_unready_or_stops() {
    let mut nodes = ThreeNodes::placed();
    nodes.run(16);
    assert_eq!(nodes.masters(), [Some(1); 3]);

    let mut nodes = ThreeNodes::placed();
    nodes.fitness[1] = Fitness::Ready;
    nodes.run(2);
    nodes.fitness[1] = Fitness::NotReady;
    nodes.run(4);
    assert_eq!(nodes.masters(), [Some(1); 3], "it has been ready, so nobody waits for it");
}

#[test]
fn a_node_that_restarts_names_the_running_master() {
    let mut nodes = ThreeNodes::placed();
    nodes.run(16);
    nodes.views[1] = SentinelView::default();
    nodes.run(1);
    assert_eq!(nodes.masters(), [Some(1); 3]);
    assert!(!nodes.views[1].has_master_role(id(1)));
}

#[test]
fn a_failure_of_any_length_moves_the_master_at_most_once() {
    for rounds in [1, 2, 3, 4, 5, 6, 12, 44, 240] {
        let mut nodes = ThreeNodes::settled();
        nodes.isolated = Some(0);
        let mut events = nodes.run(rounds);
        nodes.isolated = None;
        events.extend(nodes.run(40));
        let count = switches(&events) as u64;
        assert!(count == 1 || (count == 0 && rounds < 5), "{rounds} rounds: {events:#?}");
        assert_eq!(nodes.masters(), [Some(1 + count); 3], "{rounds} rounds");
    }
}

#[test]
fn the_master_stays_while_leaders_move_and_leaves_for_maintenance() {
    let mut nodes = ThreeNodes::settled();
    for (leader, rounds) in [(1, 1), (2, 12), (1, 240), (2, 4)] {
        let replicas = vec![ReplicaPlacement { node: id(leader), replica: ReplicaId(1) }];
        let placement = ShardPlacement::new(Generation::default(), 1, 1, replicas);
        nodes.table.shards.insert(ShardId(0), placement);
        assert_eq!(switches(&nodes.run(rounds)), 0);
        let reports = (0..3).map(|from| (id(from), nodes.report(from))).collect();
        assert_eq!(choose_master(id(2), &reports, &nodes.table), Some(id(0)), "the plain port");
    }
    nodes.table.maintenance.insert(id(0));
    assert_eq!(switches(&nodes.run(12)), 1);
    nodes.table.maintenance.clear();
    assert_eq!(switches(&nodes.run(12)), 0);
    assert_eq!(nodes.masters(), [Some(3); 3]);
}

#[test]
fn an_isolated_replica_calls_no_client_to_itself() {
    let mut nodes = ThreeNodes::settled();
    nodes.isolated = Some(2);
    assert!(nodes.run(4).iter().all(|event| event.starts_with("+sdown ")));
    assert!(nodes.views[2].is_cut_off);
    assert_eq!(nodes.masters(), [Some(1), Some(1), None]);
    nodes.isolated = None;
    nodes.run(1);
    assert_eq!(nodes.masters(), [Some(1); 3]);
}

#[test]
fn survivors_answer_through_a_slow_election_but_not_for_ever() {
    let mut nodes = ThreeNodes::settled();
    (nodes.isolated, nodes.fitness) = (Some(0), [Fitness::NoQuorum; 3]);
    nodes.run(16);
    assert_eq!(nodes.masters(), [None, Some(2), Some(2)]);
    nodes.run(8);
    assert_eq!(nodes.masters(), [None; 3]);
    nodes.fitness = [Fitness::Ready; 3];
    nodes.run(4);
    assert_eq!(nodes.masters(), [None, Some(2), Some(2)]);
}

#[test]
fn a_node_keeps_its_clients_after_its_own_stall() {
    let mut nodes = ThreeNodes::settled();
    nodes.run(4);
    nodes.at += DOWN_AFTER;
    (nodes.isolated, nodes.is_disconnected) = (Some(0), true);
    nodes.fitness[0] = Fitness::NoQuorum;
    nodes.run(4);
    assert!(!nodes.views[0].is_cut_off);
    nodes.run(1);
    assert!(nodes.views[0].is_cut_off_confirmed);
}

#[test]
fn late_reports_alone_confirm_no_cut_off() {
    let mut nodes = ThreeNodes::settled();
    nodes.isolated = Some(0);
    nodes.run(40);
    assert!(nodes.views[0].is_cut_off && !nodes.views[0].is_cut_off_confirmed);
    nodes.is_disconnected = true;
    nodes.run(1);
    assert!(nodes.views[0].is_cut_off_confirmed);
}

#[test]
fn a_stopping_master_waits_until_no_sentinel_names_it() {
    let mut nodes = ThreeNodes::settled();
    nodes.fitness[0] = Fitness::NotReady;
    nodes.run(2);
    assert!(nodes.views[0].awaits_successor(id(0)));
    nodes.run(3);
    assert!(!nodes.views[0].awaits_successor(id(0)));
    assert_eq!(nodes.masters(), [Some(2); 3]);
}

#[test]
fn reports_without_details_give_a_plain_port_and_no_replicas() {
    let (peers, mut view) = (ThreeNodes::settled(), SentinelView::default());
    let nodes = (0..3).map(|at| (id(at), NodeInfo::default())).collect();
    let table = RoutingTable { nodes, slots: vec![ShardId(0)], ..RoutingTable::default() };
    let plain =
        |from| (id(from), (SentinelReport { details: None, ..peers.report(from) }, peers.at));
    view.observe((0..3).map(plain).collect(), &table, |_| true, peers.at);
    view.decide(id(2), &table, peers.at);
    assert_eq!(view.master().unwrap().address(), ("n1".to_owned(), 6379));
    assert_eq!(view.replicas().count(), 0);
}

#[test]
fn no_name_replaces_another() {
    let port = SentinelPortState::default();
    port.learn_name("orders");
    port.learn_name("two words");
    (0..2 * SENTINEL_NAMES_MAX).for_each(|number| port.learn_name(&number.to_string()));
    let names = port.names.lock();
    assert!(names.contains("orders") && !names.contains("two words"));
    assert_eq!(names.len(), SENTINEL_NAMES_MAX);
}
