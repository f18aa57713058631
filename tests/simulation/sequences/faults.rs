//! Seeded pipelines of mixed items through every node, under kills, lost answers, partitions and slot moves.
//!
//! Some clients leave before their replies. Six consecutive seeds combine one and three shards with shards that have room,
//! evict, and refuse writes.

use std::ops::Range;

use futures_util::future::join_all;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::random::Random;
use raftcache_base::transport::FrameKind;
use raftcache_core::cluster::machine::{ChangeShards, Order};
use raftcache_core::types::{EvictionPolicy, GroupId, NodeId, ShardId};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::checker::{Excused, Verdict, verdict, violations};
use super::items::{Item, JOBS, JOURNALS, LISTS, Transcript};
use super::ms;
use super::redis_client::{RedisClient, Values, is_error, multi};
use crate::book::Book;
use crate::cluster::Cluster;
use crate::plan::Plan;
use crate::run::{
    equal, first_seeds, formed, in_virtual_time, settled, simulate, started, try_all,
};

/// Or `PIPELINE_SEEDS`.
const SEEDS: u64 = 6;
const ITEMS_MAX: usize = 12;

fn pipeline(random: &mut Random) -> Vec<Item> {
    let mut below = |end: usize| random.bits() as usize % end;
    // Few journals give few runs, which go to their shards. More go to the coordinator.
    let (count, lists) = (2 + below(ITEMS_MAX - 1), 1 + below(LISTS));
    let has_only_strings = below(4) == 0;
    let item = |_| {
        let (one, string) = (below(lists), LISTS + below(JOURNALS - LISTS));
        let other = (one + 1 + below(JOURNALS - 1)) % JOURNALS;
        match below(16) {
            0..4 if has_only_strings => Item::Read(string),
            _ if has_only_strings => Item::Write(string),
            0 => Item::Write(one),
            1 => Item::Write(string),
            2 => Item::Read(one),
            3 => Item::Read(other),
            4 => Item::TwoKeys(one, other),
            5 => Item::Undeclared(one, other),
            6 => Item::Failing(one),
            7 => Item::Stopped(one),
            8 | 9 => Item::Multi(one, other),
            10 => Item::Pop,
            11 => Item::PopScript(one),
            _ => Item::Script(one),
        }
    };
    (0..count).map(item).collect()
}

/// Reads all journals at one instant, through a connection of its own. `None` if that fails.
async fn snapshot(cluster: &Cluster, node: u64, reads: &[String]) -> Option<Values> {
    let lengths = RedisClient::connect(cluster, node)?.ask(reads).await?.pop()?;
    lengths.iter().all(|value| !is_error(value)).then_some(lengths)
}

/// Returns for each plain pop the time from its pipeline's start until its notice has surely arrived.
async fn work(
    cluster: &Cluster,
    node: u64,
    transcript: &mut Transcript,
    stop: &CancellationToken,
) -> Vec<Range<Instant>> {
    let mut random = Random::new(cluster.plan.seed ^ (node << 32));
    let reads = multi((0..JOURNALS).map(|journal| transcript.read(journal)));
    let mut connection: Option<RedisClient> = None;
    let (mut pops, mut spans) = (0, Vec::new());
    while !stop.is_cancelled() && pops + ITEMS_MAX <= JOBS {
        sleep(ms(random.bits() % 400)).await;
        let Some(mut client) = connection.take().or_else(|| RedisClient::connect(cluster, node))
        else {
            continue;
        };
        let items = pipeline(&mut random);
        pops += items.iter().filter(|item| item.pops()).count();
        let patience = match random.bits() % 10 {
            0 => ms(random.bits() % 20),
            1 => ms(400),
            _ => ms(60_000),
        };
        let run = async {
            let began = now();
            let answered = timeout(patience, transcript.run(&mut client, &items)).await;
            let plain = items.iter().filter(|item| matches!(item, Item::Pop));
            spans.extend(plain.map(|_| began..now() + cluster.plan.delay.end));
            matches!(answered, Ok(Some(()))).then_some(client)
        };
        let observe = async {
            if !random.bits().is_multiple_of(3) {
                return None;
            }
            sleep(ms(random.bits() % 20)).await;
            snapshot(cluster, 1 + random.bits() % cluster.plan.nodes, &reads).await
        };
        let (kept, lengths) = tokio::join!(Box::pin(run), Box::pin(observe));
        connection = kept;
        transcript.snapshots.extend(lengths);
    }
    spans
}

/// Fills the shards with ever smaller values, which expire during the run.
async fn fill(cluster: &Cluster) {
    let mut client = RedisClient::to(cluster, 1);
    let mut is_full = false;
    for bytes in [16_384, 512, 1] {
        let value = "x".repeat(bytes);
        for batch in 0..10 * cluster.plan.shards {
            let set = |at: u8| format!("SET ballast:{bytes}:{batch}:{at} {value} EX 10");
            let replies = client.ask(&Vec::from_iter((0..8).map(set))).await.unwrap();
            is_full |= replies.iter().flatten().any(|value| value.starts_with("-OOM"));
        }
    }
    assert!(is_full || cluster.replicas().iter().any(|it| it.evictions > 0), "no shard is full");
}

