//! The model of one key that holds one value. Every write has a value of its own.

use porcupine_rs::Model;

use super::search::Shrink;
use super::{Finding, Search};
use crate::history::Timed;

/// The value of a key, if it is there.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Key {
    value: Option<i64>,
    /// It may end by itself at any time.
    mortal: bool,
}

/// One operation with its answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// What was found.
    Read(Option<i64>),
    /// The value is there from now on.
    Write {
        /// The value to write, which no other write uses.
        value: i64,
        /// It was given a time to live.
        mortal: bool,
    },
    /// Set to `to` if it was `from`.
    Swap {
        /// Expected.
        from: i64,
        /// The value to write, which no other write uses.
        to: i64,
        /// Whether it was; nothing if that is not known.
        done: Option<bool>,
    },
    /// Removed.
    Delete {
        /// Whether it was there; nothing if that is not known.
        found: Option<bool>,
    },
    /// Removed if it was `value`.
    DeleteIf {
        /// Expected.
        value: i64,
        /// Whether it was; nothing if that is not known.
        done: Option<bool>,
    },
}

impl Key {
    /// After `step`; nothing if it cannot have been answered so.
    fn after(self, step: Step) -> Option<Key> {
        let gone = Key::default();
        match step {
            Step::Read(None) | Step::Delete { found: Some(false) } => {
                (self.value.is_none() || self.mortal).then_some(gone)
            }
            Step::Read(value) => (self.value == value).then_some(self),
            Step::Write { value, mortal } => Some(Key { value: Some(value), mortal }),
            Step::Swap { from, to, done } => self.swap(from, Some(to), done),
            Step::DeleteIf { value, done } => self.swap(value, None, done),
            Step::Delete { found: Some(true) } => self.value.map(|_| gone),
            Step::Delete { found: None } => Some(gone),
        }
    }

    fn swap(self, from: i64, to: Option<i64>, done: Option<bool>) -> Option<Key> {
        let there = self.value == Some(from);
        let swapped = Key { value: to, mortal: false };
        match done {
            Some(true) => there.then_some(swapped),
            Some(false) if there => self.mortal.then_some(Key::default()),
            Some(false) => Some(self),
            None => Some(if there { swapped } else { self }),
        }
    }
}

#[derive(Clone, Debug)]
pub struct Register;

impl Model for Register {
    type State = Key;
    type Op = Step;
    type Metadata = ();

    fn init() -> Key {
        Key::default()
    }

    fn step(state: &Key, step: &Step) -> (bool, Key) {
        match state.after(*step) {
            Some(next) => (true, next),
            None => (false, *state),
        }
    }
}

impl Step {
    /// The value that the key has after it, if it is a write.
    fn written(&self) -> Option<i64> {
        match self {
            Step::Write { value, .. } | Step::Swap { to: value, .. } => Some(*value),
            Step::Read(_) | Step::Delete { .. } | Step::DeleteIf { .. } => None,
        }
    }

    /// Whether it knows of this value.
    fn names(&self, value: i64) -> bool {
        match self {
            Step::Read(seen) => *seen == Some(value),
            Step::Swap { from, .. } | Step::DeleteIf { value: from, .. } => *from == value,
            Step::Write { .. } | Step::Delete { .. } => false,
        }
    }

    fn changes_nothing(&self) -> bool {
        matches!(
            self,
            Step::Read(_)
                | Step::Swap { done: Some(false), .. }
                | Step::Delete { found: Some(false) }
                | Step::DeleteIf { done: Some(false), .. }
        )
    }
}

impl Shrink for Step {
    fn open(&self) -> Option<Step> {
        match *self {
            Step::Read(_) => None,
            Step::Write { .. } => Some(*self),
            Step::Swap { from, to, .. } => Some(Step::Swap { from, to, done: None }),
            Step::Delete { .. } => Some(Step::Delete { found: None }),
            Step::DeleteIf { value, .. } => Some(Step::DeleteIf { value, done: None }),
        }
    }

