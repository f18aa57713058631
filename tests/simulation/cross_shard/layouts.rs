//! Slots gather in one shard, and spread again (docs/adr/0016-shards.md).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::random::Random;
use raftcache_core::cluster::machine::{ChangeNode, NodeChange, Order};
use raftcache_core::cluster::slot_layout::{LayoutChange, LayoutReason};
use raftcache_core::types::{GroupId, NodeId, ShardId};
use raftcache_raft::metrics::RaftMetrics;
use raftcache_service::Operation;
use raftcache_service::hot_keys::ProcessLoad;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::requests::{command, pipeline, script, transaction, values};
use super::stage::keys_of;
use super::work_under_faults;
use super::workloads::Workloads;
use crate::book::Book;
use crate::cluster::Cluster;
use crate::disks::{ask, until};
use crate::nemesis::Nemesis;
use crate::plan::Plan;
use crate::run::{
    Clients, first_seeds, heals, settled, simulate, started, try_all, with_seeded_sizes,
};
use crate::sequences::redis_client::{RedisClient, eval, multi};

/// Declares its counter, and not the key of its job.
const ADD_JOB: &str =
    "local id = redis.call('incr', KEYS[1]) redis.call('set', 'job:' .. id, id) return id";

/// Few seeds reshard, because an operator's order ends all gathering.
fn gathering(plan: Plan) -> Plan {
    Plan { reshards: plan.seed % 9 == 7, gathers: true, maxmemory: 16 << 20, ..plan }
}

/// If the plan lets slots gather, orders them to gather and to spread in turn. Some orders meet running migrations.
pub async fn alternate(cluster: &Cluster, stop: &CancellationToken) {
    let mut random = Random::new(cluster.plan.seed ^ 0x6a7e);
    while cluster.plan.gathers && !stop.is_cancelled() {
        if let Some(life) = cluster.life(1 + random.bits() % cluster.plan.nodes) {
            let change = match life.service.table().layout.home {
                Some(_) => LayoutChange::Spread(LayoutReason::Load),
                None => LayoutChange::Gather,
            };
            let order =
                life.service.order(Order::ChangeLayout(change), now() + Duration::from_secs(1));
            // A fault or an operator may prevent it. The test counts the migrations.
            drop(life.serve(order).await);
        }
        sleep(Duration::from_millis(random.bits() % 1_500)).await;
    }
}

/// Further nodes are drained, until a fault lets them join.
async fn on_three_nodes(plan: Plan) -> Arc<Cluster> {
    let cluster = started(plan).await.unwrap();
    let service = cluster.life(1).unwrap().service.clone();
    for node in (4..=cluster.plan.nodes).map(NodeId) {
        let drain = Order::ChangeNode(ChangeNode { node, change: NodeChange::Drain });
        service.order(drain, now() + Duration::from_secs(30)).await.unwrap();
    }
    settled(&cluster).await.unwrap();
    cluster
}

pub async fn gathering_cluster(seed: u64) -> Arc<Cluster> {
    on_three_nodes(gathering(super::plan(seed))).await
}

fn try_seeds(run: impl AsyncFn(Arc<Cluster>) -> Vec<String> + Sync) {
    let seeds = first_seeds("LAYOUT_SEEDS", 2);
    let migrations = AtomicU64::new(0);
    try_all(&seeds, |seed| {
        let run = async {
            let cluster = gathering_cluster(seed).await;
            let violations = Box::pin(run(Arc::clone(&cluster))).await;
            let table = cluster.table().unwrap();
            println!("seed {seed}: {:?}, {:?}", table.last_migration, table.layout);
            if !table.layout.is_pinned {
                migrations.fetch_add(table.last_migration.0, Ordering::Relaxed);
            }
            violations
        };
        with_seeded_sizes(seed, Box::pin(run))
    });
    assert!(
        seeds.len() == 1 || migrations.into_inner() >= 5 * seeds.len() as u64,
        "few slots moved"
    );
}

#[test]
fn transactions_are_serializable_while_slots_gather_and_spread() {
    try_seeds(async |cluster| work_under_faults(cluster, &Workloads::new()).await);
}

