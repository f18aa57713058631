//! One scenario for each rule of the commit over shards. It must pass, and must fail without the rule's safeguard.

use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use raftcache_base::runtime::clock::now;
use raftcache_base::transport::FrameKind;
use raftcache_core::cluster::machine::{ChangeShards, Order};
use raftcache_core::testing::mutant::{Safeguard, disable};
use raftcache_core::types::batch_commit::{CommitDecision, CommitId};
use raftcache_core::types::{Error, NodeId, Outcome, ShardId};
use raftcache_raft::cross_shard::{HoldRequest, Message};
use raftcache_raft::safeguards::RaftSafeguards as _;
use raftcache_service::safeguards::ServiceSafeguards as _;
use tokio::time::{sleep, sleep_until};

use super::requests::{pipeline, script, transaction};
use super::stage::{A, B, BRIEF, C, DelayRule, PATIENT, Stage, keys_of, require};
use crate::disks::until;
use crate::run::{in_virtual_time, settled};

const BOTH: &str = "incr @a; incr @b";
const ALL: &str = "incr @a; incr @b; incr @c";

type Checked = Result<(), String>;
type Scenario<'a> = &'a dyn Fn(&Stage) -> LocalBoxFuture<'_, Checked>;

fn play(replicas: u64, scenario: Scenario<'_>) -> (Checked, Vec<String>) {
    let run = async {
        let stage = Box::pin(Stage::new(replicas)).await;
        scenario(&stage).await
    };
    in_virtual_time(2, Box::pin(run))
}

fn passes(replicas: u64, scenario: Scenario<'_>) {
    assert_eq!(play(replicas, scenario), (Ok(()), Vec::new()));
}

fn needs(safeguard: Safeguard, replicas: u64, scenario: Scenario<'_>) {
    passes(replicas, scenario);
    let _disabled = disable(safeguard);
    let violation = play(replicas, scenario).0.expect_err("the mutant stays unseen");
    println!("{safeguard:?} is seen: {violation}");
}

/// Each row has a test's name, a safeguard, the replicas of a shard, and a scenario.
macro_rules! mutant_tests {
    ($($name:ident: $safeguard:ident, $replicas:literal, $scenario:ident;)*) => {$(
        #[test]
        fn $name() {
            needs(Safeguard::$safeguard, $replicas, &|stage| Box::pin($scenario(stage)));
        }
    )*};
}

mutant_tests! {
    without_waiting_a_hold_sees_an_old_state: NoHoldWhilePrepared, 3, hold_of_locked_shard;
    without_a_closed_batch_a_key_expires_early: CloseBeforeHold, 3, request_behind_holds;
    without_the_held_index_a_replica_misses_a_write: LocalReplicaApplied, 3, lagging_replica;
    without_read_locks_requests_form_a_cycle: ReadSlotsLocked, 3, write_of_read_key;
    without_waiting_a_read_sees_half: LockedReadsWait, 3, read_of_locked_key;
    without_waiting_a_write_sees_half: LockedWritesWait, 3, write_of_locked_key;
    without_turns_a_batch_passes_a_script: WaitersFirst, 3, script_before_next_batch;
    without_all_votes_half_commits: AllPrepared, 3, lapsed_hold;
    without_all_commits_a_reply_is_early: AnswerAfterCommit, 3, long_silence;
    without_patience_half_aborts: NoAbortOnTimeout, 3, long_silence;
    without_a_logged_inquiry_half_commits: InquireLogged, 3, late_prepare;
    without_last_commits_half_aborts: LastCommits, 3, later_batch;
    without_its_shards_a_retry_is_answered_early: RememberedShards, 3, retry_at_anchor;
    without_named_commits_half_aborts: NamedCommitsStay, 3, batch_beside_overdue;
    without_its_first_run_a_retry_is_answered_early: RetryWaitsForFirstRun, 3, retry_beside_overdue;
    without_waiting_a_fence_loses_a_write: FenceWaits, 3, removal_of_locked_shard;
    without_the_survivor_half_aborts: SurvivorDecides, 1, loss_after_commit;
    without_doubt_a_commit_is_called_rejected: UnknownAfterPrepare, 1, loss_before_reply;
    without_doubt_a_retry_runs_twice: AnchorLossUnknown, 1, loss_of_anchor;
}

fn is_unknown(result: &Result<Vec<i64>, Error>) -> bool {
    result.as_ref().is_err_and(|error| error.outcome() == Outcome::Unknown)
}

/// `B` cannot learn the decision.
fn decision_for_b(to: ShardId, message: &Message) -> bool {
    matches!((to, message), (B, Message::Finish { .. }) | (_, Message::Inquire { .. }))
}

fn prepare_for_a(to: ShardId, message: &Message) -> bool {
    to == A && matches!(message, Message::Prepare { .. })
}

