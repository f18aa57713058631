//! Locks with fencing tokens: one owner at a time, tokens that grow, and a store that refuses whoever is not
//! the owner any more.

use std::collections::BTreeMap;
use std::time::Duration;

use raftcache_client::Locked;
use rand::RngExt as _;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::ttl::shortest_us;
use super::{Caller, Keys, Kind, Workload};
use crate::check::layers::out_of_order;
use crate::check::{Finding, Verdict, judge};
use crate::history::{Error, History, Timed};
use crate::wire::{Answered, Failure, Wire};

/// What is asked for. Each process has an owner's name of its own.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Op {
    /// `{"lock": {"ttl_ms": 3000}}`. `result` is the token, or null if somebody else has the lock.
    Lock {
        /// For how long.
        ttl_ms: u64,
    },
    /// `{"renew": {"token": 7, "ttl_ms": 3000}}`. `result` says whether it is still held.
    Renew {
        /// The token that was granted with the lock.
        token: u64,
        /// For how long from now on.
        ttl_ms: u64,
    },
    /// `{"unlock": 7}`. `result` says whether it was still held.
    Unlock(u64),
    /// `{"store": 7}`: writes the token beside the lock, if the lock is held under it. `result` says whether
    /// it was.
    Store(u64),
    /// `"read"`: what was stored last. `result` is a token or null.
    Read,
}

/// One operation with its answer.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Step {
    /// Held under this token for so long.
    Held(u64, u64),
    /// Under this token it is not held.
    Lost(u64),
    /// Given back, or perhaps.
    Unlock(u64),
    /// Stored under this token; false: perhaps.
    Store(u64, bool),
    /// The token that was stored last; 0 if none was.
    Read(u64),
    /// It may be held for longer or shorter.
    Unknown,
}

fn step(op: Op, answer: Option<&Value>) -> serde_json::Result<Option<Step>> {
    let flag = || answer.map(bool::deserialize).transpose();
    let token = || -> serde_json::Result<Option<Option<u64>>> {
        answer.map(Option::deserialize).transpose()
    };
    Ok(match op {
        Op::Lock { ttl_ms } => match token()? {
            Some(token) => token.map(|token| Step::Held(token, ttl_ms)),
            None => Some(Step::Unknown),
        },
        Op::Renew { token, ttl_ms } => Some(match flag()? {
            Some(true) => Step::Held(token, ttl_ms),
            Some(false) => Step::Lost(token),
            None => Step::Unknown,
        }),
        Op::Unlock(token) => Some(match flag()? {
            Some(false) => Step::Lost(token),
            Some(true) | None => Step::Unlock(token),
        }),
        Op::Store(token) => Some(match flag()? {
            Some(false) => Step::Lost(token),
            known => Step::Store(token, known.is_some()),
        }),
        Op::Read => token()?.map(|token| Step::Read(token.unwrap_or(0))),
    })
}

///
/// # Errors
/// Fails as [`History::by_key`] does.
pub fn check(history: &History) -> Result<Verdict, Error> {
    Ok(judge(&history.by_key(Kind::Lock, step)?, of_lock))
}

fn of_lock(steps: &[Timed<Step>]) -> Finding {
    let mut owners: BTreeMap<u64, &Timed<Step>> = BTreeMap::new();
    for one in steps {
        if let Step::Held(token, _) = one.step {
            let first = owners.entry(token).or_insert(one);
            if first.process != one.process {
                return Finding::wrong(format!("two owners have token {token}"), [*first, one]);
            }
        }
    }
    grow(steps).and(|| stays_over(steps)).and(|| stored(steps)).and(|| ends(steps))
}

/// The token of an operation that was answered as the owner's.
fn accepted(one: &Timed<Step>) -> Option<u64> {
    match one.step {
        Step::Held(token, _) | Step::Store(token, true) => Some(token),
        Step::Unlock(token) if one.returned != i64::MAX => Some(token),
        _ => None,
    }
}

/// A token that was given back, or refused after it had been given, is never good again (INV-4).
fn stays_over(steps: &[Timed<Step>]) -> Finding {
    for over in steps {
        let (Step::Unlock(token) | Step::Lost(token)) = over.step else { continue };
        let good = || steps.iter().filter(|one| accepted(one) == Some(token));
        if good().any(|one| one.before(over))
            && let Some(again) = good().find(|one| over.before(one))
        {
            return Finding::wrong("a token was good after its lock had ended", [over, again]);
        }
    }
    Finding::Fine
}

