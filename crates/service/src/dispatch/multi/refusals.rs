//! Decides which steps of a pipeline run again after their transaction was refused. The refusal had no effect (INV-5), and
//! its cause may concern only some of them.

use std::iter::repeat;
use std::mem::discriminant;
use std::ops::Range;

use raftcache_base::reply_budget::is_over_budget;
use raftcache_core::types::{Error, Reason, TransactionStep};

use super::outages::is_outage;
use super::{command_start, has_several_commands, is_too_much_work};
use crate::dispatch::dispatcher::Dispatcher;
use crate::dispatch::indexed::Indexed;
use crate::request::{Caller, ShardSpan, StepResult};
use crate::retries::attempts::lacks_space;
use crate::routing::local_group::LocalGroup;

/// How often one request looks for unavailable shards.
const SEARCHES_MAX: u8 = 2;

/// The steps of a request that have run, and those that have yet to.
pub(super) struct WriteProgress {
    pub(super) results: Indexed<StepResult>,
    /// The last part runs first.
    pub(super) left: Vec<Indexed<TransactionStep>>,
    /// The steps of the last transaction that has failed for good.
    pub(super) refused: Vec<TransactionStep>,
    /// The request's caller, once a wait for a shard has moved its deadline.
    renewed: Option<Box<Caller>>,
    searches: u8,
}

impl WriteProgress {
    pub(super) fn new(steps: usize) -> Self {
        let results = Indexed::with_capacity(steps);
        WriteProgress { results, left: Vec::new(), refused: Vec::new(), renewed: None, searches: 0 }
    }

    /// The request's `caller`, with its present deadline.
    pub(super) fn caller<'a>(&'a self, caller: &'a Caller) -> &'a Caller {
        self.renewed.as_deref().unwrap_or(caller)
    }

    /// Gives the remaining steps a new deadline.
    pub(super) fn renew(&mut self, caller: &Caller) {
        self.renewed = Some(self.caller(caller).renewed());
    }

    /// A part has ended with this error.
    #[cold]
    pub(super) fn on_error(&mut self, error: &Error, caller: &Caller) {
        if is_over_budget(error) {
            for behind in self.left.drain(..) {
                self.results.extend(&behind.indices, repeat(Err(error.clone())));
            }
        } else if caller.span == ShardSpan::Whole && is_outage(error) {
            self.renew(caller);
        }
    }
}

/// At least two steps whose transaction has failed.
pub(super) struct RefusedPart {
    pub(super) steps: Indexed<TransactionStep>,
    pub(super) error: Error,
}

impl<G: LocalGroup> Dispatcher<G> {
    /// Gives each step a result, or leaves it to run again. Returns the error if all steps have got it. A caller's request id
    /// allows a shard only one write.
    pub(super) async fn after_refusal(
        &self,
        RefusedPart { mut steps, error }: RefusedPart,
        commands: &[Range<usize>],
        caller: &Caller,
        progress: &mut WriteProgress,
    ) -> Option<Error> {
        let (may_repeat, span) = (caller.request_id.is_none(), caller.span);
        if may_repeat && self.may_pass_in_halves(&error, &steps, commands, span) {
            let second = steps.split_off(middle(&steps, commands, span));
            progress.left.extend([second, steps]);
        } else if may_repeat && steps.items.iter().any(|step| concerns(&error, step)) {
            progress.left.extend(refuse_steps(steps, &error, &mut progress.results));
        } else if matches!(error.reason, Reason::CrossShard { .. }) {
            // Slots have migrated: split the steps by shard again.
            let parts = self.split_by_shard(&self.router.table(), steps, &mut progress.results);
            progress.left.extend(parts.into_iter().map(|(_, part)| part));
        } else if may_repeat
            && span == ShardSpan::Whole
            && is_outage(&error)
            && progress.searches < SEARCHES_MAX
            && self.may_fail_in_part(&steps, commands)
        {
            progress.searches += 1;
            progress.renew(caller);
            let others = self.drop_unavailable(steps, commands, caller, progress).await;
            progress.left.extend(Some(others).filter(|others| !others.indices.is_empty()));
        } else {
            self.count_work(&error);
            progress.results.extend(&steps.indices, repeat(Err(error.clone())));
            progress.refused = steps.items;
            return Some(error);
        }
        None
    }

