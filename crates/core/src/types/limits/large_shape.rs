//! The counts and lengths that only level 3 has. Decoders know no level, and accept up to these ceilings.

use bytes::Bytes;

use crate::types::RequestLimits;
use crate::types::commands::calls::ARGUMENT_BYTES;
use crate::types::commands::{Command, TransactionStep};
use crate::types::limits::CALL_KEYS_MAX;

pub(in crate::types) const VALUE_BYTES_CEILING: usize = RequestLimits::CEILING.value_bytes;
/// Also of watches, of the keys of a call, and of the writes of a script.
pub(in crate::types) const STEPS_CEILING: usize = RequestLimits::CEILING.steps;
pub(in crate::types) const ARGUMENTS_CEILING: usize =
    RequestLimits::CEILING.request_bytes / ARGUMENT_BYTES;

const SMALL: RequestLimits = RequestLimits::SMALL;

impl Command {
    /// Whether it has more steps, keys or arguments, or a longer argument, than levels 1 and 2 allow. The length of a
    /// string value has its own refusal.
    pub fn has_large_shape(&self) -> bool {
        match self {
            Command::Call(call) => are_large(&call.keys, &call.args),
            Command::Script(script) => are_large(&script.keys, &script.args),
            Command::Transaction(transaction) => {
                let weight: usize = transaction.steps.iter().map(TransactionStep::weight).sum();
                let is_large = |step: &TransactionStep| match step.call() {
                    Some(call) => are_large(&call.keys, &call.args),
                    None => step.write().is_some_and(Command::has_large_shape),
                };
                weight.max(transaction.watches.len()) > SMALL.steps
                    || transaction.steps.iter().any(is_large)
            }
            _ => false,
        }
    }
}

fn are_large(keys: &[Bytes], args: &[Bytes]) -> bool {
    keys.len() > CALL_KEYS_MAX
        || args.len() > SMALL.request_bytes / ARGUMENT_BYTES
        || args.iter().any(|arg| arg.len() > SMALL.value_bytes)
}