/// Whoever did something as the owner did it before anybody got a newer token.
fn grow(steps: &[Timed<Step>]) -> Finding {
    let layers = steps.iter().filter_map(|one| Some((accepted(one)?, one)));
    match out_of_order(layers.map(|(token, one)| (i64::try_from(token).unwrap_or(i64::MAX), one))) {
        Some((old, new)) => {
            Finding::wrong("an old token was good after a newer one had been given", [new, old])
        }
        None => Finding::Fine,
    }
}

/// Nothing that was stored goes back to an older token.
fn stored(steps: &[Timed<Step>]) -> Finding {
    for read in steps {
        let Step::Read(token) = read.step else { continue };
        let by = |one: &&Timed<Step>| {
            matches!(one.step, Step::Store(own, _) if own == token) && !read.before(one)
        };
        if token != 0 && !steps.iter().any(|one| by(&one)) {
            return Finding::wrong(format!("nobody stored {token}"), [read]);
        }
    }
    let layers = steps.iter().filter_map(|one| match one.step {
        Step::Store(token, true) | Step::Read(token) => Some((token, one)),
        _ => None,
    });
    match out_of_order(layers.map(|(token, one)| (i64::try_from(token).unwrap_or(i64::MAX), one))) {
        Some((old, new)) => {
            Finding::wrong("what was stored went back to an older token", [new, old])
        }
        None => Finding::Fine,
    }
}

/// No lock is lost before its time: neither does somebody else get it, nor is its owner refused.
fn ends(steps: &[Timed<Step>]) -> Finding {
    for held in steps {
        let Step::Held(token, ttl_ms) = held.step else { continue };
        let surely = held.call.saturating_add(shortest_us(ttl_ms));
        let lost = |one: &&Timed<Step>| match one.step {
            Step::Held(other, _) => other > token,
            Step::Lost(own) => own == token,
            _ => false,
        };
        let within = |one: &&Timed<Step>| held.before(one) && one.returned < surely;
        let Some(lost) = steps.iter().filter(lost).find(within) else { continue };
        // Its owner may have changed when it ends, or have given it back.
        let changed = steps.iter().any(|one| {
            let changes = match one.step {
                Step::Unlock(own) => own == token,
                Step::Held(own, _) => own == token && one.at != held.at,
                Step::Unknown => one.process == held.process,
                _ => false,
            };
            changes && !one.before(held) && !lost.before(one)
        });
        if !changed {
            return Finding::wrong("a lock was lost before its time was over", [held, lost]);
        }
    }
    Finding::Fine
}

#[derive(Debug)]
pub struct Clients {
    keys: Keys,
}

fn lock_of(group: &str) -> String {
    format!("{{{group}}}:lock")
}

fn data_of(group: &str) -> String {
    format!("{{{group}}}:data")
}

impl Clients {
    /// On keys that begin so.
    pub fn new(name: &str) -> Clients {
        Clients { keys: Keys::new(name, 3, 150) }
    }

    /// Locks are calls of gRPC.
    async fn lock(&self, caller: &mut Caller, group: &str, ttl_ms: u64) -> Option<u64> {
        let call = caller.begin_grpc(group, &Op::Lock { ttl_ms });
        let owner = format!("process {}", caller.process);
        let ttl = Duration::from_millis(ttl_ms);
        let locked = caller.client.lock(lock_of(group), owner, ttl).await;
        let token = locked.map(|locked| locked.token()).map_err(Failure::from);
        call.end(&token);
        token.ok().flatten()
    }

    async fn renew(&self, caller: &mut Caller, group: &str, token: u64, ttl_ms: u64) {
        let call = caller.begin_grpc(group, &Op::Renew { token, ttl_ms });
        let owner = format!("process {}", caller.process);
        let ttl = Duration::from_millis(ttl_ms);
        let renewed = caller.client.renew(lock_of(group), owner, token, ttl).await;
        let held = renewed.map(|locked| matches!(locked, Locked::Held { .. }));
        call.end(&held.map_err(Failure::from));
    }

    async fn unlock(&self, caller: &mut Caller, group: &str, token: u64) {
        let call = caller.begin_grpc(group, &Op::Unlock(token));
        let owner = format!("process {}", caller.process);
        let unlocked = caller.client.unlock(lock_of(group), owner, token).await;
        call.end(&unlocked.map(|done| done.unlocked).map_err(Failure::from));
    }

    /// Over HTTP where the process speaks it, else over gRPC: a transaction of RESP watches what it has
    /// read, and a lock cannot be read as a value.
    async fn store(&self, caller: &mut Caller, group: &str, token: u64) {
        let (lock, data, value) = (lock_of(group), data_of(group), token.to_string());
        let op = Op::Store(token);
        let (call, stored): (_, Answered<bool>) = match &mut caller.wire {
            Wire::Http(_) => {
                let call = caller.begin(group, &op);
                let Wire::Http(http) = &mut caller.wire else { return };
                (call, http.store(&lock, token, &data, &value).await)
            }
            Wire::Grpc(_) | Wire::Resp(_) => {
                let call = caller.begin_grpc(group, &op);
                let mut grpc = crate::wire::Grpc(caller.client.clone());
                (call, grpc.store(&lock, token, &data, &value).await)
            }
        };
        call.end(&stored);
    }

