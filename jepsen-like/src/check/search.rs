//! Looks for an order of a key's operations that a model accepts and that real time allows
//! (linearizability), with `porcupine`; and makes small what has none.

use std::time::Duration;

use porcupine_rs::{CheckResult, Model, Operation, check_operations_timeout};
use raftcache_client::shared::clock::{Instant, now};

use super::Finding;
use crate::history::Timed;

/// Longest search for one key: what takes longer hardly ever ends.
const KEY: Duration = Duration::from_secs(20);
/// How long a failing part is made smaller.
const SHRINK: Duration = Duration::from_secs(10);

/// What must be known of an operation to make a failing part smaller.
pub trait Shrink: Clone {
    /// This operation as if its answer had not come yet: it may have happened, or may yet. `None` if it
    /// changes nothing.
    fn open(&self) -> Option<Self>;

    /// Whether an operation can be left out: if the others have no order without it, they have none with
    /// it.
    fn may_drop(steps: &[Timed<Self>], at: usize) -> bool;
}

/// The time there is.
#[derive(Clone, Copy, Debug)]
pub struct Search {
    ends: Instant,
}

impl Search {
    /// For all keys of a workload together.
    pub fn new(limit: Duration) -> Search {
        Search { ends: now() + limit }
    }

    /// Whether there is an order.
    pub fn order<M: Model<Metadata = (), Op: Shrink>>(&self, steps: &[Timed<M::Op>]) -> Finding {
        let left = self.ends.saturating_duration_since(now()).min(KEY);
        match search::<M>(steps, left) {
            CheckResult::Ok => Finding::Fine,
            CheckResult::Unknown => Finding::GaveUp(format!(
                "the search for an order of {} operations took longer than {left:.1?}",
                steps.len()
            )),
            CheckResult::Illegal => {
                let shown = smallest::<M>(steps);
                Finding::wrong("no order of these operations is linearizable", &shown)
            }
        }
    }
}

fn search<M: Model<Metadata = ()>>(steps: &[Timed<M::Op>], limit: Duration) -> CheckResult {
    if steps.is_empty() {
        return CheckResult::Ok;
    }
    if limit.is_zero() {
        return CheckResult::Unknown;
    }
    let operation = |one: &Timed<M::Op>| Operation::<M> {
        client_id: Some(one.process),
        call_time: one.call,
        return_time: one.returned,
        op: one.step.clone(),
        metadata: None,
    };
    let operations: Vec<_> = steps.iter().map(operation).collect();
    check_operations_timeout(&operations, limit)
}

/// The shortest beginning that has no order, without what it does not need.
fn smallest<M: Model<Metadata = (), Op: Shrink>>(steps: &[Timed<M::Op>]) -> Vec<Timed<M::Op>> {
    let ends = now() + SHRINK;
    let fails = |steps: &[Timed<M::Op>]| {
        search::<M>(steps, ends.saturating_duration_since(now())) == CheckResult::Illegal
    };
    let mut returns: Vec<i64> =
        steps.iter().map(|one| one.returned).filter(|returned| *returned != i64::MAX).collect();
    returns.sort_unstable();
    // A beginning without an order stays without one when it gets longer.
    let first = returns.partition_point(|end| !fails(&until(steps, *end)));
    let mut shown = returns.get(first).map_or_else(|| steps.to_vec(), |end| until(steps, *end));
    shown.sort_by_key(|one| one.call);
    // What was needed while others were there may not be any more.
    loop {
        let before = shown.len();
        let mut at = shown.len();
        while at > 0 {
            at -= 1;
            if !M::Op::may_drop(&shown, at) {
                continue;
            }
            let dropped = shown.remove(at);
            if !fails(&shown) {
                shown.insert(at, dropped);
            }
        }
        if shown.len() == before {
            return shown;
        }
    }
}

/// What was known when `end` came.
fn until<S: Shrink>(steps: &[Timed<S>], end: i64) -> Vec<Timed<S>> {
    let then = |one: &Timed<S>| {
        if one.returned <= end {
            return Some(one.clone());
        }
        let step = one.step.open().filter(|_| one.call <= end)?;
        Some(Timed { step, returned: i64::MAX, ..one.clone() })
    };
    steps.iter().filter_map(then).collect()
}
