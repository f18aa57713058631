//! Scripts, sequences and transactions on five nodes, where the coordinator lacks replicas. Only links and disks take time.

use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::reply_budget::ReplyBudget;
use raftcache_base::runtime::clock::now;
use raftcache_core::types::libraries::{AddPolicy, FunctionInfo, Library, LibraryChange};
use raftcache_core::types::request::ShardSpan;
use raftcache_core::types::script::ScriptSource;
use raftcache_core::types::{GroupId, ShardId, TransactionStep};
use raftcache_service::{Multi, Operation, Request, Response};

use super::requests::{steps, transaction, values};
use super::stage::PATIENT;
use crate::cluster::Cluster;
use crate::intent::atomic;
use crate::plan::Plan;
use crate::run::{in_virtual_time, started};
use crate::scripts::eval;

const ONE_WAY: Duration = Duration::from_millis(2);

/// The random values must be the same in every pass.
const FILL: &str = "for at = 1, 10000 do redis.call('SET', 'page:' .. at, math.random(1000)) \
    redis.call('SADD', KEYS[1], 'page:' .. at) end return redis.call('SCARD', KEYS[1])";
const DELETE: &str = "local deleted = 0 for _, key in ipairs(redis.call('SMEMBERS', KEYS[1])) do \
    deleted = deleted + redis.call('DEL', key) end return deleted";

const QUEUE_KEYS: [&str; 5] =
    ["jobs:id", "jobs:wait", "jobs:active", "jobs:completed", "jobs:events"];
/// Adds, takes and finishes a job, as the shape `job` of the benchmarks does.
const JOB: [&str; 3] = [
    "local id = redis.call('INCR', KEYS[1]) redis.call('HSET', 'jobs:' .. id, 'data', 1) redis.call('LPUSH', KEYS[2], id) \
     redis.call('XADD', KEYS[5], '*', 'waiting', id) return 1",
    "local id = redis.call('RPOPLPUSH', KEYS[2], KEYS[3]) redis.call('SET', 'jobs:' .. id .. ':lock', 'w', 'PX', 30000) \
     redis.call('XADD', KEYS[5], '*', 'active', id) return tonumber(redis.call('HGET', 'jobs:' .. id, 'data'))",
    "local id = redis.call('RPOP', KEYS[3]) redis.call('ZADD', KEYS[4], id, id) redis.call('HSET', 'jobs:' .. id, 'done', 1) \
     redis.call('XADD', KEYS[5], '*', 'completed', id) return redis.call('DEL', 'jobs:' .. id .. ':lock')",
];

fn coordinator(cluster: &Cluster) -> u64 {
    cluster.leader_of(GroupId::of_shard(ShardId(0))).unwrap()
}

async fn execute(cluster: &Cluster, operation: Operation) -> Response {
    let request = Request {
        operation,
        request_id: None,
        arrived: now(),
        deadline: now() + PATIENT,
        extension_s: 0,
        span: ShardSpan::Whole,
        trace: 0,
        is_redis: false,
        recipient: None,
        budget: ReplyBudget::default(),
    };
    let life = cluster.life(coordinator(cluster)).unwrap();
    let response =
        life.serve(Box::pin(life.service.execute(request))).await.expect("the node runs");
    response.unwrap()
}

fn on_nodes<T>(nodes: u64, scenario: impl AsyncFnOnce(&Cluster) -> T) -> T {
    let run = async {
        let plan = Plan { nodes, delay: ONE_WAY..ONE_WAY, reorder: false, ..Plan::steady(2, 6) };
        let cluster = started(plan).await.unwrap();
        let (table, node) = (cluster.table().unwrap(), coordinator(&cluster));
        let mut shards = table.shards.values();
        let lacks_replicas =
            shards.any(|shard| shard.replicas.iter().all(|replica| replica.node.0 != node));
        assert_eq!(lacks_replicas, nodes > 3);
        scenario(&cluster).await
    };
    let (result, panics) = in_virtual_time(2, Box::pin(run));
    assert!(panics.is_empty(), "{panics:?}");
    result
}

/// The function also returns the number of its calls, which a variable counts.
async fn load_function(cluster: &Cluster) {
    let code = format!(
        "#!lua name=l\nlocal calls = 0 local function delete(KEYS) {DELETE} end \
         redis.register_function('delete', function(keys) calls = calls + 1 return {{delete(keys), calls}} end)"
    );
    let functions = vec![FunctionInfo { name: "delete".to_owned(), description: None, flags: 0 }];
    let library =
        Library { name: "l".to_owned(), source: ScriptSource::new(code.into()), functions };
    let change = LibraryChange::Add(vec![library], AddPolicy::Replace);
    let service = cluster.life(1).unwrap().service.clone();
    service.change_libraries(change, now() + PATIENT).await.unwrap().unwrap();
}

#[test]
fn a_script_deletes_ten_thousand_named_keys_within_two_seconds() {
    on_nodes(5, async |cluster| {
        load_function(cluster).await;
        let delete = eval("eval", DELETE, &["pages"], &[]);
        let in_multi = [steps("incr runs"), vec![TransactionStep::Write(delete.clone())]].concat();
        let cases = [
            (delete.into(), vec![10_000]),
            (eval("fcall", "delete", &["pages"], &[]).into(), vec![10_000, 1]),
            (atomic(in_multi, Vec::new()), vec![1, 10_000]),
        ];
        for (operation, expected) in cases {
            execute(cluster, eval("eval", FILL, &["pages"], &[]).into()).await;
            let began = now();
            assert_eq!(values(&execute(cluster, operation).await).concat(), expected);
            assert!(now() - began <= Duration::from_secs(2), "{:?}", now() - began);
        }
    });
}

/// The round trips that each of 16 clients waits for one request, on average.
async fn rounds_of(request: impl AsyncFn(usize)) -> f64 {
    const REQUESTS: usize = 12;
    let began = now();
    let client = async |number: usize| {
        for at in 0..REQUESTS {
            request(number * REQUESTS + at).await;
        }
    };
    join_all((0..16).map(client)).await;
    (now() - began).div_duration_f64(2 * ONE_WAY) / REQUESTS as f64
}

/// For the scripts of a queue, for transactions, and for sequences of both.
async fn rounds_of_shapes(cluster: &Cluster) -> [f64; 3] {
    let job = |at: usize| eval("eval", JOB[at % 3], &QUEUE_KEYS, &[]);
    let writes =
        |at| format!("hset user:{at} f v; zadd due {at} {at}; lpush mails {at}; incr sent");
    let script = async |at| assert_eq!(values(&execute(cluster, job(at).into()).await), [[1]]);
    let multi =
        async |at| assert_eq!(values(&execute(cluster, transaction(&writes(at))).await)[0], [1]);
    let sequence = async |at| {
        let steps = [vec![TransactionStep::Write(job(0)); 3], steps(&writes(at))].concat();
        let all = Multi::sequence(steps, vec![1, 1, 1, 4]);
        let Response::Multi(results) = execute(cluster, Operation::Multi(all)).await else {
            panic!("a prefix")
        };
        assert_eq!(results.iter().flatten().count(), 8, "all steps, and the end: {results:?}");
    };
    [rounds_of(script).await, rounds_of(multi).await, rounds_of(sequence).await]
}

#[test]
fn five_nodes_need_at_most_twice_the_round_trips_of_three() {
    let [three, five] = [3, 5].map(|nodes| on_nodes(nodes, rounds_of_shapes));
    println!("round trips on three nodes: {three:.1?}; on five: {five:.1?}");
    assert!(three.iter().zip(five).all(|(three, five)| five <= 2.0 * three));
}
