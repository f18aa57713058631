//! A run of a script or function from its start to its reply, and the caches of compiled code.

use std::fmt::Display;
use std::rc::Rc;

use bytes::Bytes;
use lru::LruCache;
use mlua::chunk::ChunkMode;
use mlua::{Function, Lua, LuaOptions, LuaString, StdLib, Table, Value};
use raftcache_core::types::RespValue;
use raftcache_core::types::libraries::{FunctionInfo, LIBRARIES_BYTES_MAX, LIBRARIES_MAX, Library};
use raftcache_core::types::script::{
    Abort, Halted, Interpreter, Invocation, REPLY_ELEMENT_BYTES, ScriptHost, ScriptSha,
    ScriptSource, WRITE_FLAG_IN_READ_ONLY,
};

use crate::compile::{Compiled, Writes, check_size, compile, quoting};
use crate::convert::{Fields, ToReply, abort_of};
use crate::copy_limit::CopyLimit;
use crate::environment::{self, Context};
use crate::failure::{self, LIBRARY_CHUNK, SCRIPT_CHUNK};
use crate::libraries;
use crate::registration::{LibraryRuntime, compile_library, registered};

/// Compiled scripts that are kept, and their bytecode. The latest script is kept whatever its size.
pub(crate) const CACHE_SCRIPTS_MAX: usize = 512;
pub(crate) const CACHE_BYTES_MAX: usize = 4 << 20;

/// A heap that is larger after a run is dropped, with its compiled scripts.
const IDLE_HEAP_BYTES_MAX: usize = 32 << 20;
/// Memory for the code of a library at `FUNCTION LOAD`. Its variables then fit in an idle heap.
const LOAD_BYTES_MAX: usize = IDLE_HEAP_BYTES_MAX / 2;

/// An idle heap may have so much garbage, beside as much as its live data.
const IDLE_GARBAGE_BYTES: usize = 1 << 20;
/// The compiler's memory for each byte of ordinary text.
const COMPILER_FACTOR: usize = 64;

/// The interpreter. Its thread needs [`STACK_BYTES`](crate::STACK_BYTES).
#[derive(Default)]
pub struct LuaVm {
    context: Rc<Context>,
    state: Option<State>,
    /// The largest heap at the end of a run, since `take_peak_bytes`.
    peak_bytes: usize,
}

impl LuaVm {
    /// Cheap: the first run makes the Luau state.
    pub fn new() -> Self {
        Self::default()
    }

    /// An interpreter whose `math.random` starts from `seed`. Redis has one interpreter; ours must not repeat each other.
    pub fn with_seed(seed: u64) -> Self {
        let vm = Self::new();
        vm.context.start_random_at(seed);
        vm
    }

    /// The number of cached scripts and their bytes, if there is a state.
    #[cfg(test)]
    pub(crate) fn cached(&self) -> Option<(usize, usize)> {
        self.state.as_ref().map(|state| (state.scripts.entries.len(), state.scripts.bytes))
    }

    /// Runs a script as `Interpreter::run` does. Its heap and its copy outside the heap, such as the arguments of a
    /// command, may take `total_bytes` together.
    ///
    /// # Errors
    /// The script met a limit, or the host ended it.
    pub fn run_within(
        &mut self,
        invocation: Invocation<'_>,
        total_bytes: usize,
        host: &mut dyn ScriptHost,
    ) -> Result<RespValue, Abort> {
        // Outgrowing a lowered limit is routine, and must not cost the shard its compiled scripts.
        let is_lowered = total_bytes < invocation.memory_bytes_max;
        self.with_state(total_bytes, is_lowered, |state, context| match invocation.function {
            Some(name) => state.run_function(context, name, invocation, host),
            None => state.run_script(context, invocation, host),
        })
    }

    /// Estimates the memory for compiling a script or library; 0 if it is cached.
    pub fn compiler_bytes(&self, source: &ScriptSource) -> usize {
        let is_cached = self.state.as_ref().is_some_and(|state| {
            state.scripts.entries.contains(&source.sha)
                || state.libraries[usize::from(self.context.is_in_pass())]
                    .entries
                    .contains(&source.sha)
        });
        if is_cached { 0 } else { COMPILER_FACTOR * source.text.len() }
    }

    /// The memory that the interpreter keeps between runs.
    pub fn heap_bytes(&self) -> usize {
        self.state.as_ref().map_or(0, |state| state.lua.used_memory() + state.empty.used_memory())
    }

    /// The largest heap at the end of a run, since the last call.
    pub fn take_peak_bytes(&mut self) -> usize {
        std::mem::take(&mut self.peak_bytes)
    }

