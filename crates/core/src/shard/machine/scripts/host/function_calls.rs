//! Runs the function of an `FCALL`. The request has only its name; the leader's routing table has the code.

use bytes::Bytes;

use super::ScriptRun;
use crate::types::libraries::FunctionLookup;
use crate::types::limits::SCRIPT_BUSY_MS;
use crate::types::script::{
    Abort, BusyFunction, Halted, Interpreter, Invocation, ScriptHost, WRITE_FLAG_IN_READ_ONLY,
};
use crate::types::{Postponed, Refusal, RespValue};

/// The arguments that `FUNCTION STATS` shows, and the bytes of each.
const SHOWN_ARGUMENTS_MAX: usize = 32;
const SHOWN_BYTES_MAX: usize = 128;

impl ScriptRun<'_> {
    /// The text of `call.source` is the function's name.
    pub(super) fn function(
        &mut self,
        call: Invocation<'_>,
        interpreter: &mut dyn Interpreter,
    ) -> Result<RespValue, Abort> {
        let table = self.env.functions();
        let lookup = table.as_ref().map(|table| table.function_for(&call.source.text, self.epoch));
        let found = match lookup {
            Some(FunctionLookup::Found(found)) => found,
            Some(FunctionLookup::Absent) => return Ok(RespValue::error("ERR Function not found")),
            Some(FunctionLookup::Undecided) | None => {
                self.halt = Some(Refusal::Postponed(Postponed::Function));
                return Err(Abort::Halted);
            }
        };
        let (name, read_only) = (found.info.name.as_str(), found.info.is_read_only());
        if call.read_only && !read_only {
            return Ok(RespValue::error(WRITE_FLAG_IN_READ_ONLY));
        }
        let invocation =
            Invocation { source: found.source, function: Some(name), read_only, ..call };
        interpreter.run(invocation, &mut FunctionHost { run: self, call, name, is_reported: false })
    }
}

/// Reports the function to the environment while it is busy.
struct FunctionHost<'a, 'r> {
    run: &'a mut ScriptRun<'r>,
    call: Invocation<'a>,
    name: &'a str,
    is_reported: bool,
}

impl FunctionHost<'_, '_> {
    fn busy_function(&self) -> BusyFunction {
        let Invocation { keys, args, read_only, .. } = self.call;
        let count = keys.len().to_string();
        let head = [if read_only { "fcall_ro" } else { "fcall" }, self.name, &count];
        let all =
            head.map(str::as_bytes).into_iter().chain(keys.iter().chain(args).map(|arg| &arg[..]));
        let shown = |arg: &[u8]| Bytes::copy_from_slice(&arg[..arg.len().min(SHOWN_BYTES_MAX)]);
        let command = all.take(SHOWN_ARGUMENTS_MAX).map(shown).collect();
        BusyFunction { name: self.name.to_owned(), command, ran_ms: self.run.ran_ms }
    }
}

impl ScriptHost for FunctionHost<'_, '_> {
    fn call(&mut self, args: &[Bytes], read_only: bool) -> Result<RespValue, Halted> {
        self.run.call(args, read_only)
    }

    fn check_rights(&self, args: &[Bytes]) -> RespValue {
        self.run.check_rights(args)
    }

    fn poll(&mut self) -> Result<(), Halted> {
        self.run.poll()?;
        if self.run.ran_ms >= SCRIPT_BUSY_MS && !std::mem::replace(&mut self.is_reported, true) {
            self.run.env.set_busy_function(Some(self.busy_function()));
        }
        Ok(())
    }
}

impl Drop for FunctionHost<'_, '_> {
    fn drop(&mut self) {
        if self.is_reported {
            self.run.env.set_busy_function(None);
        }
    }
}
