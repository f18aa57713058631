//! Lends a run's host to the interrupt and to `redis.call`, which outlive it.
//!
//! Without unsafe code, only a scoped function of mlua can hold that borrow. The function lives in a second,
//! empty Luau state. In the script's own state, each call from the interrupt would enlarge the interrupted frame
//! for good, and would fail when the script has used up the call stack.

use std::cell::{Cell, RefCell};

use bytes::Bytes;
use mlua::{Function, Lua};
use raftcache_core::types::RespValue;
use raftcache_core::types::script::{Halted, ScriptHost};

/// A command for the host, with its name first.
pub(crate) enum HostRequest {
    Run(Vec<Bytes>),
    CheckRights(Vec<Bytes>),
}

#[derive(Default)]
pub(crate) struct Relay {
    /// Polls the host, then runs `command` if there is one. Returns `false` if the host halted.
    function: RefCell<Option<Function>>,
    command: Cell<Option<HostRequest>>,
    reply: Cell<Option<RespValue>>,
}

impl Relay {
    /// Makes `host` reachable while `body` runs. `empty` is the second state.
    pub(crate) fn lend<T>(
        &self,
        empty: &Lua,
        host: &mut dyn ScriptHost,
        read_only: bool,
        body: impl FnOnce() -> mlua::Result<T>,
    ) -> mlua::Result<T> {
        let mut serve = move || -> Result<(), Halted> {
            let command = self.command.take();
            host.poll()?;
            match command {
                Some(HostRequest::Run(args)) => self.reply.set(Some(host.call(&args, read_only)?)),
                Some(HostRequest::CheckRights(args)) => {
                    self.reply.set(Some(host.check_rights(&args)))
                }
                None => {}
            }
            Ok(())
        };
        empty.scope(|scope| {
            self.function
                .replace(Some(scope.create_function_mut(move |_, ()| Ok(serve().is_ok()))?));
            let result = body();
            self.function.take();
            result
        })
    }

    /// Polls the host and runs `command`. The reply is `None` without a command.
    pub(crate) fn ask(
        &self,
        command: Option<HostRequest>,
    ) -> mlua::Result<Result<Option<RespValue>, Halted>> {
        let function = self.function.borrow();
        let function = function.as_ref().ok_or_else(|| mlua::Error::runtime("no script runs"))?;
        self.command.set(command);
        Ok(if function.call(())? { Ok(self.reply.take()) } else { Err(Halted) })
    }
}
