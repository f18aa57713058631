//! What random faults would seldom meet, step by step; and that the simulated faults do what they say.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::random::Random;
use raftcache_base::transport::sim::SimNetwork;
use raftcache_base::transport::{FrameKind, Handler, PeerRefusal};
use raftcache_core::cluster::machine::{ChangeNode, ChangeShards, NodeChange, Order};
use raftcache_core::testing::mutant::{Safeguard, disable};
use raftcache_core::testing::probe;
use raftcache_core::testing::probe::Probe;
use raftcache_core::types::{Command, Error, GroupId, Level, NodeId, ShardId};
use raftcache_raft::safeguards::RaftSafeguards as _;
use raftcache_raft::shard_group::ShardGroup;
use raftcache_service::Response;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::book::Book;
use crate::cluster::Cluster;
use crate::disks::{get, put};
use crate::floor::simulate_old;
use crate::nemesis::MARGIN_PPM;
use crate::plan::{Bug, Plan};
use crate::run::{self, Clients, equal, formed, heals, settled};

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Runs `test` on a cluster of one shard, whose leadership has come to rest.
fn simulate<T>(nodes: u64, test: impl AsyncFnOnce(Arc<Cluster>) -> T) -> T {
    simulate_plan(Plan { nodes, ..Plan::new(5, Bug::None) }, test)
}

fn simulate_plan<T>(plan: Plan, test: impl AsyncFnOnce(Arc<Cluster>) -> T) -> T {
    let plan = Plan { shards: 1, durable: true, drop_probability: 0.0, ..plan };
    run::simulate(plan, async |cluster| {
        sleep(ms(20_000)).await;
        test(cluster).await
    })
}

fn leader(cluster: &Cluster) -> (u64, ShardGroup) {
    cluster.groups().into_iter().find(|(_, group)| group.replica().is_leader()).expect("one leads")
}

/// Fails when a task that speaks to peers is spawned past `task::spawn` and `task::inherited`.
#[test]
fn a_paused_node_sends_nothing_and_learns_nothing() {
    simulate(3, async |cluster| {
        let book = Book::new();
        let clients = Clients::start(&cluster, &book);
        sleep(ms(2_000)).await;
        let ((id, group), sent) = (leader(&cluster), Arc::new(AtomicU64::new(0)));
        let counted = Arc::clone(&sent);
        cluster.network.set_filter(Box::new(move |from, _, _| {
            counted.fetch_add(u64::from(from.0 == id), Ordering::Relaxed);
            true
        }));
        cluster.process(id).pause();
        sleep(ms(10_000)).await;
        assert_eq!(sent.load(Ordering::Relaxed), 0);
        assert!(group.replica().is_leader(), "as it believes");
        assert_ne!(cluster.leader_of(group.replica().key().group), Some(id));
        cluster.process(id).resume(false);
        clients.finish().await;
        assert!(sent.load(Ordering::Relaxed) > 0);
        assert_eq!(heals(&cluster, &book).await, [""; 0]);
        assert_eq!(book.close(&cluster.plan).0, [""; 0]);
    });
}

/// Whether a node other than `old` leads, and writes, within `patience`.
async fn another_leads(cluster: &Cluster, old: u64, patience: Duration) -> bool {
    let began = now();
    while now() - began < patience {
        let mut groups = cluster.groups().into_iter();
        if let Some((id, _)) = groups.find(|(id, group)| *id != old && group.replica().is_leader())
        {
            put(cluster, id, "k", "v").await.unwrap();
            println!("written after {:?}", now() - began);
            return true;
        }
        sleep(ms(10)).await;
    }
    false
}

#[test]
fn a_leader_that_hears_nobody_lets_the_others_elect() {
    simulate(3, async |cluster| {
        let deaf = leader(&cluster).0;
        cluster.deafen(deaf);
        assert!(another_leads(&cluster, deaf, ms(3_000)).await);
    });
}

/// The longest of 12 failovers from a leader that hears nobody while it has a write to replicate.
fn longest_failover_from_a_deaf_leader() -> Duration {
    simulate(3, async |cluster| {
        let mut longest = Duration::ZERO;
        for _ in 0..12 {
            let (deaf, began) = (leader(&cluster).0, now());
            cluster.deafen(deaf);
            let failover = async {
                assert!(another_leads(&cluster, deaf, ms(5_000)).await);
                now() - began
            };
            // A write that is forwarded to the new leader may still succeed.
            let (_, took) = tokio::join!(put(&cluster, deaf, "k", "v"), failover);
            longest = longest.max(took);
            cluster.network.heal();
            sleep(ms(20_000)).await;
        }
        longest
    })
}

