use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::RoutingEpoch;

use super::*;
use crate::{EvictionPage, NodeStatus, NodeSummary, TableSummary};

/// A node for each list of faults. One with `None` does not answer.
fn cluster(nodes: &[Option<&[(FaultKind, &str)]>]) -> ClusterStatus {
    let report = |(node, faults): (NodeId, &Option<&[(FaultKind, &str)]>)| NodeReport {
        node,
        status: faults.map(|faults| NodeStatus {
            faults: faults.iter().map(|(kind, text)| Fault::new(*kind, *text)).collect(),
            ..NodeStatus::default()
        }),
        error: faults.is_none().then(|| "refused".to_owned()),
    };
    let nodes = Vec::from_iter((1..).map(NodeId).zip(nodes).map(report));
    let summary = |report: &NodeReport| NodeSummary {
        node: report.node,
        grpc_addr: String::new(),
        http_addr: String::new(),
        peer_addr: String::new(),
        zone: String::new(),
        holds: 1,
        controller: true,
        state: NodeState::Member,
    };
    let table = TableSummary {
        epoch: RoutingEpoch(1),
        cluster_id: String::new(),
        nodes: nodes.iter().map(summary).collect(),
        shards: Vec::new(),
        alarms: Vec::new(),
        eviction: EvictionPage::new(&RoutingTable::default()),
        follows: Vec::new(),
        slot_layout: None,
    };
    ClusterStatus { table, nodes, failures_survived: Some(0) }
}

#[test]
fn full_disks_are_one_cause_that_explains_the_refusals_of_another_node() {
    let full = [(FaultKind::CpuBusy, "busy"), (FaultKind::DiskFull, "7 bytes left")];
    let leader = [(FaultKind::RefusesForSpace, "refused"), (FaultKind::Unknown, "new")];
    let causes = cluster(&[Some(&leader), Some(&full), Some(&full)]).causes();
    let [disk, cpu] = &causes[..] else { panic!("{causes:?}") };
    assert_eq!(disk.title, "The disk is full on nodes 2 and 3");
    assert_eq!(disk.details, ["7 bytes left"]);
    assert!(disk.advice.starts_with("Free space") && !disk.advisory && cpu.advisory);
    assert_eq!(Vec::from_iter(&disk.explains), ["7 bytes left", "refused"]);
    assert_eq!(cluster(&[Some(&leader)]).causes(), [], "an effect is no cause");
}

#[test]
fn low_memory_is_part_of_full_memory_and_details_are_bounded() {
    let full = ["a", "b", "c", "d", "e"].map(|text| (FaultKind::MemoryFull, text));
    let causes = cluster(&[Some(&full), Some(&[full[0], (FaultKind::MemoryLow, "low")])]).causes();
    let [memory] = &causes[..] else { panic!("{causes:?}") };
    assert_eq!(memory.details, ["a", "node 1: b", "node 1: c", "and 2 more"]);
}

#[test]
fn a_missing_node_is_a_cause_unless_an_operator_took_it_out() {
    let mut status = cluster(&[Some(&[]), None, None]);
    status.nodes[0].status.as_mut().unwrap().peers_unreachable = vec![NodeId(2), NodeId(3)];
    status.table.nodes[2].state = NodeState::Maintenance;
    let causes = status.causes();
    assert!(causes.len() == 1 && causes[0].advice.starts_with("Start node 2,"), "{causes:?}");
    status.failures_survived = None;
    assert!(!status.causes()[0].advice.contains("replace"), "that needs a quorum");
}

#[test]
fn a_link_is_broken_if_both_ends_answer() {
    let mut status = cluster(&[Some(&[]), Some(&[])]);
    status.nodes[1].status.as_mut().unwrap().peers_unreachable = vec![NodeId(1)];
    assert_eq!(status.causes()[0].details, ["cannot connect to node 1"]);
}

#[test]
fn every_cause_has_one_remedy_and_an_entry_in_the_runbook() {
    let runbook = include_str!("../../../../docs/operate/runbook.md").to_lowercase();
    assert_eq!(REMEDIES.len(), FaultKind::NoControllerQuorum as usize);
    assert!(REMEDIES.is_sorted_by(|one, next| one.kind < next.kind));
    for Remedy { runbook: entry, .. } in REMEDIES.iter().chain([&NO_QUORUM]) {
        let entry = entry.to_lowercase();
        let forms = [format!("# {entry}\n"), format!("[{entry}]")];
        assert!(forms.iter().any(|form| runbook.contains(form)), "{entry}");
    }
}
