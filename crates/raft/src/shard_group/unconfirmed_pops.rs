//! The leader puts back the pops that their node does not confirm (docs/adr/0068-unconfirmed-pops.md).
//!
//! It counts its own checks within one term. So neither its own pause nor an election uses up the time of a living node.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use prometheus::IntCounterVec;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::task;
use raftcache_core::shard::machine::Machine;
use raftcache_core::shard::replies::unconfirmed_pops::UnconfirmedPop;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::limits::POP_CONFIRMATION_MS;
use raftcache_core::types::{Command, Refusal, Reply};

use super::{Inner, ShardGroup};
use crate::metrics::RaftMetrics;

const CHECK_INTERVAL_MS: u64 = 1_000;
const PUT_BACKS_IN_FLIGHT_MAX: usize = 64;

impl ShardGroup {
    pub(super) fn putting_pops_back(self, metrics: &RaftMetrics) -> Self {
        let (stop, group) = (self.inner.cancel.clone(), Arc::downgrade(&self.inner));
        let results = metrics.unconfirmed_pops.clone();
        self.inner.tasks.spawn(task::inherited("unconfirmed pops", async move {
            let check = || check_pops(&group, &results);
            stop.run_until_cancelled(task::restarted("unconfirmed pops", check)).await;
        }));
        self
    }

    /// It needs no request id: a pop is recorded until its first `PutBack`.
    async fn put_back(&self, pop: &UnconfirmedPop, results: &IntCounterVec) {
        let write = Command::PutBack(Box::new(pop.put_back.clone())).into();
        let deadline = now() + Duration::from_millis(POP_CONFIRMATION_MS);
        let result = match self.write(vec![write], deadline).await.as_deref() {
            Ok([Reply::Done]) => "put_back",
            Ok([Reply::ConditionFailed { .. }]) => "key_deleted",
            Ok([Reply::Refused(Refusal::SessionExpired)]) => "failed",
            // The pop was confirmed meanwhile, or the next check finds it again.
            _ => return,
        };
        results.with_label_values(&[result]).inc();
    }
}

async fn check_pops(group: &Weak<Inner>, results: &IntCounterVec) {
    // By term and request id.
    let mut waited_ms = BTreeMap::<_, u64>::new();
    loop {
        tokio::time::sleep(Duration::from_millis(CHECK_INTERVAL_MS)).await;
        let Some(inner) = group.upgrade() else { return };
        let Some(term) = inner.replica.leader_term() else { continue };
        let Some(mut pops) = inner.replica.try_with_machine(Machine::unconfirmed_pops) else {
            continue;
        };
        let before = std::mem::take(&mut waited_ms);
        pops.retain(|pop| {
            let name = (term, pop.put_back.id);
            let ms = before.get(&name).map_or(0, |ms| ms + CHECK_INTERVAL_MS);
            waited_ms.insert(name, ms);
            ms >= POP_CONFIRMATION_MS && !is_disabled(Safeguard::UnconfirmedPopsReturn)
        });
        // The last pop first, so that a list regains its order.
        pops.sort_by_key(|pop| Reverse(pop.version));
        let group = ShardGroup { inner };
        for overdue in pops.chunks(PUT_BACKS_IN_FLIGHT_MAX) {
            let put_backs = Vec::from_iter(overdue.iter().map(|pop| group.put_back(pop, results)));
            join_all(put_backs).await;
        }
    }
}
