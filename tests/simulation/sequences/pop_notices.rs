//! One history for each safeguard that keeps a recorded pop from being delivered twice, or from slowing its shard.

use raftcache_base::transport::FrameKind;
use raftcache_core::testing::mutant::Safeguard;
use raftcache_core::types::NodeId;
use raftcache_front::safeguards::FrontSafeguards as _;
use raftcache_service::safeguards::ServiceSafeguards as _;
use tokio::time::sleep;

use super::redis_client::{RedisClient, RedisPort};
use super::rounds::logged_entries;
use super::unconfirmed_pops::{JOBS, fill, judge, move_slots, plan};
use super::waiting::{Verdict, ask, needs, play};
use super::{FOLLOWER, LEADER, ms};
use crate::cluster::Cluster;
use crate::cross_shard::stage::require;

/// The leader delivers a job, and dies before the log has the confirmation.
async fn dies_after_the_write(cluster: &Cluster) -> Verdict {
    let queues = fill(cluster).await;
    let jobs = ask(&mut RedisClient::to(cluster, LEADER), &[format!("RPOP {}", queues[0])]).await?;
    cluster.network.set_filter(Box::new(|_, _, kind| kind != FrameKind::Append));
    sleep(ms(50)).await;
    cluster.crash(LEADER);
    cluster.network.heal();
    judge(cluster, &queues, jobs, 0).await
}

#[test]
fn without_a_notice_or_an_inquiry_a_delivered_job_returns() {
    for safeguard in [Safeguard::PopNotices, Safeguard::PopInquiries] {
        needs(safeguard, "doubled", &plan(), dies_after_the_write);
    }
}

/// A client whose socket holds only a few bytes, and that has sent these commands.
async fn slow_reader(cluster: &Cluster, lines: &[String]) -> RedisClient {
    let port = RedisPort { socket_bytes: 128, ..RedisPort::default() };
    let mut client = RedisClient::connect_at(cluster, FOLLOWER, &port).unwrap();
    client.send(lines).await.unwrap();
    sleep(ms(500)).await;
    client
}

/// Pops from all queues, and reads the replies long after `event`.
async fn reads_late(cluster: &Cluster, event: impl Future<Output = ()>) -> Verdict {
    let (queues, mut clients, mut jobs) = (fill(cluster).await, Vec::new(), Vec::new());
    for queue in &queues {
        clients.push(slow_reader(cluster, &[format!("RPOP {queue} {JOBS}")]).await);
    }
    Box::pin(event).await;
    sleep(ms(8_000)).await;
    for client in &mut clients {
        jobs.extend(client.reply().await.ok_or("the connection was closed")?);
    }
    judge(cluster, &queues, jobs, 0).await
}

#[test]
fn without_renewals_a_slow_reader_is_closed() {
    needs(Safeguard::PopRenewals, "closed", &plan(), async |cluster| {
        reads_late(cluster, async {}).await
    });
}

#[test]
fn a_slow_reader_keeps_its_pop_through_a_move_and_an_election() {
    let moved = async |cluster: &Cluster| reads_late(cluster, move_slots(cluster)).await;
    assert_eq!(play(&plan(), &moved), Ok(()));
    let elected =
        async |cluster: &Cluster| reads_late(cluster, async { cluster.crash(LEADER) }).await;
    assert_eq!(play(&plan(), &elected), Ok(()));
}

/// Makes the links of `FOLLOWER` work again, and fails the calls that they have lost.
fn reconnect(cluster: &Cluster) {
    cluster.network.heal();
    for peer in cluster.others(FOLLOWER) {
        cluster.network.reset(NodeId(FOLLOWER), NodeId(peer));
        cluster.network.reset(NodeId(peer), NodeId(FOLLOWER));
    }
}

#[test]
fn without_leases_a_node_that_was_cut_off_delivers_a_returned_job() {
    needs(Safeguard::PopLeases, "doubled", &plan(), async |cluster| {
        let queues = fill(cluster).await;
        let mut client = slow_reader(cluster, &[format!("RPOP {} {JOBS}", queues[0])]).await;
        cluster.isolate(FOLLOWER);
        sleep(ms(9_000)).await;
        reconnect(cluster);
        judge(cluster, &queues, client.reply().await.unwrap_or_default(), 0).await
    });
}

