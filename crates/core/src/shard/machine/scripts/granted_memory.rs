//! Fits the scripts of a request to the memory that their node grants them (docs/adr/0021-request-memory.md). Only the node
//! that runs a script decides this, so it is no rule of apply.

use crate::types::commands::{ScriptSettings, StopCause};
use crate::types::script::Interpreter;
use crate::types::{Command, Refusal};

/// The settings of the command's scripts, with the memory that they get now. `None` if it has no script.
pub(in crate::shard::machine) fn granted_settings(
    command: &Command,
    interpreter: &mut dyn Interpreter,
) -> Option<ScriptSettings> {
    let mut settings = command.scripts().next()?.settings;
    let bytes_max = &mut settings.limits.script_memory_max;
    *bytes_max = interpreter.grant_memory(command, *bytes_max);
    Some(settings)
}

/// Whether the command was stopped only because other scripts hold the node's memory. Its sender must then retry it.
pub(in crate::shard::machine) fn waits_for_memory<T>(
    result: &Result<T, Refusal>,
    command: &Command,
    interpreter: &mut dyn Interpreter,
) -> bool {
    matches!(result, Err(Refusal::ScriptStopped { cause: StopCause::Memory, .. }))
        && interpreter.postpone(command)
}
