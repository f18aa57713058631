//! Two whole clusters with different numbers of shards, of which one follows the other.
//!
//! Keys, values and deadlines (within 2 s) are compared after faults on both sides. A source's loss must not empty the
//! follower, and a promotion must raise fencing tokens.

pub mod contents;
mod copied_bank;

use std::sync::Arc;
use std::time::Duration;

use raftcache_admin_model::{FeederState, FollowPage, PromoteOrder};
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::random::Random;
use raftcache_core::cluster::eviction_config::EvictionChange;
use raftcache_core::cluster::follow_config::{FollowOrder, FollowPhase, StartFollow};
use raftcache_core::cluster::machine::{ChangeShards, Order};
use raftcache_core::shard::machine::version_epoch;
use raftcache_core::types::{Reason, Reply, ShardAnswer, Version};
use raftcache_front::admin::follow_page::{FollowStartOrder, follow_page};
use raftcache_front::admin::orders::Perform as _;
use raftcache_service::Response;
use tokio::time::sleep;

use self::contents::{Contents, SHORT_TTL, answer, change, contents, differences};
use crate::book::Book;
use crate::capacity::gathered::{self, GATHER_AND_SPREAD, change_layout};
use crate::client::Client;
use crate::cluster::Cluster;
use crate::disks::{get, put};
use crate::intent::{Intent, operation};
use crate::nemesis::Nemesis;
use crate::plan::Plan;
use crate::run::{
    beside_faults, equal, first_seeds, formed, in_virtual_time, settled, started, try_all,
    with_seeded_sizes,
};
use crate::source_link::address;

/// Or `FOLLOW_SEEDS`.
const SEEDS: u64 = 4;
/// Virtual time in which healthy clusters must get anything done.
const PATIENCE: Duration = Duration::from_secs(120);
/// After faults of clocks, a shard may log a new offset to wall time, which moves its deadlines (ADR 0005).
const CLOCK_FAULTS_MS: u64 = 2_000;
/// Without wall time, a shard that restarts does not count up to this much of its past (ADR 0005).
const UNCOUNTED_MS: u64 = 10_000;

/// A cluster, and a client of it.
struct Site {
    cluster: Arc<Cluster>,
    client: Client,
}

impl Site {
    async fn start(plan: Plan) -> Site {
        let cluster = Box::pin(started(Plan { clocks_differ_ms: 100, ..plan })).await.unwrap();
        Site { client: Client::new(103, Arc::clone(&cluster), Book::new()), cluster }
    }

    async fn follow(&self, source: &Site, order: FollowStartOrder) {
        self.cluster.dialer.connect(&source.cluster);
        let order = FollowStartOrder {
            from: source.cluster.ids().into_iter().map(address).collect(),
            ..order
        };
        let life = self.cluster.life(1).unwrap();
        // The check for keys reads every database. If a lossy network drops a frame, that read waits for its deadline.
        let mut retries = if self.cluster.plan.drop_probability > 0.0 { 0..8 } else { 0..0 };
        while let Err(error) =
            Box::pin(order.clone().perform(&*life.service, now() + PATIENCE)).await
        {
            assert!(
                error.reason == Reason::DeadlineBeforePropose && retries.next().is_some(),
                "{error}"
            );
        }
    }

    async fn promote(&self) {
        let life = self.cluster.life(1).unwrap();
        Box::pin(PromoteOrder {}.perform(&*life.service, now() + PATIENCE)).await.unwrap();
    }