    /// Whether a refused transaction runs again in halves. A command that is too large fails no other command.
    fn may_pass_in_halves(
        &self,
        error: &Error,
        steps: &Indexed<TransactionStep>,
        commands: &[Range<usize>],
        span: ShardSpan,
    ) -> bool {
        let has_several = has_several_commands(&steps.indices, commands);
        match error.reason {
            // INV-9: other clients would see half of one command.
            _ if is_too_much_work(error) => {
                has_several || !self.router.table().level.has_whole_commands()
            }
            _ if is_over_budget(error) => true,
            Reason::TooLarge { .. } | Reason::InvalidArgument { .. } => {
                has_several && span == ShardSpan::Whole
            }
            _ => false,
        }
    }
}

/// Where to halve at least two steps. That is inside one of `commands` only if it has them all. `Whole` prefers a change
/// of the steps' kind, which leaves reads outside the transaction.
fn middle(steps: &Indexed<TransactionStep>, commands: &[Range<usize>], span: ShardSpan) -> usize {
    let Indexed { indices, items } = steps;
    let half = items.len() / 2;
    let is_border = |at: &usize| command_start(indices, commands, *at) == *at;
    let rank =
        |at: &usize| (span == ShardSpan::Whole && repeats_kind(items, *at), at.abs_diff(half));
    (1..items.len()).filter(is_border).min_by_key(rank).unwrap_or(half)
}

/// Whether a typed step is of the same kind as the one before it.
fn repeats_kind(steps: &[TransactionStep], at: usize) -> bool {
    use TransactionStep::{Read, Write};
    steps[at].call().is_none()
        && match (&steps[at - 1], &steps[at]) {
            (Write(a), Write(b)) => discriminant(a) == discriminant(b),
            (Read(a), Read(b)) => discriminant(a) == discriminant(b),
            _ => false,
        }
}

/// Whether the step is of the kind for which a full shard, or a follower, refused its transaction.
fn concerns(error: &Error, step: &TransactionStep) -> bool {
    match error.reason {
        Reason::OutOfMemory => step.may_increase_size(),
        Reason::ReadOnly { .. } => step.write().is_some(),
        _ => lacks_space(&error.reason) && step.may_increase_size(),
    }
}

/// Refuses all steps that the error concerns, so that `MSET` stays atomic. Returns the others.
fn refuse_steps(
    steps: Indexed<TransactionStep>,
    error: &Error,
    results: &mut Indexed<StepResult>,
) -> Option<Indexed<TransactionStep>> {
    let mut others = Indexed::with_capacity(0);
    for (at, step) in steps.indices.into_iter().zip(steps.items) {
        match concerns(error, &step) {
            true => results.push(at, Err(error.clone())),
            false => others.push(at, step),
        }
    }
    (!others.indices.is_empty()).then_some(others)
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::{Command, Condition, Delete, Get, Query};

    use super::*;

    #[test]
    fn a_whole_pipeline_is_halved_between_its_commands() {
        let get = TransactionStep::Read(Query::Get(Get { key: "k".into() }));
        let delete = Command::Delete(Delete { key: "k".into(), condition: Condition::Always });
        let steps = [vec![TransactionStep::Write(delete); 2], vec![get; 6]].concat();
        let mut indexed = Indexed::whole(steps);
        assert_eq!(middle(&indexed, &[], ShardSpan::Whole), 2);
        assert_eq!(middle(&indexed, &[], ShardSpan::Needed), 4);
        let (reads, commands) = (indexed.split_off(2), [0..2, 2..6, 6..8]);
        for span in [ShardSpan::Whole, ShardSpan::Needed] {
            assert_eq!(middle(&reads, &commands, span), 4, "adjacent commands of one kind");
            assert_eq!(middle(&indexed, &commands, span), 1, "an oversized command is split");
        }
        assert_eq!(
            [0, 3, 4, 5].map(|at| command_start(&reads.indices, &commands, at)),
            [0, 0, 4, 4]
        );
        assert_eq!(command_start(&reads.indices, &commands[2..], 3), 3, "a command of one step");
    }
}
