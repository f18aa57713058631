//! A request that only reads logs nothing, whatever its form and size, and a large reply keeps no small request waiting.

use std::cell::Cell;

use futures_util::future::join_all;
use raftcache_base::reply_budget::NodeReplyBudget;
use raftcache_base::runtime::clock::now;
use raftcache_core::shard::machine::Lookup;
use raftcache_core::testing::mutant::Safeguard;
use raftcache_core::types::request::ShardSpan;
use raftcache_core::types::{RequestId, ShardId};
use raftcache_raft::metrics::RaftMetrics;
use raftcache_raft::safeguards::RaftSafeguards as _;
use raftcache_service::Request;
use raftcache_service::metrics::ServiceMetrics;
use raftcache_service::safeguards::ServiceSafeguards as _;
use tokio::time::sleep;

use super::redis_client::{RedisClient, RedisPort, eval, is_error, multi};
use super::waiting::needs;
use super::{FOLLOWER, LEADER, ROUND, fixed_delay, gather_leaders, ms};
use crate::cluster::Cluster;
use crate::cross_shard::instants::leader;
use crate::cross_shard::requests::{pipeline, transaction, values};
use crate::cross_shard::stage::{keys_of, require};
use crate::disks::until;
use crate::run::simulate;

const VALUE_BYTES: usize = 200_000;
const GET_ALL: &str = "return redis.call('MGET', unpack(KEYS))";

/// A large string, a set and a counter.
struct ShardKeys {
    large: String,
    set: String,
    counter: String,
}

/// Fills the first shard and the last, which may be the same.
async fn fill(cluster: &Cluster) -> [ShardKeys; 2] {
    gather_leaders(cluster).await;
    let all = [(0, 0), (cluster.plan.shards - 1, 3)].map(|(shard, skipped)| {
        let mut names = keys_of(cluster, ShardId(shard)).skip(skipped);
        let [large, set, counter] = [(); 3].map(|()| names.next().unwrap());
        ShardKeys { large, set, counter }
    });
    let (mut client, value) = (RedisClient::to(cluster, LEADER), "x".repeat(VALUE_BYTES));
    for ShardKeys { large, set, counter } in &all {
        client.must(&[format!("SET {large} {value}")]).await;
        client.must(&[format!("SADD {set} member"), format!("SET {counter} 0")]).await;
    }
    sleep(ROUND * 4).await;
    all
}

/// The bytes that the leaders of the shards have proposed.
fn logged_bytes(cluster: &Cluster) -> u64 {
    cluster.counted(|metrics| metrics.of::<RaftMetrics>().batch_bytes.get())
}

fn unlogged_batches(cluster: &Cluster) -> u64 {
    cluster.counted(|metrics| {
        metrics.of::<ServiceMetrics>().cross_shard.batches.with_label_values(&["read"]).get()
    })
}

fn large_values(reply: &[String]) -> usize {
    reply.iter().filter(|value| value.len() == VALUE_BYTES).count()
}

#[test]
fn no_form_of_read_is_logged() {
    for shards in [1, 3] {
        simulate(fixed_delay(shards), async |cluster| {
            let [a, b] = fill(&cluster).await;
            let (both, gets) = (
                format!("2 {} {}", a.large, b.large),
                [format!("GET {}", a.large), format!("GET {}", b.large)],
            );
            let union = format!("SUNION {} {}", a.set, b.set);
            let read_only = eval(GET_ALL, &both).replacen("EVAL", "EVAL_RO", 1);
            let watched = |key: &str| [vec![format!("WATCH {key}")], multi(gets.clone())].concat();
            let shapes = [
                (vec![union.clone()], 0),
                (vec![union.clone(), gets[1].clone()], 1),
                (multi([gets[0].clone(), union, gets[1].clone()]), 2),
                (watched(&b.counter), 2),
                (watched("absent"), 2),
                (vec![read_only.clone()], 2),
                (vec![gets[0].clone(), read_only.clone(), read_only.clone()], 2),
                (multi([gets[0].clone(), read_only]), 3),
                (vec![eval("return #redis.call('MGET', unpack(KEYS))", &both)], 0),
            ];
            for node in [LEADER, FOLLOWER] {
                let mut client = RedisClient::to(&cluster, node);
                for (lines, large) in &shapes {
                    let before = logged_bytes(&cluster);
                    let reply = client.must(lines).await;
                    sleep(ROUND * 4).await;
                    assert!(!reply.is_empty(), "{lines:?}");
                    let found = (large_values(&reply), logged_bytes(&cluster) - before);
                    assert_eq!(found, (*large, 0), "{lines:?}, {shards} shards, node {node}");
                }
            }
        });
    }
}