#[test]
fn keys_and_locks_are_linearizable_while_slots_gather_and_spread() {
    try_seeds(async |cluster| {
        let book = Book::new();
        let clients = Clients::start(&cluster, &book);
        let stop = CancellationToken::new();
        let faults = async {
            Nemesis::new(Arc::clone(&cluster), Arc::clone(&book)).run().await;
            stop.cancel();
        };
        tokio::join!(Box::pin(faults), Box::pin(alternate(&cluster, &stop)));
        clients.finish().await;
        let problems = Box::pin(heals(&cluster, &book)).await;
        assert_eq!(cluster.digest_mismatches(), 0, "INV-3");
        [problems, book.close(&cluster.plan).0].concat()
    });
}

fn quiet() -> Plan {
    let delay = Duration::from_micros(100)..Duration::from_micros(500);
    gathering(Plan { delay, reorder: false, ..Plan::steady(1, 6) })
}

/// Sends about 30 requests a second. None may fail, or wait for 250 ms of virtual time. Returns their number.
async fn send_for(cluster: &Cluster, seconds: u64, operation: impl Fn(i64) -> Operation) -> i64 {
    let end = now() + Duration::from_secs(seconds);
    let mut count = 0;
    while now() < end {
        let sent = now();
        ask(cluster, 2, operation(count)).await.unwrap();
        assert!(sent.elapsed() < Duration::from_millis(250), "{:?}", sent.elapsed());
        count += 1;
        sleep(Duration::from_millis(20)).await;
    }
    count
}

/// The first write of a new shard is slow without any migration.
async fn warm_up(cluster: &Cluster) {
    let sets = Vec::from_iter((0..32).map(|at| format!("set warm{at} 1")));
    ask(cluster, 2, pipeline(&sets.join("; "))).await.unwrap();
}

fn add_job(_: i64) -> Operation {
    script(ADD_JOB, &["jobs".to_owned()], &[])
}

#[test]
fn a_queue_gathers_the_slots_and_hash_tags_do_not() {
    simulate(quiet(), async |cluster| {
        warm_up(&cluster).await;
        let tagged = |at| transaction(&format!("set {{{at}}}a 1; set {{{at}}}b 1"));
        send_for(&cluster, 15, tagged).await;
        assert_eq!(cluster.table().unwrap().layout.reason, None);
        // Every migration fences some of its slots.
        let wide = |_| script("for i = 1, 32 do redis.call('get', i) end", &["0".to_owned()], &[]);
        let (jobs, _) = tokio::join!(
            Box::pin(send_for(&cluster, 15, add_job)),
            Box::pin(send_for(&cluster, 15, wide))
        );
        assert!(cluster.table().unwrap().gathered_in().is_some());
        for id in 1..=jobs + 1 {
            let job = ask(&cluster, 1, command(&format!("get job:{id}"))).await.unwrap();
            assert_eq!(values(&job), [[if id <= jobs { id } else { 0 }]]);
        }
    });
}

#[test]
fn pipelines_of_plain_writes_gather_the_slots() {
    simulate(quiet(), async |cluster| {
        warm_up(&cluster).await;
        let sets = |turn: u32| Vec::from_iter((0..8).map(|at| format!("SET page:{turn}:{at} 1")));
        pipeline_for_long(&mut RedisClient::to(&cluster, 2), sets).await;
        assert!(cluster.table().unwrap().gathered_in().is_some());
    });
}

