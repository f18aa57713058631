//! Keys are listed while others come and go: those that are there from the beginning of a scan to its end
//! are listed, those that are not there all the time are not.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use rand::RngExt as _;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Caller, Keys, Kind, Values, Workload, number};
use crate::check::{Finding, Verdict, judge};
use crate::history::{Error, History, Timed};

/// What is asked for, of the keys of one group. `result` is the list of a scan, null of the others. Each
/// key is added once, and removed once at most.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Op {
    /// `{"add": 5}`: key 5.
    Add(i64),
    /// `{"remove": 5}`
    Remove(i64),
    /// `"scan"`
    Scan,
}

/// One operation with its answer.
#[derive(Clone, PartialEq, Debug)]
pub enum Step {
    /// A key.
    Add(i64),
    /// A key.
    Remove(i64),
    /// What was listed; a key may be listed twice.
    Scan(BTreeSet<i64>),
}

fn step(op: Op, answer: Option<&Value>) -> serde_json::Result<Option<Step>> {
    Ok(match op {
        Op::Add(key) => Some(Step::Add(key)),
        Op::Remove(key) => Some(Step::Remove(key)),
        Op::Scan => answer.map(BTreeSet::deserialize).transpose()?.map(Step::Scan),
    })
}

///
/// # Errors
/// Fails as [`History::by_key`] does.
pub fn check(history: &History) -> Result<Verdict, Error> {
    Ok(judge(&history.by_key(Kind::Scan, step)?, of_group))
}

fn of_group(steps: &[Timed<Step>]) -> Finding {
    let (mut added, mut removed) = (BTreeMap::new(), BTreeMap::new());
    for one in steps {
        match one.step {
            Step::Add(key) => added.insert(key, one),
            Step::Remove(key) => removed.insert(key, one),
            Step::Scan(_) => None,
        };
    }
    for scan in steps {
        let Step::Scan(listed) = &scan.step else { continue };
        for (key, add) in &added {
            let remove = removed.get(key);
            let stays = remove.is_none_or(|remove| scan.before(remove));
            if add.before(scan) && stays && !listed.contains(key) {
                return Finding::wrong(
                    format!("key {key} was there, and was not listed"),
                    [*add, scan],
                );
            }
            if remove.is_some_and(|remove| remove.before(scan)) && listed.contains(key) {
                let shown = remove.into_iter().copied().chain([scan]);
                return Finding::wrong(format!("key {key} was removed, and was listed"), shown);
            }
        }
        for key in listed {
            if added.get(key).is_none_or(|add| scan.before(add)) {
                return Finding::wrong(format!("nobody had added key {key}"), [scan]);
            }
        }
    }
    Finding::Fine
}

#[derive(Debug)]
pub struct Clients {
    groups: Keys,
    values: Values,
    /// Keys that are there, for who removes one. Held to look.
    there: Mutex<Vec<(String, i64)>>,
}

impl Clients {
    /// On keys that begin so.
    pub fn new(name: &str) -> Clients {
        let groups = Keys::new(name, 2, 150);
        Clients { groups, values: Values::default(), there: Mutex::default() }
    }

    async fn scan(&self, caller: &mut Caller, group: &str) {
        let prefix = format!("{group}:");
        let call = caller.begin(group, &Op::Scan);
        let keys = caller.wire.scan(&prefix).await;
        let of = |key: &String| number(key.strip_prefix(&prefix).unwrap_or_default());
        call.end(&keys.map(|keys| keys.iter().map(of).collect::<Vec<_>>()));
    }

    /// One that nobody else will remove.
    fn take(&self, caller: &mut Caller) -> Option<(String, i64)> {
        let mut there = self.there.lock();
        let count = there.len();
        (count > 0).then(|| there.swap_remove(caller.random.random_range(0..count)))
    }
}

impl Workload for Clients {
    async fn step(&self, caller: &mut Caller) {
        let group = self.groups.next();
        if caller.chance(25) {
            self.scan(caller, &group).await;
        } else if caller.chance(40)
            && let Some((group, key)) = self.take(caller)
        {
            let call = caller.begin(&group, &Op::Remove(key));
            call.end(&caller.wire.delete(&format!("{group}:{key}")).await.map(|_| ()));
        } else {
            let key = self.values.next();
            let call = caller.begin(&group, &Op::Add(key));
            let added = caller.wire.set(&format!("{group}:{key}"), "1", None).await;
            // One that may come yet could come after its removal.
            if added.is_ok() {
                self.there.lock().push((group, key));
            }
            call.end(&added);
        }
    }

    async fn last(&self, caller: &mut Caller) {
        for group in self.groups.all() {
            self.scan(caller, &group).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(steps: &[(Step, i64, i64)]) -> Finding {
        let one = |(at, (step, call, returned)): (usize, &(Step, i64, i64))| Timed {
            step: step.clone(),
            call: *call,
            returned: *returned,
            process: 0,
            at,
        };
        of_group(&steps.iter().enumerate().map(one).collect::<Vec<_>>())
    }

    #[test]
    fn what_is_there_throughout_is_listed() {
        let scan = |keys: &[i64]| (Step::Scan(keys.iter().copied().collect()), 20, 30);
        let (add, remove) = ((Step::Add(1), 0, 10), (Step::Remove(1), 25, 26));
        assert_eq!(run(&[add.clone(), scan(&[1])]), Finding::Fine);
        assert_eq!(run(&[add.clone(), remove, scan(&[])]), Finding::Fine);
        assert!(matches!(run(&[add.clone(), scan(&[])]), Finding::Wrong(..)));
        assert!(matches!(run(&[add.clone(), scan(&[1, 2])]), Finding::Wrong(..)));
        let gone = (Step::Remove(1), 12, 15);
        assert!(matches!(run(&[add, gone, scan(&[1])]), Finding::Wrong(..)));
    }
}
