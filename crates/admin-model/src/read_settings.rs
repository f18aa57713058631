//! Which nodes use lease reads, for `raftcache status` and `raftcache doctor`.

use std::fmt;

use raftcache_core::cluster::table::LinearizableReads;

use crate::NodeStatus;

/// The ids of the nodes, by their `cluster.linearizable_reads`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ReadSettings {
    lease: Vec<u64>,
    quorum: Vec<u64>,
}

impl ReadSettings {
    pub fn new<'a>(statuses: impl IntoIterator<Item = &'a NodeStatus>) -> Self {
        let mut all = ReadSettings::default();
        for status in statuses {
            let nodes = match status.linearizable_reads {
                LinearizableReads::Lease => &mut all.lease,
                LinearizableReads::Quorum => &mut all.quorum,
            };
            nodes.push(status.node.0);
        }
        all
    }

    pub fn has_leases(&self) -> bool {
        !self.lease.is_empty()
    }

    /// Whether a client's guarantee depends on its node.
    pub fn differ(&self) -> bool {
        self.has_leases() && !self.quorum.is_empty()
    }
}

impl fmt::Display for ReadSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at = |nodes: &[u64]| {
            let ids = Vec::from_iter(nodes.iter().map(u64::to_string)).join(", ");
            format!("at {} {ids}", if nodes.len() == 1 { "node" } else { "nodes" })
        };
        f.write_str("linearizable reads are confirmed ")?;
        if self.differ() {
            return write!(f, "by lease {}; by quorum {}", at(&self.lease), at(&self.quorum));
        }
        f.write_str(if self.has_leases() { "by lease" } else { "by quorum" })
    }
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::NodeId;

    use super::*;

    #[test]
    fn nodes_are_named_only_if_they_differ() {
        let (lease, quorum) = (LinearizableReads::Lease, LinearizableReads::Quorum);
        for (settings, differ, text) in [
            ([quorum; 3], false, "by quorum"),
            ([lease; 3], false, "by lease"),
            ([lease, quorum, lease], true, "by lease at nodes 1, 3; by quorum at node 2"),
        ] {
            let statuses = Vec::from_iter((1..).zip(settings).map(|(id, linearizable_reads)| {
                NodeStatus { node: NodeId(id), linearizable_reads, ..NodeStatus::default() }
            }));
            let found = ReadSettings::new(&statuses);
            assert_eq!(found.to_string(), format!("linearizable reads are confirmed {text}"));
            assert_eq!(found.differ(), differ, "{text}");
        }
    }
}