    /// Without a change that nobody saw, the key is for a while as it was before. That is a difference to
    /// those alone who saw what it was not.
    fn may_drop(steps: &[Timed<Step>], at: usize) -> bool {
        let step = steps[at].step;
        if step.changes_nothing() {
            return true;
        }
        let others = || steps.iter().enumerate().filter(|(i, _)| *i != at).map(|(_, one)| one.step);
        let saw_what_was_not = |other: Step| match other {
            Step::Swap { done, .. } | Step::DeleteIf { done, .. } => done == Some(false),
            Step::Delete { found } => found.is_some(),
            // A time to live that was over, or this delete, may be why.
            Step::Read(None) => {
                matches!(
                    step,
                    Step::Write { mortal: true, .. } | Step::Delete { .. } | Step::DeleteIf { .. }
                )
            }
            Step::Read(Some(_)) | Step::Write { .. } => false,
        };
        let named = step.written().is_some_and(|value| others().any(|other| other.names(value)));
        !named && !others().any(saw_what_was_not)
    }
}

/// Whether the operations of one key are linearizable.
pub fn check(steps: &[Timed<Step>], search: &Search) -> Finding {
    foreign(steps).and(|| search.order::<Register>(steps))
}

/// What was read was written by somebody, who had called by then. A search would find that too, after it had
/// tried every order.
fn foreign(steps: &[Timed<Step>]) -> Finding {
    for read in steps {
        let Step::Read(Some(value)) = read.step else { continue };
        let writes = |one: &&Timed<Step>| one.step.written() == Some(value);
        match steps.iter().find(writes) {
            None => return Finding::wrong(format!("nobody wrote {value}"), [read]),
            Some(write) if read.before(write) => {
                return Finding::wrong(format!("{value} was not written yet"), [read, write]);
            }
            Some(_) => {}
        }
    }
    Finding::Fine
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn order(steps: &[(Step, i64, i64)]) -> Finding {
        let timed = |(at, (step, call, returned)): (usize, &(Step, i64, i64))| Timed {
            step: *step,
            call: *call,
            returned: *returned,
            process: 0,
            at,
        };
        let steps: Vec<_> = steps.iter().enumerate().map(timed).collect();
        check(&steps, &Search::new(Duration::from_secs(60)))
    }

    const fn write(value: i64) -> Step {
        Step::Write { value, mortal: false }
    }

    #[test]
    fn a_write_without_an_answer_may_come_late_or_never() {
        let lost = (write(2), 1, i64::MAX);
        let first = (write(1), 0, 5);
        let late = [first, lost, (Step::Read(Some(1)), 6, 7), (Step::Read(Some(2)), 8, 9)];
        assert_eq!(order(&late), Finding::Fine);
        let back = [late[0], lost, (Step::Read(Some(2)), 6, 7), (Step::Read(Some(1)), 8, 9)];
        assert!(matches!(order(&back), Finding::Wrong(..)), "it went back");
    }

    #[test]
    fn a_conditional_delete_removes_its_value_and_no_other() {
        let is_fine = |value, done: Option<bool>, read| {
            let returned = if done.is_some() { 3 } else { i64::MAX };
            let delete = (Step::DeleteIf { value, done }, 2, returned);
            order(&[(write(1), 0, 1), delete, (Step::Read(read), 4, 5)]) == Finding::Fine
        };
        assert!(is_fine(1, Some(true), None) && !is_fine(1, Some(true), Some(1)));
        assert!(is_fine(2, Some(false), Some(1)) && !is_fine(1, Some(false), Some(1)));
        assert!(is_fine(1, None, None) && is_fine(1, None, Some(1)));
        assert!(!is_fine(2, Some(true), None) && !is_fine(2, None, None));
    }

    #[test]
    fn what_fails_is_made_small() {
        let mut steps: Vec<_> = (0..20).map(|i| (write(i), 10 * i, 10 * i + 5)).collect();
        steps.push((Step::Read(Some(18)), 300, 310));
        steps.push((Step::Read(Some(19)), 320, 330));
        let Finding::Wrong(_, shown) = order(&steps) else { panic!("19 was written before") };
        assert_eq!(shown, [18, 19, 20], "two writes and the read that went back");
    }

    #[test]
    fn what_ended_by_itself_stays_away() {
        let mortal = Step::Write { value: 1, mortal: true };
        let (gone, there) = (Step::Read(None), Step::Read(Some(1)));
        assert_eq!(order(&[(mortal, 0, 1), (there, 2, 3), (gone, 4, 5)]), Finding::Fine);
        let back = order(&[(mortal, 0, 1), (gone, 2, 3), (there, 4, 5)]);
        assert!(matches!(back, Finding::Wrong(_, shown) if shown.len() == 3));
        let lost = order(&[(write(1), 0, 1), (gone, 2, 3)]);
        assert!(matches!(lost, Finding::Wrong(..)), "it had no time to live");
    }
}
