//! Large values fill a small cluster to two thirds, and most are under two hash tags that are each larger than the
//! initial quota of a shard. There is room for all, so no acknowledged key may be evicted: not by fast writers, not
//! when slots move, and not by a restore. [`crate::near_limit`] has the phases of such a run.

use std::sync::atomic::{AtomicUsize, Ordering};

use rand::RngExt as _;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Caller, FOREIGN, Kind, Workload, number};
use crate::check::register::{self, Step};
use crate::check::{Finding, Search, Verdict, judge};
use crate::cluster::Table;
use crate::history::{Error, History, Timed};

/// Shards of the cluster that the keys are sized for. Every node has a replica of each.
pub const SHARDS: u16 = 6;
/// Its `cluster.shard_size_max`.
const SHARD_BYTES: usize = 4 * 1024 * 1024;
/// With its key and the overhead of a cache entry, a value takes about 8 KiB of the limit.
const VALUE_BYTES: usize = 8_080;
const KEYS_OF_QUOTA: usize = SHARD_BYTES / (8 * 1024);
const KEYS_OF_TAG: usize = KEYS_OF_QUOTA * 5 / 4;
/// Two thirds of the cluster's room.
const KEYS: usize = KEYS_OF_QUOTA * SHARDS as usize * 2 / 3;

/// What is asked for. `result` is null for a write, and the value or null for a read.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Op {
    /// `{"write": 5}`
    Write(i64),
    /// `"read"`
    Read,
    /// `"read_restored"`: in another cluster, into which a backup was restored that began after the last write.
    ReadRestored,
}

/// A step of the register, and whether it is a read of the restored cluster.
type Access = (Step, bool);

fn step(op: Op, answer: Option<&Value>) -> serde_json::Result<Option<Access>> {
    Ok(match op {
        Op::Write(value) => Some((Step::Write { value, mortal: false }, false)),
        Op::Read | Op::ReadRestored => {
            let found = answer.map(Option::deserialize).transpose()?;
            found.map(|found| (Step::Read(found), op == Op::ReadRestored))
        }
    })
}

/// No key is absent after a write of it was acknowledged, and each key is linearizable.
///
/// # Errors
/// Fails as [`History::by_key`] does.
pub fn check(history: &History, search: &Search) -> Result<Verdict, Error> {
    let of_key = |steps: &[Timed<Access>]| {
        let plain = |one: &Timed<Access>| {
            let Timed { step: (step, _), call, returned, process, at } = *one;
            Timed { step, call, returned, process, at }
        };
        lost(steps).and(|| register::check(&Vec::from_iter(steps.iter().map(plain)), search))
    };
    Ok(judge(&history.by_key(Kind::Capacity, step)?, of_key))
}

/// The search would find it too, but could not name it.
fn lost(steps: &[Timed<Access>]) -> Finding {
    let writes = steps.iter().filter(|one| matches!(one.step.0, Step::Write { .. }));
    let Some(write) = writes.min_by_key(|one| one.returned) else { return Finding::Fine };
    let misses = steps.iter().filter(|one| one.step.0 == Step::Read(None) && write.before(one));
    match misses.min_by_key(|one| one.call) {
        Some(read) if read.step.1 => Finding::wrong("missing after the restore", [write, read]),
        Some(read) => Finding::wrong("lost although the cluster has room", [write, read]),
        None => Finding::Fine,
    }
}

fn padded(value: i64) -> String {
    format!("{value:x<VALUE_BYTES$}")
}

/// A value that lost any of its bytes is none of ours.
fn unpadded(text: &str) -> i64 {
    if text.len() == VALUE_BYTES { number(text.trim_end_matches('x')) } else { FOREIGN }
}

/// The limits of the cluster, as lines of its section `cluster`. One tag fits a shard's part of the entries and its shard
/// memory, and two tags do not.
pub fn settings() -> String {
    let entries = KEYS_OF_TAG * 3 / 2 * usize::from(SHARDS);
    format!(
        "shard_size_max = \"{SHARD_BYTES}B\"\nentries_max = {entries}\nshard_memory_max = \"256KiB\"\n"
    )
}

