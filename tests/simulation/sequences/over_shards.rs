//! Plain pipelines keep their order over shards, and listings show one state, on default settings (INV-9).

use raftcache_base::transport::FrameKind;
use raftcache_core::cluster::table::OnMajorityLoss;
use raftcache_core::testing::mutant::Safeguard;
use raftcache_core::types::{NodeId, ShardId};
use raftcache_front::safeguards::FrontSafeguards as _;
use raftcache_service::safeguards::ServiceSafeguards as _;
use tokio::time::sleep;

use super::ms;
use super::redis_client::{RedisClient, Values, is_error};
use super::waiting::{Verdict, ask, needs};
use crate::cluster::Cluster;
use crate::cross_shard::dead_shard::outages;
use crate::cross_shard::instants::{leader, spread_keys};
use crate::cross_shard::stage::{keys_of, require};
use crate::disks::until;
use crate::plan::Plan;
use crate::run::simulate;

#[test]
fn without_order_a_lock_is_free_before_its_holders_write() {
    needs(Safeguard::OrderedPipelines, "too early", &Plan::steady(1, 3), async |cluster| {
        let [_, counter, lock] = spread_keys(cluster).await;
        let [observer, far, holder] = [0, 1, 2].map(|shard| leader(cluster, shard).0);
        let mut client = RedisClient::to(cluster, holder);
        ask(&mut client, &[format!("SET {lock} held")]).await?;
        cluster.network.set_filter(Box::new(move |from, to, kind| {
            (from.0, to.0, kind) != (holder, far, FrameKind::Forward)
        }));
        client.send(&[format!("SET {counter} 1"), format!("DEL {lock}")]).await.unwrap();
        let mut next = RedisClient::to(cluster, observer);
        while !ask(&mut next, &[format!("GET {lock}")]).await?.is_empty() {
            sleep(ms(5)).await;
        }
        let seen = ask(&mut next, &[format!("GET {counter}")]).await?;
        require(seen == ["1"], "the lock was free too early", &seen)
    });
}

/// A client of a distant node sends `reads` again and again, while another one sends the command `write` of each turn.
async fn read_beside_writes(
    cluster: &Cluster,
    write: impl Fn(usize) -> String,
    reads: &[String],
    is_possible: impl Fn(&Values) -> bool,
) -> Verdict {
    let (near, distant) = (leader(cluster, 0).0, leader(cluster, 2).0);
    let (mut writer, mut reader) =
        (RedisClient::to(cluster, near), RedisClient::to(cluster, distant));
    ask(&mut writer, &[write(0)]).await?;
    cluster.network.set_slow(NodeId(distant), ms(0)..ms(60));
    let writes = async {
        for turn in 1.. {
            ask(&mut writer, &[write(turn)]).await?;
        }
        Ok(())
    };
    let reads = async {
        for _ in 0..30 {
            let seen = ask(&mut reader, reads).await?;
            require(is_possible(&seen), "no such state", &seen)?;
        }
        Ok(())
    };
    tokio::select! {
        biased;
        verdict = Box::pin(writes) => verdict,
        verdict = Box::pin(reads) => verdict,
    }
}

#[test]
fn without_order_a_later_read_shows_an_older_state() {
    needs(Safeguard::OrderedPipelines, "no such state", &Plan::steady(1, 3), async |cluster| {
        let [a, b, _] = spread_keys(cluster).await;
        let write = |turn: usize| format!("APPEND {} x", [&a, &b][turn % 2]);
        let reads = [format!("STRLEN {b}"), format!("STRLEN {a}")];
        let length = |value: &String| value.parse::<usize>().unwrap();
        read_beside_writes(cluster, write, &reads, |seen| length(&seen[0]) <= length(&seen[1]))
            .await
    });
}

#[test]
fn without_one_state_a_listing_shows_half_a_rename() {
    for read in ["DBSIZE", "KEYS *"] {
        needs(Safeguard::ListingsAtOnce, "no such state", &Plan::steady(1, 3), async |cluster| {
            let keys = spread_keys(cluster).await;
            let write = |turn: usize| match turn {
                0 => format!("SET {} v", keys[0]),
                _ => format!("RENAME {} {}", keys[(turn - 1) % 2], keys[turn % 2]),
            };
            let is_one_key =
                |seen: &Values| seen.len() == 1 && (read != "DBSIZE" || seen[0] == "1");
            read_beside_writes(cluster, write, &[read.to_owned()], is_one_key).await
        });
    }
}

#[test]
fn keys_at_rest_are_listed_without_a_batch() {
    simulate(Plan::steady(1, 3), async |cluster| {
        let keys = spread_keys(&cluster).await;
        cluster.network.set_filter(Box::new(|_, _, kind| kind != FrameKind::CrossShard));
        for (count, key) in (1..).zip(keys) {
            let mut client = RedisClient::to(&cluster, count as u64);
            client.must(&[format!("SET {key} v")]).await;
            assert_eq!(client.must(&["DBSIZE".to_owned()]).await, [count.to_string()]);
            assert_eq!(client.must(&["KEYS *".to_owned()]).await.len(), count);
        }
    });
}

/// Sends a pipeline of writes and one of reads. Only their commands that need the shard `lost` may fail.
async fn fails_only_own_commands(cluster: &Cluster, node: u64, lost: ShardId) -> Verdict {
    let key = |shard: u16| keys_of(cluster, ShardId(shard)).next().unwrap();
    let [gone, a, b] = [0, 1, 2].map(|after| key((lost.0 + after) % cluster.plan.shards));
    let writes = [
        format!("INCR {a}"),
        format!("INCR {gone}"),
        format!("MSET {a} 7 {gone} 7"),
        format!("INCR {b}"),
        format!("INCR {a}"),
    ];
    let reads = [&a, &gone, &b].map(|key| format!("GET {key}"));
    let mut client = RedisClient::to(cluster, node);
    for (lines, expected) in [(&writes[..], "1 - - 1 2"), (&reads[..], "2 - 1")] {
        let replies = client.ask(lines).await.unwrap().concat();
        let brief = replies.iter().map(|value| if is_error(value) { "-" } else { value });
        require(Vec::from_iter(brief).join(" ") == expected, "other commands failed", &replies)?;
    }
    Ok(())
}

#[test]
fn without_a_second_request_a_shard_without_quorum_fails_a_whole_pipeline() {
    let plan = Plan { nodes: 5, ..Plan::steady(2, 6) };
    needs(Safeguard::OutageFailsOwnCommands, "other commands", &plan, async |cluster| {
        let (victims, dead) = outages(cluster)[0];
        victims.into_iter().for_each(|node| cluster.crash(node));
        // Virtual time, in which the other shards elect their leaders.
        sleep(ms(5_000)).await;
        let node = (1..=5).find(|node| !victims.contains(node)).unwrap();
        fails_only_own_commands(cluster, node, dead).await
    });
}

#[test]
fn without_a_second_request_a_closed_shard_fails_a_whole_pipeline() {
    let plan = Plan { nodes: 5, durable: false, ..Plan::steady(2, 6) };
    let plan = Plan { on_majority_loss: Some(OnMajorityLoss::Wait), ..plan };
    needs(Safeguard::OutageFailsOwnCommands, "other commands", &plan, async |cluster| {
        let (victims, lost) = outages(cluster)[0];
        Box::pin(cluster.restart(&victims)).await;
        until("the shard closes", || cluster.table().unwrap().closed.contains_key(&lost)).await;
        sleep(ms(5_000)).await;
        let node = (1..=5).find(|node| !victims.contains(node)).unwrap();
        fails_only_own_commands(cluster, node, lost).await
    });
}
