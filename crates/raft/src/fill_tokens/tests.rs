use raftcache_core::types::{Reason, Resource};

use super::*;

const KEY: Bytes = Bytes::from_static(b"k");

fn limits() -> FillLimits {
    let token_ttl = Duration::from_secs(10);
    FillLimits {
        token_ttl,
        tokens_max: 3,
        keys_size_max: 64,
        waiters_per_key_max: 2,
        waiters_max: 3,
    }
}

fn token(fill_tokens: &FillTokens, key: &Bytes, term: u64, random: u64) -> Option<u64> {
    match fill_tokens.acquire((1, key), term, || random).expect("there is room") {
        Acquired::Token(token) => Some(token),
        Acquired::Taken(_) => None,
    }
}

#[tokio::test(start_paused = true)]
async fn one_token_a_key_until_it_changes() {
    let fill_tokens = FillTokens::new(limits(), ByteBudget::default());
    assert_eq!(token(&fill_tokens, &KEY, 1, 7), Some(7));
    assert_eq!(token(&fill_tokens, &KEY, 1, 8), None);
    // Another key of the same hash has its own, and is told of the other's changes.
    let other = Bytes::from_static(b"other");
    assert_eq!(token(&fill_tokens, &other, 1, 9), Some(9));
    assert!(fill_tokens.is_valid((1, b"k"), 1, 7));
    assert!(!fill_tokens.is_valid((1, b"k"), 1, 9), "the token of another key");
    fill_tokens.changed(2);
    assert!(fill_tokens.is_valid((1, b"k"), 1, 7), "a key of another hash");
    fill_tokens.changed(1);
    assert!(!fill_tokens.is_valid((1, b"k"), 1, 7) && !fill_tokens.is_valid((1, b"other"), 1, 9));
    assert_eq!(token(&fill_tokens, &KEY, 1, 10), Some(10));
}

#[tokio::test(start_paused = true)]
async fn a_token_ends_with_its_time_and_its_term() {
    let fill_tokens = FillTokens::new(limits(), ByteBudget::default());
    assert_eq!(token(&fill_tokens, &KEY, 1, 7), Some(7));
    tokio::time::advance(Duration::from_millis(9_999)).await;
    assert!(fill_tokens.is_valid((1, b"k"), 1, 7));
    tokio::time::advance(Duration::from_millis(1)).await;
    assert!(!fill_tokens.is_valid((1, b"k"), 1, 7));
    assert_eq!(token(&fill_tokens, &KEY, 1, 8), Some(8));
    assert!(!fill_tokens.is_valid((1, b"k"), 2, 8), "another term knows no token");
    assert_eq!(token(&fill_tokens, &KEY, 2, 9), Some(9));
    fill_tokens.all_changed();
    assert!(!fill_tokens.is_valid((1, b"k"), 2, 9));
}

#[tokio::test(start_paused = true)]
async fn waiters_hear_of_a_change_a_term_and_the_end_of_a_token() {
    let fill_tokens = FillTokens::new(limits(), ByteBudget::default());
    assert_eq!(token(&fill_tokens, &KEY, 1, 7), Some(7));
    let mut waiter = fill_tokens.wait(1, &KEY).expect("there is room");
    fill_tokens.changed(1);
    waiter.changed().await;
    drop(waiter);
    assert_eq!(token(&fill_tokens, &KEY, 1, 8), Some(8));
    let mut waiter = fill_tokens.wait(1, &KEY).expect("there is room");
    assert_eq!(token(&fill_tokens, &KEY, 2, 9), Some(9));
    waiter.changed().await;
    drop(waiter);
    let mut waiter = fill_tokens.wait(1, &KEY).expect("there is room");
    tokio::time::advance(Duration::from_secs(11)).await;
    // Whoever comes next finds that the token has ended.
    assert_eq!(token(&fill_tokens, &KEY, 2, 10), Some(10));
    waiter.changed().await;
}

/// INV-8.
#[tokio::test(start_paused = true)]
async fn tokens_and_waiters_are_bounded_and_given_back() {
    let fill_tokens = FillTokens::new(limits(), ByteBudget::default());
    let keys = ["a", "b", "c", "d"].map(Bytes::from);
    for (key, random) in keys.iter().zip(1..4) {
        assert_eq!(token(&fill_tokens, key, 1, random), Some(random));
    }
    let what = |error: Error| match error.reason {
        Reason::ResourceExhausted { what, .. } => what,
        other => panic!("{other}"),
    };
    let full = fill_tokens.acquire((1, &keys[3]), 1, || 9).expect_err("three are out");
    assert_eq!(what(full), Resource::FillTokens);
    let first = [fill_tokens.wait(1, &keys[0]), fill_tokens.wait(1, &keys[0])].map(Result::unwrap);
    let full = fill_tokens.wait(1, &keys[0]).expect_err("two wait for the key");
    assert_eq!(what(full), Resource::KeyFillWaiters);
    let second = fill_tokens.wait(2, &keys[1]).expect("there is room");
    let full = fill_tokens.wait(3, &keys[2]).expect_err("three wait");
    assert_eq!(what(full), Resource::FillWaiters);
    assert_eq!(fill_tokens.waiting(), 3);
    drop((first, second));
    assert_eq!(fill_tokens.waiting(), 0);
    fill_tokens.changed(1);
    assert_eq!(fill_tokens.key_count.load(Ordering::SeqCst), 0, "nothing is kept");
    assert!(fill_tokens.state.lock().expirations.is_empty());
    assert_eq!(token(&fill_tokens, &keys[3], 1, 9), Some(9));
}

#[tokio::test(start_paused = true)]
async fn keys_are_bounded_by_their_bytes() {
    let fill_tokens = FillTokens::new(limits(), ByteBudget::default());
    let long = Bytes::from(vec![b'x'; 64]);
    assert_eq!(token(&fill_tokens, &long, 1, 7), Some(7));
    let refused = fill_tokens.acquire((2, &KEY), 1, || 8).unwrap_err();
    let Reason::ResourceExhausted { what, limit } = refused.reason else { panic!("{refused:?}") };
    assert_eq!((what, limit), (Resource::FillKeyBytes, 64));
    fill_tokens.changed(1);
    assert_eq!(token(&fill_tokens, &KEY, 1, 9), Some(9), "the long key is forgotten");
}

/// INV-8.
#[tokio::test(start_paused = true)]
async fn the_groups_of_a_node_share_the_memory_for_tokens() {
    let budget = ByteBudget::new(1_000 * (KEY_STATE_BYTES + KEY.len()));
    let groups = [(); 2].map(|()| FillTokens::new(FillLimits::default(), budget.clone()));
    let issued = groups.each_ref().map(|group| {
        (0..2_000)
            .take_while(|hash| group.acquire((*hash, &KEY), 1, || (*hash + 1).into()).is_ok())
            .count()
    });
    assert_eq!(issued, [1_001, TOKENS_ASSURED]);
    groups.iter().for_each(|group| group.all_changed());
    assert_eq!(budget.used(), 0);
}

#[tokio::test(start_paused = true)]
async fn gathered_slots_bring_their_tokens() {
    let issued = [0, 1, 4].map(|shares| {
        let group = FillTokens::new(limits(), ByteBudget::default());
        group.shares.set(shares);
        (0..100)
            .take_while(|hash| group.acquire((*hash, &KEY), 1, || (*hash + 1).into()).is_ok())
            .count()
    });
    assert_eq!(issued, [3, 3, 12]);
}
