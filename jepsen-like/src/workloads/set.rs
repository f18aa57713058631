//! A set that only grows, kept in one value: whoever adds reads it and writes it back on the condition that
//! nobody else was faster. Nothing that was acknowledged gets lost.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Caller, Keys, Kind, Values, Workload, elements};
use crate::check::layers::out_of_order;
use crate::check::{Finding, Verdict, judge};
use crate::history::{Error, History, Timed};

/// What is asked for. `result` is null of an add and the members of a read.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Op {
    /// `{"add": 5}`
    Add(i64),
    /// `"read"`
    Read,
}

/// One operation with its answer.
#[derive(Clone, PartialEq, Debug)]
pub enum Step {
    /// Is a member from then on.
    Add(i64),
    /// All members.
    Read(BTreeSet<i64>),
}

fn step(op: Op, answer: Option<&Value>) -> serde_json::Result<Option<Step>> {
    Ok(match op {
        Op::Add(member) => Some(Step::Add(member)),
        Op::Read => answer.map(BTreeSet::deserialize).transpose()?.map(Step::Read),
    })
}

/// Linearizable, which for a set that only grows takes no search.
///
/// # Errors
/// Fails as [`History::by_key`] does.
pub fn check(history: &History) -> Result<Verdict, Error> {
    Ok(judge(&history.by_key(Kind::Set, step)?, of_key))
}

/// Reads see ever more, so they stand in the order of what they saw, and each add stands before the first
/// read that saw it. Real time must allow that order.
fn of_key(steps: &[Timed<Step>]) -> Finding {
    let mut reads: Vec<(&BTreeSet<i64>, &Timed<Step>)> = steps
        .iter()
        .filter_map(|one| match &one.step {
            Step::Read(members) => Some((members, one)),
            Step::Add(_) => None,
        })
        .collect();
    reads.sort_by_key(|(members, _)| members.len());
    for pair in reads.windows(2) {
        if !pair[0].0.is_subset(pair[1].0) {
            let why = "each of two reads saw a member that the other did not";
            return Finding::wrong(why, [pair[0].1, pair[1].1]);
        }
    }
    let added = |member: &i64| steps.iter().any(|one| one.step == Step::Add(*member));
    for (members, read) in &reads {
        if let Some(member) = members.iter().find(|member| !added(member)) {
            return Finding::wrong(format!("nobody added {member}"), [*read]);
        }
    }
    let layer = |one: &Timed<Step>| match &one.step {
        Step::Read(members) => Some(2 * members.len() + 1),
        Step::Add(member) => {
            let first = reads.partition_point(|(members, _)| !members.contains(member));
            match reads.get(first) {
                Some((members, _)) => Some(2 * members.len()),
                // Nobody saw it: it came last, or never.
                None => (one.returned != i64::MAX).then_some(usize::MAX),
            }
        }
    };
    let layers = steps.iter().filter_map(|one| Some((layer(one)?, one)));
    let layers = layers.map(|(layer, one)| (i64::try_from(layer).unwrap_or(i64::MAX), one));
    match out_of_order(layers) {
        None => Finding::Fine,
        Some((early, late)) => explain(&reads, early, late),
    }
}

/// `early` must come before `late` by what reads saw, and cannot by real time.
fn explain(
    reads: &[(&BTreeSet<i64>, &Timed<Step>)],
    early: &Timed<Step>,
    late: &Timed<Step>,
) -> Finding {
    let Step::Add(member) = &late.step else {
        return Finding::wrong("the later of two saw less, or before it was added", [early, late]);
    };
    // The read that saw the one and not the other.
    let without = reads.iter().rev().find(|(members, _)| !members.contains(member));
    let shown = [early, late].into_iter().chain(without.map(|(_, read)| *read));
    Finding::wrong(format!("{member} was added, and a read did not see it"), shown)
}

/// Attempts of one add.
const ATTEMPTS: usize = 8;

#[derive(Debug)]
pub struct Clients {
    keys: Keys,
    values: Values,
}

impl Clients {
    /// On keys that begin so.
    pub fn new(name: &str) -> Clients {
        Clients { keys: Keys::new(name, 3, 200), values: Values::default() }
    }

    async fn read(&self, caller: &mut Caller, key: &str) {
        let call = caller.begin(key, &Op::Read);
        let read = caller.wire.get(key).await;
        call.end(&read.map(|value| elements(value.as_deref())));
    }
}

impl Workload for Clients {
    async fn step(&self, caller: &mut Caller) {
        let key = self.keys.next();
        if caller.chance(40) {
            self.read(caller, &key).await;
            return;
        }
        let member = self.values.next();
        let call = caller.begin(&key, &Op::Add(member));
        let element = caller.element(member);
        let add = |value: Option<String>| value.unwrap_or_default() + &element;
        for _ in 0..ATTEMPTS {
            match caller.wire.update(&key, add).await {
                Ok(true) => return call.end(&Ok(())),
                Ok(false) => {}
                Err(failure) => return call.end::<()>(&Err(failure)),
            }
        }
        call.end::<()>(&Err(crate::wire::Failure::rejected("others were faster")));
    }

    async fn last(&self, caller: &mut Caller) {
        for key in self.keys.all() {
            self.read(caller, &key).await;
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
        of_key(&steps.iter().enumerate().map(one).collect::<Vec<_>>())
    }

    fn read(members: &[i64]) -> Step {
        Step::Read(members.iter().copied().collect())
    }

    #[test]
    fn what_was_added_is_seen() {
        let (one, two) = ((Step::Add(1), 0, 10), (Step::Add(2), 20, i64::MAX));
        assert_eq!(run(&[one.clone(), two.clone(), (read(&[1]), 30, 40)]), Finding::Fine);
        assert_eq!(run(&[one.clone(), two.clone(), (read(&[1, 2]), 30, 40)]), Finding::Fine);
        let lost = run(&[one.clone(), two.clone(), (read(&[2]), 30, 40)]);
        assert!(matches!(lost, Finding::Wrong(..)), "{lost:?}");
        let gone = [one, two, (read(&[1, 2]), 30, 40), (read(&[1]), 50, 60)];
        let Finding::Wrong(_, shown) = run(&gone) else { panic!("2 was there") };
        assert_eq!(shown, [2, 3]);
        assert!(matches!(run(&[(read(&[7]), 0, 1)]), Finding::Wrong(..)), "nobody added it");
    }
}