/// The lists are large collections, so each migration pauses their writers, whose batches also hold the target.
#[test]
fn heavy_transactions_gather_the_slots_and_their_leader_in_three_seconds() {
    simulate(quiet(), async |cluster| {
        warm_up(&cluster).await;
        let lists = [0, 1, 2, 3, 4, 5].map(|at| keys_of(&cluster, ShardId(at)).next().unwrap());
        for list in &lists {
            let fill = format!("rpush {list}{}", " 0123456789abcdef0123456789abcdef".repeat(2_000));
            ask(&cluster, 1, command(&fill)).await.unwrap();
        }
        let pushes = &lists.map(|list| format!("rpush {list} 1")).join("; ");
        let home = GroupId::of_shard(ShardId(0));
        let entry = cluster.leader_of(home).unwrap() % 3 + 1;
        let end = now() + Duration::from_secs(3);
        let cluster = &cluster;
        let clients = (0..8).map(async |_| {
            while now() < end && cluster.leader_of(home) != Some(entry) {
                ask(cluster, entry, transaction(pushes)).await.unwrap();
            }
        });
        join_all(clients).await;
        let table = cluster.table().unwrap();
        assert_eq!(table.gathered_in(), Some(ShardId(0)));
        assert_eq!(table.last_migration.0, 5, "none was aborted");
        assert_eq!(cluster.leader_of(home), Some(entry));
    });
}

/// Sends a pipeline about 30 times a second, for three times as long as slots need to gather. Returns the first words of
/// the replies.
async fn pipeline_for_long(
    client: &mut RedisClient,
    lines: impl Fn(u32) -> Vec<String>,
) -> BTreeSet<String> {
    let end = now() + Duration::from_secs(15);
    let mut words = BTreeSet::new();
    for round in (0..).take_while(|_| now() < end) {
        let replies = client.ask(&lines(round)).await.unwrap().concat();
        words.extend(replies.iter().filter_map(|reply| reply.split(' ').next()).map(str::to_owned));
        sleep(Duration::from_millis(20)).await;
    }
    words
}

#[test]
fn single_keys_and_cluster_clients_leave_the_slots_spread() {
    simulate(quiet(), async |cluster| {
        let ring = cluster.table().unwrap().slots.clone();
        let is_spread = || cluster.table().unwrap().slots == ring;
        let mut plain = RedisClient::to(&cluster, 2);
        let single_keys =
            |at| vec![format!("SET a{at} 1"), format!("INCR {{a{at}}}b"), format!("GET a{at}")];
        assert_eq!(Vec::from_iter(pipeline_for_long(&mut plain, single_keys).await), ["1", "OK"]);
        assert!(is_spread());

        let spanning = |at| {
            let mut lines = multi([format!("INCR a{at}"), format!("INCR b{at}")]);
            lines.extend([format!("MSET c{at} 1 d{at} 1"), eval(ADD_JOB, &format!("1 jobs{at}"))]);
            lines
        };
        let mut redirected = RedisClient::to(&cluster, 2);
        redirected.must(&["CLIENT REDIRECT MOVED".to_owned()]).await;
        let words = pipeline_for_long(&mut redirected, spanning).await;
        assert!(words.contains("QUEUED") && words.contains("-CROSSSLOT"), "{words:?}");
        assert!(is_spread());

        pipeline_for_long(&mut plain, spanning).await;
        assert!(!is_spread(), "the same commands of a plain client gather the slots");
    });
}

/// A client of the second node, and a `MULTI` that writes to two shards while the slots are spread.
struct MixedClient {
    client: RedisClient,
    transaction: Vec<String>,
}

impl MixedClient {
    fn new(cluster: &Cluster) -> Self {
        let keys = [1, 2].map(|shard| keys_of(cluster, ShardId(shard)).next().unwrap());
        let transaction = multi(keys.map(|key| format!("INCR {key}")));
        MixedClient { client: RedisClient::to(cluster, 2), transaction }
    }

    /// Sends `others` and the transaction for `seconds`, with `pause_ms` after each turn.
    async fn send_for(&mut self, seconds: u64, pause_ms: u64, others: &[String]) {
        let end = now() + Duration::from_secs(seconds);
        while now() < end {
            self.client.must(others).await;
            self.client.must(&self.transaction).await;
            sleep(Duration::from_millis(pause_ms)).await;
        }
    }

    /// The log entries of the transaction: the least of five counts, because shards also log entries of their own.
    async fn entries(&mut self, cluster: &Cluster) -> u64 {
        let logged = || {
            cluster.counted(|metrics| metrics.of::<RaftMetrics>().batch_writes.get_sample_count())
        };
        let mut least = u64::MAX;
        for _ in 0..5 {
            let before = logged();
            self.client.must(&self.transaction).await;
            least = least.min(logged() - before);
        }
        least
    }
}