#[test]
fn a_callers_request_id_logs_no_read() {
    simulate(fixed_delay(3), async |cluster| {
        let [a, b] = fill(&cluster).await;
        let (count, before) = (format!("sintercard 2 {} {}", a.set, b.set), logged_bytes(&cluster));
        let (gets, both) =
            (format!("get {}; get {}", a.counter, b.counter), format!("{count}; {count}"));
        let cases = [(transaction(&gets), 0), (transaction(&both), 1), (pipeline(&both), 1)];
        for (sequence, (operation, value)) in (0..).zip(cases) {
            let request = Request {
                operation,
                request_id: Some(RequestId { session: 7, sequence }.into()),
                arrived: now(),
                deadline: now() + ms(5_000),
                extension_s: 0,
                span: ShardSpan::Needed,
                trace: 0,
                is_redis: false,
                recipient: None,
                budget: Default::default(),
            };
            let response = cluster.life(FOLLOWER).unwrap().service.execute(request).await;
            assert_eq!(values(&response.unwrap()), [[value], [value]]);
        }
        assert_eq!(logged_bytes(&cluster), before);
    });
}

#[test]
fn the_watch_of_an_absent_key_sees_only_that_key() {
    simulate(fixed_delay(1), async |cluster| {
        let [a, _] = fill(&cluster).await;
        let [mut reader, mut writer] = [FOLLOWER, LEADER].map(|at| RedisClient::to(&cluster, at));
        for (written, values) in [("other", 1), ("absent", 0)] {
            reader.must(&["WATCH absent".to_owned()]).await;
            writer.must(&[format!("SET {written} 1"), format!("DEL {written}")]).await;
            let before = logged_bytes(&cluster);
            let reply = reader.must(&multi([format!("GET {}", a.large)])).await;
            assert_eq!((reply.len(), logged_bytes(&cluster)), (values, before), "{written}");
        }
    });
}

/// Another connection fills the budget until all readers wait.
#[test]
fn replies_that_wait_for_the_budget_are_not_logged() {
    const READERS: u64 = 12;
    const BUDGET_BYTES: usize = 1 << 20;
    for shards in [1, 3] {
        simulate(fixed_delay(shards), async |cluster| {
            let [a, b] = fill(&cluster).await;
            let mut port = RedisPort::default();
            port.limits.clients.replies_size_max = BUDGET_BYTES;
            let budget = NodeReplyBudget::new(BUDGET_BYTES, BUDGET_BYTES, &port.metrics);
            let gets = multi([&a, &b].map(|keys| format!("GET {}", keys.large)));
            let script = eval(GET_ALL, &format!("2 {} {}", a.large, b.large));
            let script = vec![script.replacen("EVAL", "EVAL_RO", 1)];
            for lines in [gets, script] {
                let before = logged_bytes(&cluster);
                let unread = budget.share().hold(2 * BUDGET_BYTES);
                let readers = (0..READERS).map(async |at| {
                    let mut client = RedisClient::connect_at(&cluster, 1 + at % 2, &port).unwrap();
                    assert_eq!(large_values(&client.must(&lines).await), 2);
                });
                let make_room = async {
                    let waiting = || cluster.counted(|of| of.waits.waiting.get().cast_unsigned());
                    until("all replies wait", || waiting() == READERS).await;
                    drop(unread);
                };
                tokio::join!(biased; join_all(readers), make_room);
                assert_eq!(logged_bytes(&cluster), before, "{lines:?}, {shards} shards");
            }
        });
    }
}

async fn keep_counting(mut client: RedisClient, key: &str) {
    let lines = [eval("return redis.call('INCR', KEYS[1])", &format!("1 {key}"))];
    loop {
        client.must(&lines).await;
    }
}

/// The keys change during each attempt, and the script shares its entries with those that write.
#[test]
fn beside_writes_no_reply_of_a_read_is_logged() {
    simulate(fixed_delay(3), async |cluster| {
        let [a, b] = fill(&cluster).await;
        let before = logged_bytes(&cluster);
        let writers = [(&a, LEADER), (&b, LEADER), (&a, FOLLOWER), (&b, FOLLOWER)]
            .map(|(keys, node)| keep_counting(RedisClient::to(&cluster, node), &keys.counter));
        let reads = async {
            let mut client = RedisClient::to(&cluster, FOLLOWER);
            let keys = [&a.counter, &a.large, &b.counter, &b.large];
            let script = eval(GET_ALL, &format!("1 {}", a.large));
            let shapes = [
                (multi(keys.map(|key| format!("GET {key}"))), 2),
                (vec![format!("MGET {}", keys.map(String::as_str).join(" "))], 2),
                (vec![script.replacen("EVAL", "EVAL_RO", 1)], 1),
                (vec![script], 1),
            ];
            for (lines, large) in shapes.iter().cycle().take(20) {
                assert_eq!(large_values(&client.must(lines).await), *large);
            }
        };
        tokio::select! {
            biased;
            _ = Box::pin(join_all(writers)) => unreachable!("the writes go on"),
            () = Box::pin(reads) => {}
        }
        assert!(unlogged_batches(&cluster) > 0, "no read has needed the coordinator");
        let bytes = logged_bytes(&cluster) - before;
        assert!(bytes < VALUE_BYTES as u64, "{bytes} bytes were logged");
    });
}

