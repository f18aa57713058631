//! `core::quota_policy` against the controller's machine.

use proptest::prelude::*;

use crate::cluster::machine::ClusterCommand;
use crate::cluster::machine::tests::Cluster;
use crate::cluster::quota_policy::{self, CacheLimit, Demand, QuotaPool, Supply, report_due};
use crate::types::ShardId;

fn quotas(cluster: &Cluster) -> Vec<u64> {
    cluster.machine.table().shards.values().map(|of| of.quota.bytes_max).collect()
}

fn holding(bytes: u64) -> Demand {
    Demand { bytes, ..Demand::default() }
}

/// Every leader reports until none has anything to say; answers how many reports that took.
fn settle(cluster: &mut Cluster, demands: &[Demand]) -> usize {
    let (mut reports, mut reported) = (0, quotas(cluster));
    let mut demands = demands.to_vec();
    loop {
        let before = reports;
        for (at, demand) in demands.iter_mut().enumerate() {
            let (table, shard) = (cluster.machine.table(), ShardId(at as u16));
            let quota = table.shards[&shard].quota.bytes_max;
            demand.evicts &= demand.bytes + table.quota_step() > quota;
            let demand = Demand { is_steady: quota != reported[at], ..*demand };
            reported[at] = quota;
            let supply = QuotaPool::of(&table).supply(&table, shard);
            if let Some(report) = report_due(&table, shard, supply, demand) {
                cluster.done(ClusterCommand::ReportQuota(report));
                reports += 1;
            }
        }
        assert!(reports < 2_000, "the reports never end: {:?}", cluster.machine.table().shards);
        if reports == before {
            return reports;
        }
    }
}

#[test]
fn a_cluster_with_room_in_every_shard_reports_nothing() {
    let mut cluster = Cluster::formed(3, 3);
    let (first, step) = (quotas(&cluster)[0], cluster.machine.table().quota_step());
    assert_eq!(settle(&mut cluster, &[holding(0), holding(first / 2), holding(first - step)]), 0);
}

#[test]
fn a_nearly_full_shard_gets_a_step_ahead_of_need_unless_it_is_the_last_one() {
    let mut cluster = Cluster::formed(3, 2);
    let (first, step) = (quotas(&cluster)[0], cluster.machine.table().quota_step());
    settle(&mut cluster, &[holding(first - 1), holding(first - 2 * step)]);
    assert_eq!(quotas(&cluster), [first + step, first - step]);
    settle(&mut cluster, &[holding(first + step - 1), holding(first - 2 * step)]);
    assert_eq!(quotas(&cluster), [first + step, first - step], "no write waits");
    settle(&mut cluster, &[holding(first + step + 1), holding(first - 2 * step)]);
    assert_eq!(quotas(&cluster), [first + 2 * step, first - 2 * step]);
}

#[test]
fn only_a_shard_that_evicts_takes_quota_that_a_larger_one_uses() {
    let mut cluster = Cluster::formed(3, 2);
    let first = quotas(&cluster)[0];
    let (large, small) = (first + first / 2, first / 2);
    settle(&mut cluster, &[holding(large), holding(0)]);
    settle(&mut cluster, &[holding(large), holding(small)]);
    assert_eq!(quotas(&cluster), [large, small]);
    let table = cluster.machine.table();
    assert_eq!(QuotaPool::of(&table).supply(&table, ShardId(1)), Supply::None);
    settle(&mut cluster, &[holding(large), Demand { evicts: true, ..holding(large) }]);
    assert_eq!(quotas(&cluster), [first, first]);
}

#[test]
fn a_shard_at_the_border_of_a_step_does_not_report_with_every_write() {
    let mut cluster = Cluster::formed(3, 2);
    let (first, step) = (quotas(&cluster)[0], cluster.machine.table().quota_step());
    settle(&mut cluster, &[holding(first), holding(first / 2)]);
    let mut with = |bytes| settle(&mut cluster, &[holding(first), holding(bytes)]);
    assert_eq!(with(first / 2 + 1), 1);
    assert_eq!([with(first / 2 - 1), with(first / 2 + 1), with(first / 2 - step / 4)], [0; 3]);
    assert_eq!(with(first / 2 - step), 1);
}

