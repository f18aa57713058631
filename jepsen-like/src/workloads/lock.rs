//! Locks with fencing tokens: one owner at a time, tokens that grow, and a store that refuses whoever is not
//! the owner any more.
//!
//! Clients of gRPC and Redis compete for the same locks, and half of their attempts wait. Operators list and break them over HTTP.

use std::collections::BTreeMap;
use std::time::Duration;

use raftcache_client::Locked;
use rand::RngExt as _;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::caller::Call;
use super::ttl::shortest_us;
use super::{Caller, Keys, Kind, Workload};
use crate::check::layers::out_of_order;
use crate::check::{Finding, Verdict, judge};
use crate::history::{Error, History, Timed};
use crate::wire::{Answered, Failure, Http, Wire};

/// What is asked for. Each process has an owner's name of its own.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Op {
    /// `{"lock": {"ttl_ms": 3000}}`. `result` is the token, or null if somebody else has the lock.
    Lock {
        /// For how long.
        ttl_ms: u64,
        /// How long it waits for the lock.
        #[serde(default)]
        wait_ms: u64,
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
    /// `"list"`: an operator looks. `result` is a [`Holder`], or null if the lock is free.
    List,
    /// `{"break": {"token": 7, "grace_ms": 300}}`. `result` says whether it was still held under that token.
    Break {
        token: u64,
        /// How long nobody may get it afterwards.
        grace_ms: u64,
    },
}

/// A listed lock.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Holder {
    pub token: u64,
    /// `None` during the grace period of a break.
    pub process: Option<u32>,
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
    /// Listed as held so, or as free.
    Listed(Option<Holder>),
    /// Surely broken under this token, with a grace period of so long.
    Broken(u64, u64),
    /// It may be held for longer or shorter.
    Unknown,
}