/// Leaves a transaction committed at `A`, and prepared at `B`.
async fn commit_half(stage: &Stage, lines: &str) -> Checked {
    stage.delay(decision_for_b);
    let result = stage.run(lines, BRIEF).await;
    require(is_unknown(&result), "a transaction that is not applied everywhere ended", &result)?;
    assert_eq!((stage.run("get @a", BRIEF).await, stage.is_locked(B)), (Ok(vec![1]), true));
    Ok(())
}

/// The second batch could not use the locked slots, so clients could only see a delay.
async fn hold_of_locked_shard(stage: &Stage) -> Checked {
    commit_half(stage, BOTH).await?;
    let (batch, coordinator) = (CommitId { seed: 9, counter: 1 }, NodeId(stage.node(A)));
    let hold = Message::Hold(HoldRequest { batch, coordinator, lapse_ms: 250, growth: 0 });
    let response = stage.group(B).participate(hold, now() + BRIEF).await;
    require(response.is_err(), "a rival did not wait", &response)?;
    stage.ends_with([1, 1, 0]).await
}

async fn request_behind_holds(stage: &Stage) -> Checked {
    stage.delay(|to, message| to == B && matches!(message, Message::Hold(_)));
    let sent = now() + Duration::from_millis(300);
    let set = async {
        sleep_until(sent).await;
        stage.run("set @a 7 px 1000; incr @b", PATIENT).await.unwrap();
    };
    let deliver = async {
        sleep_until(sent + BRIEF).await;
        stage.deliver_all();
    };
    tokio::join!(stage.run(BOTH, PATIENT), set, deliver).0.unwrap();
    sleep_until(sent + Duration::from_millis(950)).await;
    let read = stage.run("get @a", PATIENT).await;
    require(read == Ok(vec![7]), "the key expired early", &read)
}

async fn lagging_replica(stage: &Stage) -> Checked {
    let link = (stage.node(A), stage.node(C));
    stage.cluster.network.set_filter(Box::new(move |from, to, kind| {
        (from.0, to.0) != link || kind != FrameKind::Append
    }));
    stage.run("incr @a", PATIENT).await.unwrap();
    let result = stage.run(BOTH, 4 * BRIEF).await;
    require(result == Ok(vec![2, 1]), "the transaction missed a write", &result)
}

async fn write_of_read_key(stage: &Stage) -> Checked {
    stage.delay(prepare_for_a);
    let write_then_read = async {
        until("a lock", || stage.is_locked(B)).await;
        let seen = (stage.run("incr @b", BRIEF).await, stage.run("get @a", BRIEF).await);
        stage.deliver_all();
        seen
    };
    let (result, seen) = tokio::join!(stage.run("incr @a; get @b", PATIENT), write_then_read);
    assert_eq!(result, Ok(vec![1, 0]));
    let has_cycle = seen == (Ok(vec![1]), Ok(vec![0]));
    require(!has_cycle, "the transaction is before a write, and after a later read", &seen)
}

async fn read_of_locked_key(stage: &Stage) -> Checked {
    commit_half(stage, BOTH).await?;
    // The second read outlasts the wait at the leader.
    for timeout in [BRIEF, Duration::from_secs(3)] {
        let read = stage.run("get @b", timeout).await;
        require(read.is_err(), "half of a transaction was seen", &read)?;
    }
    stage.ends_with([1, 1, 0]).await
}

async fn write_of_locked_key(stage: &Stage) -> Checked {
    commit_half(stage, BOTH).await?;
    let deliver = async {
        sleep(Duration::from_secs(3)).await;
        stage.deliver_all();
    };
    let (result, ()) = tokio::join!(stage.run("incr @b", PATIENT), deliver);
    require(result == Ok(vec![2]), "half of a transaction was seen", &result)
}

async fn script_before_next_batch(stage: &Stage) -> Checked {
    commit_half(stage, BOTH).await?;
    let increment = script("return redis.call('INCR', KEYS[1])", &[stage.with_keys("@b")], &[]);
    let deliver = async {
        sleep(BRIEF).await;
        stage.deliver_all();
    };
    let seen =
        tokio::join!(stage.send(B, increment, None, PATIENT), stage.run(BOTH, PATIENT), deliver);
    require(seen == (Ok(vec![2]), Ok(vec![2, 3]), ()), "the script lost its turn", &seen)
}

async fn lapsed_hold(stage: &Stage) -> Checked {
    stage.delay(|to, message| prepare_for_a(to, message) || matches!(message, Message::Renew(_)));
    let write = async {
        until("a lock", || stage.is_locked(B)).await;
        assert_eq!(stage.run("incr @a", PATIENT).await, Ok(vec![1]));
        stage.deliver_all();
    };
    let (result, ()) = tokio::join!(stage.run(BOTH, PATIENT), write);
    require(result == Ok(vec![2, 1]), "the transaction did not run once", &result)?;
    stage.ends_with([2, 1, 0]).await
}

