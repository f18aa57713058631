//! The strategies for hot keys.

use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::hot_key_config::{HotKeyConfig, Mitigation};
use raftcache_core::shard::machine::{ExportedEntry, ExportedForm};
use raftcache_core::types::*;

use super::fake::{Cluster, Fault, get, set};
use super::machine_fake::Pair;
use crate::hot_keys::HotSet;
use crate::metrics::ServiceMetrics;
use crate::testing::{MachineGroup, MachineGroupOptions};
use crate::*;

/// Keys of shard 1, which the second node of a `Pair` leads.
const HOT: &str = "{a}hot";
const COLD: &str = "{a}cold";

fn hot(mitigation_strategy: Mitigation) -> HotSet {
    let config = HotKeyConfig {
        mitigation_strategy,
        limit_requests_per_second: 1,
        ..HotKeyConfig::default()
    };
    HotSet::new(config, &[HOT.into()], &[HOT.into()])
}

fn value_of(text: &str) -> Value {
    Value { data: text.to_owned().into(), kind: ValueKind::Bytes }
}

fn onto_hot() -> CopyKey {
    CopyKey { key: COLD.into(), to: HOT.into(), condition: Condition::Always }
}

fn write(key: &'static str, value: &str) -> Command {
    Command::Set(Set::new(key.into(), value_of(value), Expiry::Never, Condition::Always))
}

