//! `MSET` and `DEL` have a step for each key, and travel among the steps of other commands. Each step after the first is
//! *tied* to the one before it. If one of their keys is a lock, all these steps are refused (INV-9).
//!
//! A tie is a mark, as `Keep` is: a node removes it while its cluster is below `Level::TIED_STEPS`.

use super::{Command, Condition, Delete, Set, TransactionStep};

impl Command {
    #[inline]
    pub(super) fn is_tied(&self) -> bool {
        matches!(
            self,
            Command::Set(Set { condition: Condition::WithPrevious, .. })
                | Command::Delete(Delete { condition: Condition::WithPrevious, .. })
        )
    }

    pub(super) fn untie(&mut self) {
        self.replace_condition(&Condition::WithPrevious, Condition::Always);
    }

    fn replace_condition(&mut self, old: &Condition, new: Condition) {
        if let Command::Set(Set { condition, .. }) | Command::Delete(Delete { condition, .. }) =
            self
            && condition == old
        {
            *condition = new;
        }
    }
}

impl TransactionStep {
    /// Whether the step continues the command of the step before it.
    #[inline]
    pub fn is_tied(&self) -> bool {
        self.write().is_some_and(Command::is_tied)
    }
}

/// Ties the unconditional sets or deletes of one command.
pub fn tied(mut steps: Vec<TransactionStep>) -> Vec<TransactionStep> {
    for step in steps.iter_mut().skip(1) {
        if let TransactionStep::Write(command) = step {
            command.replace_condition(&Condition::Always, Condition::WithPrevious);
        }
    }
    steps
}

/// The steps of the command that begins with the first of `steps`, if they are tied.
#[inline]
pub fn leading_tied(steps: &[TransactionStep]) -> Option<&[TransactionStep]> {
    let (_, later) = steps.split_first().filter(|(first, _)| !first.is_tied())?;
    let count = later.iter().take_while(|step| step.is_tied()).count();
    (count > 0).then(|| &steps[..=count])
}

/// Whether the step at this index is one of several that are tied.
#[inline]
pub fn is_among_tied(steps: &[TransactionStep], at: usize) -> bool {
    steps[at..].iter().take(2).any(TransactionStep::is_tied)
}

/// Prepares steps to be split by their `owners`. The first step that a command has in a part must not be tied to another
/// command there.
pub fn untie_between<T: PartialEq>(steps: &mut [TransactionStep], owners: &[T]) {
    let mut start = 0;
    for (at, step) in steps.iter_mut().enumerate() {
        match step {
            TransactionStep::Write(command) if command.is_tied() => {
                // From the end, so that the searches for one owner visit each step once.
                if !owners[start..at].iter().rev().any(|owner| *owner == owners[at]) {
                    command.untie();
                }
            }
            _ => start = at,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::redis::plan::steps::delete;

    fn commands(lengths: &[usize]) -> Vec<TransactionStep> {
        lengths.iter().flat_map(|length| tied(vec![delete("k".into()); *length])).collect()
    }

    #[test]
    fn a_command_is_found_only_at_its_first_step() {
        let steps = commands(&[1, 3, 2, 1]);
        let lengths = (0..=7).map(|at| leading_tied(&steps[at..]).map_or(0, <[_]>::len));
        assert_eq!(Vec::from_iter(lengths), [0, 3, 0, 0, 2, 0, 0, 0]);
        assert_eq!(Vec::from_iter((0..7).filter(|at| !is_among_tied(&steps, *at))), [0, 6]);
    }

    #[test]
    fn a_split_ties_no_step_to_another_command() {
        let mut steps = commands(&[1, 4, 2]);
        untie_between(&mut steps, b"bababab");
        assert_eq!(Vec::from_iter((0..7).filter(|at| steps[*at].is_tied())), [3, 4]);
    }

    #[test]
    fn a_cluster_below_level_6_gets_plain_steps() {
        let Some(TransactionStep::Write(mut command)) = commands(&[2]).pop() else {
            panic!("a write")
        };
        assert!(command.is_marked());
        command.unmark();
        assert_eq!(TransactionStep::Write(command), delete("k".into()));
    }
}
