//! The placement policy: which nodes hold the replicas of each shard, which of them should lead, and which replica
//! should move. Pure.

use std::cmp::Ordering;
use std::collections::{BTreeMap, VecDeque};

use crate::types::NodeId;

/// A node that may be given replicas.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Site {
    /// Failure domain.
    pub zone: String,
    /// Nodes hold replicas in this proportion. 0 counts as 1.
    pub weight: u32,
}

/// Nodes that may be given replicas.
pub type Sites = BTreeMap<NodeId, Site>;

/// The replicas of a node relative to its weight.
#[derive(Clone, Copy, Debug)]
struct NodeLoad {
    /// `2 * replicas - 1`: what the last replica adds to the sum of squares.
    held: u64,
    weight: u64,
}

impl Ord for NodeLoad {
    fn cmp(&self, other: &Self) -> Ordering {
        (self.held * other.weight).cmp(&(other.held * self.weight))
    }
}

impl PartialEq for NodeLoad {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for NodeLoad {}

impl PartialOrd for NodeLoad {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl NodeLoad {
    /// The load of a node that holds `replicas`, the last of which is the one in question.
    fn of(sites: &Sites, node: NodeId, replicas: usize) -> Self {
        let weight = sites.get(&node).map_or(1, |site| site.weight.max(1));
        NodeLoad { held: (2 * replicas as u64).saturating_sub(1), weight: weight.into() }
    }
}

/// For each shard its nodes, the preferred leader first.
///
/// A shard has at most one replica on a node, so it gets `min(factor, nodes)` of them. They stand
/// in different zones as far as there are zones; among those, the nodes with the fewest replicas
/// are taken, for their weight. Preferred leaders are spread as evenly as the replicas allow.
pub fn plan(sites: &Sites, shards: u16, factor: u16) -> Vec<Vec<NodeId>> {
    let mut held: BTreeMap<NodeId, usize> = sites.keys().map(|node| (*node, 0)).collect();
    let mut placed: Vec<Vec<NodeId>> = Vec::with_capacity(usize::from(shards));
    for _ in 0..shards {
        let mut nodes = Vec::new();
        add_nodes(sites, &mut held, &mut nodes, usize::from(factor));
        placed.push(nodes);
    }
    // So that nothing has to move as soon as it is placed.
    while let Some(next) = misplaced(sites, &held, placed.iter().map(|nodes| Some(&nodes[..]))) {
        let place = &mut placed[next.shard][next.replica];
        *held.entry(*place).or_default() -= 1;
        *held.entry(next.to).or_default() += 1;
        *place = next.to;
    }
    prefer_leaders(&mut placed);
    placed
}

/// A replica that should move to another node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Misplaced {
    /// Index of the shard.
    pub shard: usize,
    /// Index of the replica within the shard.
    pub replica: usize,
    /// The node that should hold it.
    pub to: NodeId,
}

/// The replica that most needs another node: first one on a node that is not in `sites`, then one that shares its
/// zone with more replicas of its shard than it has to, then one of the node that holds the most for its weight.
/// `held` counts what each node holds; a shard that is `None` is left as it is.
///
/// Invariant: each move reduces, in lexicographic order, the replicas outside `sites`, the pairs of a shard's replicas
/// in one zone, and the sum of the squares of `held`, each divided by the node's weight. So the moves terminate.
pub fn misplaced<'a>(
    sites: &Sites,
    held: &BTreeMap<NodeId, usize>,
    placed: impl Iterator<Item = Option<&'a [NodeId]>>,
) -> Option<Misplaced> {
    let holds = |node: NodeId| held.get(&node).copied().unwrap_or(0);
    let mut worst = None;
    for (shard, nodes) in placed.enumerate().filter_map(|(at, nodes)| nodes.map(|n| (at, n))) {
        for (replica, from) in nodes.iter().enumerate() {
            let others: Vec<NodeId> = nodes.iter().copied().filter(|node| node != from).collect();
            let Some(to) = best_node(sites, held, &others, Some(*from)) else { continue };
            let crowded = |node: NodeId| in_zone_of(sites, &others, node);
            let gain = crowded(*from).checked_sub(crowded(to));
            let may_stay = sites.contains_key(from);
            let load = NodeLoad::of(sites, *from, holds(*from));
            let evens = gain == Some(0) && load > NodeLoad::of(sites, to, holds(to) + 1);
            if may_stay && !evens && gain.is_none_or(|gain| gain == 0) {
                continue;
            }
            let need = (!may_stay, gain.unwrap_or(0), load);
            if worst.is_none_or(|(most, _)| need > most) {
                worst = Some((need, Misplaced { shard, replica, to }));
            }
        }
    }
    worst.map(|(_, misplaced)| misplaced)
}

