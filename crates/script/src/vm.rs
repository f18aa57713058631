//! A run of a script from its start to its reply, and the cache of compiled scripts.

use std::rc::Rc;

use bytes::Bytes;
use lru::LruCache;
use mlua::chunk::ChunkMode;
use mlua::{Function, Lua, LuaOptions, LuaString, StdLib, Table, Value};
use raftcache_core::types::RespValue;
use raftcache_core::types::script::{
    Abort, Interpreter, Invocation, REPLY_ELEMENT_BYTES, ScriptHost, ScriptSha,
};

use crate::compile::{Compiled, Writes, compile};
use crate::convert::{Fields, ToReply, abort_of};
use crate::environment::{self, Context};
use crate::failure::{self, SCRIPT_CHUNK};
use crate::libraries;

/// Compiled scripts that are kept, and their bytecode. The latest script is kept whatever its size.
pub(crate) const CACHE_SCRIPTS_MAX: usize = 512;
pub(crate) const CACHE_BYTES_MAX: usize = 4 << 20;

/// A heap that is larger after a run is dropped, with its compiled scripts.
const IDLE_HEAP_BYTES_MAX: usize = 32 << 20;

/// The interpreter. Its thread needs [`STACK_BYTES`](crate::STACK_BYTES).
#[derive(Default)]
pub struct LuaVm {
    context: Rc<Context>,
    state: Option<State>,
}

impl LuaVm {
    /// Cheap: the first run makes the Luau state.
    pub fn new() -> Self {
        Self::default()
    }

    /// The number of cached scripts and their bytes, if there is a state.
    #[cfg(test)]
    pub(crate) fn cached(&self) -> Option<(usize, usize)> {
        self.state.as_ref().map(|state| (state.scripts.len(), state.scripts_bytes))
    }
}

impl Interpreter for LuaVm {
    fn run(
        &mut self,
        invocation: Invocation<'_>,
        host: &mut dyn ScriptHost,
    ) -> Result<RespValue, Abort> {
        let mut state = match self.state.take() {
            Some(state) => state,
            None => State::new(&self.context).map_err(abort_of)?,
        };
        let outcome = state.run(&self.context, invocation, host);
        let suspect = matches!(outcome, Err(Abort::Memory | Abort::Internal(_)));
        if !suspect && state.lua.used_memory() <= IDLE_HEAP_BYTES_MAX {
            self.state = Some(state);
        }
        outcome
    }
}

#[derive(Clone)]
struct Script {
    function: Function,
    writes: Writes,
    bytes: usize,
}

struct State {
    scripts: LruCache<ScriptSha, Script>,
    /// Invariant: the sum of `bytes` over `scripts`.
    scripts_bytes: usize,
    globals: Table,
    keys_name: LuaString,
    args_name: LuaString,
    fields: Fields,
    /// Takes a script. Returns `true` and the result, or `false` and the error.
    runner: Function,
    lua: Lua,
    /// For the relay.
    empty: Lua,
}

impl State {
    fn new(context: &Rc<Context>) -> mlua::Result<Self> {
        let standard = StdLib::STRING | StdLib::TABLE | StdLib::MATH | StdLib::DEBUG;
        let lua = Lua::new_with(standard, LuaOptions::new())?;
        let (globals, runner) = environment::build(&lua, context)?;
        let context = Rc::clone(context);
        lua.set_interrupt(move |lua| context.limits.interrupt(lua));
        Ok(State {
            scripts: LruCache::unbounded(),
            scripts_bytes: 0,
            globals,
            keys_name: lua.create_string("KEYS")?,
            args_name: lua.create_string("ARGV")?,
            fields: Fields::new(&lua)?,
            runner,
            lua,
            empty: Lua::new_with(StdLib::NONE, LuaOptions::new())?,
        })
    }

    fn run(
        &mut self,
        context: &Context,
        mut invocation: Invocation<'_>,
        host: &mut dyn ScriptHost,
    ) -> Result<RespValue, Abort> {
        let sha = invocation.source.sha;
        let script = match self.scripts.get(&sha) {
            Some(script) => script.clone(),
            None => match compile(&invocation.source.text) {
                Ok(compiled) => self.load(sha, &compiled).map_err(abort_of)?,
                Err(reply) => return Ok(reply),
            },
        };
        if invocation.read_only && script.writes == Writes::Allowed {
            return Ok(RespValue::error(
                "ERR Can not execute a script with write flag using *_ro command.",
            ));
        }
        invocation.read_only |= script.writes == Writes::Forbidden;

        let ended = self.execute(context, &script, invocation, host);
        if let Some(stop) = context.limits.end(&self.lua).map_err(abort_of)? {
            return Err(stop.into());
        }
        let (ok, value) = ended.map_err(abort_of)?;
        let bytes_max = invocation.reply_bytes_max;
        if ok {
            return ToReply::new(&self.fields, context.resp.get(), host, bytes_max).reply(&value);
        }
        match failure::error_reply(&value, sha, context.position.get()).map_err(abort_of)? {
            RespValue::Error(text) if text.len() + REPLY_ELEMENT_BYTES > bytes_max => {
                Err(Abort::ReplySize)
            }
            reply => Ok(reply),
        }
    }

    fn load(&mut self, sha: ScriptSha, compiled: &Compiled) -> mlua::Result<Script> {
        let chunk = self.lua.load(&compiled.bytecode).set_mode(ChunkMode::Binary);
        let chunk = chunk.set_name(SCRIPT_CHUNK).set_environment(self.globals.clone());
        let bytes = compiled.bytecode.len();
        let script = Script { function: chunk.into_function()?, writes: compiled.writes, bytes };
        while (self.scripts.len() >= CACHE_SCRIPTS_MAX
            || self.scripts_bytes + bytes > CACHE_BYTES_MAX)
            && let Some((_, evicted)) = self.scripts.pop_lru()
        {
            self.scripts_bytes -= evicted.bytes;
        }
        self.scripts_bytes += bytes;
        self.scripts.put(sha, script.clone());
        Ok(script)
    }

    /// Runs the script under its limits. The caller ends them.
    fn execute(
        &self,
        context: &Context,
        script: &Script,
        invocation: Invocation<'_>,
        host: &mut dyn ScriptHost,
    ) -> mlua::Result<(bool, Value)> {
        let Invocation { keys, args, memory_bytes_max, .. } = invocation;
        context.begin_run(memory_bytes_max);
        libraries::begin_run(&self.lua, memory_bytes_max);
        self.globals.set_readonly(false);
        self.globals.raw_set(&self.keys_name, self.strings(keys)?)?;
        self.globals.raw_set(&self.args_name, self.strings(args)?)?;
        self.globals.set_readonly(true);
        let input_bytes = keys.iter().chain(args).map(|text| text.len() + size_of::<Bytes>());
        let input_bytes = script.bytes + input_bytes.sum::<usize>();

        context.limits.relay.lend(&self.empty, host, invocation.read_only, || {
            context.limits.begin(&self.lua, input_bytes, memory_bytes_max)?;
            self.runner.call(&script.function)
        })
    }

    fn strings(&self, texts: &[Bytes]) -> mlua::Result<Table> {
        let table = self.lua.create_table_with_capacity(texts.len(), 0)?;
        for (index, text) in texts.iter().enumerate() {
            table.raw_seti(index + 1, self.lua.create_string(text)?)?;
        }
        Ok(table)
    }
}