    async fn wait_for(&self, is_done: impl Fn(&FollowPage) -> bool) {
        let (life, until) = (self.cluster.life(1).unwrap(), now() + PATIENCE);
        loop {
            let page = Box::pin(follow_page(&*life.service)).await;
            if is_done(&page) {
                return;
            }
            assert!(now() < until, "liveness: seed {}: {page:?}", self.cluster.plan.seed);
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Returns at the first moment when the reported lag covers the present.
    async fn catch_up(&self) {
        let began = now();
        self.wait_for(|page| {
            page.lag_ms.is_some_and(|ms| Duration::from_millis(ms) < now() - began)
        })
        .await;
    }

    async fn copy(&mut self) -> Contents {
        self.catch_up().await;
        contents(&mut self.client).await
    }

    /// Makes changes, and returns the contents once the short TTLs are over.
    async fn write(&mut self, changes: usize) -> Contents {
        for _ in 0..changes {
            change(&mut self.client).await;
        }
        sleep(SHORT_TTL + Duration::from_millis(CLOCK_FAULTS_MS)).await;
        let contents = contents(&mut self.client).await;
        assert!(contents.len() > 10, "only {} keys were written", contents.len());
        contents
    }

    /// Takes locks in all shards.
    async fn fencing_tokens(&mut self, owner: u32) -> Vec<Version> {
        let mut tokens = Vec::new();
        for number in 0..16 {
            let lock = || {
                operation(owner, &format!("fenced-{number}"), &Intent::Lock { ttl_ms: 3_600_000 })
            };
            match answer(&mut self.client, lock).await {
                Response::Shard(ShardAnswer::Written(Reply::Locked { token, .. })) => {
                    tokens.push(token)
                }
                other => panic!("the lock is not free: {other:?}"),
            }
        }
        tokens
    }

    /// In `memory` durability, every shard begins a new generation.
    async fn lose_majority(&self) {
        let before = self.cluster.generations();
        self.cluster.restart(&[2, 3]).await;
        formed(&self.cluster).await.unwrap();
        assert!(self.cluster.generations().iter().all(|(shard, new)| *new > before[shard]));
    }

    /// 0 lifts the limit.
    async fn limit_keys(&self, keys: u64) {
        let change = EvictionChange { entries_max: Some(keys), ..EvictionChange::default() };
        let life = self.cluster.life(1).unwrap();
        Box::pin(life.service.change_eviction(change, now() + PATIENCE)).await.unwrap();
    }

    async fn add_shard(&self) {
        let shards = self.cluster.generations().len() as u16 + 1;
        let add = Order::ChangeShards(ChangeShards::Add { shards });
        self.cluster.life(1).unwrap().service.order(add, now() + PATIENCE).await.unwrap();
        settled(&self.cluster).await.unwrap();
    }
}

async fn under_faults(seed: u64) -> Vec<String> {
    let plan = Plan::of_collections(seed);
    // With a small ring, a cut link ends in a new listing.
    let feed_ring_size = if seed.is_multiple_of(2) { 64 << 10 } else { plan.feed_ring_size };
    let mut source = Site::start(Plan { shards: 3, feed_ring_size, ..plan }).await;
    let mut follower =
        Site::start(Plan { shards: 2, ..Plan::of_collections(seed + 1_000_001) }).await;
    source.write(100).await;
    follower.follow(&source, FollowStartOrder::default()).await;
    let (book, its_book) = (Arc::clone(&source.client.book), Arc::clone(&follower.client.book));
    let (mut violations, _) = beside_faults(&source.cluster, &book, async |stop| {
        let writes = async {
            while !stop.is_cancelled() {
                sleep(Duration::from_millis(1 + source.client.below(60))).await;
                let _at_work = book.rest.read().await;
                change(&mut source.client).await;
            }
        };
        let cut = async {
            sleep(Duration::from_millis(follower.client.below(15_000))).await;
            follower.cluster.dialer.cut();
            sleep(Duration::from_millis(follower.client.below(8_000))).await;
            follower.cluster.dialer.connect(&source.cluster);
        };
        let nemesis = Nemesis::new(Arc::clone(&follower.cluster), Arc::clone(&its_book));
        tokio::join!(writes, cut, Box::pin(nemesis.run()))
    })
    .await;
    follower.cluster.network.set_drop_probability(0.0);
    let have_wall_time = source.cluster.has_wall_time() && follower.cluster.has_wall_time();
    let tolerance_ms = if have_wall_time { CLOCK_FAULTS_MS } else { UNCOUNTED_MS };
    // A follower waits for as long as either side has no wall time.
    source.cluster.align_clocks();
    follower.cluster.align_clocks();
    violations.extend(formed(&follower.cluster).await.err());
    violations.extend(settled(&follower.cluster).await.err());
    let (tokens, written) = (source.fencing_tokens(1).await, source.write(0).await);
    violations.extend(differences(&written, &follower.copy().await, tolerance_ms));
    let while_following = std::mem::take(&mut its_book.era.lock().history);
    violations.extend(while_following.check_as_copy_of(&book.era.lock().history).err());
    follower.promote().await;
    if follower.fencing_tokens(2).await.iter().min() <= tokens.iter().max() {
        violations.push("a fencing token did not grow at the promotion".to_owned());
    }
    violations.extend(equal(&follower.cluster, &its_book).await.err());
    violations.extend(its_book.close(&follower.cluster.plan).0);
    if source.cluster.digest_mismatches() + follower.cluster.digest_mismatches() > 0 {
        violations.push("INV-3: a replica differed from its leader".to_owned());
    }
    violations
}

#[test]
fn a_follower_equals_its_source_after_faults_on_both_sides() {
    try_all(&first_seeds("FOLLOW_SEEDS", SEEDS), |seed| {
        with_seeded_sizes(seed, Box::pin(under_faults(seed)))
    });
}

/// Runs a test on a source, its follower and their contents. Both have `memory` durability.
fn simulate(test: impl AsyncFnOnce(Site, Site, Contents)) {
    let run = async {
        let plan = |seed, shards| Plan {
            durable: false,
            feed_ring_size: 64 << 10,
            ..Plan::steady(seed, shards)
        };
        let (mut source, mut follower) =
            (Site::start(plan(5, 3)).await, Site::start(plan(6, 2)).await);
        source.write(100).await;
        follower.follow(&source, FollowStartOrder::default()).await;
        let written = source.write(100).await;
        assert!(written.values().any(|(_, deadline)| deadline.wall_ms().is_some()));
        assert_same(&written, &follower.copy().await);
        test(source, follower, written).await;
    };
    let ((), panics) = in_virtual_time(5, Box::pin(run));
    assert!(panics.is_empty(), "{panics:?}");
}

#[track_caller]
fn assert_same(source: &Contents, copy: &Contents) {
    assert_eq!(differences(source, copy, 0), [""; 0]);
}

fn is_halted(page: &FollowPage) -> bool {
    page.shards.iter().map(|shard| shard.halted_slots).sum::<usize>() == 16_384
}

#[test]
fn a_follower_catches_up_after_the_rings_have_moved_on_and_after_its_own_loss() {
    simulate(async |mut source, mut follower, _| {
        follower.cluster.dialer.cut();
        let written = source.write(600).await;
        follower.add_shard().await;
        follower.cluster.dialer.connect(&source.cluster);
        assert_same(&written, &follower.copy().await);
        follower.lose_majority().await;
        let refused = put(&follower.cluster, 1, "key", "value").await.unwrap_err();
        assert!(matches!(refused.reason, Reason::ReadOnly { .. }), "{refused}");
        assert_same(&written, &follower.copy().await);
    });
}

#[test]
fn a_source_that_lost_its_keys_gets_them_back_from_its_promoted_follower() {
    simulate(async |mut source, mut follower, written| {
        source.lose_majority().await;
        let tokens = source.fencing_tokens(1).await;
        follower.wait_for(is_halted).await;
        assert_same(&written, &contents(&mut follower.client).await);
        follower.promote().await;
        assert!(follower.fencing_tokens(2).await.iter().min() > tokens.iter().max());
        source.write(50).await;
        source
            .follow(
                &follower,
                FollowStartOrder { replace_keys: true, ..FollowStartOrder::default() },
            )
            .await;
        assert_same(&written, &source.copy().await);
    });
}

#[test]
fn a_loss_and_a_move_behind_a_cut_link_empty_no_follower_until_an_operator_accepts_it() {
    simulate(async |mut source, mut follower, written| {
        follower.cluster.dialer.cut();
        source.lose_majority().await;
        source.add_shard().await;
        let after_loss = source.write(50).await;
        follower.cluster.dialer.connect(&source.cluster);
        follower.wait_for(is_halted).await;
        assert_same(&written, &contents(&mut follower.client).await);
        follower
            .follow(
                &source,
                FollowStartOrder { accept_data_loss: true, ..FollowStartOrder::default() },
            )
            .await;
        assert_same(&after_loss, &follower.copy().await);
    });
}

/// INV-2.
#[test]
fn a_write_after_the_check_for_keys_is_kept_and_cancels_the_start() {
    let run = async {
        let mut site = Site::start(Plan::steady(5, 3)).await;
        put(&site.cluster, 1, "raced", "kept").await.unwrap();
        let (life, addrs) = (site.cluster.life(1).unwrap(), vec![address(1)]);
        let start = StartFollow {
            cluster_id: 9,
            version_epoch: 3,
            addrs,
            was_empty: true,
            ..StartFollow::default()
        };
        let order = life.service.change_follow(FollowOrder::Start(start), now() + PATIENCE);
        let error = Box::pin(order).await.unwrap_err();
        assert!(error.to_string().contains("keeps its keys"), "{error}");
        assert!(matches!(error.reason, Reason::InvalidArgument { .. }), "{error}");
        assert_eq!(get(&site.cluster, 1, "raced").await.unwrap().unwrap(), "kept");
        // The empty shards take writes again too, in their own version epoch.
        let tokens = site.fencing_tokens(1).await;
        assert!(tokens.iter().all(|token| version_epoch(*token) == 0), "{tokens:?}");
    };
    let ((), panics) = in_virtual_time(5, Box::pin(run));
    assert!(panics.is_empty(), "{panics:?}");
}

#[test]
fn a_full_follower_says_so_keeps_its_keys_and_continues_with_a_higher_limit() {
    simulate(async |source, mut follower, written| {
        follower.limit_keys(4).await;
        put(&source.cluster, 1, "more", "value").await.unwrap();
        follower.wait_for(|page| page.shards.iter().any(|of| of.state == FeederState::Full)).await;
        assert_same(&written, &contents(&mut follower.client).await);
        follower.limit_keys(0).await;
        assert_same(&written, &follower.copy().await);
        assert_eq!(get(&follower.cluster, 1, "more").await.unwrap().unwrap(), "value");
    });
}

#[test]
fn the_shards_of_a_follower_share_its_rate() {
    simulate(async |source, follower, _| {
        follower.cluster.dialer.cut();
        // No compression makes these values smaller than 1 MiB in all.
        let mut random = Random::new(1);
        for number in 0..128 {
            let words = Vec::from_iter((0..1024).map(|_| format!("{:016x}", random.bits())));
            put(&source.cluster, 1, &format!("noise-{number}"), &words.concat()).await.unwrap();
        }
        let order = FollowStartOrder { rate: Some("128KiB".to_owned()), ..Default::default() };
        let life = follower.cluster.life(1).unwrap();
        // Or a feeder of the old rate could use the new link.
        Box::pin(life.service.change_follow(FollowOrder::Stop, now() + PATIENCE)).await.unwrap();
        let began = now();
        follower.follow(&source, order).await;
        follower.catch_up().await;
        // Each shard's first chunk does not wait.
        assert!((7..30).contains(&(now() - began).as_secs()), "{:?}", now() - began);
    });
}

/// INV-5: the start was recorded, so it is not reported as rejected.
#[test]
fn a_start_that_a_promotion_ends_says_so() {
    let run = async {
        let site = Site::start(Plan::steady(5, 3)).await;
        let (life, addrs) = (site.cluster.life(1).unwrap(), vec![address(1)]);
        let start = StartFollow { cluster_id: 9, addrs, was_empty: true, ..StartFollow::default() };
        let start =
            Box::pin(life.service.change_follow(FollowOrder::Start(start), now() + PATIENCE));
        let promotion = async {
            while life.service.table().follow.phase != FollowPhase::Following {
                sleep(Duration::from_millis(1)).await;
            }
            site.promote().await;
        };
        let error = tokio::join!(start, promotion).0.unwrap_err();
        assert!(
            matches!(&error.reason, Reason::Lost { detail } if detail.contains("another order")),
            "{error}"
        );
        put(&site.cluster, 1, "key", "value").await.unwrap();
    };
    let ((), panics) = in_virtual_time(5, Box::pin(run));
    assert!(panics.is_empty(), "{panics:?}");
}

#[test]
fn a_follower_equals_its_source_while_the_slots_of_both_gather_and_spread() {
    let run = async {
        let mut source = Site::start(gathered::plan(5, 64 << 20)).await;
        let mut follower = Site::start(gathered::plan(6, 64 << 20)).await;
        let [gather, spread] = GATHER_AND_SPREAD;
        let (of_source, of_follower) = (Arc::clone(&source.cluster), Arc::clone(&follower.cluster));
        change_layout(&of_follower, gather).await;
        follower.follow(&source, FollowStartOrder::default()).await;
        for (cluster, layout) in
            [(&of_source, gather), (&of_follower, spread), (&of_source, spread)]
        {
            let (_, written) =
                tokio::join!(Box::pin(change_layout(cluster, layout)), Box::pin(source.write(100)));
            let wrong =
                Vec::from_iter(differences(&written, &follower.copy().await, CLOCK_FAULTS_MS));
            assert!(wrong.is_empty(), "{layout:?}: {wrong:?}");
        }
    };
    let ((), panics) = in_virtual_time(5, Box::pin(run));
    assert!(panics.is_empty(), "{panics:?}");
}