    /// Whether the heap has grown so much since `collect` that it may be mostly garbage.
    pub fn has_grown(&self) -> bool {
        self.state.as_ref().is_some_and(|state| {
            state.lua.used_memory() > 2 * state.collected_bytes + IDLE_GARBAGE_BYTES
        })
    }

    /// Frees the garbage, and the arguments of the last run.
    pub fn collect(&mut self) {
        if let Some(Err(error)) = self.state.as_mut().map(State::collect) {
            tracing::debug!(%error, "an interpreter is dropped: its collector failed");
            self.clear();
        }
    }

    /// Frees the heap, with its compiled scripts.
    pub fn clear(&mut self) {
        self.state = None;
    }

    /// Runs the code of a library to find its functions, until `is_late`.
    ///
    /// # Errors
    /// The reply of `FUNCTION LOAD`.
    pub fn inspect(
        &mut self,
        code: Bytes,
        is_late: &dyn Fn() -> bool,
    ) -> Result<Library, RespValue> {
        check_size("library", &code)?;
        let source = ScriptSource::new(code);
        let invocation = Invocation {
            source: &source,
            function: None,
            keys: &[],
            args: &[],
            read_only: true,
            memory_bytes_max: LOAD_BYTES_MAX,
            reply_bytes_max: 0,
        };
        let loaded = self.with_state(usize::MAX, false, |state, context| {
            let loaded = state.load_library(context, invocation, &mut LoadHost(is_late))?;
            Ok(loaded.map(|it| {
                (it.name, Vec::from_iter(it.functions.into_iter().map(|(info, _)| info)))
            }))
        });
        let (name, functions) = loaded.map_err(|abort| match abort {
            Abort::Halted => not_registered("ERR FUNCTION LOAD timeout"),
            Abort::Internal(detail) => not_registered(&detail),
            Abort::Memory | Abort::ReplySize => {
                not_registered(&format!("ERR it needed more than {LOAD_BYTES_MAX} bytes of memory"))
            }
        })??;
        if functions.is_empty() {
            return Err(RespValue::error("ERR No functions registered"));
        }
        Ok(Library { name, source, functions })
    }

    fn with_state<T>(
        &mut self,
        total_bytes: usize,
        is_lowered: bool,
        work: impl FnOnce(&mut State, &Context) -> Result<T, Abort>,
    ) -> Result<T, Abort> {
        let mut state = match self.state.take() {
            Some(state) => state,
            None => State::new(&self.context).map_err(abort_of)?,
        };
        state.total_bytes = total_bytes;
        let outcome = work(&mut state, &self.context);
        self.peak_bytes = self.peak_bytes.max(state.lua.used_memory());
        let suspect = match outcome {
            Err(Abort::Memory) => !is_lowered,
            Err(Abort::Internal(_)) => true,
            _ => false,
        };
        if !suspect && state.lua.used_memory() <= IDLE_HEAP_BYTES_MAX {
            self.state = Some(state);
        }
        outcome
    }
}

impl Interpreter for LuaVm {
    fn run(
        &mut self,
        invocation: Invocation<'_>,
        host: &mut dyn ScriptHost,
    ) -> Result<RespValue, Abort> {
        self.run_within(invocation, usize::MAX, host)
    }

    fn begin_pass(&mut self) {
        self.context.begin_pass();
    }

    fn end_pass(&mut self, is_kept: bool) {
        self.context.end_pass(is_kept);
    }
}

fn not_registered(why: &str) -> RespValue {
    quoting("Error registering functions: ", why.as_bytes())
}

/// The host of a library's code, whose globals reach no command. It halts when its function returns true.
struct LoadHost<'a>(&'a dyn Fn() -> bool);

impl ScriptHost for LoadHost<'_> {
    fn call(&mut self, _: &[Bytes], _: bool) -> Result<RespValue, Halted> {
        Err(Halted)
    }

    fn check_rights(&self, _: &[Bytes]) -> RespValue {
        RespValue::Integer(0)
    }

    fn poll(&mut self) -> Result<(), Halted> {
        if self.0() { Err(Halted) } else { Ok(()) }
    }
}

struct LoadedLibrary {
    name: String,
    functions: Vec<(FunctionInfo, Function)>,
    /// The size of the library's bytecode.
    bytes: usize,
}

/// Compiled code by recency of use, each with the bytes of its bytecode.
struct CodeCache<T> {
    entries: LruCache<ScriptSha, (T, usize)>,
    /// Invariant: the sum over `entries`.
    bytes: usize,
    entries_max: usize,
    bytes_max: usize,
}