/// The best node for one more replica of a shard that `others` already hold: the least loaded node in the zone with the
/// fewest of them, excluding `never`.
pub fn best_node(
    sites: &Sites,
    held: &BTreeMap<NodeId, usize>,
    others: &[NodeId],
    never: Option<NodeId>,
) -> Option<NodeId> {
    let free = sites.keys().filter(|node| !others.contains(node) && never != Some(**node));
    free.copied().min_by_key(|node| {
        let load = NodeLoad::of(sites, *node, held.get(node).copied().unwrap_or(0) + 1);
        (in_zone_of(sites, others, *node), load, *node)
    })
}

/// Adds the best nodes to those of a group until it has `count`, and counts them in `held`. Stops if none is free.
pub fn add_nodes(
    sites: &Sites,
    held: &mut BTreeMap<NodeId, usize>,
    nodes: &mut Vec<NodeId>,
    count: usize,
) {
    while nodes.len() < count
        && let Some(node) = best_node(sites, held, nodes, None)
    {
        nodes.push(node);
        *held.entry(node).or_default() += 1;
    }
}

/// The node that a group on `nodes` should give up: one outside `sites`, or else the most loaded one in the zone with
/// the most of them.
pub fn worst_node(
    sites: &Sites,
    held: &BTreeMap<NodeId, usize>,
    nodes: &[NodeId],
) -> Option<NodeId> {
    nodes.iter().copied().max_by_key(|node| {
        let load = NodeLoad::of(sites, *node, held.get(node).copied().unwrap_or(0));
        (!sites.contains_key(node), in_zone_of(sites, nodes, *node), load, *node)
    })
}

/// How many of `others` are in the zone of a node.
fn in_zone_of(sites: &Sites, others: &[NodeId], node: NodeId) -> usize {
    let zone = |node: &NodeId| sites.get(node).map(|site| &site.zone);
    let own = zone(&node);
    others.iter().filter(|other| own.is_some() && zone(other) == own).count()
}

/// Orders each shard's nodes so that every node comes first about equally often.
///
/// Starts greedily, then shifts leaderships along shortest paths from a node with more to one with at least two fewer,
/// until no such path exists. The result is an optimal semi-matching (Harvey, Ladner, Lovasz, Tamir, 2003).
fn prefer_leaders(placed: &mut [Vec<NodeId>]) {
    let mut leads: BTreeMap<NodeId, usize> = BTreeMap::new();
    for nodes in placed.iter_mut() {
        let best = (0..nodes.len())
            .min_by_key(|at| (leads.get(&nodes[*at]).copied().unwrap_or(0), nodes[*at]));
        if let Some(best) = best {
            nodes.swap(0, best);
            *leads.entry(nodes[0]).or_default() += 1;
        }
    }
    balance_leaders(placed);
}

/// Spreads the preferred leaders as evenly as the replicas allow. Changes nothing if they are already even.
pub fn balance_leaders(placed: &mut [Vec<NodeId>]) {
    let mut leads: BTreeMap<NodeId, usize> = BTreeMap::new();
    for node in placed.iter().flatten() {
        leads.entry(*node).or_default();
    }
    for nodes in placed.iter().filter(|nodes| !nodes.is_empty()) {
        *leads.entry(nodes[0]).or_default() += 1;
    }
    while let Some(path) = leader_shift(placed, &leads) {
        for (shard, to) in path {
            let from = placed[shard][0];
            let at = placed[shard].iter().position(|node| *node == to);
            placed[shard].swap(0, at.expect("the path runs over replicas of the shard"));
            *leads.entry(from).or_default() -= 1;
            *leads.entry(to).or_default() += 1;
        }
    }
}

