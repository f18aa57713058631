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

const TTL: Duration = Duration::from_secs(10);
const VERSION: Version = Version(5);
/// The state of a token that the table does not know.
const UNKNOWN: TokenState = TokenState::IssuedAt(VERSION);

fn acquire(fill_tokens: &FillTokens, hash: u32, key: &Bytes) -> Result<Acquired, Error> {
    fill_tokens.acquire((hash, key), 1, VERSION, TTL)
}

fn token(fill_tokens: &FillTokens, key: &Bytes, term: u64) -> Option<u64> {
    match fill_tokens.acquire((1, key), term, VERSION, TTL).expect("there is room") {
        Acquired::Token(token) => Some(token),
        Acquired::Taken(_) => None,
    }
}

fn state(fill_tokens: &FillTokens, term: u64, token: u64) -> TokenState {
    fill_tokens.state_of((1, &KEY), term, Version(9), token)
}

#[tokio::test(start_paused = true)]
async fn one_token_a_key_until_it_changes() {
    let fill_tokens = FillTokens::new(limits(), ByteBudget::default());
    let first = token(&fill_tokens, &KEY, 1).unwrap();
    assert_eq!(token(&fill_tokens, &KEY, 1), None);
    // Another key of the same hash has its own, and is told of the other's changes.
    let other = Bytes::from_static(b"other");
    assert!(token(&fill_tokens, &other, 1).is_some_and(|second| second != first));
    assert_eq!(state(&fill_tokens, 1, first), TokenState::Current);
    assert_eq!(fill_tokens.state_of((2, b"third"), 1, VERSION, first), TokenState::Invalid);
    fill_tokens.changed(2);
    fill_tokens.dropped(1);
    assert_eq!(state(&fill_tokens, 1, first), TokenState::Current);
    fill_tokens.changed(1);
    assert_eq!(state(&fill_tokens, 1, first), UNKNOWN);
    assert!(token(&fill_tokens, &KEY, 1).is_some() && token(&fill_tokens, &other, 1).is_some());
}

#[tokio::test(start_paused = true)]
async fn a_token_is_overdue_after_its_time_and_its_term() {
    let fill_tokens = FillTokens::new(FillLimits::default(), ByteBudget::default());
    let first = token(&fill_tokens, &KEY, 1).unwrap();
    tokio::time::advance(Duration::from_millis(9_999)).await;
    assert_eq!(state(&fill_tokens, 1, first), TokenState::Current);
    tokio::time::advance(Duration::from_millis(1)).await;
    let second = token(&fill_tokens, &KEY, 1).unwrap();
    let third = token(&fill_tokens, &KEY, 2).unwrap();
    let states = [first, second, third].map(|token| state(&fill_tokens, 2, token));
    assert_eq!(states, [TokenState::Overdue, TokenState::Overdue, TokenState::Current]);
}

#[tokio::test(start_paused = true)]
async fn a_change_a_flush_and_a_move_revoke_overdue_tokens() {
    let revocations: [fn(&FillTokens); 3] = [
        |tokens| tokens.changed(1),
        |tokens| tokens.all_changed(),
        |tokens| tokens.left(&SlotSet::from_iter([slot_of(&KEY)])),
    ];
    for revoke in revocations {
        let budget = ByteBudget::default();
        let fill_tokens = FillTokens::new(limits(), budget.clone());
        let first = token(&fill_tokens, &KEY, 1).unwrap();
        tokio::time::advance(TTL).await;
        assert_eq!(state(&fill_tokens, 1, first), TokenState::Overdue);
        revoke(&fill_tokens);
        assert_eq!((state(&fill_tokens, 1, first), budget.used()), (UNKNOWN, 0));
    }
}

