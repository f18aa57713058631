//! Waiters for the lock `a`, which node 1 leads.

use super::*;
use crate::blocking::wait_list::PLACE_TTL_US;

async fn ask(pair: &Pair, line: &'static str) -> Reply {
    let response = pair.ask(0, writes(line).remove(0).command.into()).await.unwrap();
    let ShardAnswer::Written(reply) = response.into_shard().unwrap() else { panic!("{line}") };
    reply
}

async fn take(pair: &Pair) -> Version {
    let reply = ask(pair, "LOCK.ACQUIRE a holder 60000").await;
    let Reply::Locked { token, .. } = reply else { panic!("{reply:?}") };
    token
}

fn unlock(owner: &'static str, token: Version) -> Command {
    Command::Unlock(Unlock { key: "a".into(), owner: owner.into(), token })
}

async fn release(pair: &Pair, owner: &'static str, token: Version) {
    let response = pair.ask(0, unlock(owner, token).into()).await.unwrap();
    assert_eq!(response.into_shard(), Ok(ShardAnswer::Written(Reply::Deleted { version: token })));
}

async fn token(blocked: Blocked) -> Option<Version> {
    let done = tokio::time::timeout(4 * OUTAGE_MAX, blocked).await.expect("the wait ends");
    match done.unwrap().unwrap().unwrap() {
        RespValue::Integer(token) => Some(Version(token.unsigned_abs())),
        RespValue::Null => None,
        other => panic!("{other:?}"),
    }
}

fn attempts(pair: &Pair) -> usize {
    let state = pair.groups[1].state.lock();
    state.writes.iter().filter(|write| matches!(write.command, Command::Lock(_))).count()
}

fn under_id(sent: Sent) -> WaitOptions {
    let id = RequestId { session: 7, sequence: 1 };
    WaitOptions { deadline: None, request_id: Some(CallerRequestId { sent, ..id.into() }) }
}