impl<T: Clone> CodeCache<T> {
    fn new(entries_max: usize, bytes_max: usize) -> Self {
        CodeCache { entries: LruCache::unbounded(), bytes: 0, entries_max, bytes_max }
    }

    fn get(&mut self, sha: &ScriptSha) -> Option<(T, usize)> {
        self.entries.get(sha).cloned()
    }

    fn insert(&mut self, sha: ScriptSha, code: T, bytes: usize) -> (T, usize) {
        while (self.entries.len() >= self.entries_max || self.bytes + bytes > self.bytes_max)
            && let Some((_, (_, evicted_bytes))) = self.entries.pop_lru()
        {
            self.bytes -= evicted_bytes;
        }
        self.bytes += bytes;
        self.entries.put(sha, (code.clone(), bytes));
        (code, bytes)
    }
}

struct State {
    scripts: CodeCache<(Function, Writes)>,
    /// The callbacks of each library, by name. Passes use the second cache, because a variable could keep a guess.
    libraries: [CodeCache<Table>; 2],
    runtime: LibraryRuntime,
    globals: Table,
    keys_name: LuaString,
    args_name: LuaString,
    fields: Fields,
    /// Takes a script. Returns `true` and the result, or `false` and the error.
    runner: Function,
    lua: Lua,
    /// For the relay.
    empty: Lua,
    /// The heap after the last full collection.
    collected_bytes: usize,
    /// What the current run may allocate, inside and outside the heap.
    total_bytes: usize,
}

impl State {
    fn new(context: &Rc<Context>) -> mlua::Result<Self> {
        let standard = StdLib::STRING | StdLib::TABLE | StdLib::MATH | StdLib::DEBUG | StdLib::OS;
        let lua = Lua::new_with(standard | StdLib::COROUTINE, LuaOptions::new())?;
        let (globals, runner) = environment::build(&lua, context)?;
        let runtime = LibraryRuntime::new(&lua, &globals, &runner)?;
        let context = Rc::clone(context);
        lua.set_interrupt(move |lua| context.limits.interrupt(lua));
        Ok(State {
            scripts: CodeCache::new(CACHE_SCRIPTS_MAX, CACHE_BYTES_MAX),
            // Bytecode can be larger than its text.
            libraries: [(); 2].map(|()| CodeCache::new(LIBRARIES_MAX, 3 * LIBRARIES_BYTES_MAX)),
            runtime,
            globals,
            keys_name: lua.create_string("KEYS")?,
            args_name: lua.create_string("ARGV")?,
            fields: Fields::new(&lua)?,
            runner,
            collected_bytes: lua.used_memory(),
            total_bytes: usize::MAX,
            lua,
            empty: Lua::new_with(StdLib::NONE, LuaOptions::new())?,
        })
    }

    fn collect(&mut self) -> mlua::Result<()> {
        self.set_arguments(&[], &[])?;
        self.lua.gc_collect()?;
        self.collected_bytes = self.lua.used_memory();
        Ok(())
    }

    fn run_script(
        &mut self,
        context: &Context,
        mut invocation: Invocation<'_>,
        host: &mut dyn ScriptHost,
    ) -> Result<RespValue, Abort> {
        let sha = invocation.source.sha;
        let ((function, writes), bytes) = match self.scripts.get(&sha) {
            Some(script) => script,
            None => match compile(&invocation.source.text) {
                Ok(Compiled { bytecode, writes }) => {
                    let function = self.chunk(&bytecode, SCRIPT_CHUNK, &self.globals)?;
                    self.scripts.insert(sha, (function, writes), bytecode.len())
                }
                Err(reply) => return Ok(reply),
            },
        };
        if invocation.read_only && writes == Writes::Allowed {
            return Ok(RespValue::error(WRITE_FLAG_IN_READ_ONLY));
        }
        invocation.read_only |= writes == Writes::Forbidden;
        self.set_arguments(invocation.keys, invocation.args).map_err(abort_of)?;
        let ended =
            self.execute(context, bytes, invocation, host, || self.runner.call(&function))?;
        self.reply(context, ended, &sha, invocation.reply_bytes_max, host)
    }

