//! INV-9: an `MGET` or a transaction of reads on one shard shows one state, also if it takes several rounds.

use std::cell::Cell;

use raftcache_core::testing::mutant::Safeguard;
use raftcache_core::types::limits::ORDINARY_ENTRY_STEPS_MAX;
use raftcache_core::types::{NodeId, ShardId};
use raftcache_front::resp::resp_options::CrossShardMode;
use raftcache_service::safeguards::ServiceSafeguards as _;
use tokio::time::sleep;

use super::redis_client::{RedisClient, RedisPort, multi};
use super::waiting::{Verdict, needs};
use super::{FOLLOWER, LEADER, ROUND, fixed_delay, gather_leaders};
use crate::cluster::Cluster;
use crate::cross_shard::stage::keys_of;

/// A pipeline that ends with an `MGET`, whose first and last keys another client keeps setting together.
#[derive(Default)]
struct Reader {
    port: RedisPort,
    is_at_leader: bool,
    before: Vec<String>,
    keys: Vec<String>,
    padding_bytes: usize,
    /// The nodes lose their connection during each read.
    loses_link: bool,
    /// A transaction of `GET`s takes the place of the `MGET`.
    is_transaction: bool,
}

/// Without the order of pipelines, which would hide the mutant. Cluster clients take the same ways.
fn unordered_port() -> RedisPort {
    let mut port = RedisPort::default();
    port.limits.resp.cross_shard = CrossShardMode::Atomic;
    port
}

impl Reader {
    async fn run(&self, cluster: &Cluster) -> Verdict {
        gather_leaders(cluster).await;
        let (first, last) = (&self.keys[0], &self.keys[self.keys.len() - 1]);
        let is_over = Cell::new(false);
        let writes = async {
            let mut client = RedisClient::to(cluster, LEADER);
            for number in (0_u32..).take_while(|_| !is_over.get()) {
                let value = format!("{number}{}", "_".repeat(self.padding_bytes));
                client.must(&[format!("MSET {first} {value} {last} {value}")]).await;
            }
        };
        let reads = async {
            let node = if self.is_at_leader { LEADER } else { FOLLOWER };
            let mut client = RedisClient::connect_at(cluster, node, &self.port).unwrap();
            let read = match self.is_transaction {
                true => multi(self.keys.iter().map(|key| format!("GET {key}"))),
                false => vec![format!("MGET {}", self.keys.join(" "))],
            };
            let lines = [self.before.clone(), read].concat();
            let mut verdict = Ok(());
            for _ in 0..10 {
                sleep(ROUND * 10).await;
                let fault = async {
                    sleep(ROUND / 4).await;
                    if self.loses_link {
                        cluster.network.reset(NodeId(FOLLOWER), NodeId(LEADER));
                    }
                };
                let (values, ()) = tokio::join!(biased; client.must(&lines), fault);
                let [a, b] = [0, 1].map(|at| values[at].trim_end_matches('_'));
                if a != b {
                    verdict = Err(format!("half an MSET: {a} and {b}"));
                }
            }
            is_over.set(true);
            verdict
        };
        tokio::join!(biased; writes, reads).1
    }
}

#[test]
fn without_starting_over_an_mget_whose_first_round_fails_sees_half_of_an_mset() {
    for keys in [["a", "b"], ["{tag}a", "{tag}b"]] {
        needs(Safeguard::CommandReadsAtOnce, "half", &fixed_delay(1), async |cluster| {
            let keys = keys.map(str::to_owned).to_vec();
            Reader { keys, loses_link: true, ..Reader::default() }.run(cluster).await
        });
    }
}

#[test]
fn without_baselines_a_long_mget_with_one_hash_tag_sees_half_of_an_mset() {
    let keys = Vec::from_iter((0..2 * ORDINARY_ENTRY_STEPS_MAX).map(|at| format!("{{tag}}{at}")));
    needs(Safeguard::CommandReadsAtOnce, "half", &fixed_delay(1), async |cluster| {
        Reader { port: unordered_port(), keys: keys.clone(), ..Reader::default() }
            .run(cluster)
            .await
    });
}

#[test]
fn without_a_whole_retry_an_mget_above_the_reply_budget_sees_half_of_an_mset() {
    for written in [0, 1] {
        needs(Safeguard::CommandReadsAtOnce, "half", &fixed_delay(2), async |cluster| {
            let [tag, written] =
                [0, written].map(|shard| keys_of(cluster, ShardId(shard)).next().unwrap());
            let mut reader = Reader {
                before: vec![format!("SET {written} v"), format!("GET {{{tag}}}a")],
                keys: vec![format!("{{{tag}}}a"), format!("{{{tag}}}b")],
                padding_bytes: 100_000,
                is_at_leader: true,
                port: unordered_port(),
                ..Reader::default()
            };
            reader.port.limits.resp.output_size_max = 250_000;
            reader.run(cluster).await
        });
    }
}

#[test]
fn without_baselines_a_transaction_of_several_rounds_sees_half_of_an_mset() {
    for (count, loses_link) in [(2, true), (ORDINARY_ENTRY_STEPS_MAX + 1, false)] {
        needs(Safeguard::CommandReadsAtOnce, "half", &fixed_delay(1), async |cluster| {
            let keys = Vec::from_iter((0..count).map(|at| format!("k{at}")));
            let reader = Reader { keys, loses_link, is_transaction: true, ..Reader::default() };
            reader.run(cluster).await
        });
    }
}
