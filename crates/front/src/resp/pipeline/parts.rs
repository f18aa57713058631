//! Splits the steps of a pipeline into requests, and collects their results.
//!
//! A request has a limit of steps and bytes, and its values must fit the reply budget. A step whose value does not
//! fit is not executed, nor is any later step that its shard executes in order. These steps are retried once the
//! client has read the earlier replies.

use std::collections::VecDeque;
use std::ops::Range;

use raftcache_base::reply_budget::{ANSWER_OVERHEAD_BYTES, is_over_budget};
use raftcache_core::redis::plan::lowering::missing_result;
use raftcache_core::types::commands::fields::Limits;
use raftcache_core::types::{Command, Error, Level, RequestLimits, ShardAnswer, TransactionStep};

type StepResult = Result<ShardAnswer, Error>;

/// The steps and results of the commands being executed.
pub(in crate::resp) struct StepBatch {
    steps: Vec<TransactionStep>,
    /// One for each step; `None` until it was done. Empty while all steps may go in the first request.
    results: Vec<Option<StepResult>>,
    /// The steps of each command that has any, from the first whose results were not taken.
    commands: VecDeque<Range<usize>>,
    /// A command that fits no request is cut. Otherwise it travels whole, and the service refuses it (INV-9).
    cuts_commands: bool,
}

/// The steps of one request.
pub(in crate::resp) struct Part {
    pub(in crate::resp) steps: Vec<TransactionStep>,
    /// Their indices in `StepBatch`, ascending.
    indices: Vec<usize>,
    /// The part continues a command that an earlier part began, and holds nothing else.
    pub(in crate::resp) continues: bool,
    /// Number of its commands that return a value.
    pub(in crate::resp) value_replies: usize,
    only_reads: bool,
}

/// Whether commands may share a request. Joining them never makes a large request: only one command alone does.
pub(super) fn fits_request(limits: &Limits, weight: usize, bytes: usize) -> bool {
    weight <= limits.transaction_operations_max.min(RequestLimits::SMALL.steps)
        && bytes <= limits.transaction_size_max.min(RequestLimits::SMALL.request_bytes)
}

fn is_left_out(result: &StepResult) -> bool {
    result.as_ref().is_err_and(is_over_budget)
}

impl StepBatch {
    /// `counts` gives the number of steps of each command.
    pub(in crate::resp) fn new(
        steps: Vec<TransactionStep>,
        counts: impl Iterator<Item = usize>,
        level: Level,
    ) -> Self {
        let mut end = 0_usize;
        let mut range = |count: usize| {
            end += count;
            end - count..end
        };
        let mut commands = VecDeque::with_capacity(steps.len().min(counts.size_hint().0));
        commands.extend(counts.filter(|count| *count > 0).map(&mut range));
        assert_eq!(end, steps.len(), "each step belongs to a command");
        let cuts_commands = !level.has_whole_commands();
        StepBatch { steps, results: Vec::new(), commands, cuts_commands }
    }

    /// The steps of the next request; `None` if none are left. At most `value_replies_max` of its commands return a
    /// value. A command that fits into a request is never split, so its steps on one shard are one log entry. A
    /// part that continues a command holds no other, because only that command has already waited.
    pub(super) fn next_part(&mut self, limits: &Limits, value_replies_max: usize) -> Option<Part> {
        if self.commands.is_empty() {
            return None;
        }
        if self.results.is_empty() {
            if let whole @ Some(_) = self.whole(limits, value_replies_max) {
                return whole;
            }
            self.results.resize(self.steps.len(), None);
        }
        self.split_part(limits, value_replies_max)
    }

    /// All steps, if they fit one request, as they usually do.
    fn whole(&mut self, limits: &Limits, value_replies_max: usize) -> Option<Part> {
        let (mut weight, mut bytes, mut value_replies, mut only_reads) = (0, 0, 0, true);
        for command in &self.commands {
            let mut returns_value = false;
            for step in &self.steps[command.clone()] {
                weight += step.weight();
                bytes += step.payload_bytes();
                returns_value |= step.returns_data();
                only_reads &= step.write().is_none();
            }
            value_replies += usize::from(returns_value);
        }
        (fits_request(limits, weight, bytes) && value_replies <= value_replies_max).then(|| {
            let indices = (0..self.steps.len()).collect();
            let steps = if value_replies > 0 {
                self.steps.clone()
            } else {
                std::mem::take(&mut self.steps)
            };
            Part { steps, indices, continues: false, value_replies, only_reads }
        })
    }