/// The pop commits, but its node learns that only after the leader's wait. Returns the reply, once all jobs are counted.
async fn late_answer(cluster: &Cluster, lost: &'static [FrameKind]) -> Result<Vec<String>, String> {
    let (queues, mut client) = (fill(cluster).await, RedisClient::to(cluster, FOLLOWER));
    let passes = |_, to: NodeId, kind| to.0 != FOLLOWER || !lost.contains(&kind);
    cluster.network.set_filter(Box::new(passes));
    client.send(&[format!("RPOP {}", queues[0])]).await.unwrap();
    sleep(ms(9_000)).await;
    reconnect(cluster);
    let reply = client.reply().await.unwrap_or_default();
    judge(cluster, &queues, reply.clone(), 0).await.map(|()| reply)
}

#[test]
fn without_leases_a_late_answer_delivers_a_returned_job() {
    needs(Safeguard::PopLeases, "doubled", &plan(), async |cluster| {
        late_answer(cluster, &[FrameKind::Forward, FrameKind::Pops]).await.map(drop)
    });
}

#[test]
fn without_inquiries_a_late_answer_fails_its_client() {
    needs(Safeguard::PopInquiries, "no job", &plan(), async |cluster| {
        let reply = late_answer(cluster, &[FrameKind::Forward]).await?;
        require(reply.concat().starts_with("job-"), "no job", &reply)
    });
}

#[test]
fn a_pop_is_confirmed_while_later_commands_and_replies_wait() {
    for later in ["WAIT 2 0", "BRPOP nothing 0", "LRANGE @ 0 -1"] {
        let story = async |cluster: &Cluster| {
            let queues = fill(cluster).await;
            let deaf = NodeId(3);
            cluster
                .network
                .set_filter(Box::new(move |_, to, kind| to != deaf || kind != FrameKind::Append));
            // A transaction is a request of its own.
            let lines = format!("RPOP {},MULTI,{later},EXEC", queues[0]);
            let lines =
                if later.contains('@') { lines } else { format!("RPOP {},{later}", queues[0]) };
            let lines = Vec::from_iter(lines.split(',').map(|line| line.replace('@', &queues[1])));
            let mut client = slow_reader(cluster, &lines).await;
            let jobs = client.reply().await.ok_or("the connection was closed")?;
            cluster.network.heal();
            cluster.crash(FOLLOWER);
            judge(cluster, &queues, jobs, 0).await
        };
        assert_eq!(play(&plan(), &story), Ok(()), "{later}");
    }
}

#[test]
fn without_riding_confirmations_a_worker_doubles_the_entries() {
    const POPS: u64 = 50;
    needs(Safeguard::ConfirmationsRide, "entries", &plan(), async |cluster| {
        let (queues, mut worker) = (fill(cluster).await, RedisClient::to(cluster, LEADER));
        let before = logged_entries(cluster);
        for _ in 0..POPS {
            ask(&mut worker, &[format!("RPOP {}", queues[0])]).await?;
            sleep(ms(3)).await;
        }
        let entries = logged_entries(cluster) - before;
        require(entries <= POPS + POPS / 10, "entries", &entries)
    });
}

#[test]
fn without_a_bound_a_client_that_never_reads_holds_ever_more_pops() {
    needs(Safeguard::UnwrittenPopsBound, "held", &plan(), async |cluster| {
        let queues = fill(cluster).await;
        let mut client = slow_reader(cluster, &[format!("RPOP {} {JOBS}", queues[0])]).await;
        for _ in 0..40 {
            client.send(&[format!("RPOP {}", queues[1])]).await.unwrap();
            sleep(ms(100)).await;
        }
        let left =
            ask(&mut RedisClient::to(cluster, LEADER), &[format!("LLEN {}", queues[1])]).await?;
        let held = JOBS - left[0].parse::<usize>().unwrap();
        require(held == 0, "held", &held)
    });
}
