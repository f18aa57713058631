//! A bank in one slot, read at a follower that copies it again and again.

use raftcache_core::testing::mutant::{Safeguard, disable};
use raftcache_core::types::Answer;
use raftcache_core::types::slot::slot_of;

use super::*;
use crate::intent::atomic;
use crate::scripts::redis_step;

const ACCOUNTS: u64 = 20;
/// Values of 16 KiB between the accounts. Their listing takes several pages, and their changes overflow the ring.
const PADDING_KEYS: u64 = 100;

async fn transact(site: &mut Site, lines: impl IntoIterator<Item = String>) -> Response {
    let steps = Vec::from_iter(lines.into_iter().map(|line| redis_step(&line)));
    answer(&mut site.client, || atomic(steps.clone(), Vec::new())).await
}

async fn transfer(site: &mut Site) {
    let amount = 1 + site.client.below(99);
    let lines = ["decrby", "incrby"]
        .map(|verb| format!("{verb} {{bank}}{} {amount}", site.client.below(ACCOUNTS)));
    transact(site, lines).await;
}

async fn balances(site: &mut Site) -> Vec<i64> {
    let response = transact(site, (0..ACCOUNTS).map(|at| format!("get {{bank}}{at}"))).await;
    let Response::Multi(answers) = response else { panic!("{response:?}") };
    let balances = answers.into_iter().map(|answer| match answer {
        Ok(ShardAnswer::Read { answer: Answer::Value(found), .. }) => {
            found.map_or(0, |found| String::from_utf8_lossy(&found.value.data).parse().unwrap())
        }
        other => panic!("{other:?}"),
    });
    balances.collect()
}

/// The sums other than 0 that the follower shows.
async fn wrong_sums(seed: u64) -> Vec<String> {
    let mut source = Site::start(Plan { feed_ring_size: 64 << 10, ..Plan::steady(seed, 3) }).await;
    let mut follower = Site::start(Plan::steady(seed + 1_000_001, 2)).await;
    let order = FollowStartOrder { rate: Some("1MiB".to_owned()), ..Default::default() };
    follower.follow(&source, order).await;
    let (mut random, mut wrong) = (Random::new(seed), Vec::new());
    for copy in 1..=2 {
        follower.cluster.dialer.cut();
        for number in 0..PADDING_KEYS {
            let noise = String::from_iter((0..1024).map(|_| format!("{:016x}", random.bits())));
            transact(&mut source, [format!("set {{bank}}padding-{number} {noise}")]).await;
            transfer(&mut source).await;
        }
        follower.cluster.dialer.connect(&source.cluster);
        let (mut states, until) = (Vec::new(), now() + PATIENCE);
        loop {
            transfer(&mut source).await;
            states.push(balances(&mut source).await);
            let seen = balances(&mut follower).await;
            let sum: i64 = seen.iter().sum();
            wrong.extend(
                (sum != 0).then(|| format!("copy {copy}: the balances make {sum} and not 0")),
            );
            if states.contains(&seen) {
                break;
            }
            assert!(now() < until, "liveness: copy {copy} does not end");
            sleep(Duration::from_millis(50)).await;
        }
        follower.catch_up().await;
    }
    wrong
}

#[test]
fn a_follower_that_copies_again_shows_only_whole_states_of_a_slot() {
    try_all(&first_seeds("FOLLOW_SEEDS", 1), |seed| {
        in_virtual_time(seed, Box::pin(wrong_sums(seed)))
    });
}

#[test]
fn without_whole_slots_a_follower_shows_wrong_sums() {
    let _disabled = disable(Safeguard::WholeSlots);
    let (wrong, panics) = in_virtual_time(1, Box::pin(wrong_sums(1)));
    assert!(panics.is_empty(), "{panics:?}");
    let seen =
        wrong.iter().find(|text| text.starts_with("copy 2")).expect("WholeSlots stays unseen");
    println!("WholeSlots is seen: {seen}");
}

/// The follower's one shard reads two of the source. One has grown, and the other frees as much only after many changes.
#[test]
fn a_full_follower_reaches_the_deletes_of_another_shard_of_its_source() {
    let run = async {
        let mut source = Site::start(Plan { feed_ring_size: 16 << 20, ..Plan::steady(5, 2) }).await;
        let follower = Site::start(Plan::steady(6, 1)).await;
        let table = source.cluster.life(1).unwrap().service.table();
        let shard_of = |tag: &u32| table.slots[usize::from(slot_of(tag.to_string().as_bytes()).0)];
        let (old, new) = (0, (1..).find(|tag| shard_of(tag) != shard_of(&0)).unwrap());
        transact(&mut source, (0..20).map(|n| format!("set {{{old}}}{n} v"))).await;
        follower.limit_keys(30).await;
        follower.follow(&source, FollowStartOrder::default()).await;
        follower.catch_up().await;
        follower.cluster.dialer.cut();
        for n in 0..120 {
            transact(&mut source, [format!("set {{{old}}}0 {n:016000}")]).await;
        }
        transact(&mut source, (0..20).map(|n| format!("getdel {{{old}}}{n}"))).await;
        transact(&mut source, (0..20).map(|n| format!("set {{{new}}}{n} v"))).await;
        follower.cluster.dialer.connect(&source.cluster);
        follower.catch_up().await;
        assert_eq!(get(&follower.cluster, 1, "{0}1").await.unwrap(), None);
    };
    let ((), panics) = in_virtual_time(5, Box::pin(run));
    assert!(panics.is_empty(), "{panics:?}");
}