#[test]
fn few_transactions_among_many_reads_gather_the_slots() {
    simulate(quiet(), async |cluster| {
        warm_up(&cluster).await;
        let mut client = MixedClient::new(&cluster);
        assert_eq!(client.entries(&cluster).await, 4);
        let gets = Vec::from_iter((0..98).map(|at| format!("GET warm{at}")));
        client.send_for(45, 300, &gets).await;
        assert_eq!(client.entries(&cluster).await, 1);
    });
}

#[test]
fn rare_transactions_and_those_among_many_writes_leave_the_slots_spread() {
    simulate(quiet(), async |cluster| {
        let mut client = MixedClient::new(&cluster);
        client.send_for(15, 1_000, &["GET a".to_owned()]).await;
        assert_eq!(cluster.table().unwrap().layout.reason, None, "one a second");
        let sets = Vec::from_iter((0..24).map(|at| format!("SET {{one}}{at} 1")));
        client.send_for(15, 200, &sets).await;
        assert_eq!(cluster.table().unwrap().layout.reason, None, "a seventh of the writes");
    });
}

#[test]
fn a_slow_fence_makes_no_deadline_late_and_none_early() {
    const TTL_MS: u128 = 100_000;
    const FLUSH: Duration = Duration::from_millis(80);
    simulate(Plan { shards: 1, gathers: false, ..quiet() }, async |cluster| {
        let mut client = RedisClient::to(&cluster, 2);
        client.must(&["SET warm 1".to_owned()]).await;
        let sets = Vec::from_iter((0..32).map(|at| format!("SET key{at} 1 PX {TTL_MS}")));
        let before_sets = now();
        client.must(&sets).await;
        let after_sets = now();

        cluster.ids().into_iter().for_each(|id| cluster.slow_disk(id, FLUSH));
        let service = cluster.life(1).unwrap().service.clone();
        service.order(Order::AddShards(1), now() + Duration::from_secs(30)).await.unwrap();
        until("slots have moved", || cluster.table().unwrap().last_migration.0 > 0).await;
        settled(&cluster).await.unwrap();
        cluster.ids().into_iter().for_each(|id| cluster.slow_disk(id, Duration::ZERO));

        for at in 0..32 {
            let least_passed_ms = after_sets.elapsed().as_millis();
            let left_ms: u128 = client.must(&[format!("PTTL key{at}")]).await[0].parse().unwrap();
            let most_passed_ms = before_sets.elapsed().as_millis();
            // Log time slews by 0.1 %, and is rounded.
            let error_ms = most_passed_ms / 1_000 + 3;
            assert!(left_ms + most_passed_ms + error_ms >= TTL_MS, "key{at} ends early");
            let late_ms = (left_ms + least_passed_ms).saturating_sub(TTL_MS);
            assert!(late_ms < FLUSH.as_millis() / 2, "key{at} ends {late_ms} ms late");
        }
    });
}

/// Virtual time uses no CPU, so the test sets the nodes' readings.
#[test]
fn a_busy_shard_spreads_only_after_its_scripts_have_ceased_to_span_slots() {
    simulate(quiet(), async |cluster| {
        warm_up(&cluster).await;
        let ring = cluster.table().unwrap().slots.clone();
        send_for(&cluster, 15, add_job).await;
        let gathered = cluster.table().unwrap().layout;
        assert!(gathered.home.is_some());
        let busy = ProcessLoad {
            cores: 4,
            apply_percent: 90,
            allows_gathering: Some(true),
            ..ProcessLoad::default()
        };
        for id in cluster.ids() {
            cluster.life(id).unwrap().service.hot_keys().set_process_load(busy);
        }
        send_for(&cluster, 30, add_job).await;
        assert_eq!(cluster.table().unwrap().layout, gathered);
        send_for(&cluster, 50, |at| command(&format!("get job:{at}"))).await;
        until("the slots are spread", || cluster.table().unwrap().slots == ring).await;
        assert_eq!(cluster.table().unwrap().layout.reason, Some(LayoutReason::Load));
    });
}
