//! Runs a prefix of a sequence, at a shard's leader or at the coordinator (docs/adr/0013-scripts.md).

use super::host::interruption;
use crate::testing::mutant::{Safeguard, is_disabled};
use crate::types::commands::PrefixEnd;
use crate::types::limits::{SCRIPT_BUSY_MS, SEQUENCE_REPLY_BYTES_MAX};
use crate::types::{Command, Postponed, Refusal, Reply, Transaction};

/// The log carries the replies of a sequence. An item without a script returns more than this faster alone.
const PLAIN_REPLY_BYTES_MAX: usize = 64 * 1024;

/// The refusal of an item that is too large for a sequence.
pub(in crate::shard::machine) const DOES_NOT_FIT: Refusal = Refusal::EntryFull;

/// The overlays that the items of one sequence run on.
pub(in crate::shard::machine) trait ItemRunner {
    /// Runs an item within the limits of one request, and keeps its writes.
    ///
    /// # Errors
    /// The item was rolled back. `DOES_NOT_FIT` if its reply exceeds `reply_bytes_max`.
    fn run_item(&mut self, item: Command, reply_bytes_max: usize) -> Result<Reply, Refusal>;

    /// Whether a log entry has no room for another item.
    fn is_full(&self) -> bool;

    /// The time that all requests of the entry have taken so far.
    fn ran_us(&self) -> u64;

    /// An item must run again, although its sequence gets a reply.
    fn on_postponed(&mut self, cause: &Postponed);
}

/// Returns the reply of the sequence. This run replaces one that gave the reply `earlier`: a script that was killed there,
/// or ran out of time, stays stopped.
///
/// # Errors
/// The first item needs the coordinator. Nothing has run, and the whole sequence goes there.
pub(in crate::shard::machine) fn run_prefix(
    sequence: &Transaction,
    earlier: Option<&Reply>,
    runner: &mut impl ItemRunner,
) -> Result<Reply, Refusal> {
    let interrupted = earlier.and_then(interrupted_item);
    let mut replies = Vec::with_capacity(sequence.steps.len() + 1);
    let mut left_bytes = SEQUENCE_REPLY_BYTES_MAX;
    let mut end = PrefixEnd::Continue;
    for (item, length) in sequence.items().zip(&sequence.item_lengths) {
        if let Some((_, refusal)) = interrupted.filter(|(at, _)| *at == replies.len()) {
            end = PrefixEnd::Stopped(refusal.clone());
            break;
        }
        let is_first = replies.is_empty();
        let is_late = interrupted.is_none() && runner.ran_us() >= SCRIPT_BUSY_MS * 1_000;
        if !is_first && (is_late || runner.is_full()) {
            break;
        }
        let bytes_max =
            if item.has_script() { left_bytes } else { left_bytes.min(PLAIN_REPLY_BYTES_MAX) };
        let result = runner.run_item(item, bytes_max);
        left_bytes = left_bytes.saturating_sub(result.as_ref().map_or(0, Reply::payload_bytes));
        match result {
            Err(refusal)
                if is_disabled(Safeguard::PrefixEndsAtWait)
                    && !is_first
                    && refusal.is_transient() =>
            {
                replies.resize(replies.len() + length, Reply::Refused(DOES_NOT_FIT));
            }
            Ok(Reply::Refused(refusal)) | Err(refusal) => {
                end = end_at(refusal.clone(), is_first)?;
                if let Refusal::Postponed(cause) = &refusal {
                    runner.on_postponed(cause);
                }
                break;
            }
            Ok(Reply::Transaction(steps)) => replies.extend(steps),
            Ok(reply) => replies.push(reply),
        }
    }
    replies.push(end.into());
    Ok(Reply::Transaction(replies))
}

fn end_at(refusal: Refusal, is_first: bool) -> Result<PrefixEnd<Refusal>, Refusal> {
    Ok(match refusal {
        Refusal::ScriptStopped { .. } => PrefixEnd::Stopped(refusal),
        Refusal::ForeignKey { .. } | Refusal::Postponed(Postponed::Coordinator) if is_first => {
            return Err(refusal);
        }
        // The next sequence goes to the coordinator, or asks for quota anew.
        Refusal::ForeignKey { .. }
        | Refusal::Postponed(Postponed::Coordinator | Postponed::Quota(_))
            if !is_first =>
        {
            PrefixEnd::Continue
        }
        _ => PrefixEnd::RunAlone,
    })
}

/// The first step and the refusal of the item that was killed or ran out of time.
fn interrupted_item(reply: &Reply) -> Option<(usize, &Refusal)> {
    let Reply::Transaction(replies) = reply else { return None };
    let (end, prefix) = replies.split_last()?;
    Some((prefix.len(), interruption(end)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::TransactionStep;

    /// Refuses every item, and keeps the causes that it is told.
    struct Refusing(Refusal, Vec<Postponed>);

    impl ItemRunner for Refusing {
        fn run_item(&mut self, _: Command, _: usize) -> Result<Reply, Refusal> {
            Err(self.0.clone())
        }

        fn is_full(&self) -> bool {
            false
        }

        fn ran_us(&self) -> u64 {
            0
        }

        fn on_postponed(&mut self, cause: &Postponed) {
            self.1.push(cause.clone());
        }
    }

    #[test]
    fn a_postponed_item_is_reported_unless_its_whole_sequence_is_refused() {
        let steps = vec![TransactionStep::Write(Command::Tick); 2];
        let sequence = Transaction { steps, item_lengths: vec![1, 1], ..Transaction::default() };
        for (refusal, reported) in [
            (Refusal::Postponed(Postponed::ColdValue), vec![Postponed::ColdValue]),
            (Refusal::Postponed(Postponed::Coordinator), Vec::new()),
            (DOES_NOT_FIT, Vec::new()),
        ] {
            let mut runner = Refusing(refusal, Vec::new());
            let result = run_prefix(&sequence, None, &mut runner);
            assert_eq!(runner.1, reported, "{result:?}");
        }
    }
}
