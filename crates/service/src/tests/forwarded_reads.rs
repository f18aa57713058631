//! The reads of a request are forwarded together, and each gets the value of its own key.

use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::metrics::Metrics;
use raftcache_base::reply_budget::{NodeReplyBudget, is_over_budget};
use raftcache_base::runtime::clock::now;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::*;

use super::fake::{Cluster, GROUP, get, set};
use super::fake_net::Cut;
use super::machine_fake::Pair;
use crate::metrics::ServiceMetrics;
use crate::*;

pub(super) fn get_all(keys: &[String]) -> Operation {
    let get = |key: &String| Query::Get(Get { key: key.clone().into() });
    if let [key] = keys {
        return Operation::read(get(key), Consistency::Linearizable);
    }
    let steps = keys.iter().map(get).map(TransactionStep::Read).collect();
    Operation::Multi(Multi { steps, ..Multi::default() })
}

fn assert_values(response: Response, keys: &[String], repeats: usize) {
    let results = match response {
        Response::Multi(results) => results,
        one => vec![one.into_shard()],
    };
    assert_eq!(results.len(), keys.len());
    for (result, key) in results.into_iter().zip(keys) {
        let Ok(ShardAnswer::Read { answer, .. }) = result else { panic!("{key}: {result:?}") };
        assert!(answer.into_found().unwrap().value.data == key.repeat(repeats), "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn callers_share_a_frame_that_overflows_or_meets_a_moved_slot() {
    let keys = Vec::from_iter((10..70).map(|n| n.to_string()));
    for repeats in [1, 5_000, 20_000] {
        let pair = Pair::new();
        for key in &keys {
            let value = Value { data: key.repeat(repeats).into(), kind: ValueKind::Bytes };
            let (key, expiry, condition) = (key.clone().into(), Expiry::Never, Condition::Always);
            pair.ask(0, Command::Set(Set::new(key, value, expiry, condition)).into())
                .await
                .unwrap();
        }
        let before = pair.nodes[0].table();
        pair.give(1, &keys.iter().step_by(7).map(|key| slot_of(key.as_bytes())).collect());
        let after = pair.nodes[0].table();
        pair.change_table(|table| table.clone_from(&before));
        let callers = Vec::from_iter(keys.chunks(12).flat_map(|keys| [&keys[..11], &keys[11..]]));
        let reads = join_all(callers.iter().map(|keys| pair.ask(0, get_all(keys))));
        let (responses, ()) = tokio::join!(reads, async {
            tokio::time::sleep(Duration::from_millis(50)).await;
            pair.change_table(|table| table.clone_from(&after));
        });
        assert!(pair.metrics[0].of::<ServiceMetrics>().retried.get() > 0, "a slot had moved");
        for (response, keys) in responses.into_iter().zip(callers) {
            assert_values(response.unwrap(), keys, repeats);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn reads_outlive_a_failed_frame_and_a_new_leader() {
    let keys = ["a", "b", "c"].map(String::from);
    for cut in [None, Some(Cut::Unreachable), Some(Cut::LoseAnswer)] {
        let cluster = Cluster::new(4, &[1, 2, 3], Some(1));
        for key in &keys {
            cluster.node(4).execute(set(key, 1_000)).await.unwrap();
        }
        match cut {
            Some(cut) => cluster.cut(1, cut),
            None => cluster.lead(Some(3)),
        }
        let request = Request { operation: get_all(&keys), ..set("", 1_000) };
        assert_values(cluster.node(4).execute(request).await.unwrap(), &keys, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn reads_stay_together_wherever_they_are_served() {
    let keys = vec!["a".to_owned(); 100];
    let bounded = Consistency::Bounded { staleness_ms_max: 10 };
    for consistency in [Consistency::Linearizable, Consistency::Stale, bounded] {
        for node in [2, 4] {
            let cluster = Cluster::new(4, &[1, 2, 3], Some(1));
            cluster.node(node).execute(set("a", 1_000)).await.unwrap();
            cluster.net.frames.lock().clear();
            cluster.shard.state.lock().age_ms.extend([(NodeId(2), 99), (NodeId(3), 99)]);
            let Operation::Multi(multi) = get_all(&keys) else { panic!("several are asked") };
            let operation = Operation::Multi(Multi { consistency, ..multi });
            let request = Request { operation, ..set("", 1_000) };
            assert_values(cluster.node(node).execute(request).await.unwrap(), &keys, 1);
            assert!(cluster.frames().len() <= 6, "{consistency:?}: {:?}", cluster.frames());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn reads_without_a_quorum_fail_together() {
    let (cluster, began) = (Cluster::new(4, &[1, 2, 3], Some(1)), now());
    cluster.lose_quorum(&[1, 2, 3]);
    let request = Request { operation: get_all(&vec!["a".to_owned(); 100]), ..set("", 60_000) };
    let Ok(Response::Multi(results)) = cluster.node(4).execute(request).await else {
        panic!("several were asked")
    };
    assert!(
        results.iter().all(|it| matches!(it, Err(Error { reason: Reason::NoQuorum { .. }, .. })))
    );
    assert!(began.elapsed() < Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn no_read_passes_one_that_its_caller_will_retry() {
    let (pair, long) = (Pair::new(), format!("{{t}}{}", "x".repeat(2_000)));
    let keys = ["{t}a".to_owned(), long, "{t}b".to_owned()];
    for key in &keys {
        pair.ask(0, set(key, 0).operation).await.unwrap();
    }
    let share = NodeReplyBudget::new(1 << 20, 1 << 20, &Metrics::new()).share();
    for node in [0, 1] {
        for (budget, is_redis) in
            [(share.budget(1_000), false), (share.budget(1_000).waiting(), true)]
        {
            let request = Request { operation: get_all(&keys), is_redis, budget, ..set("", 5_000) };
            let Ok(Response::Multi(results)) = pair.nodes[node].execute(request).await else {
                panic!("several were asked")
            };
            let left_out =
                Vec::from_iter(results.iter().map(|it| it.as_ref().is_err_and(is_over_budget)));
            assert_eq!(left_out, [false, true, is_redis]);
        }
    }
}

const BOUNDED: Consistency = Consistency::Bounded { staleness_ms_max: 10 };

/// Node 4 has no replica and knows no leader. All followers are too stale for `BOUNDED`.
fn with_stale_followers(leader: Option<u64>) -> Cluster {
    let cluster = Cluster::new(4, &[1, 2, 3], leader);
    let followers = (1..=3).filter(|node| Some(*node) != leader);
    cluster.shard.state.lock().age_ms.extend(followers.map(|node| (NodeId(node), 99)));
    cluster
}

#[tokio::test(start_paused = true)]
async fn a_bounded_read_finds_an_unknown_leader() {
    for leader in 1..=3 {
        let cluster = with_stale_followers(Some(leader));
        cluster.node(4).execute(get("a", BOUNDED, 1_000)).await.unwrap();
        assert!(cluster.frames().len() <= 3, "{:?}", cluster.frames());
    }
}

#[tokio::test(start_paused = true)]
async fn a_bounded_read_waits_for_an_election_only_if_a_majority_is_connected() {
    for has_majority in [true, false] {
        let (cluster, began) = (with_stale_followers(None), now());
        cluster.status.out_of_reach.lock().extend((!has_majority).then_some(GROUP));
        let error = cluster.node(4).execute(get("a", BOUNDED, 1_000)).await.unwrap_err();
        assert_eq!(error.reason, Reason::TooStale { age_ms: 99, staleness_ms_max: 10 });
        assert_eq!(began.elapsed() >= Duration::from_secs(1), has_majority);
    }
}