/// INV-8.
#[tokio::test(start_paused = true)]
async fn the_oldest_overdue_tokens_are_forgotten() {
    let limits = FillLimits { tokens_max: 2 * OVERDUE_SHARE, ..limits() };
    let fill_tokens = FillTokens::new(limits, ByteBudget::default());
    let tokens = [1, 2, 3].map(|term| token(&fill_tokens, &KEY, term).unwrap());
    let states = tokens.map(|token| state(&fill_tokens, 4, token));
    assert_eq!(states, [UNKNOWN, TokenState::Overdue, TokenState::Overdue]);
}

#[tokio::test(start_paused = true)]
async fn waiters_hear_of_a_change_a_term_and_the_end_of_a_token() {
    let fill_tokens = FillTokens::new(limits(), ByteBudget::default());
    assert!(token(&fill_tokens, &KEY, 1).is_some());
    let mut waiter = fill_tokens.wait(1, &KEY).expect("there is room");
    fill_tokens.changed(1);
    waiter.changed().await;
    drop(waiter);
    assert!(token(&fill_tokens, &KEY, 1).is_some());
    let mut waiter = fill_tokens.wait(1, &KEY).expect("there is room");
    assert!(token(&fill_tokens, &KEY, 2).is_some());
    waiter.changed().await;
    drop(waiter);
    let mut waiter = fill_tokens.wait(1, &KEY).expect("there is room");
    tokio::time::advance(Duration::from_secs(11)).await;
    // Whoever comes next finds that the token has ended.
    assert!(token(&fill_tokens, &KEY, 2).is_some());
    waiter.changed().await;
}

/// INV-8.
#[tokio::test(start_paused = true)]
async fn tokens_and_waiters_are_bounded_and_given_back() {
    let fill_tokens = FillTokens::new(limits(), ByteBudget::default());
    let keys = ["a", "b", "c", "d"].map(Bytes::from);
    for key in &keys[..3] {
        assert!(token(&fill_tokens, key, 1).is_some());
    }
    let what = |error: Error| match error.reason {
        Reason::ResourceExhausted { what, .. } => what,
        other => panic!("{other}"),
    };
    let full = acquire(&fill_tokens, 1, &keys[3]).expect_err("three are out");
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
    assert!(token(&fill_tokens, &keys[3], 1).is_some());
}

#[tokio::test(start_paused = true)]
async fn keys_are_bounded_by_their_bytes() {
    let fill_tokens = FillTokens::new(limits(), ByteBudget::default());
    let long = Bytes::from(vec![b'x'; 64]);
    assert!(token(&fill_tokens, &long, 1).is_some());
    let refused = acquire(&fill_tokens, 2, &KEY).unwrap_err();
    let Reason::ResourceExhausted { what, limit } = refused.reason else { panic!("{refused:?}") };
    assert_eq!((what, limit), (Resource::FillKeyBytes, 64));
    fill_tokens.changed(1);
    assert!(token(&fill_tokens, &KEY, 1).is_some(), "the long key is forgotten");
}

/// INV-8.
#[tokio::test(start_paused = true)]
async fn the_groups_of_a_node_share_the_memory_for_tokens() {
    let budget = ByteBudget::new(1_000 * (KEY_STATE_BYTES + KEY.len()));
    let groups = [(); 2].map(|()| FillTokens::new(FillLimits::default(), budget.clone()));
    let issued = groups
        .each_ref()
        .map(|group| (0..2_000).take_while(|hash| acquire(group, *hash, &KEY).is_ok()).count());
    assert_eq!(issued, [1_001, TOKENS_ASSURED]);
    groups.iter().for_each(|group| group.all_changed());
    assert_eq!(budget.used(), 0);
}

#[tokio::test(start_paused = true)]
async fn gathered_slots_bring_their_tokens() {
    let issued = [0, 1, 4].map(|shares| {
        let group = FillTokens::new(limits(), ByteBudget::default());
        group.shares.set(shares);
        (0..100).take_while(|hash| acquire(&group, *hash, &KEY).is_ok()).count()
    });
    assert_eq!(issued, [3, 3, 12]);
}
