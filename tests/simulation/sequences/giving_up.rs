//! INV-4: a write that its client has given up does not run late, when the client may have deleted the key elsewhere.

use std::sync::Arc;

use futures_util::FutureExt as _;
use raftcache_base::runtime::clock::now;
use raftcache_base::transport::FrameKind;
use raftcache_core::cluster::machine::{Order, TransferLeader};
use raftcache_core::testing::mutant::Safeguard;
use raftcache_core::types::{NodeId, ShardId};
use raftcache_front::safeguards::FrontSafeguards as _;
use raftcache_service::AdmissionLimits;
use raftcache_service::safeguards::ServiceSafeguards as _;
use tokio::time::sleep;

use super::redis_client::{RedisClient, RedisPort, multi};
use super::waiting::{Verdict, ask, needs, play};
use super::{FOLLOWER, LEADER, fixed_delay, gather_leaders, ms};
use crate::cluster::Cluster;
use crate::cross_shard::stage::{keys_of, require};
use crate::plan::Plan;

const BYSTANDER: u64 = 3;

fn spanning(cluster: &Cluster) -> Vec<String> {
    multi([0, 1].map(|shard| format!("SET {} v", keys_of(cluster, ShardId(shard)).next().unwrap())))
}

/// A command, a pipeline of several batches and reads, and a transaction over shards. Together they write `KEYS` keys.
fn shapes(cluster: &Cluster) -> [Vec<String>; 3] {
    [
        vec!["SET one v".to_owned()],
        vec![format!("SET many {}", "v".repeat(100)); 1_500],
        spanning(cluster),
    ]
}

const KEYS: usize = 4;

async fn send_each(cluster: &Cluster, node: u64, pipelines: &[Vec<String>]) -> Vec<RedisClient> {
    let mut clients = Vec::new();
    for lines in pipelines {
        let mut client = RedisClient::to(cluster, node);
        client.send(lines).await.unwrap();
        clients.push(client);
    }
    clients
}

/// Beside those of the clients that leave, a patient client's write must apply once.
async fn patient(cluster: &Cluster, node: u64) -> RedisClient {
    send_each(cluster, node, &[vec!["INCR patient".to_owned()]]).await.remove(0)
}

async fn expect_keys(cluster: &Cluster, mut patient: RedisClient, count: usize) -> Verdict {
    let reply = patient.reply().await.unwrap();
    require(reply == ["1"], "the patient client's reply", &reply)?;
    // Virtual time, in which late attempts end.
    sleep(ms(6_000)).await;
    let keys = ask(&mut RedisClient::to(cluster, BYSTANDER), &["KEYS *".to_owned()]).await?;
    require(keys.len() == 1 + count, "keys", &keys)
}

async fn stall(cluster: &Cluster, node: u64, length_ms: u64, keys: usize) -> Verdict {
    gather_leaders(cluster).await;
    cluster.process(node).pause();
    let patient = patient(cluster, node).await;
    drop(send_each(cluster, node, &shapes(cluster)).await);
    sleep(ms(length_ms)).await;
    cluster.process(node).resume(node == LEADER);
    expect_keys(cluster, patient, keys).await
}

#[test]
fn without_a_check_after_a_stall_the_commands_of_closed_connections_run() {
    for (node, length_ms) in
        [(LEADER, 300), (LEADER, 1_200), (FOLLOWER, 1_200), (LEADER, 11_000), (FOLLOWER, 60_000)]
    {
        needs(Safeguard::ClientCheckAfterStall, "keys", &fixed_delay(2), async |cluster| {
            stall(cluster, node, length_ms, 0).await
        });
    }
}

#[test]
fn commands_before_a_close_run_after_a_short_stall() {
    let story = async |cluster: &Cluster| stall(cluster, FOLLOWER, 190, KEYS).await;
    assert_eq!(play(&fixed_delay(2), &story), Ok(()));
}

/// The node stalls for 400 ms, and then runs for 4 ms.
async fn starve_once(cluster: &Cluster, newest_first: bool) {
    stall_once(cluster, newest_first).await;
    sleep(ms(4)).await;
}