/// INV-4: the next leader may have a slower clock.
#[test]
fn an_expiry_that_a_script_shows_is_in_the_log() {
    simulate(fixed_delay(3), async |cluster| {
        let [a, b] = fill(&cluster).await;
        let mut client = RedisClient::to(&cluster, LEADER);
        let keys = [format!("1 {}", a.counter), format!("2 {} {}", a.counter, b.counter)];
        for (keys, ttl_ms) in keys.iter().cycle().zip((100..200).step_by(7)) {
            client.must(&[format!("SET {} 1 PX {ttl_ms}", a.counter)]).await;
            let exists = [eval("return redis.call('EXISTS', KEYS[1])", keys)];
            while client.must(&exists).await != ["0"] {}
            let group = leader(&cluster, 0).1;
            let found = group.replica().with_machine(|shard| shard.get(a.counter.as_bytes(), 0));
            assert!(matches!(found, Lookup::Absent), "{found:?}");
        }
    });
}

#[test]
fn without_a_majority_an_overlay_answers_reads() {
    for spans in [false, true] {
        needs(Safeguard::OverlayReadsConfirmed, "alone", &fixed_delay(3), async |cluster| {
            let [a, b] = fill(cluster).await;
            let line = match spans {
                true => format!("SUNION {} {}", a.set, b.set),
                false => eval("return redis.call('GET', KEYS[1])", &format!("1 {}", a.counter)),
            };
            cluster.isolate(LEADER);
            let reply = RedisClient::to(cluster, LEADER).ask(&[line]).await.unwrap().concat();
            require(is_error(&reply[0]), "the leader has answered alone", &reply)
        });
    }
}

#[test]
fn the_large_reads_of_a_transaction_that_writes_are_not_logged() {
    simulate(fixed_delay(3), async |cluster| {
        let [a, b] = fill(&cluster).await;
        let [get_a, get_b] = [&a, &b].map(|keys| format!("GET {}", keys.large));
        let (incr, count) = (format!("INCR {}", a.counter), format!("GET {}", a.counter));
        let watch = format!("WATCH {}", b.counter);
        let shapes = [
            (
                multi([incr.clone(), get_a.clone(), count, get_b.clone()]),
                vec![1, VALUE_BYTES, 1, VALUE_BYTES],
            ),
            ([vec![watch], multi([get_a.clone(), incr.clone()])].concat(), vec![VALUE_BYTES, 1]),
            (
                multi([get_a, incr.clone(), "PUBLISH news hello".to_owned()]),
                vec![VALUE_BYTES, 1, 1],
            ),
            (
                multi([get_b.clone(), format!("DEL {}", b.large), get_b, incr]),
                vec![VALUE_BYTES, 1, 1],
            ),
        ];
        let before = logged_bytes(&cluster);
        for ((lines, lengths), node) in shapes.iter().zip([LEADER, FOLLOWER].repeat(2)) {
            let reply = RedisClient::to(&cluster, node).must(lines).await;
            assert_eq!(&Vec::from_iter(reply.iter().map(String::len)), lengths, "{lines:?}");
            let bytes = logged_bytes(&cluster) - before;
            assert!(bytes < VALUE_BYTES as u64 / 10, "{bytes} bytes were logged: {lines:?}");
        }
        let [mut reader, mut writer] = [FOLLOWER, LEADER].map(|at| RedisClient::to(&cluster, at));
        let lines = multi([format!("GET {}", a.large), format!("INCR {}", b.counter)]);
        reader.must(&[format!("WATCH {}", b.counter)]).await;
        writer.must(&[format!("SET {} 7", b.counter)]).await;
        assert!(reader.must(&lines).await.is_empty(), "the client's own watch aborts it");
        assert_eq!(reader.must(&lines).await[1], "8");
    });
}

/// INV-9. Each transaction adds one byte to the value that it has read, and one to the counter.
#[test]
fn without_a_watch_an_early_read_shows_an_old_value() {
    needs(Safeguard::EarlyReadsWatched, "outdated", &fixed_delay(3), async |cluster| {
        let [a, b] = fill(cluster).await;
        let append = format!("APPEND {} y", a.large);
        let lines = multi([format!("GET {}", a.large), append, format!("INCR {}", b.counter)]);
        let clients = (0..6).map(async |at| {
            let reply = RedisClient::to(cluster, 1 + at % 2).must(&lines).await;
            (reply[0].len() + 1 - VALUE_BYTES, reply[2].parse::<usize>().unwrap())
        });
        let mut seen = join_all(clients).await;
        seen.sort_unstable();
        require(seen == Vec::from_iter((1..=6).zip(1..=6)), "a value is outdated", &seen)
    });
}