fn step(op: Op, answer: Option<&Value>) -> serde_json::Result<Option<Step>> {
    let flag = || answer.map(bool::deserialize).transpose();
    let token = || -> serde_json::Result<Option<Option<u64>>> {
        answer.map(Option::deserialize).transpose()
    };
    Ok(match op {
        Op::Lock { ttl_ms, .. } => match token()? {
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
        Op::List => answer.map(Option::deserialize).transpose()?.map(Step::Listed),
        Op::Break { token, grace_ms } => Some(match flag()? {
            Some(true) => Step::Broken(token, grace_ms),
            Some(false) => Step::Lost(token),
            None => Step::Unlock(token),
        }),
    })
}

///
/// # Errors
/// Fails as [`History::by_key`] does.
pub fn check(history: &History) -> Result<Verdict, Error> {
    Ok(judge(&history.by_key(Kind::Lock, step)?, of_lock))
}

fn of_lock(steps: &[Timed<Step>]) -> Finding {
    let ended = || stays_over(steps).and(|| ends_once(steps)).and(|| grace_passes(steps));
    one_owner(steps).and(|| grow(steps)).and(ended).and(|| stored(steps)).and(|| ends(steps))
}

/// A token has one owner, and a list names that one.
fn one_owner(steps: &[Timed<Step>]) -> Finding {
    let mut owners = BTreeMap::new();
    for one in steps {
        let (token, process) = match one.step {
            Step::Held(token, _) => (token, Some(one.process)),
            Step::Listed(Some(holder)) => (holder.token, holder.process),
            _ => continue,
        };
        let (first, owner) = *owners.entry(token).or_insert((one, process));
        if owner != process {
            return Finding::wrong(format!("two owners have token {token}"), [first, one]);
        }
    }
    Finding::Fine
}

/// The token that an operation has surely ended.
fn ended_by(one: &Timed<Step>) -> Option<u64> {
    match one.step {
        Step::Unlock(token) | Step::Broken(token, _) if one.returned != i64::MAX => Some(token),
        _ => None,
    }
}

/// The token that an operation has found to be good.
fn accepted(one: &Timed<Step>) -> Option<u64> {
    match one.step {
        Step::Held(token, _) | Step::Store(token, true) => Some(token),
        Step::Listed(holder) => holder.map(|holder| holder.token),
        _ => ended_by(one),
    }
}

/// Of an unlock and breaks that overlap, only one succeeds.
fn ends_once(steps: &[Timed<Step>]) -> Finding {
    let mut ended = BTreeMap::new();
    for one in steps {
        if let Some(first) = ended_by(one).and_then(|token| ended.insert(token, one)) {
            return Finding::wrong("a lock was ended twice", [first, one]);
        }
    }
    Finding::Fine
}

/// Nobody gets a broken lock during its grace period.
fn grace_passes(steps: &[Timed<Step>]) -> Finding {
    for broken in steps {
        let Step::Broken(token, grace_ms) = broken.step else { continue };
        let surely = broken.call.saturating_add(shortest_us(grace_ms));
        let is_early = |one: &&Timed<Step>| {
            matches!(one.step, Step::Held(next, _) if next > token) && one.returned < surely
        };
        if let Some(early) = steps.iter().find(is_early) {
            return Finding::wrong(
                "a broken lock was granted within its grace period",
                [broken, early],
            );
        }
    }
    Finding::Fine
}

/// A token that was given back, broken, or refused after it had been given, is never good again (INV-4).
fn stays_over(steps: &[Timed<Step>]) -> Finding {
    for over in steps {
        let (Step::Unlock(token) | Step::Broken(token, _) | Step::Lost(token)) = over.step else {
            continue;
        };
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
            Step::Listed(holder) => holder.is_none_or(|holder| holder.token != token),
            _ => false,
        };
        // A waiter may have asked long before. Its higher token shows that it was served later.
        let is_later = |one: &Timed<Step>| held.before(one) || matches!(one.step, Step::Held(..));
        let within = |one: &&Timed<Step>| is_later(one) && one.returned < surely;
        let Some(lost) = steps.iter().filter(lost).find(within) else { continue };
        // Its owner may have changed when it ends, or have given it back. An operator may have broken it.
        let changed = steps.iter().any(|one| {
            let changes = match one.step {
                Step::Unlock(own) | Step::Broken(own, _) => own == token,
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

const OWNER_PREFIX: &str = "process ";
/// Well below the deadline of an operation, and the longest outage that the campaign allows.
const WAIT_MS_MAX: u64 = 1_200;
const GRACE_MS: u64 = 300;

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

fn speaks_redis(caller: &Caller) -> bool {
    matches!(caller.wire, Wire::Resp(_)) && caller.is_at_level_6()
}

/// Begins an operation of an owner, and returns the owner's name. HTTP has no locks of its own, so its processes use gRPC.
fn begin(caller: &Caller, group: &str, op: Op) -> (Call, String) {
    let call = match speaks_redis(caller) {
        true => caller.begin(group, &op),
        false => caller.begin_grpc(group, &op),
    };
    (call, format!("{OWNER_PREFIX}{}", caller.process))
}

/// The integer that a command replies with; `None` for nil. Any other reply is a token that nobody has.
async fn redis_call(
    caller: &mut Caller,
    head: [&str; 3],
    rest: &[String],
) -> Answered<Option<u64>> {
    let args = [&head[..], &Vec::from_iter(rest.iter().map(String::as_str))[..]].concat();
    let reply = caller.wire.call(&args).await?;
    Ok(reply.first().map(|number| number.parse().unwrap_or(u64::MAX)))
}

async fn holder(http: &mut Http, key: &str) -> Answered<Option<Holder>> {
    let page = http.locks(key).await?;
    Ok(page["locks"].get(0).map(|lock| Holder {
        token: lock["token"].as_str().and_then(|token| token.parse().ok()).unwrap_or(u64::MAX),
        process: lock["owner"].as_str().and_then(|it| it.strip_prefix(OWNER_PREFIX)?.parse().ok()),
    }))
}

impl Clients {
    /// On keys that begin so.
    pub fn new(name: &str) -> Clients {
        Clients { keys: Keys::new(name, 3, 150) }
    }

    async fn lock(&self, caller: &mut Caller, group: &str, ttl_ms: u64) -> Option<u64> {
        let waits = caller.is_at_level_6() && caller.chance(50);
        let wait_ms = if waits { caller.random.random_range(1..=WAIT_MS_MAX) } else { 0 };
        let (call, owner) = begin(caller, group, Op::Lock { ttl_ms, wait_ms });
        let token = if speaks_redis(caller) {
            let rest = [ttl_ms.to_string(), "WAIT".to_owned(), wait_ms.to_string()];
            let rest = &rest[..if waits { 3 } else { 1 }];
            redis_call(caller, ["LOCK.ACQUIRE", &lock_of(group), &owner], rest).await
        } else {
            let [ttl, wait] = [ttl_ms, wait_ms].map(Duration::from_millis);
            let locked =
                Box::pin(caller.client.lock_waiting(lock_of(group), owner, ttl, wait)).await;
            locked.map(|locked| locked.token()).map_err(Failure::from)
        };
        call.end(&token);
        token.ok().flatten()
    }

    async fn renew(&self, caller: &mut Caller, group: &str, token: u64, ttl_ms: u64) {
        let (call, owner) = begin(caller, group, Op::Renew { token, ttl_ms });
        let held = if speaks_redis(caller) {
            let rest = [token.to_string(), ttl_ms.to_string()];
            let reply = redis_call(caller, ["LOCK.RENEW", &lock_of(group), &owner], &rest).await;
            reply.map(|reply| reply == Some(1))
        } else {
            let ttl = Duration::from_millis(ttl_ms);
            let renewed = caller.client.renew(lock_of(group), owner, token, ttl).await;
            renewed.map(|locked| matches!(locked, Locked::Held { .. })).map_err(Failure::from)
        };
        call.end(&held);
    }

    async fn unlock(&self, caller: &mut Caller, group: &str, token: u64) {
        let (call, owner) = begin(caller, group, Op::Unlock(token));
        let unlocked = if speaks_redis(caller) {
            let rest = [token.to_string()];
            let reply = redis_call(caller, ["LOCK.RELEASE", &lock_of(group), &owner], &rest).await;
            reply.map(|reply| reply == Some(1))
        } else {
            let unlocked = caller.client.unlock(lock_of(group), owner, token).await;
            unlocked.map(|done| done.unlocked).map_err(Failure::from)
        };
        call.end(&unlocked);
    }

    /// Lists the lock, and mostly breaks it, as the console does. Only for a process that speaks HTTP.
    async fn operate(&self, caller: &mut Caller, group: &str) {
        let (call, key) = (caller.begin(group, &Op::List), lock_of(group));
        let Wire::Http(http) = &mut caller.wire else { return };
        let listed = holder(http, &key).await;
        call.end(&listed);
        let Ok(Some(Holder { token, process: Some(_) })) = listed else { return };
        // After a pause the token is often outdated, and the break must spare the next holder.
        if caller.chance(30) && !caller.goes_on().await {
            return;
        }
        let grace_ms = if caller.chance(50) { GRACE_MS } else { 0 };
        let call = caller.begin(group, &Op::Break { token, grace_ms });
        let Wire::Http(http) = &mut caller.wire else { return };
        let order = json!({ "key": key, "token": token, "grace_ms": grace_ms });
        let page = http.submit("/admin/locks/break", order).await;
        call.end(&page.map(|page| page["broken"].clone()));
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
        if matches!(caller.wire, Wire::Http(_)) && caller.is_at_level_6() && caller.chance(25) {
            return self.operate(caller, &group).await;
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
    fn a_break_ends_its_own_token_at_once_and_holds_off_the_next_owner() {
        let broken = |token| (9, Step::Broken(token, 300), 1_000, 1_010);
        let next = |returned| (2, Step::Held(8, 5_000), 500, returned);
        assert_eq!(run(&[FIRST, broken(7), next(1_299)]), Finding::Fine);
        assert_eq!(shown(run(&[FIRST, broken(7), next(1_298)])), [2, 1]);
        for late in [Step::Store(7, true), Step::Held(7, 5_000), Step::Unlock(7)] {
            assert_eq!(shown(run(&[FIRST, broken(7), (1, late, 1_011, 1_020)])), [1, 2]);
        }
        assert_eq!(shown(run(&[FIRST, broken(7), (1, Step::Unlock(7), 1_005, 1_020)])), [1, 2]);
        let of_another = (9, Step::Unlock(6), 1_000, i64::MAX);
        assert_eq!(shown(run(&[FIRST, of_another, next(1_400)])).len(), 2);
    }

    #[test]
    fn a_waiter_gets_no_lock_that_is_held() {
        let renewed = (1, Step::Held(7, 5_000), 1_000, 1_010);
        let waiter = |returned| (2, Step::Held(8, 5_000), 5, returned);
        assert_eq!(shown(run(&[FIRST, waiter(900)])), [0, 1]);
        assert_eq!(shown(run(&[FIRST, renewed, waiter(5_500)])), [2, 1]);
        assert_eq!(run(&[FIRST, renewed, waiter(6_000)]), Finding::Fine);
    }

    #[test]
    fn a_list_shows_the_holder() {
        let listed = |holder| (9, Step::Listed(holder), 100, 110);
        let of = |token, process| listed(Some(Holder { token, process }));
        assert_eq!(run(&[FIRST, of(7, Some(1))]), Finding::Fine);
        for wrong in [listed(None), of(7, Some(2)), of(7, None), of(8, None), of(6, Some(3))] {
            assert_eq!(shown(run(&[FIRST, wrong])), [0, 1], "{wrong:?}");
        }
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