async fn stall_once(cluster: &Cluster, newest_first: bool) {
    cluster.process(FOLLOWER).pause();
    sleep(ms(400)).await;
    cluster.process(FOLLOWER).resume(newest_first);
}

/// The node reads the write after one stall, forwards it after the second, and replies after the third.
#[test]
fn a_starved_node_answers_a_write_after_three_stalls() {
    let story = async |cluster: &Cluster| {
        gather_leaders(cluster).await;
        let mut client = RedisClient::to(cluster, FOLLOWER);
        for count in 1..=6 {
            cluster.process(FOLLOWER).pause();
            client.send(&["INCR patient".to_owned()]).await.unwrap();
            for _ in 0..3 {
                starve_once(cluster, count % 2 == 0).await;
            }
            let reply = client.reply().now_or_never().flatten();
            require(reply == Some(vec![count.to_string()]), "the reply", &(count, reply))?;
        }
        Ok(())
    };
    assert_eq!(play(&fixed_delay(2), &story), Ok(()));
}

/// The write has passed its check, and waits in the forwarding lane through further stalls.
#[test]
fn a_starved_node_forwards_a_checked_write_unless_its_client_leaves() {
    let story = async |cluster: &Cluster| {
        gather_leaders(cluster).await;
        let node = cluster.process(FOLLOWER);
        node.pause();
        let mut patient = patient(cluster, FOLLOWER).await;
        let leaving = send_each(cluster, FOLLOWER, &shapes(cluster)[..1]).await;
        for _ in 0..3 {
            stall_once(cluster, false).await;
            node.starve("forward");
            sleep(ms(4)).await;
        }
        drop(leaving);
        sleep(ms(1)).await;
        for _ in 0..2 {
            starve_once(cluster, false).await;
        }
        let reply = patient.reply().now_or_never().flatten();
        require(reply == Some(vec!["1".to_owned()]), "the reply", &reply)?;
        let keys = ask(&mut RedisClient::to(cluster, BYSTANDER), &["KEYS *".to_owned()]).await?;
        require(keys == ["patient"], "keys", &keys)
    };
    assert_eq!(play(&fixed_delay(2), &story), Ok(()));
}

#[test]
fn a_close_counts_if_it_arrives_in_a_stall_during_the_check() {
    needs(Safeguard::ClientCheckAfterStall, "keys", &fixed_delay(2), async |cluster| {
        gather_leaders(cluster).await;
        cluster.process(FOLLOWER).pause();
        let patient = patient(cluster, FOLLOWER).await;
        let clients = send_each(cluster, FOLLOWER, &shapes(cluster)).await;
        starve_once(cluster, false).await;
        cluster.process(FOLLOWER).pause();
        drop(clients);
        starve_once(cluster, false).await;
        expect_keys(cluster, patient, 0).await
    });
}

#[test]
fn without_a_return_from_the_queues_a_write_runs_after_a_stall() {
    for (node, task, shape) in [(FOLLOWER, "forward", 0), (LEADER, "coordinator", 2)] {
        needs(Safeguard::QueuesReturnAfterStall, "keys", &fixed_delay(2), async |cluster| {
            gather_leaders(cluster).await;
            cluster.process(node).starve(task);
            let patient = patient(cluster, node).await;
            let clients = send_each(cluster, node, &shapes(cluster)[shape..=shape]).await;
            sleep(ms(5)).await;
            cluster.process(node).pause();
            sleep(ms(500)).await;
            drop(clients);
            cluster.process(node).resume(false);
            expect_keys(cluster, patient, 0).await
        });
    }
}

/// The service tells the front end of an outage through the node's metrics.
fn follower_port(cluster: &Cluster) -> RedisPort {
    let metrics = Arc::clone(&cluster.life(FOLLOWER).unwrap().metrics);
    RedisPort { metrics, ..RedisPort::default() }
}

