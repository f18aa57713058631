//! Grants the quota for large keys, kept keys and large writes whole,
//! before `quotas` shares the rest step by step. From level 3 on.

use std::collections::BTreeSet;

use super::quotas::{FreeMemory, signed};
use crate::cluster::sizing::QuotaClaim;
use crate::cluster::table::{RoutingTable, ShardPlacement};
use crate::testing::mutant::{Safeguard, is_disabled};
use crate::types::{Generation, NodeId, RoutingEpoch, ShardId};

/// What a donor loses with a step of its quota, the least first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum DonorLoss {
    Nothing,
    SmallKeys,
    /// Its largest key, which last grew at this epoch.
    LargestKey(RoutingEpoch),
    /// The room of its kept keys. No claim takes that.
    KeptKeys,
}

impl RoutingTable {
    /// Ignores a claim from another generation.
    pub(super) fn record_claim(
        &mut self,
        shard: ShardId,
        generation: Generation,
        claim: QuotaClaim,
        kept_bytes: u64,
    ) {
        if self.shards.get(&shard).is_none_or(|of| of.generation != generation) {
            return;
        }
        match kept_bytes.min(claim.key_bytes) {
            0 => self.memory.kept.remove(&shard),
            bytes => self.memory.kept.insert(shard, bytes),
        };
        let old =
            self.memory.claims.remove(&shard).filter(|(old, _)| claim.key_bytes <= old.key_bytes);
        if claim != QuotaClaim::default() {
            self.memory.claims.insert(shard, (claim, old.map_or(self.epoch, |(_, grown)| grown)));
        }
    }

    /// Serves the claims, the newest first. `free` is the unassigned memory now, `soon` once all donors have confirmed.
    /// Returns the nodes whose memory a claim still waits for.
    pub(super) fn serve_claims(
        &mut self,
        free: &mut FreeMemory,
        soon: &mut FreeMemory,
    ) -> BTreeSet<NodeId> {
        let order: BTreeSet<(RoutingEpoch, ShardId)> =
            self.memory.claims.iter().map(|(shard, (_, grown))| (*grown, *shard)).collect();
        let (step, mut reserved) = (self.quota_step(), BTreeSet::new());
        for (grown, shard) in order.into_iter().rev() {
            let Some(placement) = self.shards.get(&shard) else { continue };
            let (nodes, quota, claim) = (placement.nodes(), placement.quota, self.claim_of(shard));
            if placement.waits || !quota.is_in_force() || !nodes.is_disjoint(&reserved) {
                continue;
            }
            let mut planned = quota.bytes_max;
            while planned < claim.key_bytes.max(claim.write_bytes)
                && planned + step <= self.quota_max()
            {
                let too_much = match planned < claim.key_bytes && self.evicts_any_key() {
                    // Any cache entry goes before a kept key is refused.
                    true if planned < self.kept_quota(shard) => DonorLoss::KeptKeys,
                    true => DonorLoss::LargestKey(grown),
                    false => DonorLoss::SmallKeys,
                };
                let has_donors = self.reclaim_for(&nodes, soon, |table, node, but| {
                    table.cheapest_donor(node, too_much, |other| {
                        other != shard && !but.contains(&other)
                    })
                });
                if !has_donors {
                    break;
                }
                soon.add(&nodes, -signed(step));
                planned += step;
            }
            let more = planned - quota.bytes_max;
            if more == 0 {
                continue;
            }
            if nodes.iter().all(|node| free.has(*node, more)) {
                self.grant(shard, more);
                free.add(&nodes, -signed(more));
            } else {
                reserved.extend(nodes);
            }
        }
        reserved
    }

    /// The shard on `node` that loses least with a step, and less than `too_much`.
    fn cheapest_donor(
        &self,
        node: NodeId,
        too_much: DonorLoss,
        may: impl Fn(ShardId) -> bool,
    ) -> Option<ShardId> {
        let step = self.quota_step();
        let offer = |(shard, placement): (&ShardId, &ShardPlacement)| {
            let left = placement
                .quota
                .bytes_max
                .checked_sub(step)
                .filter(|left| *left >= self.quota_min())?;
            let (claim, grown) = self.memory.claims.get(shard).copied().unwrap_or_default();
            let loss = if left < self.kept_quota(*shard) && !is_disabled(Safeguard::KeptQuotaStays)
            {
                DonorLoss::KeptKeys
            } else if left < claim.key_bytes {
                DonorLoss::LargestKey(grown)
            } else if placement.quota.spare >= step && left >= claim.write_bytes {
                DonorLoss::Nothing
            } else {
                DonorLoss::SmallKeys
            };
            let is_here = placement.all().any(|placed| placed.node == node);
            let above_key = std::cmp::Reverse(left.saturating_sub(claim.key_bytes));
            (loss < too_much && is_here && !self.keeps_quota(*shard) && may(*shard))
                .then_some((loss, above_key, *shard))
        };
        self.shards.iter().filter_map(offer).min().map(|(_, _, shard)| shard)
    }
}
