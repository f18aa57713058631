//! A workload on lists, in shards that evict. Only ballast has a TTL, so the policy spares the lists. No operation is recorded
//! until ballast was evicted, so a cluster that never fills is not `valid`.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use super::{Caller, Values, Workload};

/// Lines of the section `cluster`.
pub(super) const SETTINGS: &str = "shard_size_max = \"4MiB\"\neviction = \"volatile-ttl\"\n";
const BALLAST_BYTES: usize = 32 * 1024;

#[derive(Debug)]
pub struct Clients<W> {
    name: String,
    lists: W,
    numbers: Values,
    /// The first acknowledged key of ballast.
    oldest: OnceLock<String>,
    is_full: AtomicBool,
}

impl<W: Workload> Clients<W> {
    /// On keys that begin so.
    pub fn new(name: &str, lists: W) -> Self {
        Clients {
            name: name.to_owned(),
            lists,
            numbers: Values::default(),
            oldest: OnceLock::new(),
            is_full: AtomicBool::new(false),
        }
    }

    async fn add_ballast(&self, caller: &mut Caller) {
        let sets = [(); 2].map(|()| {
            let key = format!("{}:ballast:{}", self.name, self.numbers.next());
            vec!["SETEX".to_owned(), key, "999999".to_owned(), "x".repeat(BALLAST_BYTES)]
        });
        if caller.wire.atomic_calls(&sets).await.is_ok() {
            let oldest = self.oldest.get_or_init(|| sets[0][1].clone());
            let is_evicted = caller.wire.get(oldest).await == Ok(None);
            self.is_full.fetch_or(is_evicted, Ordering::Relaxed);
        }
    }
}

impl<W: Workload> Workload for Clients<W> {
    async fn step(&self, caller: &mut Caller) {
        if !self.is_full.load(Ordering::Relaxed) || caller.chance(10) {
            self.add_ballast(caller).await;
        } else {
            self.lists.step(caller).await;
        }
    }

    async fn last(&self, caller: &mut Caller) {
        self.lists.last(caller).await;
    }
}
