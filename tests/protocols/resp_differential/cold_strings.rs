//! Random commands and scripts on a real node, whose values are compressed and lie in the disk tier.

use raftcache_jepsen::spilling::SpillCounts;
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;

use crate::resp_differential::client::words;
use crate::resp_differential::generate::Generator;
use crate::resp_differential::pair::Pair;
use crate::resp_differential::redis::Redis;
use crate::resp_differential::{COMMANDS_DEFAULT, report, variable};

/// Commands after all keys were spilled. Later ones would meet few compressed values.
const ROUND: usize = 60;
/// A real node is slower than the other tests' state machine.
const COMMANDS_DIVISOR: usize = 8;

async fn compare(codec: &str) {
    let Some(redis) = Redis::start().await else { return };
    let mut node = ProcessCluster::prepare(Shape { nodes: 1, shards: 1, ..Shape::new("memory") });
    let dir = format!("--set=tier.dir={}", node.dir.path().join("tier").display());
    let codec = format!("--set=cache.compression={codec}");
    node.launch_with(0, &[&dir, &codec, "--set=tier.memory_max=1B"]);
    node.all_ready().await;
    let port = node.members[0].resp.rsplit(':').next().unwrap().parse().unwrap();
    let (mut pair, mut counts) = (Pair::connect(port, redis.port).await, SpillCounts::default());
    let first_seed = variable("RAFTCACHE_SEED").unwrap_or_else(rand::random);
    let count = variable("RAFTCACHE_DIFFERENTIAL").map_or(COMMANDS_DEFAULT, |n| n as usize);
    let rounds = count.div_ceil(COMMANDS_DIVISOR * ROUND) as u64;
    for seed in (0..rounds).map(|round| first_seed.wrapping_add(round)) {
        let mut generator = Generator::of_large_values(seed);
        let mut commands = vec![generator.set_all_keys(), words("SCRIPT FLUSH")];
        if seed.is_multiple_of(2) {
            commands.extend(generator.scripts_and_bits(ROUND));
        }
        while commands.len() < ROUND {
            commands.extend(generator.next());
        }
        pair.reset().await;
        pair.run(&commands[0]).await.unwrap();
        let demotions = counts.demotions + commands[0].len() as u64 / 2;
        until(&format!("all values of RAFTCACHE_SEED={seed} are spilled"), FORMS, async || {
            counts.observe(&node.page(0, "/metrics").await.1);
            (counts.demotions >= demotions).then_some(())
        })
        .await;
        for (at, command) in commands.iter().enumerate().skip(1) {
            if let Err(difference) = pair.run(command).await {
                report(&mut pair, seed, &commands[..=at], difference).await;
            }
        }
        counts.observe(&node.page(0, "/metrics").await.1);
        assert_eq!(counts.blocking_reads, 0, "RAFTCACHE_SEED={seed}");
    }
    counts.check().unwrap();
    assert!(counts.reads >= rounds, "RAFTCACHE_SEED={first_seed}: {counts:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spilled_lz4_values_are_answered_as_redis_does() {
    compare("lz4").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spilled_zstd_values_are_answered_as_redis_does() {
    compare("zstd").await;
}
