//! Which writes are pops. The reply of a pop may hold the only copy of an element.

use super::command_table;
use super::row::{Row, Run};
use crate::types::{Command, TransactionStep};

/// Whether the write has a call that removes elements. That includes `LTRIM` and `ZREM`: a transaction or a script may
/// read the elements first. A script is judged by its result.
#[inline]
pub fn is_pop(command: &Command) -> bool {
    match command {
        Command::Transaction(transaction) => {
            transaction.steps.iter().filter_map(TransactionStep::write).any(removes)
        }
        Command::ScriptResult(result) => result.writes.iter().any(removes),
        other => removes(other),
    }
}

#[inline]
fn removes(command: &Command) -> bool {
    matches!(command, Command::Call(call) if command_table::row_of(call.id).is_some_and(row_removes))
}

/// Whether a command may turn out to be a pop.
pub fn may_pop(row: &Row) -> bool {
    match row.run {
        Run::Call(_) => row_removes(row),
        _ => matches!(row.name, "eval" | "evalsha"),
    }
}

fn row_removes(row: &Row) -> bool {
    row.access.iter().any(|flags| flags.contains(&"delete"))
}
