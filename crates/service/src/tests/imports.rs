//! Imported entries are stored as they were, whatever the node's defaults and limits.

use std::time::Duration;

use bytes::Bytes;
use raftcache_base::runtime::clock::now;
use raftcache_core::shard::machine::{ExportedEntry, ExportedForm, Lookup};
use raftcache_core::types::Resource;
use raftcache_core::types::limits::{
    FLAT_VALUE_BYTES_MAX, KEY_BYTES_MAX, SHORT_KEY_BYTES_MAX, TTL_MS_MAX,
};
use raftcache_core::types::*;

use super::machine_fake::*;
use crate::*;

const NOW_MS: u64 = 1_800_000_000_000;

fn entry(key: &str, value_bytes: usize, expire_at_ms: Option<u64>) -> ExportedEntry {
    let value = Value { data: vec![b'v'; value_bytes].into(), kind: ValueKind::Text };
    let key = Bytes::from(key.to_owned());
    ExportedEntry {
        key,
        value,
        form: ExportedForm::String,
        expire_at_ms,
        stale_at_ms: None,
        cost_ms: 0,
        is_kept: false,
    }
}

async fn import(pair: &Pair, entries: Vec<ExportedEntry>) -> Imported {
    let import = Import {
        entries,
        now_unix_ms: NOW_MS,
        replaces: false,
        reaches_closed: false,
        request_id: None,
    };
    pair.nodes[0].import(import, now() + Duration::from_secs(10)).await.unwrap()
}

fn get(pair: &Pair, key: &str) -> Option<Found> {
    pair.groups.iter().find_map(|group| match group.state.lock().machine.get(key.as_bytes(), 0) {
        Lookup::Found(found) => Some(found),
        Lookup::Absent | Lookup::DueAt(_) => None,
    })
}

fn fail_next(pair: &Pair, reason: &Reason, times: usize) {
    for group in &pair.groups {
        group.state.lock().failures = vec![reason.clone(); times];
    }
}

#[tokio::test(start_paused = true)]
async fn defaults_and_limits_of_the_node_do_not_apply() {
    let mut options = Options::default();
    options.cache.default_ttl = Duration::from_secs(60);
    options.limits.ttl_max = Duration::from_secs(60);
    (options.limits.key_max, options.limits.value_max) = (8, 8);
    (options.limits.transaction_operations_max, options.limits.transaction_size_max) = (2, 16);
    let pair = Pair::with_options(&options);
    let longest = "k".repeat(SHORT_KEY_BYTES_MAX);
    let entries = vec![entry("empty", 0, None), entry(&longest, FLAT_VALUE_BYTES_MAX, None)];
    let entries = [entries, vec![entry("other", 100, None)]].concat();
    let imported = import(&pair, entries.clone()).await;
    assert_eq!(imported, Imported { written: 3, ..Imported::default() });
    for entry in entries {
        let found = get(&pair, std::str::from_utf8(&entry.key).unwrap()).unwrap();
        assert!(found.value == entry.value && found.ttl_ms.is_none(), "{:?}", found.ttl_ms);
    }
}

#[tokio::test(start_paused = true)]
async fn a_far_expiry_is_kept_with_and_without_the_time_of_day() {
    let (pair, far_ms) = (Pair::new(), TTL_MS_MAX / 2);
    let far = |key| vec![entry(key, 1, Some(NOW_MS + far_ms))];
    assert_eq!(import(&pair, far("relative")).await.written, 1);
    // The second attempt knows that the first one's pause has passed.
    assert_eq!(get(&pair, "relative").unwrap().ttl_ms, Some(far_ms - 50));
    for group in &pair.groups {
        let clock =
            ClockUpdate { wall_offset_ms: Some(NOW_MS.cast_signed()), ..ClockUpdate::default() };
        group.state.lock().machine.apply(&Batch { clock, ..Batch::default() }, &mut Vec::new());
    }
    assert_eq!(import(&pair, far("absolute")).await.written, 1);
    let deadline_ms = pair.groups.iter().find_map(|group| {
        let state = group.state.lock();
        let mut entries = state.machine.entries();
        entries.find(|entry| entry.key() == b"absolute").map(|entry| entry.deadline_ms)
    });
    assert_eq!(deadline_ms, Some(far_ms));
}

#[tokio::test(start_paused = true)]
async fn a_refused_entry_does_not_fail_its_batch() {
    let pair = Pair::with_lowest_limits();
    let mut entries: Vec<_> = (0..50).map(|n| entry(&format!("key {n}"), 1, None)).collect();
    entries.insert(7, entry("too large", FLAT_VALUE_BYTES_MAX + 1, None));
    let imported = import(&pair, entries).await;
    assert_eq!((imported.written, imported.refused, imported.unfinished.len()), (50, 1, 0));
    assert!(imported.refusal.unwrap().to_string().starts_with("value: "));
}

#[tokio::test(start_paused = true)]
async fn existing_values_and_locks_stay_and_count_as_present() {
    let pair = Pair::new();
    let (key, owner) = (Bytes::from("lock"), Bytes::from("owner"));
    let lock = Command::Lock(Lock { key, owner, ttl_ms: 60_000, locks_max: 9 });
    pair.ask(0, lock.into()).await.unwrap();
    import(&pair, vec![entry("value", 1, None)]).await;
    let filled = ExportedEntry { stale_at_ms: Some(NOW_MS), ..entry("value", 3, None) };
    let entries = vec![entry("lock", 2, None), entry("value", 2, None), filled];
    let mut imported = import(&pair, entries).await;
    imported.present_at.sort_unstable();
    assert_eq!(imported, Imported { present: 3, present_at: vec![0, 1, 2], ..Imported::default() });
    assert_eq!(get(&pair, "value").unwrap().value.data, "v");
}

#[tokio::test(start_paused = true)]
async fn overload_is_waited_out_and_what_is_left_is_named() {
    let (pair, overloaded) = (Pair::new(), Error::exhausted(Resource::GroupQueue, 1).reason);
    fail_next(&pair, &overloaded, 20);
    let imported = import(&pair, vec![entry("a", 1, None)]).await;
    assert_eq!(imported, Imported { written: 1, ..Imported::default() });
    fail_next(&pair, &overloaded, 10_000);
    let imported =
        import(&pair, vec![entry(&"k".repeat(KEY_BYTES_MAX + 1), 1, None), entry("b", 1, None)])
            .await;
    assert_eq!((imported.written, imported.refused, imported.unfinished), (0, 1, vec![1]));
    assert_eq!(imported.unfinished_because.unwrap().reason, overloaded);
}

#[tokio::test(start_paused = true)]
async fn a_key_that_a_client_is_filling_is_not_counted_as_present() {
    let filled = ExportedEntry { stale_at_ms: Some(NOW_MS), ..entry("busy", 1, None) };
    let imported = import(&Pair::new(), vec![filled]).await;
    assert_eq!((imported.present, imported.unfinished), (0, vec![0]));
}