async fn read(pair: &Pair, keys: &[&'static str]) -> Vec<bytes::Bytes> {
    let steps =
        keys.iter().map(|key| TransactionStep::Read(Query::Get(Get { key: (*key).into() })));
    let multi = Operation::Multi(Multi { steps: steps.collect(), ..Multi::default() });
    let Ok(Response::Multi(results)) = pair.ask(0, multi).await else { panic!("no results") };
    Vec::from_iter(results.into_iter().map(|result| match result.unwrap() {
        ShardAnswer::Read { answer, .. } => {
            answer.into_found().map(|found| found.value.data).unwrap_or_default()
        }
        other => panic!("{other:?}"),
    }))
}

#[tokio::test(start_paused = true)]
async fn reads_that_wait_together_share_one_forward() {
    let pair = Pair::new();
    // From this the node learns the leader, which a round needs.
    pair.ask(0, write(HOT, "v").into()).await.unwrap();
    let forwarded = pair.metrics[0].of::<ServiceMetrics>().forwarded.get();
    pair.nodes[0].hot_keys().publish(hot(Mitigation::Coalesce));
    for values in join_all((0..10).map(|_| read(&pair, &[HOT, HOT]))).await {
        assert_eq!(values, ["v", "v"]);
    }
    assert_eq!(pair.metrics[0].of::<ServiceMetrics>().forwarded.get(), forwarded + 1);
    assert_eq!(
        pair.metrics[0].of::<ServiceMetrics>().hits.get()
            + pair.metrics[1].of::<ServiceMetrics>().hits.get(),
        20
    );
}

/// The first node has a copy of the hot key, and applies nothing more.
fn with_copy(value: &str) -> Pair {
    let pair = Pair::new();
    let follower = MachineGroup::new(MachineGroupOptions {
        leader: NodeId(2),
        wall_clock: false,
        ..MachineGroupOptions::default()
    });
    for group in [&follower, &pair.groups[1]] {
        group.state.lock().apply(vec![write(HOT, value).into()]);
    }
    pair.nodes[0].registry().insert(GroupId::of_shard(ShardId(1)), follower);
    pair.nodes[0].hot_keys().publish(hot(Mitigation::Replicate));
    pair
}

#[tokio::test(start_paused = true)]
async fn a_follower_returns_its_copy_only_while_the_leader_has_that_version() {
    let long = "v".repeat(16_384);
    let pair = with_copy(&long);
    pair.ask(1, write(COLD, "c").into()).await.unwrap();
    assert_eq!(read(&pair, &[HOT, COLD, HOT]).await, [long.as_str(), "c", long.as_str()]);
    assert!(pair.largest_answer() < 1_000);
    pair.ask(1, write(HOT, "new").into()).await.unwrap();
    assert_eq!(read(&pair, &[COLD, HOT]).await, ["c", "new"]);
    let delete = Command::Delete(Delete { key: HOT.into(), condition: Condition::Always });
    pair.ask(1, delete.into()).await.unwrap();
    assert_eq!(read(&pair, &[HOT]).await, [""]);
}

#[tokio::test(start_paused = true)]
async fn a_limit_refuses_neither_other_keys_nor_the_nodes_own_retry() {
    let cluster = Cluster::new(3, &[1, 2, 3], Some(1));
    let node = cluster.node(2);
    node.hot_keys().publish(hot(Mitigation::Limit));
    let id = RequestId { session: 9, sequence: 4 };
    let request = || Request { request_id: Some(id.into()), ..set(HOT, 500) };
    cluster.fault(Fault::LoseAfterApply);
    let first = node.execute(request()).await.expect("INV-5");
    let refusal = node.execute(request()).await.unwrap_err();
    assert_eq!(refusal.reason.name(), "resource_exhausted");
    for atomic in [false, true] {
        let steps = [COLD, HOT].map(|key| TransactionStep::Write(write(key, "v"))).into();
        let operation = Operation::Multi(match atomic {
            true => Multi::transaction(Vec::new(), steps),
            false => Multi { steps, ..Multi::default() },
        });
        let whole = Response::Multi(vec![Err(refusal.clone()); 2]);
        let refused = if atomic { Err(refusal.clone()) } else { Ok(whole) };
        assert_eq!(node.execute(Request { operation, ..set("", 500) }).await, refused);
    }
    node.execute(set(COLD, 500)).await.unwrap();
    node.execute(get(HOT, Consistency::Linearizable, 500)).await.unwrap();
    tokio::time::advance(refusal.retry_after.unwrap()).await;
    assert_eq!(node.execute(request()).await.unwrap(), first, "INV-6");
    assert_eq!(cluster.applied(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_change_that_keeps_the_length_outdates_a_copy() {
    let (key, new_ttl_ms) = (|| HOT.into(), None);
    let (expiry, condition) = (Expiry::AfterMs(60_000), ExpireCondition::Always);
    for change in [
        Command::Copy(onto_hot()),
        Command::Rename(onto_hot()),
        Command::Increment(Increment { key: key(), delta: 1, new_ttl_ms }),
        Command::SetRange(SetRange { key: key(), offset: 0, value: value_of("2"), new_ttl_ms }),
        Command::Expire(Expire { key: key(), expiry, condition }),
    ] {
        let pair = with_copy("1");
        let copies = pair.metrics[0]
            .of::<ServiceMetrics>()
            .hot_key_mitigations
            .with_label_values(&["replicate"]);
        for command in [write(COLD, "2"), change] {
            pair.ask(1, command.clone().into()).await.unwrap();
            let ask = |node| pair.ask(node, get(HOT, Consistency::Linearizable, 500).operation);
            assert_eq!(ask(0).await.unwrap(), ask(1).await.unwrap(), "{command:?}");
            assert_eq!(copies.get(), 1, "{command:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_limit_meets_every_key_of_a_command_but_no_restore() {
    let pair = Pair::new();
    let (node, deadline) = (&pair.nodes[0], now() + Duration::from_millis(500));
    node.hot_keys().publish(hot(Mitigation::Limit));
    pair.ask(0, write(HOT, "v").into()).await.unwrap();
    assert_eq!(read(&pair, &[HOT]).await, ["v"]);
    let steps = vec![TransactionStep::Write(Command::Copy(onto_hot()))];
    let atomic = Operation::Multi(Multi::transaction(Vec::new(), steps));
    for operation in [Command::Copy(onto_hot()).into(), atomic] {
        assert_eq!(pair.ask(0, operation).await.unwrap_err().reason.name(), "resource_exhausted");
    }
    assert_eq!(node.exist(&[HOT.into(), COLD.into()], deadline).await.unwrap(), [true, false]);
    let entries = [HOT, COLD].map(|key| ExportedEntry {
        key: key.into(),
        value: value_of("old"),
        form: ExportedForm::String,
        expire_at_ms: None,
        stale_at_ms: None,
        cost_ms: 0,
        is_kept: false,
    });
    let imported = node
        .import(
            Import {
                entries: entries.into(),
                now_unix_ms: 0,
                replaces: false,
                reaches_closed: false,
                request_id: None,
            },
            deadline,
        )
        .await;
    let imported = Imported { present_at: Vec::new(), ..imported.unwrap() };
    assert_eq!(imported, Imported { written: 1, present: 1, ..Imported::default() });
}