/// Three heartbeats of doubt and `raft.election_max`. The rest of 2 s is for clients to find the new leader.
const DEAF_FAILOVER: Duration = ms(1_650);

#[test]
fn a_leader_that_hears_nobody_is_replaced_soon() {
    let longest = longest_failover_from_a_deaf_leader();
    assert!(longest < DEAF_FAILOVER, "{longest:?}");
}

#[test]
fn without_an_early_doubt_a_leader_that_hears_nobody_is_replaced_late() {
    let _out = disable(Safeguard::DeafSoon);
    let longest = longest_failover_from_a_deaf_leader();
    assert!(longest > DEAF_FAILOVER, "{longest:?}");
}

/// One entry fills the logs of all replicas, and its leader never learns that it arrived. What a write then gets.
fn write_behind_a_full_log() -> Result<Response, Error> {
    simulate_plan(Plan { snapshot_log_size: 2_048, ..Plan::new(5, Bug::None) }, async |cluster| {
        let deaf = leader(&cluster).0;
        cluster.deafen(deaf);
        put(&cluster, deaf, "large", &"x".repeat(10_000)).await.unwrap_err();
        sleep(ms(5_000)).await;
        cluster.network.heal();
        sleep(ms(10_000)).await;
        put(&cluster, deaf, "k", "v").await
    })
}

#[test]
fn a_new_leader_commits_a_log_that_is_full() {
    write_behind_a_full_log().unwrap();
}

#[test]
fn without_room_for_the_entry_of_a_new_leader_a_full_log_stalls_its_shard() {
    let _out = disable(Safeguard::UncommittedLog);
    write_behind_a_full_log().unwrap_err();
}

/// Whether all are ready again after a node started on a damaged snapshot, beside a log that is whole.
fn heals_after_damage(change: fn(&mut Vec<u8>)) -> Result<(), String> {
    simulate(3, async |cluster| {
        let (id, group) = leader(&cluster);
        put(&cluster, id, "k", &"v".repeat(10_000)).await.unwrap();
        group.replica().snapshot_now(now() + ms(5_000)).await.unwrap();
        cluster.crash(id);
        cluster.damage_snapshots(id, change);
        cluster.start(id).await;
        formed(&cluster).await?;
        assert_eq!(get(&cluster, id, "k").await.unwrap().unwrap().len(), 10_000);
        equal(&cluster, &Book::new()).await
    })
}

#[test]
fn a_replica_whose_snapshot_is_damaged_is_replaced() {
    heals_after_damage(|bytes| bytes[5_000] ^= 1).unwrap();
    heals_after_damage(|bytes| bytes.truncate(5_000)).unwrap();
}

#[test]
fn without_a_report_of_the_damage_its_node_is_never_ready_again() {
    let _out = disable(Safeguard::DamagedSnapshot);
    let problem = heals_after_damage(|bytes| bytes[5_000] ^= 1).unwrap_err();
    assert!(problem.contains("is damaged"), "{problem}");
}

/// A new leader's clock slows down, it hands over, and it is cut off before it has measured the next leader's clock.
/// The age that it tells a second later, if any, in milliseconds.
fn age_at_a_leader_that_slowed_down() -> Option<u64> {
    simulate(3, async |cluster| {
        let (first, group) = leader(&cluster);
        group.replica().hand_over(now() + ms(1_000)).await.unwrap();
        assert!(another_leads(&cluster, first, ms(1_000)).await);
        let (slow, group) = leader(&cluster);
        cluster.set_clock_rate(slow, 500_000);
        assert!(another_leads(&cluster, slow, ms(10_000)).await);
        // Two heartbeats bring an echo; a rate takes a second.
        sleep(ms(500)).await;
        cluster.isolate(slow);
        sleep(ms(1_000)).await;
        group.replica().age_ms()
    })
}

#[test]
fn a_leader_that_slowed_down_tells_no_age_by_its_old_rate() {
    assert_eq!(age_at_a_leader_that_slowed_down(), None);
}

#[test]
fn without_a_current_rate_a_leader_that_slowed_down_tells_too_low_an_age() {
    let _out = disable(Safeguard::CurrentRate);
    let age_ms = age_at_a_leader_that_slowed_down().unwrap();
    assert!(age_ms < 1_000, "{age_ms}");
}