    fn run_function(
        &mut self,
        context: &Context,
        name: &str,
        invocation: Invocation<'_>,
        host: &mut dyn ScriptHost,
    ) -> Result<RespValue, Abort> {
        let sha = invocation.source.sha;
        let cache = usize::from(context.is_in_pass());
        let (callbacks, bytes) = match self.libraries[cache].get(&sha) {
            Some(library) => library,
            None => match self.load_library(context, invocation, host)? {
                Ok(LoadedLibrary { functions, bytes, .. }) => {
                    let callbacks = functions.into_iter().map(|(info, body)| (info.name, body));
                    let callbacks = self.lua.create_table_from(callbacks).map_err(abort_of)?;
                    self.libraries[cache].insert(sha, callbacks, bytes)
                }
                Err(reply) => return Ok(reply),
            },
        };
        let Some(callback) = callbacks.raw_get::<Option<Function>>(name).map_err(abort_of)? else {
            return Ok(RespValue::error(format!("ERR the library no longer registers '{name}'")));
        };
        let keys = self.strings(invocation.keys).map_err(abort_of)?;
        let args = self.strings(invocation.args).map_err(abort_of)?;
        let call = || self.runtime.call.call((callback, keys, args));
        let ended = self.execute(context, bytes, invocation, host, call)?;
        self.reply(context, ended, &name, invocation.reply_bytes_max, host)
    }

    /// Compiles and runs the code of a library. The inner error is a reply.
    fn load_library(
        &self,
        context: &Context,
        invocation: Invocation<'_>,
        host: &mut dyn ScriptHost,
    ) -> Result<Result<LoadedLibrary, RespValue>, Abort> {
        let (name, bytecode) = match compile_library(&invocation.source.text) {
            Ok(compiled) => compiled,
            Err(reply) => return Ok(Err(reply)),
        };
        let (code, bytes) =
            (self.chunk(&bytecode, LIBRARY_CHUNK, &self.runtime.globals)?, bytecode.len());
        Ok(
            match self.execute(context, bytes, invocation, host, || self.runtime.load.call(code))? {
                (true, Value::Table(entries)) => Ok(LoadedLibrary {
                    name,
                    functions: registered(&entries).map_err(abort_of)?,
                    bytes,
                }),
                (_, raised) => {
                    Err(not_registered(&failure::message_of(&raised).map_err(abort_of)?))
                }
            },
        )
    }

    fn chunk(&self, bytecode: &[u8], name: &str, globals: &Table) -> Result<Function, Abort> {
        let chunk = self.lua.load(bytecode).set_mode(ChunkMode::Binary);
        chunk.set_name(name).set_environment(globals.clone()).into_function().map_err(abort_of)
    }

    fn set_arguments(&self, keys: &[Bytes], args: &[Bytes]) -> mlua::Result<()> {
        self.globals.set_readonly(false);
        self.globals.raw_set(&self.keys_name, self.strings(keys)?)?;
        self.globals.raw_set(&self.args_name, self.strings(args)?)?;
        self.globals.set_readonly(true);
        Ok(())
    }

    /// Runs `body` under the invocation's limits. It returns `true` and a result, or `false` and an error.
    fn execute(
        &self,
        context: &Context,
        code_bytes: usize,
        invocation: Invocation<'_>,
        host: &mut dyn ScriptHost,
        body: impl FnOnce() -> mlua::Result<(bool, Value)>,
    ) -> Result<(bool, Value), Abort> {
        let Invocation { keys, args, memory_bytes_max, .. } = invocation;
        let copies = CopyLimit::new(&self.lua, memory_bytes_max, self.total_bytes);
        context.begin_run(copies);
        libraries::begin_run(&self.lua, copies);
        let input_bytes = keys.iter().chain(args).map(|text| text.len() + size_of::<Bytes>());
        let input_bytes = code_bytes + input_bytes.sum::<usize>();
        let ended = context.limits.relay.lend(&self.empty, host, invocation.read_only, || {
            context.limits.begin(&self.lua, input_bytes, memory_bytes_max.min(self.total_bytes))?;
            body()
        });
        match context.limits.end(&self.lua).map_err(abort_of)? {
            Some(stop) => Err(stop.into()),
            None => ended.map_err(abort_of),
        }
    }

    fn reply(
        &self,
        context: &Context,
        (ok, value): (bool, Value),
        name: &dyn Display,
        bytes_max: usize,
        host: &mut dyn ScriptHost,
    ) -> Result<RespValue, Abort> {
        if ok {
            return ToReply::new(&self.fields, context.resp.get(), host, bytes_max).reply(&value);
        }
        match failure::error_reply(&value, name, context.position.get()).map_err(abort_of)? {
            RespValue::Error(text) if text.len() + REPLY_ELEMENT_BYTES > bytes_max => {
                Err(Abort::ReplySize)
            }
            reply => Ok(reply),
        }
    }

    fn strings(&self, texts: &[Bytes]) -> mlua::Result<Table> {
        self.lua.create_sequence_from(texts.iter().map(LuaString::wrap))
    }
}