    fn split_part(&mut self, limits: &Limits, value_replies_max: usize) -> Option<Part> {
        let (mut indices, mut weight, mut bytes) = (Vec::new(), 0, 0);
        let (mut value_replies, mut continues) = (0, false);
        for command in &self.commands {
            let undone = || command.clone().filter(|at| self.results[*at].is_none());
            let (count, heavier, more) = undone().fold((0, 0, 0), |(count, weight, bytes), at| {
                (
                    count + 1,
                    weight + self.steps[at].weight(),
                    bytes + self.steps[at].payload_bytes(),
                )
            });
            if count == 0 {
                continue;
            }
            let fits = fits_request(limits, weight + heavier, bytes + more);
            let begun = count < command.len();
            let returns_value = undone().any(|at| self.steps[at].returns_data());
            if !indices.is_empty()
                && (begun || !fits || returns_value && value_replies >= value_replies_max)
            {
                break;
            }
            value_replies += usize::from(returns_value);
            weight += heavier;
            continues = begun;
            for at in undone() {
                let step_bytes = self.steps[at].payload_bytes();
                // Only of a command that is too long for any request.
                let full = indices.len() == limits.transaction_operations_max
                    || bytes + step_bytes > limits.transaction_size_max;
                if full && self.cuts_commands && !indices.is_empty() {
                    break;
                }
                bytes += step_bytes;
                indices.push(at);
            }
            if continues || !fits {
                break;
            }
        }
        // Steps that return no value are never retried.
        let take = |at: &usize| match value_replies > 0 {
            true => self.steps[*at].clone(),
            // A placeholder that is never read.
            false => std::mem::replace(&mut self.steps[*at], TransactionStep::Write(Command::Tick)),
        };
        let steps: Vec<TransactionStep> = indices.iter().map(take).collect();
        let only_reads = steps.iter().all(|step| matches!(step, TransactionStep::Read(_)));
        (!indices.is_empty()).then_some(Part {
            steps,
            indices,
            continues,
            value_replies,
            only_reads,
        })
    }

    /// See `Multi::command_ranges`.
    pub(super) fn command_ranges(&self, part: &Part) -> Vec<Range<usize>> {
        let end = part.indices.last().map_or(0, |last| last + 1);
        let position = |step: usize| part.indices.partition_point(|at| *at < step);
        let commands = self.commands.iter().take_while(|steps| steps.start < end);
        let several = commands.filter(|steps| steps.len() > 1);
        several.map(|steps| position(steps.start)..position(steps.end)).collect()
    }

    /// Records the results of a part. Steps that did not fit the reply budget stay open for a retry. In a read-only
    /// part so do the steps after them, which would hold the budget that the first needs. Returns the error of the
    /// first step to retry.
    pub(in crate::resp) fn record(
        &mut self,
        part: &Part,
        results: Vec<StepResult>,
    ) -> Option<Error> {
        if self.results.is_empty() {
            if results.len() == part.indices.len() && !results.iter().any(is_left_out) {
                self.results = results.into_iter().map(Some).collect();
                return None;
            }
            self.results.resize(part.indices.len(), None);
        }
        let again: Vec<bool> =
            (0..results.len()).map(|i| self.can_retry(part, &results, i)).collect();
        let first = again.iter().position(|again| *again);
        let left = first.map(|i| (self.begin(part.indices[i]), results[i].clone()));
        let mut results = results.into_iter().zip(again);
        for at in &part.indices {
            let (result, again) = results.next().unwrap_or_else(|| (Err(missing_result()), false));
            let behind = left.as_ref().is_some_and(|(begin, _)| *at >= *begin);
            let again = again || behind && part.only_reads;
            self.results[*at] = (!again).then_some(result);
        }
        left.and_then(|(_, result)| result.err())
    }

    /// Whether a step did not fit the reply budget and can be retried. It cannot if a later step on the same key
    /// was executed and either of them writes; its error stands then. That happens when a value grew after its
    /// budget was reserved.
    fn can_retry(&self, part: &Part, results: &[StepResult], i: usize) -> bool {
        // The steps of a part without values were not kept.
        if part.value_replies == 0 {
            return false;
        }
        let Some(step) = part.indices.get(i).map(|at| &self.steps[*at]) else { return false };
        let writes = |step: &TransactionStep| matches!(step, TransactionStep::Write(_));
        let depends = |other: &TransactionStep| {
            (writes(step) || writes(other))
                && other.keys().any(|key| step.keys().any(|own| own == key))
        };
        let mut behind = part.indices.iter().zip(results).skip(i + 1);
        is_left_out(&results[i])
            && (part.only_reads
                || !behind.any(|(at, done)| !is_left_out(done) && depends(&self.steps[*at])))
    }