/// Its heartbeats arrive, but each call has timed out when its answer comes. openraft then takes no writes.
#[test]
fn a_leader_behind_slow_links_does_not_stall_its_shard() {
    for one_way_ms in [40, 70, 100, 200, 350, 500] {
        let failed = simulate(3, async |cluster| {
            let slow = leader(&cluster).0;
            cluster.network.set_slow(NodeId(slow), ms(one_way_ms)..ms(one_way_ms));
            sleep(ms(3_000)).await;
            let mut failed = Vec::new();
            for _ in 0..30 {
                sleep(ms(2_000)).await;
                failed.extend(put(&cluster, cluster.others(slow)[0], "k", "v").await.err());
            }
            println!("{one_way_ms} ms: {} of 30 failed, terms {}", failed.len(), cluster.terms());
            failed
        });
        assert!(failed.is_empty(), "{one_way_ms} ms: {:?}", failed[0]);
    }
}

/// In a shard at rest its log is as long as any.
#[test]
fn a_leader_does_not_hand_over_to_a_follower_that_just_died() {
    for dead in 0..2 {
        simulate(3, async |cluster| {
            let (old, group) = leader(&cluster);
            cluster.crash(cluster.others(old)[dead]);
            sleep(ms(500)).await;
            group.replica().hand_over(now() + ms(200)).await.unwrap();
            assert!(another_leads(&cluster, old, ms(200)).await);
        });
    }
}

/// Of five replicas one is gone, and the leader reaches one of the other three. Whether those elect.
/// Howard and Abraham, "Raft does not guarantee liveness in the face of network faults" (2020).
fn three_of_five_elect(goes: fn(&Cluster, u64), patience: Duration) -> bool {
    simulate_plan(Plan { nodes: 5, replicas: 5, ..Plan::new(5, Bug::None) }, async |cluster| {
        let old = leader(&cluster).0;
        let others = cluster.others(old);
        goes(&cluster, others[0]);
        cluster.network.partition(&[&[NodeId(old)], &[NodeId(others[1]), NodeId(others[2])]]);
        another_leads(&cluster, old, patience).await
    })
}

#[test]
fn a_leader_with_a_minority_lets_its_follower_elect() {
    assert!(three_of_five_elect(Cluster::isolate, ms(5_000)));
}

#[test]
fn a_node_that_refuses_appends_is_no_part_of_a_majority() {
    let refuses = |cluster: &Cluster, id| {
        cluster.crash(id);
        cluster.network.register(NodeId(id), Arc::new(Refuses));
    };
    assert!(three_of_five_elect(refuses, ms(5_000)));
}

/// A node that is up without its replicas.
struct Refuses;

