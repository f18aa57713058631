//! The payload of `FrameKind::Sentinel`. The routing table has neither a node's readiness nor, beside a cluster port, its
//! plain port.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use bytes::Bytes;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::NodeId;
use serde::{Deserialize, Serialize};

use crate::safeguards::FrontSafeguards as _;

pub(in crate::resp) type HostPort = (String, u16);

/// How well a node can serve clients, the worst first. The numbers go over the wire.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Fitness {
    NoQuorum = 0,
    /// Or ready, but much slower than its peers.
    NotReady = 1,
    Ready = 2,
}

/// The node that suits best as master.
///
/// Each of `nodes` comes with the master that it names. Many clients reconnect at a switch, so the master that most nodes
/// name stays until another node is fitter. Only a new master is chosen by the shards that it should lead.
pub(super) fn best_node(
    nodes: impl Iterator<Item = (NodeId, Fitness, Option<NodeId>)>,
    table: &RoutingTable,
) -> Option<NodeId> {
    let nodes = Vec::from_iter(nodes);
    let best = nodes.iter().max_by_key(|(node, fitness, _)| {
        let votes = nodes.iter().filter(|(_, _, master)| *master == Some(*node)).count();
        let leaders =
            table.active_shards().filter_map(|shard| table.shards[&shard].replicas.first());
        let led = leaders.filter(|leader| leader.node == *node).count();
        let stays = !table.draining.contains(node) && !table.maintenance.contains(node);
        (*fitness, stays, votes, led, Reverse(*node))
    });
    // The leaders come to the master later. Until then it forwards.
    best.map(|(node, ..)| *node).filter(|node| {
        !is_disabled(Safeguard::MasterNamedAtOnce) || table.preferred_on(*node).next().is_some()
    })
}

/// What the Sentinel port needs of a node. It follows the host and a zero byte, as JSON.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct ReportDetails {
    /// `advertise.resp_sentinel`.
    pub(super) data_address: Option<HostPort>,
    /// `advertise.sentinel`.
    pub(super) sentinel_address: Option<HostPort>,
    pub(super) run_id: String,
    pub(super) candidate: Option<NodeId>,
    pub(super) master: Option<NodeId>,
    pub(super) epoch: u64,
    pub(super) is_cut_off: bool,
    pub(super) names: BTreeSet<String>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::resp) struct SentinelReport {
    pub(super) fitness: Fitness,
    /// The node knows that the cluster has Sentinel clients.
    pub(super) is_used: bool,
    /// The node may have named the report's receiver to a client as its master.
    pub(super) has_named_receiver: bool,
    /// The host of the node's `advertise.resp`.
    pub(in crate::resp) host: String,
    pub(in crate::resp) port: u16,
    /// In a cluster with a Sentinel port. Sentinel clients of the plain port cause one too, with only `master`.
    pub(super) details: Option<ReportDetails>,
}

impl SentinelReport {
    /// Whether the sender repeats it several times a second.
    pub(super) fn is_frequent(&self) -> bool {
        self.is_used || self.details.is_some()
    }

    /// The master that the sender names.
    pub(super) fn master(&self) -> Option<NodeId> {
        self.details.as_ref()?.master
    }

    /// The host and the port with a space between them, as in `+switch-master`.
    pub(super) fn host_and_port(&self) -> String {
        format!("{} {}", self.host, self.port)
    }

    pub(super) fn encode(&self) -> Bytes {
        let [low, high] = self.port.to_le_bytes();
        let flags = u8::from(self.is_used) | (u8::from(self.has_named_receiver) << 1);
        let head = [self.fitness as u8, flags, low, high];
        let mut frame = [&head[..], self.host.as_bytes()].concat();
        if let Some(details) = &self.details {
            frame.push(0);
            serde_json::to_writer(&mut frame, details).expect("texts and numbers are valid JSON");
        }
        frame.into()
    }

    pub(super) fn decode(frame: &[u8]) -> Option<Self> {
        let [fitness, flags, low, high, rest @ ..] = frame else { return None };
        let mut parts = rest.splitn(2, |byte| *byte == 0);
        let all = [Fitness::NoQuorum, Fitness::NotReady, Fitness::Ready];
        Some(SentinelReport {
            fitness: *all.get(usize::from(*fitness))?,
            is_used: flags & 1 != 0,
            has_named_receiver: flags & 2 != 0,
            host: std::str::from_utf8(parts.next()?).ok()?.to_owned(),
            port: u16::from_le_bytes([*low, *high]),
            details: parts.next().map(serde_json::from_slice).transpose().ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let report = SentinelReport {
            fitness: Fitness::Ready,
            is_used: true,
            has_named_receiver: true,
            host: "h".to_owned(),
            port: 259,
            details: None,
        };
        assert_eq!(report.encode()[..], [2, 3, 3, 1, b'h']);
        assert_eq!(SentinelReport::decode(&report.encode()), Some(report.clone()));
        let details = ReportDetails {
            data_address: Some(("d".to_owned(), 7)),
            master: Some(NodeId(2)),
            ..ReportDetails::default()
        };
        let report = SentinelReport { details: Some(details), ..report };
        let json = concat!(
            r#"{"data_address":["d",7],"sentinel_address":null,"run_id":"","candidate":null,"#,
            r#""master":2,"epoch":0,"is_cut_off":false,"names":[]}"#
        );
        assert_eq!(report.encode(), [&[2, 3, 3, 1, b'h', 0][..], json.as_bytes()].concat());
        assert_eq!(SentinelReport::decode(&report.encode()), Some(report));
        for malformed in [&[2, 1, 3][..], &[3, 1, 3, 1], &[2, 1, 3, 1, 0xff], &[2, 1, 3, 1, 0, 1]] {
            assert_eq!(SentinelReport::decode(malformed), None);
        }
    }
}
