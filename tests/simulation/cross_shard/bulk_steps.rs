//! Scripts with many calls on five nodes, where the coordinator lacks replicas. Only links and disks take time.

use std::time::Duration;

use raftcache_base::reply_budget::ReplyBudget;
use raftcache_base::runtime::clock::now;
use raftcache_core::types::request::ShardSpan;
use raftcache_core::types::{GroupId, ShardId};
use raftcache_service::Request;

use super::requests::{script, values};
use super::stage::PATIENT;
use crate::cluster::Cluster;
use crate::plan::Plan;
use crate::run::{in_virtual_time, started};

const ONE_WAY: Duration = Duration::from_millis(2);

/// The random values must be the same in every pass.
const FILL: &str = "for at = 1, 10000 do redis.call('SET', 'page:' .. at, math.random(1000)) \
    redis.call('SADD', KEYS[1], 'page:' .. at) end return redis.call('SCARD', KEYS[1])";
const DELETE: &str = "local deleted = 0 for _, key in ipairs(redis.call('SMEMBERS', KEYS[1])) do \
    deleted = deleted + redis.call('DEL', key) end return deleted";

async fn run_script(cluster: &Cluster, text: &str) -> Vec<i64> {
    let request = Request {
        operation: script(text, &["pages".to_owned()], &[]),
        request_id: None,
        arrived: now(),
        deadline: now() + PATIENT,
        extension_s: 0,
        span: ShardSpan::Whole,
        trace: 0,
        budget: ReplyBudget::default(),
    };
    let life = cluster.life(1).unwrap();
    let response = life.serve(life.service.execute(request)).await.expect("the node runs");
    values(&response.unwrap()).concat()
}

#[test]
fn a_script_deletes_ten_thousand_named_keys_within_two_seconds() {
    let scenario = async {
        let plan = Plan { nodes: 5, delay: ONE_WAY..ONE_WAY, reorder: false, ..Plan::steady(2, 6) };
        let cluster = started(plan).await.unwrap();
        assert_eq!(Box::pin(run_script(&cluster, FILL)).await, [10_000]);
        let coordinator = cluster.leader_of(GroupId::of_shard(ShardId(0))).unwrap();
        let table = cluster.table().unwrap();
        let mut shards = table.shards.values();
        let lacks_replicas =
            shards.any(|shard| shard.replicas.iter().all(|replica| replica.node.0 != coordinator));
        assert!(lacks_replicas);
        for deleted in [10_000, 0] {
            let began = now();
            assert_eq!(Box::pin(run_script(&cluster, DELETE)).await, [deleted]);
            assert!(now() - began <= Duration::from_secs(2), "{:?}", now() - began);
        }
    };
    let ((), panics) = in_virtual_time(2, Box::pin(scenario));
    assert!(panics.is_empty(), "{panics:?}");
}