async fn long_silence(stage: &Stage) -> Checked {
    commit_half(stage, BOTH).await?;
    sleep(PATIENT).await;
    stage.ends_with([1, 1, 0]).await
}

async fn late_prepare(stage: &Stage) -> Checked {
    fn aborts(_: ShardId, message: &Message) -> bool {
        matches!(message, Message::Finish { decision: CommitDecision::Abort, .. })
    }
    stage.delay(|to, message| prepare_for_a(to, message) || aborts(to, message));
    let deliver = async {
        sleep(Duration::from_secs(1)).await;
        stage.delay(aborts);
    };
    tokio::join!(stage.run(BOTH, PATIENT), deliver).0.unwrap();
    stage.ends_with([1, 1, 0]).await
}

async fn later_batch(stage: &Stage) -> Checked {
    commit_half(stage, BOTH).await?;
    assert_eq!(stage.run("incr @a; incr @c", PATIENT).await, Ok(vec![2, 1]));
    stage.ends_with([2, 1, 1]).await
}

async fn batch_beside_overdue(stage: &Stage) -> Checked {
    commit_half(stage, BOTH).await?;
    let overdue = stage.group(B).locked_batches()[0].prepare.batch;
    stage.delay(move |to, message| message.batch() == overdue && decision_for_b(to, message));
    let free = keys_of(&stage.cluster, B).nth(1).unwrap();
    for count in 1..=3 {
        let result = stage.run(&format!("incr @a; incr {free}"), PATIENT).await;
        assert_eq!(result, Ok(vec![count + 1, count]));
    }
    assert!(
        stage.run(BOTH, 20 * BRIEF).await.is_err_and(|error| error.outcome() == Outcome::Rejected)
    );
    let service = stage.cluster.life(1).unwrap().service.clone();
    assert!(
        service.begin_backup(now() + 20 * BRIEF).await.is_err(),
        "it would hold half a transaction"
    );
    stage.ends_with([4, 1, 0]).await
}

async fn retry_beside_overdue(stage: &Stage) -> Checked {
    let text = "return {redis.call('INCR', KEYS[1]), redis.call('INCR', ARGV[1])}";
    let both = || script(text, &[stage.with_keys("@a")], &[stage.with_keys("@b")]);
    stage.delay(decision_for_b);
    assert!(is_unknown(&stage.send(C, both(), stage.id(false), 2 * BRIEF).await));
    let overdue = stage.group(B).locked_batches()[0].prepare.batch;
    stage.delay(move |to, message| message.batch() == overdue && decision_for_b(to, message));
    let result = stage.send(A, both(), stage.id(true), Duration::from_secs(3)).await;
    require(result.is_err(), "a script that is not applied everywhere ended", &result)?;
    stage.deliver_all();
    assert_eq!(stage.send(B, both(), stage.id(true), PATIENT).await, Ok(vec![1, 1]));
    stage.ends_with([1, 1, 0]).await
}

async fn retry_at_anchor(stage: &Stage) -> Checked {
    let text = "return {redis.call('INCR', KEYS[1]), redis.call('INCR', ARGV[1])}";
    let both = || script(text, &[stage.with_keys("@a")], &[stage.with_keys("@b")]);
    stage.delay(decision_for_b);
    for (through, is_retry) in [(C, false), (A, true)] {
        let result = stage.send(through, both(), stage.id(is_retry), 2 * BRIEF).await;
        require(result.is_err(), "a script that is not applied everywhere ended", &result)?;
    }
    stage.deliver_all();
    assert_eq!(stage.send(B, both(), stage.id(true), PATIENT).await, Ok(vec![1, 1]));
    stage.ends_with([1, 1, 0]).await
}

async fn removal_of_locked_shard(stage: &Stage) -> Checked {
    commit_half(stage, BOTH).await?;
    let (cluster, order) = (&stage.cluster, Order::ChangeShards(ChangeShards::Remove(B)));
    cluster.life(1).unwrap().service.order(order, now() + PATIENT).await.unwrap();
    sleep(PATIENT).await;
    stage.ends_with([1, 1, 0]).await?;
    settled(cluster).await?;
    until("the removal", || !cluster.generations().contains_key(&B)).await;
    stage.ends_with([1, 1, 0]).await
}

async fn loss_after_commit(stage: &Stage) -> Checked {
    commit_half(stage, ALL).await?;
    stage.lose(A).await;
    stage.ends_with([0, 1, 1]).await
}

async fn loss_before_reply(stage: &Stage) -> Checked {
    stage.delay(decision_for_b);
    let lose = async {
        sleep(BRIEF).await;
        assert_eq!(stage.run("get @a", BRIEF).await, Ok(vec![1]));
        // No retry reaches the remembered reply.
        stage.delay(|_, _| true);
        stage.lose(B).await;
    };
    let (result, ()) = tokio::join!(stage.run(BOTH, PATIENT), lose);
    require(is_unknown(&result), "INV-5: a transaction took effect", &result)
}