    async fn read(&self, caller: &mut Caller, group: &str) {
        let call = caller.begin(group, &Op::Read);
        let read = caller.wire.get(&data_of(group)).await;
        // A value that is no token is one that nobody stored.
        call.end(&read.map(|text| text.map(|text| text.parse().unwrap_or(u64::MAX))));
    }
}

impl Workload for Clients {
    async fn step(&self, caller: &mut Caller) {
        let group = self.keys.next();
        if caller.chance(25) {
            return self.read(caller, &group).await;
        }
        let ttl_ms = [1_000, 2_500, 5_000][caller.random.random_range(0..3)];
        let Some(token) = self.lock(caller, &group, ttl_ms).await else { return };
        for _ in 0..caller.random.random_range(1..4) {
            self.store(caller, &group, token).await;
            if !caller.goes_on().await {
                return;
            }
            if caller.chance(20) {
                self.renew(caller, &group, token, ttl_ms).await;
            }
        }
        // Some never give it back.
        if caller.chance(70) {
            self.unlock(caller, &group, token).await;
            // The fence holds.
            if caller.chance(30) {
                self.store(caller, &group, token).await;
            }
        }
    }

    async fn last(&self, caller: &mut Caller) {
        for group in self.keys.all() {
            self.read(caller, &group).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Process, then times in milliseconds.
    fn run(steps: &[(u32, Step, i64, i64)]) -> Finding {
        let one = |(at, (process, step, call, returned)): (usize, &(u32, Step, i64, i64))| Timed {
            step: *step,
            call: call * 1_000,
            returned: returned.saturating_mul(1_000),
            process: *process,
            at,
        };
        of_lock(&steps.iter().enumerate().map(one).collect::<Vec<_>>())
    }

    fn shown(finding: Finding) -> Vec<usize> {
        match finding {
            Finding::Wrong(_, shown) => shown,
            other => panic!("{other:?}"),
        }
    }

    const FIRST: (u32, Step, i64, i64) = (1, Step::Held(7, 5_000), 0, 10);

    #[test]
    fn a_lock_stands_until_its_time_is_over() {
        let second = (2, Step::Held(8, 5_000), 2_000, 2_010);
        assert_eq!(shown(run(&[FIRST, second])), [0, 1]);
        let given_back = (1, Step::Unlock(7), 1_000, i64::MAX);
        assert_eq!(run(&[FIRST, given_back, second]), Finding::Fine);
        let next = |returned| (2, Step::Held(8, 5_000), 4_980, returned);
        assert_eq!(run(&[FIRST, next(4_989)]), Finding::Fine, "within the drift");
        assert_eq!(shown(run(&[FIRST, next(4_988)])), [0, 1]);
        assert_eq!(shown(run(&[FIRST, (1, Step::Lost(7), 100, 110)])), [0, 1]);
    }

    #[test]
    fn a_lock_that_has_ended_stays_so() {
        let store = (1, Step::Store(7, true), 5_100, 5_110);
        for over in [Step::Unlock(7), Step::Lost(7)] {
            assert_eq!(shown(run(&[FIRST, (1, over, 5_000, 5_010), store])), [1, 2]);
            assert_eq!(run(&[FIRST, (2, over, 5_000, 5_105), store]), Finding::Fine, "at once");
        }
        let perhaps = (1, Step::Unlock(7), 5_000, i64::MAX);
        assert_eq!(run(&[FIRST, perhaps, store]), Finding::Fine);
    }

    #[test]
    fn an_old_token_is_no_good() {
        let next = (2, Step::Held(8, 5_000), 6_000, 6_010);
        let store = |token, call| (1, Step::Store(token, true), call, call + 10);
        assert_eq!(run(&[FIRST, store(7, 100), next, store(8, 6_100)]), Finding::Fine);
        assert_eq!(shown(run(&[FIRST, next, store(7, 6_100)])), [1, 2]);
        let back = [FIRST, store(7, 100), next, store(8, 6_100), (3, Step::Read(7), 7_000, 7_001)];
        assert_eq!(shown(run(&back)), [3, 4]);
        assert_eq!(shown(run(&[FIRST, (2, Step::Held(7, 5_000), 20, 30)])), [0, 1]);
    }
}