/// Takes a place that nobody renews.
async fn enter_dead_waiter(pair: &Pair) {
    let dead = WaitCheck {
        waiter: 0,
        age_us: 1,
        awaited: Awaited::Lock,
        reader: None,
        lock_owner: Some("dead".into()),
        keys: vec![WantedKey { key: "a".into(), wanted: 1 }],
        mode: CheckMode::default(),
    };
    pair.nodes[0].waiters().unwrap().check(ShardId(1), dead, 0, now() + TICK).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn each_release_serves_the_oldest_waiter_with_one_write_and_no_barrier() {
    let pair = pair();
    let mut held = ("holder", take(&pair).await);
    let gone = block(&pair, 0, "LOCK.ACQUIRE a gone 60000 WAIT 60000").await;
    let waiters = [
        ("x", block(&pair, 0, "LOCK.ACQUIRE a x 60000 WAIT 60000").await),
        ("y", block(&pair, 1, "LOCK.ACQUIRE a y 60000 WAIT 60000").await),
        ("z", block(&pair, 0, "LOCK.ACQUIRE a z 60000 WAIT 60000").await),
    ];
    assert_eq!(pair.nodes[0].admission().in_flight(), 0);
    gone.abort();
    sleep(TICK).await;
    let began = now();
    for (owner, waiter) in waiters {
        release(&pair, held.0, held.1).await;
        let next = token(waiter).await.expect(owner);
        assert!(next > held.1);
        held = (owner, next);
    }
    assert_eq!((now(), attempts(&pair), barriers(&pair)), (began, 4, 0));
    let waits = &pair.metrics[0].of::<ServiceMetrics>().lock_waits;
    let count = |result: &str| waits.with_label_values(&[result]).get_sample_count();
    assert_eq!(["acquired", "abandoned", "timed_out"].map(count), [2, 1, 0]);
}

#[tokio::test(start_paused = true)]
async fn nobody_overtakes_a_waiter_and_a_dead_one_loses_its_place() {
    let pair = pair();
    let held = take(&pair).await;
    enter_dead_waiter(&pair).await;
    let began = now();
    release(&pair, "holder", held).await;
    for line in ["LOCK.ACQUIRE a holder 9", "LOCK.ACQUIRE a broken:1 9"] {
        assert_eq!(ask(&pair, line).await, Reply::NotHeld { current: None });
    }
    assert_eq!(token(block(&pair, 1, "LOCK.ACQUIRE a holder 9 WAIT 100").await).await, None);
    assert!(token(block(&pair, 1, "LOCK.ACQUIRE a holder 60000 WAIT 60000").await).await.is_some());
    assert!((now() - began).as_micros() < PLACE_TTL_US as u128 + 500_000);
}

#[tokio::test(start_paused = true)]
async fn a_transaction_that_unlocks_and_locks_leaves_the_lock_to_the_waiter() {
    let pair = pair();
    let held = take(&pair).await;
    let waiter = block(&pair, 0, "LOCK.ACQUIRE a x 60000 WAIT 60000").await;
    let steps = [unlock("holder", held), writes("LOCK.ACQUIRE a holder 60000").remove(0).command];
    let both = Transaction::new(Vec::new(), steps.map(TransactionStep::Write).into());
    let replies = pair.groups[1].write(vec![Command::Transaction(both).into()], now() + TICK).await;
    let expected = vec![Reply::Deleted { version: held }, Reply::NotHeld { current: None }];
    assert_eq!(replies, Ok(vec![Reply::Transaction(expected)]));
    assert!(token(waiter).await > Some(held));
}

#[tokio::test(start_paused = true)]
async fn the_grace_period_of_a_break_holds_off_the_waiters() {
    let pair = pair();
    let held = take(&pair).await;
    let waiter = block(&pair, 0, "LOCK.ACQUIRE a x 60000 WAIT 500").await;
    let steps =
        [unlock("holder", held), Command::Lock(Lock::of_grace("a".into(), held, 7, 60_000))];
    let both = Transaction::new(Vec::new(), steps.map(TransactionStep::Write).into());
    pair.groups[1].write(vec![Command::Transaction(both).into()], now() + TICK).await.unwrap();
    assert_eq!(token(waiter).await, None);
}

#[tokio::test(start_paused = true)]
async fn the_holder_waits_for_nobody_and_a_wrong_unlock_wakes_nobody() {
    let pair = pair();
    let held = take(&pair).await;
    let first = block(&pair, 0, "LOCK.ACQUIRE a x 60000 WAIT 60000").await;
    let second = block(&pair, 0, "LOCK.ACQUIRE a y 60000 WAIT 60000").await;
    let repeated = block(&pair, 1, "LOCK.ACQUIRE a x 60000 WAIT 60000").await;
    pair.ask(0, unlock("other", held).into()).await.unwrap();
    let own = block(&pair, 0, "LOCK.ACQUIRE a holder 60000 WAIT 60000").await;
    assert!(own.is_finished());
    assert_eq!((token(own).await, attempts(&pair)), (Some(held), 2));
    release(&pair, "holder", held).await;
    sleep(TICK).await;
    assert!(repeated.is_finished() && !second.is_finished());
    assert_eq!(token(first).await, token(repeated).await);
}

/// INV-6.
#[tokio::test(start_paused = true)]
async fn a_retry_gets_no_stale_refusal_and_takes_the_lock_once() {
    const LINE: &str = "LOCK.ACQUIRE a x 60000 WAIT 100";
    for sent in [Sent::Unspecified, Sent::Before { ms: 5 }] {
        let pair = pair();
        let held = take(&pair).await;
        // The second one is marked as a retry, so it makes an attempt at once, whose failure is remembered.
        for earlier in [Sent::First, Sent::Before { ms: 1 }] {
            assert_eq!(token(block_with(&pair, 0, LINE, under_id(earlier)).await).await, None);
        }
        release(&pair, "holder", held).await;
        let taken = token(block_with(&pair, 0, LINE, under_id(sent)).await).await.unwrap();
        release(&pair, "x", taken).await;
        assert_eq!(token(block_with(&pair, 1, LINE, under_id(sent)).await).await, Some(taken));
        assert!(take(&pair).await > taken, "the last retry has left the lock free");
    }
}

#[tokio::test(start_paused = true)]
async fn a_retry_keeps_the_place_of_its_first_attempt() {
    let pair = pair();
    let held = take(&pair).await;
    let younger = block(&pair, 1, "LOCK.ACQUIRE a y 60000 WAIT 60000").await;
    let options = under_id(Sent::Before { ms: 1_000 });
    let retry = block_with(&pair, 0, "LOCK.ACQUIRE a x 60000 WAIT 60000", options).await;
    release(&pair, "holder", held).await;
    assert!(token(retry).await.is_some() && !younger.is_finished());
}

#[tokio::test(start_paused = true)]
async fn a_value_or_a_low_level_ends_the_wait_at_once() {
    let pair = pair();
    write(&pair, 1, "SET a value");
    let refused = block(&pair, 0, "LOCK.ACQUIRE a x 9 WAIT 60000").await;
    assert!(refused.is_finished());
    assert!(reply(refused).await.contains("WRONGTYPE"));
    pair.change_table(|table| table.level = Level::FIVE);
    let refused = block(&pair, 0, "LOCK.ACQUIRE b x 9 WAIT 60000").await;
    assert!(refused.is_finished());
    assert_eq!(reply(refused).await, "level_too_low");
    assert!(matches!(ask(&pair, "LOCK.ACQUIRE b x 9").await, Reply::Locked { .. }));
}