impl Handler for Refuses {
    fn handle(
        &self,
        _: NodeId,
        _: GroupId,
        _: FrameKind,
        _: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerRefusal>> {
        Box::pin(async { Err(PeerRefusal("no such replica".to_owned())) })
    }
}

#[test]
fn without_a_check_of_the_quorum_a_leader_with_a_minority_stalls_its_shard() {
    let _out = disable(Safeguard::CheckQuorum);
    assert!(!three_of_five_elect(Cluster::isolate, ms(30_000)));
}

#[test]
fn a_leader_with_a_minority_serves_again_when_one_more_answers() {
    simulate_plan(Plan { nodes: 5, replicas: 5, ..Plan::new(5, Bug::None) }, async |cluster| {
        let old = leader(&cluster).0;
        let others = cluster.others(old);
        others[..3].iter().for_each(|id| cluster.isolate(*id));
        sleep(ms(10_000)).await;
        cluster.network.heal();
        others[..2].iter().for_each(|id| cluster.isolate(*id));
        sleep(ms(3_000)).await;
        put(&cluster, old, "k", "v").await.unwrap();
    });
}

/// A node whose replica of one group gets no entries.
struct Lags(GroupId, Arc<dyn Handler>);

impl Handler for Lags {
    fn handle(
        &self,
        from: NodeId,
        group: GroupId,
        kind: FrameKind,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerRefusal>> {
        let is_log = matches!(kind, FrameKind::Append | FrameKind::Snapshot);
        match is_log && group == self.0 {
            true => Refuses.handle(from, group, kind, payload),
            false => self.1.handle(from, group, kind, payload),
        }
    }
}

/// Who changes one disk after the other waits for "ready". Before that the next would take the controller's majority.
#[test]
fn a_node_on_a_new_disk_is_not_ready_before_it_votes_in_the_controller() {
    simulate(3, async |cluster| {
        let change_disks = async |id| {
            cluster.crash(id);
            cluster.replace_disks(id, &mut Random::new(id));
            cluster.start(id).await;
            cluster.life(id).unwrap()
        };
        put(&cluster, 1, "k", "v").await.unwrap();
        let life = change_disks(2).await;
        cluster
            .network
            .register(NodeId(2), Arc::new(Lags(GroupId::CONTROLLER, life.handler.clone())));
        sleep(ms(15_000)).await;
        assert_eq!(
            life.service.status().not_ready_because,
            ["the replica of the controller is lost: another takes its place"]
        );
        cluster.network.register(NodeId(2), life.handler.clone());
        for id in [3, 1] {
            formed(&cluster).await.unwrap();
            change_disks(id).await;
        }
        formed(&cluster).await.unwrap();
        assert!(get(&cluster, 1, "k").await.unwrap().is_some());
    });
}

#[test]
fn a_new_shard_outlives_a_first_leader_that_sent_no_entry() {
    simulate(3, async |cluster| {
        let new = GroupId::of_shard(ShardId(1));
        let handler = |id| cluster.life(id).unwrap().handler.clone();
        for id in cluster.ids() {
            cluster.network.register(NodeId(id), Arc::new(Lags(new, handler(id))));
        }
        let add = Order::ChangeShards(ChangeShards::Add { shards: 2 });
        cluster.life(1).unwrap().service.order(add, now() + ms(5_000)).await.unwrap();
        let elected = async || loop {
            match cluster.leader_of(new) {
                Some(id) => break id,
                None => sleep(ms(1)).await,
            }
        };
        cluster.crash(timeout(ms(5_000), elected()).await.expect("a first leader"));
        for id in cluster.running() {
            cluster.network.register(NodeId(id), handler(id));
        }
        timeout(ms(10_000), elected()).await.expect("a second leader");
    });
}

/// Notes when frames arrive.
#[derive(Default)]
struct Arrivals(Mutex<Vec<Instant>>);

impl Handler for Arrivals {
    fn handle(
        &self,
        _: NodeId,
        _: GroupId,
        _: FrameKind,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerRefusal>> {
        self.0.lock().push(now());
        Box::pin(async { Ok(payload) })
    }
}

#[tokio::test(start_paused = true)]
async fn frames_come_late_and_twice_until_the_network_is_healed() {
    let (network, arrivals) = (SimNetwork::new(1), Arc::new(Arrivals::default()));
    network.register(NodeId(2), arrivals.clone());
    network.set_delay(ms(1)..ms(1));
    let send = async |kind| -> Vec<Duration> {
        let (sent, transport) = (now(), network.transport(NodeId(1)));
        transport.call(NodeId(2), GroupId(1), kind, Bytes::new(), sent + ms(900)).await.unwrap();
        sleep(ms(1_000)).await;
        arrivals.0.lock().drain(..).map(|at| at - sent).collect()
    };
    network.set_slow(NodeId(2), ms(100)..ms(100));
    network.set_duplicates(ms(500)..ms(500));
    assert_eq!(send(FrameKind::Append).await, [ms(100), ms(600)]);
    assert_eq!(send(FrameKind::Forward).await, [ms(100)]);
    network.heal();
    assert_eq!(send(FrameKind::Append).await, [ms(1)]);
}

/// For how long a leader has its lease, in true time after the last write that its voters heard of, as a share of
/// their promise. Below the floor, the length of that promise is fixed.
fn lease_at(rate_ppm: u64) -> f64 {
    let plan = Plan { first_build: Level::FOUR, ..Plan::new(5, Bug::None) };
    simulate_old(
        Plan { shards: 1, durable: true, drop_probability: 0.0, ..plan },
        async |cluster| {
            let (id, group) = leader(&cluster);
            cluster.set_clock_rate(id, rate_ppm);
            group.write(vec![Command::Tick.into()], now() + ms(500)).await.unwrap();
            cluster.isolate(id);
            let cut = now();
            while group.replica().leased_term().is_some() {
                sleep(ms(1)).await;
            }
            (now() - cut).div_duration_f64(group.replica().settings().promise())
        },
    )
}

#[test]
fn the_lease_of_a_slow_clock_ends_within_the_promise_up_to_the_margin() {
    let [even, margin, beyond] = [1_000_000, MARGIN_PPM, 700_000].map(lease_at);
    assert!((0.7..0.76).contains(&even), "{even}");
    assert!((0.95..=1.0).contains(&margin), "{margin}");
    assert!(beyond > 1.0, "{beyond}");
}

/// A replica moves. At `step` the leader is left with the one that leaves: a majority of the old voters, and a minority
/// of the new ones. Whether it acknowledges a write.
fn commits_on_a_minority(step: Probe) -> bool {
    simulate(4, async |cluster| {
        let (leads, group) = leader(&cluster);
        let leaves = cluster.groups().iter().map(|(id, _)| *id).find(|id| *id != leads).unwrap();
        let write = async || group.write(vec![Command::Tick.into()], now() + ms(500)).await;
        write().await.unwrap();
        let ((reached, is_reached), inner) = (oneshot::channel(), Arc::clone(&cluster));
        // The controller's own replica may move as well, and reaches the same steps.
        at_step_of(group.clone(), step, leaves, move || {
            let away = inner.others(leads).into_iter().filter(|id| *id != leaves);
            away.for_each(|id| inner.isolate(id));
            reached.send(()).unwrap();
        });
        let drain = ChangeNode { node: NodeId(leaves), change: NodeChange::Drain };
        let service = cluster.life(leads).unwrap().service.clone();
        service.order(Order::ChangeNode(drain), now() + ms(5_000)).await.unwrap();
        timeout(ms(60_000), is_reached).await.expect("the step is reached").unwrap();
        assert!(group.replica().is_leader());
        write().await.is_ok()
    })
}

/// Does `action` when `step` is reached while the newest voters of `group` are without the node `leaves`.
fn at_step_of(group: ShardGroup, step: Probe, leaves: u64, action: impl FnOnce() + 'static) {
    probe::at(step, move || {
        let members = group.replica().configuration().unwrap().members;
        match members.voters.last().unwrap().iter().any(|id| members.nodes[id].0 == leaves) {
            true => at_step_of(group, step, leaves, action),
            false => action(),
        }
    });
}

#[test]
fn a_minority_of_the_new_voters_commits_nothing() {
    assert!(!commits_on_a_minority(Probe::VotersJoint));
    assert!(!commits_on_a_minority(Probe::VotersChanged));
}

#[test]
fn without_a_majority_of_the_new_voters_a_leader_commits_alone() {
    let _out = disable(Safeguard::NewMajority);
    assert!(commits_on_a_minority(Probe::VotersJoint));
}

#[test]
fn a_leader_is_drained_although_no_follower_wants_to_lead() {
    simulate(4, async |cluster| {
        let leads = leader(&cluster).0;
        let followers = cluster.groups().into_iter().filter(|(id, _)| *id != leads);
        let followers: Vec<_> = followers.collect();
        followers.iter().for_each(|(id, _)| cluster.set_free_bytes(*id, Some(0)));
        sleep(ms(5_000)).await;
        assert!(followers.iter().all(|(_, group)| group.replica().is_reluctant()));
        let drain = ChangeNode { node: NodeId(leads), change: NodeChange::Drain };
        let service = cluster.life(leads).unwrap().service.clone();
        service.order(Order::ChangeNode(drain), now() + ms(5_000)).await.unwrap();
        assert!(another_leads(&cluster, leads, ms(30_000)).await);
        settled(&cluster).await.unwrap();
    });
}

/// Twice as much is written as the shard holds, while the oldest key is read. Whether the replicas stay equal.
fn evicts_alike() -> bool {
    simulate(3, async |cluster| {
        let value = "x".repeat(16 << 10);
        for i in 0..128 {
            let served = put(&cluster, 1, &format!("k{i}"), &value).await;
            let hot = get(&cluster, 1, "k0").await;
            if cluster.digest_mismatches() > 0 {
                return false;
            }
            assert!(served.and(hot).unwrap().is_some(), "what is read stays");
        }
        assert_eq!(get(&cluster, 1, "k1").await.unwrap(), None, "it was evicted");
        equal(&cluster, &Book::new()).await.is_ok() && cluster.digest_mismatches() == 0
    })
}

#[test]
fn all_replicas_evict_the_same_keys() {
    assert!(evicts_alike());
}

#[test]
fn without_logged_touches_a_leader_evicts_by_itself() {
    let _out = disable(Safeguard::LoggedTouches);
    assert!(!evicts_alike());
}