/// One hash tag of the first shard and one of the second. The ring gives both to the ninth shard, which the nemesis
/// `shards` adds first.
///
/// # Errors
/// If the cluster has another ring.
pub fn tags(table: &Table) -> anyhow::Result<[String; 2]> {
    let tags = ["{tag7}", "{tag40}"];
    let shards = tags.map(|tag| table.shard_of(tag));
    anyhow::ensure!(
        shards == [Some(0), Some(1)],
        "the hash tags {tags:?} are in shards {shards:?}"
    );
    Ok(tags.map(str::to_owned))
}

#[derive(Debug)]
pub struct Clients {
    /// The workload's keys. The keys with hash tags come first.
    keys: Vec<String>,
    /// How many of them [`Clients::next_key`] has given out.
    taken: AtomicUsize,
}

impl Clients {
    /// On keys that begin so.
    pub fn new(name: &str, tags: &[String]) -> Clients {
        let key = |at: usize| {
            let tag = tags.get(at / KEYS_OF_TAG).map_or("", String::as_str);
            format!("{name}:{tag}{at}")
        };
        Clients { keys: (0..KEYS).map(key).collect(), taken: AtomicUsize::new(0) }
    }

    /// Every key once, shared among all who ask.
    pub fn next_key(&self) -> Option<&str> {
        self.keys.get(self.taken.fetch_add(1, Ordering::Relaxed)).map(String::as_str)
    }
}

/// Whether it was acknowledged.
pub async fn write(caller: &mut Caller, key: &str) -> bool {
    // Unique over all phases of a run, which share no counter.
    let value = caller.random.random_range(0..i64::MAX);
    let call = caller.begin(key, &Op::Write(value));
    let written = caller.wire.set(key, &padded(value), None).await;
    call.end(&written);
    written.is_ok()
}

/// Whether the key is present; `None` without an answer.
pub async fn read(caller: &mut Caller, key: &str, op: Op) -> Option<bool> {
    let call = caller.begin(key, &op);
    let found = caller.wire.get(key).await.map(|found| found.as_deref().map(unpadded));
    call.end(&found);
    found.ok().map(|found| found.is_some())
}

impl Workload for Clients {
    /// The data does not grow: a full shard that cannot reach the controller may evict. The read comes first, or the
    /// write would hide an eviction.
    async fn step(&self, caller: &mut Caller) {
        let key = &self.keys[caller.random.random_range(0..self.keys.len())];
        if read(caller, key, Op::Read).await == Some(true) && caller.chance(50) {
            write(caller, key).await;
        }
    }

    async fn last(&self, caller: &mut Caller) {
        for key in &self.keys {
            read(caller, key, Op::Read).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_read_back_only_if_it_is_whole() {
        let text = padded(i64::MAX - 1);
        assert_eq!((text.len(), unpadded(&text)), (VALUE_BYTES, i64::MAX - 1));
        assert_eq!(unpadded(&text[..100]), FOREIGN);
        assert_eq!(unpadded(&text.replacen("xxx", "xyx", 1)), FOREIGN);
    }

    #[test]
    fn each_tag_is_larger_than_a_quota_and_all_keys_fit() {
        let clients = Clients::new("k", &["{a}".to_owned(), "{b}".to_owned()]);
        let keys = Vec::from_iter(std::iter::from_fn(|| clients.next_key()));
        let bytes = |part: &str| keys.iter().filter(|key| key.contains(part)).count() * VALUE_BYTES;
        assert!(bytes("{a}") > SHARD_BYTES && bytes("{b}") > SHARD_BYTES);
        let percent = 100 * bytes("k:") / (usize::from(SHARDS) * SHARD_BYTES);
        assert!((65..=75).contains(&percent), "{percent}");
    }
}