/// Another connection fills the budget until all readers wait. A call on short values passes them.
#[test]
fn a_script_whose_last_reply_was_large_waits_for_room_and_runs_once() {
    const READERS: u64 = 12;
    const BUDGET_BYTES: usize = 1 << 20;
    for (shards, node) in [(1, LEADER), (1, FOLLOWER), (3, FOLLOWER)] {
        simulate(fixed_delay(shards), async |cluster| {
            let [a, b] = fill(&cluster).await;
            let mut port = RedisPort::default();
            port.limits.clients.replies_size_max = BUDGET_BYTES;
            let budget = NodeReplyBudget::new(BUDGET_BYTES, BUDGET_BYTES, &port.metrics);
            let call = async |keys: [&String; 2]| {
                let line = eval(GET_ALL, &format!("2 {} {}", keys[0], keys[1]));
                let mut client = RedisClient::connect_at(&cluster, node, &port).unwrap();
                large_values(&client.must(&[line.replacen("EVAL", "EVAL_RO", 1)]).await)
            };
            let runs = || {
                cluster.counted(|of| {
                    of.of::<RaftMetrics>().scripts.with_label_values(&["replied"]).get()
                })
            };
            assert_eq!(call([&a.large, &b.large]).await, 2);
            let (before, unread) = (runs(), budget.share().hold(2 * BUDGET_BYTES));
            let readers = (0..READERS).map(|_| call([&a.large, &b.large]));
            let make_room = async {
                let waiting = || cluster.counted(|of| of.waits.waiting.get().cast_unsigned());
                until("all scripts wait", || waiting() == READERS).await;
                assert_eq!(call([&a.counter, &b.counter]).await, 0);
                drop(unread);
            };
            let (found, ()) = tokio::join!(biased; join_all(readers), make_room);
            assert_eq!(found, [2; READERS as usize]);
            assert_eq!(runs() - before, READERS + 1, "{shards} shards, node {node}");
        });
    }
}

#[test]
fn scripts_whose_replies_fill_an_entry_take_turns_at_their_node() {
    for node in [LEADER, FOLLOWER] {
        simulate(fixed_delay(1), async |cluster| {
            let [a, b] = fill(&cluster).await;
            let line = eval(GET_ALL, &format!("2 {} {}", a.large, b.large));
            let lines = [line.replacen("EVAL", "EVAL_RO", 1)];
            for clients in [1, 12] {
                let call =
                    async |_| large_values(&RedisClient::to(&cluster, node).must(&lines).await);
                assert_eq!(join_all((0..clients).map(call)).await, vec![2; clients]);
            }
            let postponed = cluster.counted(|of| {
                of.of::<RaftMetrics>().postponed.with_label_values(&["next_entry"]).get()
            });
            assert_eq!(postponed, 0, "node {node}");
        });
    }
}

/// Each of the large transactions reads keys after it has written them, so its reply is logged, and fills a batch.
#[test]
fn a_small_transaction_passes_those_with_large_replies() {
    const LARGE: u64 = 20;
    simulate(fixed_delay(3), async |cluster| {
        let [a, b] = fill(&cluster).await;
        let incr = |keys: &ShardKeys| format!("INCR {}", keys.counter);
        let finished = Cell::new(0);
        let large = (0..LARGE).map(async |_| {
            let of =
                |keys: &ShardKeys| ["PERSIST", "GET"].map(|name| format!("{name} {}", keys.large));
            let lines = multi([incr(&a)].into_iter().chain(of(&a)).chain(of(&b)));
            assert_eq!(large_values(&RedisClient::to(&cluster, FOLLOWER).must(&lines).await), 2);
            finished.set(finished.get() + 1);
        });
        let small = async {
            sleep(ROUND * 2).await;
            RedisClient::to(&cluster, FOLLOWER).must(&multi([incr(&a), incr(&b)])).await;
            finished.get()
        };
        let (_, ahead) = tokio::join!(biased; join_all(large), small);
        assert!(ahead <= 4, "it has waited for {ahead} of {LARGE}");
        let waits = cluster.counted(|metrics| {
            let delays = &metrics.of::<RaftMetrics>().queue_delay;
            delays.with_label_values(&["coordinator"]).get_sample_count()
        });
        assert!(waits > LARGE, "{waits} waits are counted");
    });
}
