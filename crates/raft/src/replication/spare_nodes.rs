//! Keeps the groups of a node from choosing opposite spare followers (docs/adr/0009-batching.md).
//!
//! The entries of a beat share a message and a follower's flush only if they go to the same node.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use raftcache_core::types::NodeId;

/// The choices of one node's groups since the last contest. Clones share them. parking_lot: held for a look-up.
#[derive(Clone, Debug, Default)]
pub struct SpareNodes(Arc<Mutex<SpareChoices>>);

#[derive(Debug, Default)]
struct SpareChoices {
    contest: u64,
    /// A spare node, and a node that answered before it.
    pairs: BTreeSet<(NodeId, NodeId)>,
}

impl SpareNodes {
    /// Whether `spare` may pause while the `faster` nodes form the majority. The first choice after a contest stands.
    pub(crate) fn choose(
        &self,
        contest: u64,
        spare: NodeId,
        mut faster: impl Iterator<Item = NodeId> + Clone,
    ) -> bool {
        let mut choices = self.0.lock();
        if choices.contest < contest {
            *choices = SpareChoices { contest, pairs: BTreeSet::new() };
        }
        let pairs = faster.clone().map(|node| (spare, node));
        let agrees = faster.all(|node| !choices.pairs.contains(&(node, spare)));
        if agrees {
            choices.pairs.extend(pairs);
        }
        agrees
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_choice_between_two_nodes_stands_until_the_next_contest() {
        let nodes = SpareNodes::default();
        let choose = |contest, spare, faster| {
            nodes.choose(contest, NodeId(spare), [NodeId(faster)].into_iter())
        };
        assert!(choose(1, 2, 3));
        assert!(!choose(1, 3, 2));
        assert!(choose(1, 2, 3));
        assert!(choose(1, 4, 2), "a group with other followers");
        assert!(choose(2, 3, 2));
        assert!(!choose(2, 2, 3));
    }
}
