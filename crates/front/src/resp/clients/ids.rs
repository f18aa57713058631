//! Client ids that are unique in the cluster (docs/adr/0018-leaders-and-clients.md).
//!
//! ```text
//! 0 (11 bits) | node id modulo 1024 (10 bits) | serial number (43 bits)
//! ```
//!
//! The serial numbers of a process start at random. So an id from before a restart names no later client, and nodes with
//! the same bits share no id.
//!
//! An id stays below 2^53, which JavaScript and Lua hold exactly. A random start needs neither a disk nor a clock. An
//! old id names one of 10,000 later clients with a chance of 1 in 400 million.

use std::sync::atomic::{AtomicU64, Ordering};

use raftcache_core::types::NodeId;

const NODE_BITS: u32 = 10;
const SERIAL_BITS: u32 = 43;
const _: () = assert!(NODE_BITS + SERIAL_BITS <= f64::MANTISSA_DIGITS, "JavaScript rounds no id");

/// By default it counts from 1, for clients that no other node can name.
#[derive(Debug, Default)]
pub(in crate::resp) struct ClientIds {
    /// The id before the first.
    start: u64,
    issued: AtomicU64,
}

fn node_bits(node: NodeId) -> u64 {
    node.0 % (1 << NODE_BITS)
}

/// Whether `node` may have issued this id.
pub(super) fn may_be_of(id: u64, node: NodeId) -> bool {
    id >> SERIAL_BITS == node_bits(node)
}

impl ClientIds {
    pub(super) fn of_node(node: NodeId) -> Self {
        // The upper half lasts for 13 years at 10,000 connections a second.
        let serial = rand::random::<u64>() % (1 << (SERIAL_BITS - 1));
        ClientIds { start: (node_bits(node) << SERIAL_BITS) | serial, issued: AtomicU64::new(0) }
    }

    pub(super) fn issue(&self) -> u64 {
        self.start + self.issued.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub(super) fn issued(&self) -> u64 {
        self.issued.load(Ordering::Relaxed)
    }

    /// Later clients have higher ids.
    pub(in crate::resp) fn last(&self) -> u64 {
        self.start + self.issued()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn ids_name_their_node_and_differ_between_nodes_and_starts() {
        let mut seen = BTreeSet::new();
        for node in [1, 1, 1023, 1024, 1025, u64::MAX].map(NodeId) {
            let ids = ClientIds::of_node(node);
            let id = ids.issue();
            assert!((1..1 << 53).contains(&id) && seen.insert(id), "{id}");
            assert!(may_be_of(id, node) && !may_be_of(id, NodeId(2)), "{id}");
            assert_eq!((ids.issue(), ids.last(), ids.issued()), (id + 1, id + 1, 2));
        }
    }
}