#[test]
fn a_shard_above_its_quota_evicts_only_what_the_cluster_or_a_write_has_no_room_for() {
    let table = Cluster::formed(5, 6).machine.table();
    let (first, step, large) = (table.formed.bytes_max, table.quota_step(), ShardId(0));
    let excess = |bytes: u64, others: u64, evicting: &[ShardId]| {
        let held = table.shards.keys().map(|of| (*of, if *of == large { bytes } else { others }));
        quota_policy::excess(
            &table,
            CacheLimit::Size,
            large,
            &held.collect(),
            &evicting.iter().copied().collect(),
        )
    };
    assert_eq!(excess(3 * first, first / 2, &[]), 0, "the cluster has room");
    let nodes = table.shards[&large].nodes().into_iter();
    let smallest = nodes.map(|node| table.held_by(node) as u64 * first).min().unwrap();
    assert_eq!(excess(smallest, 0, &[]), 0, "no write needs the memory");
    assert_eq!(excess(smallest, 0, &[large]), 0, "its own limit bounds it");
    let all: Vec<ShardId> = table.shards.keys().copied().collect();
    assert_eq!(excess(smallest, 0, &all), step, "one of its nodes is full");
    assert_eq!(excess(2 * first, 0, &all), 0, "its nodes have room");
    assert_eq!(excess(2 * first, first - step, &[]), first - 5 * step);
    assert_eq!(excess(first + step, 2 * first, &[]), step, "never below its quota");
}

proptest! {
    // Each case is hundreds of commands.
    #![proptest_config(ProptestConfig { max_shrink_iters: 16, ..ProptestConfig::with_cases(16) })]

    /// Any quotas that a cluster of three nodes can have are reached again, whatever it held before.
    #[test]
    fn keys_that_fit_get_their_quotas_to_the_last_step(
        fills in proptest::collection::vec(proptest::collection::vec(0..5usize, 60), 2)
    ) {
        let mut cluster = Cluster::formed(3, 5);
        let (min, step) = (cluster.machine.table().quota_min(), cluster.machine.table().quota_step());
        for fill in fills {
            let mut demands = [holding(min); 5];
            settle(&mut cluster, &demands);
            for at in fill {
                demands[at].bytes += step;
                settle(&mut cluster, &demands);
            }
            prop_assert_eq!(quotas(&cluster), demands.map(|demand| demand.bytes));
        }
    }

    /// Whatever the shards hold, on any nodes: the controller's log comes to rest.
    #[test]
    fn reports_end(
        nodes in 3..6u64, shards in proptest::collection::vec((0..160u64, any::<bool>()), 2..8)
    ) {
        let mut cluster = Cluster::formed(nodes, shards.len() as u16);
        let third = cluster.machine.table().quota_step() / 3;
        let demand = |(thirds, evicts): &(u64, bool)| Demand { evicts: *evicts, ..holding(thirds * third) };
        settle(&mut cluster, &shards.iter().map(demand).collect::<Vec<_>>());
    }
}

#[test]
fn an_overdrawn_shard_evicts_only_what_the_cache_cannot_hold() {
    let mut table = (*Cluster::formed(3, 4).machine.table()).clone();
    let excess = |table: &_, limit, held: [u64; 4]| {
        let held = (0..).map(ShardId).zip(held).collect();
        quota_policy::excess(table, limit, ShardId(0), &held, &Default::default())
    };
    assert_eq!(excess(&table, CacheLimit::Entries, [9; 4]), 0, "no limit");
    (table.eviction.entries_max, table.eviction.shard_memory) = (16_384, 4_096);
    for limit in [CacheLimit::Entries, CacheLimit::ShardMemory] {
        assert_eq!(excess(&table, limit, [16_000, 384, 0, 0]), 0);
        assert_eq!(excess(&table, limit, [16_000, 384, 70, 0]), 70);
        assert_eq!(excess(&table, limit, [70, 384, 16_000, 0]), 0);
    }
}