#[test]
fn without_a_doubt_behind_an_outage_a_queued_write_runs_at_the_next_leader() {
    needs(Safeguard::DoubtBehindOutage, "keys", &fixed_delay(2), async |cluster| {
        gather_leaders(cluster).await;
        cluster.process(LEADER).pause();
        let patient = patient(cluster, FOLLOWER).await;
        let port = follower_port(cluster);
        let large = vec![format!("SET large {}", "v".repeat(4_500_000))];
        let mut clients = Vec::new();
        // More than their windows hold.
        for lines in [vec![large; 6], vec![shapes(cluster)[1].clone(); 6]].concat() {
            let mut client = RedisClient::connect_at(cluster, FOLLOWER, &port).unwrap();
            client.send(&lines).await.unwrap();
            clients.push(client);
        }
        // Virtual time, in which the others elect a leader. A simulated link outlasts silence, so the crash ends it.
        sleep(ms(3_000)).await;
        drop(clients);
        cluster.crash(LEADER);
        expect_keys(cluster, patient, 0).await
    });
}

/// A slow write of a patient client meets the handover, while those of another shard wait in their window.
#[test]
fn queued_commands_before_a_close_run_after_a_handover() {
    let story = async |cluster: &Cluster| {
        gather_leaders(cluster).await;
        let port = follower_port(cluster);
        let send = async |line: String| {
            let mut client = RedisClient::connect_at(cluster, FOLLOWER, &port).unwrap();
            client.send(&[line]).await.unwrap();
            client
        };
        let (moved, value) = (keys_of(cluster, ShardId(0)).next().unwrap(), "v".repeat(3_000_000));
        let patient = send(format!("SETNX {moved} {}", value.repeat(2))).await;
        for key in keys_of(cluster, ShardId(1)).take(8) {
            drop(send(format!("SET {key} {value}")).await);
        }
        sleep(ms(400)).await;
        let order = TransferLeader { shard: ShardId(0), node: NodeId(BYSTANDER) };
        let leader = cluster.life(LEADER).unwrap();
        leader.service.order(Order::TransferLeader(order), now() + ms(30_000)).await.unwrap();
        expect_keys(cluster, patient, 8).await
    };
    assert_eq!(play(&Plan { durable: true, flush: ms(60), ..fixed_delay(2) }, &story), Ok(()));
}

#[test]
fn without_a_check_after_an_outage_a_write_runs_at_the_next_leader() {
    needs(Safeguard::ClientCheckAfterOutage, "keys", &fixed_delay(2), async |cluster| {
        gather_leaders(cluster).await;
        cluster.network.set_filter(Box::new(|_, _, kind| {
            !matches!(kind, FrameKind::PreVote | FrameKind::Vote | FrameKind::EarlyVote)
        }));
        cluster.crash(LEADER);
        let patient = patient(cluster, FOLLOWER).await;
        let clients = send_each(cluster, FOLLOWER, &shapes(cluster)).await;
        sleep(ms(400)).await;
        drop(clients);
        cluster.network.heal();
        expect_keys(cluster, patient, 0).await
    });
}

async fn full_leader(cluster: &Cluster, length_ms: u64, keys: usize) -> Verdict {
    gather_leaders(cluster).await;
    let leader = cluster.life(LEADER).unwrap();
    let all = leader.service.admission().admit(AdmissionLimits::default().requests_max, 0).unwrap();
    let patient = patient(cluster, FOLLOWER).await;
    drop(send_each(cluster, FOLLOWER, &shapes(cluster)).await);
    sleep(ms(length_ms)).await;
    drop(all);
    expect_keys(cluster, patient, keys).await
}

#[test]
fn without_a_check_while_it_waits_a_write_outlasts_its_client_and_its_deadline() {
    needs(Safeguard::ClientCheckWhileWaiting, "keys", &fixed_delay(2), async |cluster| {
        full_leader(cluster, 8_000, 0).await
    });
}

#[test]
fn commands_before_a_close_run_after_a_wait_for_room() {
    let story = async |cluster: &Cluster| full_leader(cluster, 3_000, KEYS).await;
    assert_eq!(play(&fixed_delay(2), &story), Ok(()));
}