async fn add_shard(cluster: &Cluster) {
    formed(cluster).await.unwrap();
    let add = Order::ChangeShards(ChangeShards::Add { shards: cluster.plan.shards + 1 });
    cluster.life(1).unwrap().service.order(add, now() + ms(30_000)).await.unwrap();
}

/// Brings each fault once before slots begin to move, and once after. Returns when each node was cut off or killed.
async fn bring_faults(cluster: &Cluster, stop: &CancellationToken) -> Vec<(u64, Instant)> {
    let mut failures = Vec::new();
    let mut random = Random::new(cluster.plan.seed ^ 0x5e9);
    for round in 0..6 {
        if round == 3 {
            add_shard(cluster).await;
        }
        sleep(ms(500 + random.bits() % 1_000)).await;
        let shard = ShardId(random.bits() as u16 % cluster.plan.shards);
        let victim = cluster.leader_of(GroupId::of_shard(shard)).unwrap_or(1);
        if round % 3 == 2 {
            cluster.isolate(victim);
            failures.push((victim, now()));
        } else {
            cluster.network.set_filter(Box::new(move |from, _, kind| {
                from.0 != victim || !matches!(kind, FrameKind::Forward | FrameKind::CrossShard)
            }));
        }
        // The longest outlasts a deadline.
        sleep(ms([400, 400, 2_000, 6_000][random.bits() as usize % 4])).await;
        if round % 3 == 1 {
            cluster.crash(victim);
            failures.push((victim, now()));
            sleep(ms(random.bits() % 2_000)).await;
            Box::pin(cluster.start(victim)).await;
        }
        cluster.network.heal();
        for other in cluster.others(victim) {
            cluster.network.reset(NodeId(other), NodeId(victim));
            cluster.network.reset(NodeId(victim), NodeId(other));
        }
    }
    sleep(ms(3_000)).await;
    stop.cancel();
    failures
}

async fn under_faults(seed: u64) -> Vec<String> {
    let plan = super::steady(seed, [1, 3][seed as usize % 2]);
    let policies = [None, Some(EvictionPolicy::VolatileLru), Some(EvictionPolicy::NoEviction)];
    let when_full = policies[seed as usize % 3];
    let plan = Plan { eviction: when_full.unwrap_or_default(), shard_bytes: 1 << 20, ..plan };
    let cluster = started(plan).await.unwrap();
    let mut transcripts =
        join_all(cluster.ids().into_iter().map(|node| Transcript::new(&cluster, node))).await;
    if when_full.is_some() {
        fill(&cluster).await;
    }
    let stop = CancellationToken::new();
    let clients = transcripts.iter_mut().zip(cluster.ids());
    let clients =
        join_all(clients.map(|(transcript, node)| work(&cluster, node, transcript, &stop)));
    let (spans, failures) = tokio::join!(clients, Box::pin(bring_faults(&cluster, &stop)));
    let mut found = Vec::from_iter(formed(&cluster).await.err());
    found.extend(settled(&cluster).await.err());
    // Virtual time, in which the requests of departed clients end.
    sleep(ms(10_000)).await;
    let mut reader = RedisClient::to(&cluster, 1);
    for ((transcript, spans), node) in transcripts.iter().zip(spans).zip(cluster.ids()) {
        let met_failure = |span: &Range<Instant>| {
            failures.iter().any(|(of, at)| *of == node && span.contains(at))
        };
        let in_doubt = spans.into_iter().filter(met_failure).count();
        found
            .extend(violations(transcript, &mut reader, Excused::ErrorsAndJobs { in_doubt }).await);
    }
    let items = transcripts.iter().flat_map(|transcript| &transcript.items);
    let verdicts = Vec::from_iter(items.map(|(item, reply)| verdict(*item, reply.as_deref())));
    let [acknowledged, refused, unknown] =
        [Verdict::Acknowledged, Verdict::Refused, Verdict::Unknown]
            .map(|wanted| verdicts.iter().filter(|it| **it == wanted).count());
    println!("seed {seed}: {acknowledged} acknowledged, {refused} refused, {unknown} unknown");
    if acknowledged < 100 {
        found.push(format!("liveness: only {acknowledged} items were acknowledged"));
    }
    found.extend(equal(&cluster, &Book::new()).await.err());
    found
}

#[test]
fn a_connection_keeps_its_order_under_faults() {
    try_all(&first_seeds("PIPELINE_SEEDS", SEEDS), |seed| {
        in_virtual_time(seed, Box::pin(under_faults(seed)))
    });
}

#[test]
fn a_healthy_cluster_refuses_no_item() {
    for shards in [1, 3] {
        let found = simulate(super::steady(2, shards), async |cluster| {
            let mut random = Random::new(u64::from(shards));
            let mut transcript = Transcript::new(&cluster, 1).await;
            for node in cluster.ids() {
                let mut client = RedisClient::connect(&cluster, node).unwrap();
                for _ in 0..20 {
                    transcript.run(&mut client, &pipeline(&mut random)).await.unwrap();
                }
            }
            violations(&transcript, &mut RedisClient::to(&cluster, 1), Excused::Nothing).await
        });
        assert!(found.is_empty(), "{shards} shards: {found:#?}");
    }
}
