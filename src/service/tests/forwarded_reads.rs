//! The reads of a request are forwarded together, and each gets the value of its own key.

use std::time::Duration;

use futures_util::future::join_all;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::*;

use super::fake::{Cluster, set};
use super::fake_net::Cut;
use super::machine_fake::Pair;
use crate::service::*;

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
            pair.ask(0, Command::Set(Set { key, value, expiry, condition }).into()).await.unwrap();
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
        assert!(pair.metrics[0].retried.get() > 0, "a slot had moved");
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
