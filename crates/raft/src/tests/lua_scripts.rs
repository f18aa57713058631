//! Lua scripts through a group of three, under virtual time.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use raftcache_base::runtime::clock::now;
use raftcache_core::redis::command_table;
use raftcache_core::redis::plan::{Context, Plan};
use raftcache_core::redis::scripts::ScriptPlan;
use raftcache_core::testing::mutant::{Safeguard, disable};
use raftcache_core::types::commands::StopCause;
use raftcache_core::types::commands::fields::Limits;
use raftcache_core::types::{
    Command, Consistency, Database, Expiry, NodeId, PackedResp, Postponed, Reason, Refusal, Reply,
    RespValue, Write,
};

use crate::metrics::RaftMetrics;
use crate::safeguards::RaftSafeguards as _;
use crate::settings::RaftSettings;
use crate::shard_group::ShardGroup;
use crate::testing::kit::{Cluster, Options, get, set, soon};

pub(super) fn eval(text: &'static str) -> Write {
    let args = ["EVAL", text, "1", "a"].map(Bytes::from);
    let (limits, consistency) = (&Limits::default(), Consistency::Linearizable);
    let context = Context { limits, now_ms: 0, consistency, database: Database::ZERO };
    match command_table::resolve(&args).unwrap().unwrap().plan(&args, &context) {
        Ok(Plan::Script(ScriptPlan::Eval(script))) => Command::Script(script).into(),
        other => panic!("{other:?}"),
    }
}

fn resp(value: RespValue) -> Reply {
    Reply::Resp(PackedResp::new(&value))
}

async fn start(settings: RaftSettings) -> (Cluster, NodeId, ShardGroup) {
    let cluster = Cluster::start(settings, 1 << 20).await;
    let (node, leader) = cluster.leader(&[]).await;
    (cluster, node, leader)
}

/// INV-8: the node's memory goes to one large script at a time, and the others have no effect until they have it.
#[tokio::test(start_paused = true)]
async fn a_large_script_is_postponed_while_another_holds_the_memory() {
    let (cluster, _, leader) = start(RaftSettings::default()).await;
    let budgets = &cluster.metrics.budgets;
    budgets.limit_scripts(8 << 20, 1 << 20);
    // These leave small grants of less than 1 MiB.
    let small_scripts = [(); 3].map(|()| budgets.scripts.small_grant());
    let run = async |text| leader.write(vec![eval(text)], soon()).await.unwrap().remove(0);
    let other = budgets.scripts.large_grant(usize::MAX, || 0);
    let large = [
        "redis.call('INCR', KEYS[1]) local s = ('x'):rep(3e6) return 1",
        "redis.call('INCR', KEYS[1]) local s = ('x'):rep(1e5) for i = 1, 15 do redis.call('ECHO', s) end return 1",
        "redis.call('INCR', KEYS[1]) local s = ('x'):rep(1e5) return {s, s, s, s, s, s, s, s}",
    ];
    for text in large.into_iter().chain(large) {
        assert_eq!(
            run(text).await,
            Reply::Refused(Refusal::Postponed(Postponed::ScriptMemory)),
            "{text}"
        );
    }
    assert_eq!(run("return redis.call('INCR', KEYS[1])").await, resp(RespValue::Integer(1)));
    drop((other, small_scripts));
    for text in large {
        assert!(matches!(run(text).await, Reply::Resp(_)), "{text}");
    }
    assert_eq!(run("return redis.call('INCR', KEYS[1])").await, resp(RespValue::Integer(5)));
    assert!((1..=2 << 20).contains(&budgets.used_bytes("scripts")), "the interpreter is kept");
}

#[tokio::test(start_paused = true)]
async fn a_script_that_the_node_cannot_hold_alone_is_stopped() {
    let (cluster, _, leader) = start(RaftSettings::default()).await;
    cluster.metrics.budgets.limit_scripts(4 << 20, 1 << 20);
    cluster.metrics.budgets.set_memory(usize::MAX, 2 << 20);
    let replies = leader.write(vec![eval("return #('x'):rep(3e6)")], soon()).await.unwrap();
    let stopped = Refusal::ScriptStopped { cause: StopCause::Memory, limit: 2 << 20 };
    assert_eq!(replies, [Reply::Refused(stopped)]);
}

