//! Names the causes of a cluster's trouble, for `raftcache status`, `raftcache doctor` and the console. Pure.
//!
//! Each node reports its own faults by kind. The nodes that do not answer and the broken links show only in the whole.
//! All faults of one kind are one cause, with one piece of advice.

mod fault;

use std::collections::{BTreeMap, BTreeSet};

use raftcache_core::types::NodeId;
use serde::Serialize;

pub use self::fault::{Fault, FaultKind};
use self::fault::{NO_QUORUM, REMEDIES, Remedy};
use crate::{ClusterStatus, NodeReport, NodeState};

/// Further messages of a cause are only counted.
const DETAILS_MAX: usize = 3;

#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Cause {
    pub kind: FaultKind,
    pub nodes: BTreeSet<NodeId>,
    pub title: String,
    /// The first messages, each with its nodes unless all of them report it.
    pub details: Vec<String>,
    /// Commands and settings are in backticks.
    pub advice: String,
    /// A heading or a link of the runbook.
    pub runbook: &'static str,
    /// See `FaultKind::is_advisory`.
    pub advisory: bool,
    /// The nodes' messages that need no advice of their own.
    pub explains: BTreeSet<String>,
}

impl ClusterStatus {
    /// The most urgent first.
    pub fn causes(&self) -> Vec<Cause> {
        let of_node = |report| self.faults(report).into_iter().map(move |it| (report.node, it));
        let faults = Vec::from_iter(self.nodes.iter().flat_map(of_node));
        let cause = |remedy: &Remedy| {
            let lacks_quorum = remedy.kind == NO_QUORUM.kind && self.failures_survived.is_none();
            Cause::new(if lacks_quorum { &NO_QUORUM } else { remedy }, &faults)
        };
        REMEDIES.iter().filter_map(cause).collect()
    }

    fn faults(&self, report: &NodeReport) -> Vec<Fault> {
        let Some(status) = &report.status else {
            let error = report.error.iter().filter(|_| !self.may_be_down(report.node));
            return error.map(|error| Fault::new(FaultKind::NodeDown, error)).collect();
        };
        let running = self.nodes.iter().filter(|peer| peer.status.is_some()).map(|peer| peer.node);
        let cut = running.filter(|peer| status.peers_unreachable.contains(peer));
        let links =
            cut.map(|peer| Fault::new(FaultKind::LinkBroken, format!("cannot connect to {peer}")));
        links.chain(status.faults.iter().cloned()).collect()
    }

    /// The node is in maintenance, or drained.
    fn may_be_down(&self, node: NodeId) -> bool {
        self.table.nodes.iter().filter(|it| it.node == node).any(|it| match it.state {
            NodeState::Maintenance => true,
            NodeState::Draining => it.holds == 0 && !it.controller,
            NodeState::Member | NodeState::Silent => false,
        })
    }
}

impl Cause {
    /// The advice for an effect, in a report that begins with the causes.
    pub const SEE_ABOVE: &str = "Remove the cause that is named above.";

    /// `None` if no fault is of the remedy's kind, or another cause explains them.
    fn new(remedy: &Remedy, faults: &[(NodeId, Fault)]) -> Option<Self> {
        let kind = remedy.kind;
        let mut by_text: BTreeMap<&str, BTreeSet<NodeId>> = BTreeMap::new();
        for (node, fault) in faults.iter().filter(|(_, fault)| fault.kind == kind) {
            by_text.entry(&fault.text).or_default().insert(*node);
        }
        let nodes = BTreeSet::from_iter(by_text.values().flatten().copied());
        let is_part = faults.iter().any(|(_, it)| it.kind != kind && it.kind.explains(kind));
        if nodes.is_empty() || is_part {
            return None;
        }
        let mut messages = Vec::from_iter(by_text);
        messages.sort_by_key(|(_, nodes)| nodes.first().copied());
        // The error of a call names its node or its address.
        let detail = |(text, of): &(&str, _)| match *of == nodes || kind == FaultKind::NodeDown {
            true => (*text).to_owned(),
            false => format!("{}: {text}", named(of)),
        };
        let mut details = Vec::from_iter(messages.iter().take(DETAILS_MAX).map(detail));
        if messages.len() > DETAILS_MAX {
            details.push(format!("and {} more", messages.len() - DETAILS_MAX));
        }
        let explained = faults.iter().filter(|(_, fault)| kind.explains(fault.kind));
        let names = named(&nodes);
        Some(Cause {
            kind,
            nodes,
            title: remedy.title.replace("NODES", &names),
            details,
            advice: remedy.advice.replace("NODES", &names),
            runbook: remedy.runbook,
            advisory: kind.is_advisory(),
            explains: explained.map(|(_, fault)| fault.text.clone()).collect(),
        })
    }
}

/// "node 1", or "nodes 1, 2 and 3".
fn named(nodes: &BTreeSet<NodeId>) -> String {
    let ids = Vec::from_iter(nodes.iter().map(|node| node.0.to_string()));
    match &ids[..] {
        [first @ .., last] if !first.is_empty() => format!("nodes {} and {last}", first.join(", ")),
        _ => format!("node {}", ids.concat()),
    }
}

#[cfg(test)]
mod tests;