async fn loss_of_anchor(stage: &Stage) -> Checked {
    let both = || transaction(&stage.with_keys(BOTH));
    assert_eq!(stage.send(B, both(), stage.id(false), PATIENT).await, Ok(vec![1, 1]));
    stage.lose(A).await;
    let retried = stage.send(B, both(), stage.id(true), PATIENT).await;
    require(is_unknown(&retried), "INV-6: the retry has an outcome", &retried)?;
    stage.ends_with([0, 1, 0]).await
}

#[test]
fn survivors_abort_a_batch_that_a_lost_shard_never_voted_on() {
    passes(1, &|stage| {
        Box::pin(async move {
            stage.delay(prepare_for_a);
            assert!(is_unknown(&stage.run(ALL, BRIEF).await) && stage.is_locked(B));
            stage.lose(A).await;
            stage.ends_with([0, 0, 0]).await
        })
    });
}

#[test]
fn a_batch_aborts_after_a_lost_majority_and_those_beside_it_stay() {
    passes(1, &|stage| {
        Box::pin(async move {
            stage.delay(|to, message| {
                to == A && !matches!(message, Message::Hold(_) | Message::Overlay(..))
            });
            assert!(is_unknown(&stage.run(ALL, BRIEF).await));
            let [b, c] = [B, C].map(|shard| keys_of(&stage.cluster, shard).nth(1).unwrap());
            let free = format!("incr {b}; incr {c}");
            assert_eq!(stage.run(&free, PATIENT).await, Ok(vec![1, 1]));
            assert!(stage.is_locked(B) && stage.is_locked(C));
            stage.lose(A).await;
            assert_eq!(stage.run(&free, PATIENT).await, Ok(vec![2, 2]));
            stage.ends_with([0, 0, 0]).await
        })
    });
}

#[test]
fn a_transaction_runs_once_whenever_its_coordinator_dies() {
    let rules: [DelayRule; 4] = [
        |to, message| to == B && matches!(message, Message::Hold(_)),
        prepare_for_a,
        |_, message| matches!(message, Message::Finish { .. }),
        decision_for_b,
    ];
    for (step, rule) in rules.into_iter().enumerate() {
        passes(3, &|stage| Box::pin(kill_coordinator(stage, step, rule)));
    }
}

async fn kill_coordinator(stage: &Stage, step: usize, rule: DelayRule) -> Checked {
    stage.delay(rule);
    let kill = async {
        sleep(BRIEF).await;
        stage.cluster.crash(stage.node(C));
        stage.deliver_all();
    };
    let (all, default_deadline) = (transaction(&stage.with_keys(ALL)), Duration::from_secs(5));
    let (result, ()) = tokio::join!(stage.send(B, all, None, default_deadline), kill);
    require(result == Ok(vec![1, 1, 1]), "no transparent failover", &(step, &result))?;
    stage.ends_with([1, 1, 1]).await
}

/// The writes to shard `C` make a hold lapse.
#[test]
fn transactions_commit_although_their_coordinator_is_always_late() {
    passes(3, &|stage| {
        Box::pin(async move {
            let process = stage.cluster.process(stage.node(C));
            let starve = async {
                loop {
                    process.starve("coordinator");
                    sleep(Duration::from_millis(400)).await;
                    process.resume(false);
                    sleep(Duration::from_millis(1)).await;
                }
            };
            let write = async {
                loop {
                    stage.run("set {@c}other 1", PATIENT).await.unwrap();
                    sleep(BRIEF).await;
                }
            };
            let count = async {
                for count in 1..=3 {
                    assert_eq!(stage.run(ALL, PATIENT).await, Ok(vec![count; 3]));
                }
            };
            tokio::select! {
                biased;
                () = starve => {}
                () = write => {}
                () = count => {}
            }
            process.resume(false);
            stage.ends_with([3, 3, 3]).await
        })
    });
}

#[test]
fn a_pipeline_queues_no_job_before_its_payload() {
    passes(3, &|stage| {
        Box::pin(async move {
            let push = pipeline(&stage.with_keys("hset {@b}job payload 1; lpush {@a}jobs 1"));
            let process = stage.cluster.process(stage.node(B));
            process.pause();
            let look = async {
                sleep(BRIEF).await;
                let queued = stage.run("llen {@a}jobs", BRIEF).await;
                process.resume(false);
                queued
            };
            let seen = tokio::join!(stage.send(C, push, None, PATIENT), look);
            require(seen == (Ok(vec![1, 1]), Ok(vec![0])), "the job was queued early", &seen)
        })
    });
}