/// The replicas share one interpreter here, so each would draw another number.
#[tokio::test(start_paused = true)]
async fn only_the_leader_runs_a_script() {
    let (cluster, _, leader) = start(RaftSettings::default()).await;
    let draw =
        eval("local n = tostring(math.random(1e9)); redis.call('SET', KEYS[1], n); return n");
    let replies = leader.write(vec![draw], soon()).await.unwrap();
    cluster.wait_equal().await;
    for group in cluster.groups.values() {
        let stored = get(group, "a", Consistency::Stale).await.unwrap().unwrap();
        assert_eq!(replies, [resp(RespValue::Bulk(stored))]);
    }
    assert_eq!(cluster.metrics.of::<RaftMetrics>().script_seconds.get_sample_count(), 1);
}

#[tokio::test(start_paused = true)]
async fn replies_keep_the_order_of_their_writes() {
    let (_cluster, _, leader) = start(RaftSettings::default()).await;
    let writes = vec![
        set("b", "1", Expiry::Never),
        eval("return 1"),
        Command::KillScript.into(),
        eval("return 2"),
    ];
    let replies = leader.write(writes, soon()).await.unwrap();
    assert!(matches!(replies[0], Reply::Set { .. }), "{replies:?}");
    let numbers = [1, 2].map(|number| resp(RespValue::Integer(number)));
    assert_eq!(replies[1..], [numbers[0].clone(), Reply::NotFound, numbers[1].clone()]);
}

/// How many of 20 scripts are applied among writes, when each has an entry of its own.
async fn applied_among_writes() -> usize {
    let (cluster, _, leader) =
        start(RaftSettings { batch_operations_max: 1, ..RaftSettings::default() }).await;
    let writes = (0..20)
        .flat_map(|_| [set("b", "1", Expiry::Never), eval("return redis.call('INCR', KEYS[1])")]);
    let replies = join_all(writes.map(|write| leader.write(vec![write], soon()))).await;
    let done = replies
        .into_iter()
        .filter(|replies| matches!(replies.as_deref(), Ok([Reply::Resp(_)])))
        .count();
    let count = get(&leader, "a", Consistency::Linearizable).await.unwrap();
    assert_eq!(count, (done > 0).then(|| done.to_string().into()));
    cluster.wait_equal().await;
    done
}

#[tokio::test(start_paused = true)]
async fn scripts_wait_for_the_entries_before_them() {
    assert_eq!(applied_among_writes().await, 20);
}

#[tokio::test(start_paused = true)]
async fn without_the_wait_scripts_run_in_vain() {
    let _off = disable(Safeguard::ScriptsWait);
    assert!(applied_among_writes().await < 20);
}

/// INV-1: a deposed leader must not answer from what it holds.
#[tokio::test(start_paused = true)]
async fn a_script_that_only_reads_needs_a_majority() {
    let (cluster, node, leader) = start(RaftSettings::default()).await;
    cluster.isolate(node);
    let read = vec![eval("return redis.call('GET', KEYS[1])")];
    let error = leader.write(read, now() + Duration::from_millis(100)).await.unwrap_err();
    assert!(matches!(error.reason, Reason::ReadFailed { .. }), "{error}");
}

/// Under virtual time, many entries share a millisecond.
#[tokio::test(start_paused = true)]
async fn each_script_sees_a_later_time_even_at_a_new_leader() {
    let cluster = Cluster::with(Options::default()).await;
    let (old, leader) = cluster.leader(&[]).await;
    let is_later = eval(
        "local now = redis.call('TIME'); local us = now[1] * 1e6 + now[2]
        return us > tonumber(redis.call('GETSET', KEYS[1], string.format('%.0f', us)) or 0)",
    );
    let check = async |leader: &ShardGroup| {
        for _ in 0..3 {
            let replies = leader.write(vec![is_later.clone(); 5], soon()).await.unwrap();
            assert_eq!(replies, vec![resp(RespValue::Integer(1)); 5]);
        }
    };
    check(&leader).await;
    cluster.network.partition(&[&[old], &cluster.others(old)]);
    check(&cluster.leader(&[old]).await.1).await;
}
