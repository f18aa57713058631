//! Tells an operator how much data lower limits cost.

use raftcache_core::cluster::quota_policy::CacheLimit;
use raftcache_core::text::units::size::print_rounded;
use raftcache_core::types::EvictionPolicy;

use crate::ShardUsage;

/// The limits of the whole cache after a change; 0 for none.
#[derive(Clone, Copy, Debug, Default)]
pub struct PlannedLimits {
    pub policy: EvictionPolicy,
    pub bytes: u64,
    pub entries: u64,
    pub unspillable_bytes: u64,
}

impl PlannedLimits {
    /// The effect on the keys of `shards` shards; `None` if they fit. A shard that did not answer counts as an average one.
    pub fn warning(self, usage: &ShardUsage, shards: usize) -> Option<String> {
        let total = |limit| {
            let held = usage.held(limit);
            held.values().sum::<u64>().saturating_mul(shards as u64) / held.len().max(1) as u64
        };
        let keys = total(CacheLimit::Entries);
        let exceeded = |(limit, most): (CacheLimit, u64)| {
            let held = Some(total(limit)).filter(|held| most > 0 && *held > most)?;
            let lost = (u128::from(keys) * u128::from(held - most)).div_ceil(held.into());
            Some((lost, limit, held, most))
        };
        let limits = [
            (CacheLimit::Size, self.bytes),
            (CacheLimit::Entries, self.entries),
            (CacheLimit::ShardMemory, self.unspillable_bytes),
        ];
        let (lost, limit, held, most) =
            limits.into_iter().filter_map(exceeded).max_by_key(|it| it.0)?;
        let [bytes, bytes_max] = [held, most].map(print_rounded);
        let figures = match limit {
            CacheLimit::Size => format!("{bytes} of data exceed the new size of {bytes_max}"),
            CacheLimit::Entries => format!("{held} keys exceed the new limit of {most} entries"),
            CacheLimit::ShardMemory => {
                format!("{bytes} that cannot spill exceed the shards' new memory of {bytes_max}")
            }
        };
        let lost = format!("{lost} of {keys} keys ({} %)", 100 * lost / u128::from(keys.max(1)));
        Some(match self.policy {
            EvictionPolicy::NoEviction => {
                format!("{figures}: the cluster refuses writes until you delete about {lost}")
            }
            EvictionPolicy::VolatileCacheLru => format!(
                "{figures}: the cluster evicts about {lost}, or refuses writes if too many are kept"
            ),
            policy if policy.is_volatile() => format!(
                "{figures}: the cluster evicts about {lost}, or refuses writes if too few have a TTL"
            ),
            _ => format!("{figures}: the cluster evicts about {lost}"),
        })
    }
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::{GroupId, ShardId};

    use super::*;
    use crate::ReplicaStatus;

    #[test]
    fn the_tightest_limit_decides() {
        let group = GroupId::of_shard(ShardId(0));
        let one =
            ReplicaStatus { group, keys: 507, locks: 7, bytes: 10 << 20, ..Default::default() };
        let warning =
            |limits: PlannedLimits| limits.warning(&ShardUsage::new(vec![one.clone()]), 2);
        let fits = PlannedLimits { bytes: 20 << 20, entries: 1_000, ..Default::default() };
        assert_eq!(warning(fits), None);
        let small = PlannedLimits { bytes: 2 << 20, entries: 500, ..fits };
        assert_eq!(
            warning(small).unwrap(),
            "20MiB of data exceed the new size of 2MiB: the cluster evicts about 900 of 1000 keys (90 %)"
        );
        let protected = PlannedLimits { policy: EvictionPolicy::NoEviction, entries: 10, ..small };
        assert!(
            warning(protected).unwrap().ends_with("until you delete about 990 of 1000 keys (99 %)")
        );
    }
}