/// A chain of leader changes, as (shard, new leader), that shifts one leadership from a node with more to a node with
/// at least two fewer. Prefers the last shards: new ones serve no clients yet.
fn leader_shift(
    placed: &[Vec<NodeId>],
    leads: &BTreeMap<NodeId, usize>,
) -> Option<Vec<(usize, NodeId)>> {
    let count = |node: NodeId| leads.get(&node).copied().unwrap_or(0);
    for start in leads.keys().copied() {
        let mut came_from: BTreeMap<NodeId, Option<(NodeId, usize)>> =
            BTreeMap::from([(start, None)]);
        let mut queue = VecDeque::from([start]);
        while let Some(node) = queue.pop_front() {
            if count(node) + 2 <= count(start) {
                return Some(walk_back(&came_from, node));
            }
            for (shard, nodes) in placed.iter().enumerate().rev().filter(|(_, n)| n[0] == node) {
                for other in &nodes[1..] {
                    if !came_from.contains_key(other) {
                        came_from.insert(*other, Some((node, shard)));
                        queue.push_back(*other);
                    }
                }
            }
        }
    }
    None
}

fn walk_back(
    came_from: &BTreeMap<NodeId, Option<(NodeId, usize)>>,
    end: NodeId,
) -> Vec<(usize, NodeId)> {
    let mut path = Vec::new();
    let mut node = end;
    while let Some(Some((before, shard))) = came_from.get(&node) {
        path.push((*shard, node));
        node = *before;
    }
    path
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn site(zone: &str) -> Site {
        Site { zone: zone.to_owned(), weight: 1 }
    }

    fn zoned(zones: &[&str]) -> Sites {
        zones.iter().zip(1..).map(|(zone, id)| (NodeId(id), site(zone))).collect()
    }

    fn spread(nodes: impl Iterator<Item = NodeId>, zones: &Sites) -> usize {
        let mut count: BTreeMap<NodeId, usize> = zones.keys().map(|node| (*node, 0)).collect();
        for node in nodes {
            *count.get_mut(&node).unwrap() += 1;
        }
        count.values().max().unwrap() - count.values().min().unwrap()
    }

    proptest! {
        #[test]
        fn plans_keep_their_rules(
            zones in proptest::collection::vec(0u8..4, 1..9),
            shards in 1u16..48,
            factor in 1u16..6,
        ) {
            let names: Vec<String> = zones.iter().map(|zone| format!("z{zone}")).collect();
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            let zones = zoned(&names);
            let plan = plan(&zones, shards, factor);
            prop_assert_eq!(plan.len(), usize::from(shards));
            let zone_count = zones.values().map(|site| &site.zone).collect::<BTreeSet<_>>().len();
            for nodes in &plan {
                prop_assert_eq!(nodes.len(), zones.len().min(usize::from(factor)));
                prop_assert_eq!(nodes.iter().collect::<BTreeSet<_>>().len(), nodes.len());
                let used = nodes.iter().map(|n| &zones[n].zone).collect::<BTreeSet<_>>().len();
                prop_assert_eq!(used, zone_count.min(nodes.len()), "as many zones as possible");
            }
        }

        #[test]
        fn without_zones_replicas_and_leaders_differ_by_at_most_one(
            nodes in 1usize..9,
            shards in 1u16..64,
            factor in 1u16..6,
        ) {
            let zones = zoned(&vec![""; nodes]);
            let plan = plan(&zones, shards, factor);
            prop_assert!(spread(plan.iter().flatten().copied(), &zones) <= 1);
            prop_assert!(spread(plan.iter().map(|n| n[0]), &zones) <= 1);
        }
    }

    /// Moves what is misplaced until nothing is; says how many replicas moved, and that each step was one forward.
    fn settle(zones: &Sites, placed: &mut [Vec<NodeId>]) -> usize {
        let count = |placed: &[Vec<NodeId>]| {
            let mut held: BTreeMap<NodeId, usize> = BTreeMap::new();
            placed.iter().flatten().for_each(|node| *held.entry(*node).or_default() += 1);
            held
        };
        for moved in 0.. {
            let held = count(placed);
            let Some(next) = misplaced(zones, &held, placed.iter().map(|nodes| Some(&nodes[..])))
            else {
                return moved;
            };
            assert!(moved < 10_000, "it never ends: {placed:?}");
            assert!(!placed[next.shard].contains(&next.to), "one replica of a shard on a node");
            placed[next.shard][next.replica] = next.to;
        }
        unreachable!("it returns")
    }

    proptest! {
        /// Redis Cluster and others move slots or replicas that need not move; a new node costs its share only.
        #[test]
        fn a_new_node_takes_its_share_and_nothing_else_moves(
            nodes in 1usize..9,
            shards in 1u16..64,
            factor in 1u16..6,
        ) {
            let mut zones = zoned(&vec![""; nodes]);
            let mut placed = plan(&zones, shards, factor);
            prop_assert_eq!(settle(&zones, &mut placed), 0, "nothing moves as soon as it is placed");
            let new = NodeId(99);
            zones.insert(new, site(""));
            let before = placed.clone();
            let moved = settle(&zones, &mut placed);
            let all = placed.iter().map(Vec::len).sum::<usize>();
            prop_assert!(moved <= all.div_ceil(zones.len()), "{moved} of {all}");
            let changed = before.iter().flatten().zip(placed.iter().flatten()).filter(|(a, b)| a != b);
            prop_assert!(changed.clone().all(|(_, to)| *to == new));
            prop_assert_eq!(changed.count(), moved);
            prop_assert!(spread(placed.iter().flatten().copied(), &zones) <= 1);
            balance_leaders(&mut placed);
            prop_assert!(spread(placed.iter().map(|nodes| nodes[0]), &zones) <= 1);
        }

        /// Nodes come and go: it always ends, with no replica on a node that went and in as many zones as can be.
        #[test]
        fn zones_hold_through_changes(
            before in proptest::collection::vec(0u8..4, 1..8),
            after in proptest::collection::vec(proptest::option::of(0u8..4), 8),
            shards in 1u16..24,
            factor in 1u16..5,
        ) {
            let name = |zone: &u8| format!("z{zone}");
            let zones: Sites =
                before.iter().map(name).zip(1..).map(|(zone, id)| (NodeId(id), site(&zone))).collect();
            let mut placed = plan(&zones, shards, factor);
            let later: Sites = (1..)
                .zip(&after)
                .filter_map(|(id, zone)| Some((NodeId(id), site(&name(zone.as_ref()?)))))
                .collect();
            settle(&later, &mut placed);
            let zone_count = later.values().map(|site| &site.zone).collect::<BTreeSet<_>>().len();
            for nodes in &placed {
                prop_assert_eq!(nodes.iter().collect::<BTreeSet<_>>().len(), nodes.len());
                if later.len() >= nodes.len() {
                    prop_assert!(nodes.iter().all(|node| later.contains_key(node)), "{nodes:?}");
                    let used = nodes.iter().map(|node| &later[node].zone).collect::<BTreeSet<_>>().len();
                    prop_assert_eq!(used, zone_count.min(nodes.len()));
                }
            }
        }
    }

    proptest! {
        /// Replicas follow the weights only as far as possible: no node holds two replicas of a shard.
        #[test]
        fn nodes_hold_replicas_in_proportion_to_their_weights(
            weights in proptest::collection::vec(1u32..5, 2..9),
            shards in 8u16..64,
        ) {
            let sites = |weights: &[u32]| -> Sites {
                let sites = weights.iter().map(|weight| Site { weight: *weight, ..site("") });
                (1..).map(NodeId).zip(sites).collect()
            };
            let sites = sites(&weights);
            let mut placed = plan(&sites, shards, 1);
            prop_assert_eq!(settle(&sites, &mut placed), 0, "nothing moves as soon as it is placed");
            let all: u32 = weights.iter().sum();
            for (node, site) in &sites {
                let held = placed.iter().flatten().filter(|at| *at == node).count() as f64;
                let share = f64::from(shards) * f64::from(site.weight) / f64::from(all);
                prop_assert!((held - share).abs() <= 1.0 + f64::from(site.weight) / 2.0, "{held} of {share}");
            }
        }
    }

    #[test]
    fn three_equal_zones_are_balanced() {
        let zones = zoned(&["a", "a", "b", "b", "c", "c"]);
        let plan = plan(&zones, 16, 3);
        assert!(spread(plan.iter().flatten().copied(), &zones) <= 1);
        assert!(spread(plan.iter().map(|n| n[0]), &zones) <= 1);
    }

    #[test]
    fn greedy_first_places_are_repaired() {
        let (a, b, c) = (NodeId(1), NodeId(2), NodeId(3));
        // Greedy gives a, b, a; node c can lead only what b leads.
        let mut placed = vec![vec![a, b], vec![b, c], vec![a, b], vec![a]];
        prefer_leaders(&mut placed);
        let firsts: Vec<NodeId> = placed.iter().map(|nodes| nodes[0]).collect();
        let most = [a, b, c].map(|n| firsts.iter().filter(|f| **f == n).count());
        assert!(most.iter().all(|count| (1..=2).contains(count)), "{firsts:?}");
    }

    #[test]
    fn no_nodes_no_replicas() {
        assert_eq!(plan(&BTreeMap::new(), 2, 3), vec![Vec::<NodeId>::new(), Vec::new()]);
    }
}