    /// The index of the first step of the command that `step` belongs to.
    fn begin(&self, step: usize) -> usize {
        let command = self.commands.iter().find(|command| command.contains(&step));
        command.map_or(step, |command| command.start)
    }

    /// Fails the unfinished steps of the first `commands` commands with `error`.
    pub(super) fn fail_first(&mut self, commands: usize, error: &Error) {
        for undone in self.commands.iter().take(commands).cloned() {
            for result in &mut self.results[undone] {
                result.get_or_insert_with(|| Err(error.clone()));
            }
        }
    }

    /// The results of the next command, which has this many steps, if all are there.
    #[inline]
    pub(super) fn take_first(&mut self, steps: usize) -> Option<impl Iterator<Item = StepResult>> {
        let first = if steps == 0 { 0..0 } else { self.commands.front()?.clone() };
        let results = self.results.get_mut(first).filter(|all| all.iter().all(Option::is_some))?;
        if steps > 0 {
            self.commands.pop_front();
        }
        Some(results.iter_mut().filter_map(Option::take))
    }

    /// Bytes of the results that are not yet rendered.
    pub(in crate::resp) fn held_bytes(&self) -> usize {
        let Some(first) = self.commands.front() else { return 0 };
        let results = self.results.iter().skip(first.start).flatten().flatten();
        results.map(|answer| answer.payload_bytes() + ANSWER_OVERHEAD_BYTES).sum()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use raftcache_core::types::{Answer, Condition, Delete, Freshness, Get, Query, Reason, Reply};

    use super::*;

    fn work(commands: &[usize]) -> StepBatch {
        let get = Query::Get(Get { key: Bytes::from_static(b"k") });
        let steps = vec![TransactionStep::Read(get); commands.iter().sum()];
        StepBatch::new(steps, commands.iter().copied(), Level::FIVE)
    }

    fn first(work: &mut StepBatch) -> Option<Vec<StepResult>> {
        work.take_first(work.commands.front()?.len()).map(Iterator::collect)
    }

    fn found() -> StepResult {
        Ok(ShardAnswer::Read { answer: Answer::Value(None), freshness: Freshness::default() })
    }

    fn left_out() -> StepResult {
        Err(Reason::ReplyTooLarge { bytes: 2, bytes_max: 1 }.into())
    }

    /// How many steps each part takes of commands with so many, and whether it goes on with one.
    fn parts(commands: &[usize], transaction_operations_max: usize) -> Vec<(usize, bool)> {
        let mut work = work(commands);
        let limits = Limits { transaction_operations_max, ..Limits::default() };
        let mut parts = Vec::new();
        while let Some(part) = work.next_part(&limits, usize::MAX) {
            parts.push((part.steps.len(), part.continues));
            assert_eq!(work.record(&part, vec![found(); part.steps.len()]), None);
        }
        parts
    }

    /// The keys of one shard that an `MSET` sets are set at one moment, whatever stands before it.
    #[test]
    fn a_command_that_fits_is_never_parted() {
        assert_eq!(parts(&[1; 10], 4), [(4, false), (4, false), (2, false)]);
        assert_eq!(parts(&[3, 3, 1, 2], 4), [(3, false), (4, false), (2, false)]);
        assert_eq!(parts(&[1, 4], 4), [(1, false), (4, false)]);
        assert_eq!(parts(&[1000, 1000, 5000, 1], 1 << 20).len(), 4, "no large request by joining");
        // One that fits into no request begins one of its own.
        assert_eq!(
            parts(&[2, 9, 1], 4),
            [(2, false), (4, false), (4, true), (1, true), (1, false)]
        );
    }

    #[test]
    fn from_level_6_on_no_command_is_parted() {
        let mut work = StepBatch::new(vec![delete("k"); 10], [9, 1].into_iter(), Level::SIX);
        let limits = Limits { transaction_operations_max: 4, ..Limits::default() };
        assert_eq!(work.next_part(&limits, usize::MAX).unwrap().steps.len(), 9);
    }

    #[test]
    fn what_was_left_out_is_asked_for_again_from_the_command_on() {
        let mut work = work(&[1, 3, 1]);
        let part = work.next_part(&Limits::default(), usize::MAX).unwrap();
        let results = vec![found(), found(), left_out(), found(), found()];
        assert!(work.record(&part, results).is_some_and(|error| is_over_budget(&error)));
        assert_eq!(first(&mut work).map(|results| results.len()), Some(1));
        assert!(first(&mut work).is_none() && work.held_bytes() == 0);
        let part = work.next_part(&Limits::default(), 1).unwrap();
        assert_eq!((part.steps.len(), part.value_replies, part.continues), (3, 1, false));
        // There is still no room, and nothing more to wait for.
        let error = work.record(&part, vec![left_out(); 3]).unwrap();
        work.fail_first(1, &error);
        assert_eq!(first(&mut work), Some(vec![left_out(); 3]));
        let part = work.next_part(&Limits::default(), 1).unwrap();
        assert_eq!(work.record(&part, vec![found()]), None);
        assert_eq!(first(&mut work), Some(vec![found()]));
        assert!(work.next_part(&Limits::default(), 1).is_none());
    }

    fn delete(key: &'static str) -> TransactionStep {
        let (key, condition) = (Bytes::from_static(key.as_bytes()), Condition::Always);
        TransactionStep::Write(Command::Delete(Delete { key, condition }))
    }

    /// A value that had no room is not read after a write behind it was done.
    #[test]
    fn a_read_is_not_overtaken_by_a_write() {
        let mut work = work(&[1, 1]);
        work.steps[1] = delete("k");
        let part = work.next_part(&Limits::default(), usize::MAX).unwrap();
        let done = Ok(ShardAnswer::Written(Reply::Done));
        assert_eq!(work.record(&part, vec![left_out(), done.clone()]), None);
        assert_eq!(first(&mut work), Some(vec![left_out()]), "it is told");
        assert_eq!(first(&mut work), Some(vec![done]));
    }

    /// A value that had no room is not taken after a read behind it was done.
    #[test]
    fn a_write_is_not_overtaken_by_a_read() {
        let mut work = work(&[1, 1]);
        work.steps[0] = delete("k");
        let part = work.next_part(&Limits::default(), usize::MAX).unwrap();
        assert_eq!(work.record(&part, vec![left_out(), found()]), None);
        assert_eq!(first(&mut work), Some(vec![left_out()]), "it is told");
        assert_eq!(first(&mut work), Some(vec![found()]));
    }

    /// What a write has changed is not done twice.
    #[test]
    fn among_writes_what_was_done_stays_done() {
        let mut work = work(&[1, 1, 1]);
        work.steps[1] = delete("other");
        let part = work.next_part(&Limits::default(), usize::MAX).unwrap();
        let done = Ok(ShardAnswer::Written(Reply::Done));
        work.record(&part, vec![left_out(), done.clone(), found()]);
        let part = work.next_part(&Limits::default(), usize::MAX).unwrap();
        assert_eq!((part.steps.len(), part.indices[0]), (1, 0));
        assert_eq!(work.record(&part, vec![found()]), None);
        assert_eq!(first(&mut work), Some(vec![found()]));
        assert_eq!(first(&mut work), Some(vec![done]));
        assert_eq!(first(&mut work), Some(vec![found()]));
    }

    #[test]
    fn a_whole_batch_is_the_part_that_splitting_gives() {
        for case in 0..16 * 27 {
            let limits = Limits {
                transaction_operations_max: 3 + case / 16 % 3,
                transaction_size_max: 3 + case / 48 % 3,
                ..Limits::default()
            };
            let [whole, split] = [0, 4].map(|results| {
                let mut work = work(&[1, 2, 1]);
                (0..4).filter(|at| case >> at & 1 == 1).for_each(|at| work.steps[at] = delete("k"));
                work.results.resize(results, None);
                let part = work.next_part(&limits, 1 + case / 144).unwrap();
                (part.steps, part.indices, part.continues, part.value_replies, part.only_reads)
            });
            assert_eq!(whole, split, "case {case}");
        }
    }

    #[test]
    fn a_step_that_was_not_kept_is_not_retried() {
        let mut work = StepBatch::new(vec![delete("k")], [1].into_iter(), Level::MAX);
        let part = work.next_part(&Limits::default(), 1).unwrap();
        assert_eq!(work.record(&part, vec![left_out()]), None);
        assert_eq!(first(&mut work), Some(vec![left_out()]));
    }
}
