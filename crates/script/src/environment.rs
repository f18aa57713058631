//! The globals of a script. `prelude.lua` builds them from Luau's libraries and the Rust functions here.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::rc::Rc;

use bytes::Bytes;
use mlua::chunk::ChunkMode;
use mlua::{Function, Lua, LuaString, MultiValue, Table, Value, Variadic};
use raftcache_core::types::RespValue;
use raftcache_core::types::script::ScriptSha;

use crate::convert::{Fields, Resp, TEXT_DIGITS, ToLua, argument_of, text_of};
use crate::copy_limit::CopyLimit;
use crate::failure::{self, OUT_OF_MEMORY, PRELUDE_CHUNK, Position};
use crate::interrupt::{Limits, Stop};
use crate::libraries::{self, number_format::format_g};
use crate::relay::HostRequest;

/// Lines that `redis.log` writes in one run, and the bytes of each before escaping.
const LOG_LINES_MAX: usize = 16;
const LOG_LINE_BYTES_MAX: usize = 1024;
/// Lines of all runs of one pass.
const PASS_LINES_MAX: usize = 4_096;
/// `redis.LOG_NOTICE`.
const LOG_NOTICE: u8 = 2;

/// What the Rust functions of a script share with its run.
#[derive(Default)]
pub(crate) struct Context {
    pub(crate) limits: Limits,
    pub(crate) resp: Cell<Resp>,
    /// The position of the latest error.
    pub(crate) position: Cell<Position>,
    /// The reply behind `CommandFailed`. Inside the error, it would stay uncounted until a collection.
    error_reply: Cell<Option<RespValue>>,
    log_lines: Cell<usize>,
    copies: Cell<CopyLimit>,
    /// Goes on from run to run, as in Redis.
    random: Rand48,
    pass: RefCell<Option<PassEffects>>,
}

/// The effects of a run that may be discarded.
struct PassEffects {
    /// The generator's state before the run.
    random: u64,
    /// The lines of `redis.log`, each with its level.
    lines: Vec<(u8, Vec<u8>)>,
}

impl Context {
    /// Sets all 48 bits of the generator, of which `math.randomseed` reaches 32.
    pub(crate) fn start_random_at(&self, seed: u64) {
        self.random.0.set(seed);
    }

    pub(crate) fn begin_pass(&self) {
        self.pass.replace(Some(PassEffects { random: self.random.0.get(), lines: Vec::new() }));
    }

    pub(crate) fn is_in_pass(&self) -> bool {
        self.pass.borrow().is_some()
    }

    pub(crate) fn end_pass(&self, is_kept: bool) {
        let Some(pass) = self.pass.take() else { return };
        match is_kept {
            true => pass.lines.iter().for_each(|(level, line)| write_log(*level, line)),
            false => self.start_random_at(pass.random),
        }
    }

    pub(crate) fn begin_run(&self, copies: CopyLimit) {
        self.copies.set(copies);
        self.resp.take();
        self.position.take();
        self.log_lines.take();
    }

    fn command(
        &self,
        lua: &Lua,
        request: MakeRequest,
        values: &MultiValue,
    ) -> mlua::Result<RespValue> {
        if values.is_empty() {
            return Ok(RespValue::error(
                "ERR Please specify at least one argument for this redis lib call",
            ));
        }
        // One string of the script can be many arguments, and each is a copy.
        let mut bytes_left = self.copies.get().room(lua, 1);
        let mut args = Vec::with_capacity(values.len());
        for value in values {
            let Some(arg) = argument_of(value) else {
                return Ok(RespValue::error(
                    "ERR Lua redis lib command arguments must be strings or integers",
                ));
            };
            bytes_left = bytes_left
                .checked_sub(arg.len() + size_of::<Bytes>())
                .ok_or_else(|| self.limits.stop(Stop::Memory))?;
            args.push(arg);
        }
        Ok(self.limits.ask_host(Some(request(args)))?.expect("a command has a reply"))
    }

    fn log(&self, level: u8, parts: &[Value]) {
        if self.log_lines.get() == LOG_LINES_MAX {
            return;
        }
        self.log_lines.set(self.log_lines.get() + 1);
        let mut line = Vec::new();
        for (index, part) in parts.iter().filter_map(text_of).enumerate() {
            line.extend((index > 0).then_some(b' '));
            line.extend(part.iter().take(LOG_LINE_BYTES_MAX));
            if line.len() >= LOG_LINE_BYTES_MAX {
                line.truncate(LOG_LINE_BYTES_MAX);
                break;
            }
        }
        match self.pass.borrow_mut().as_mut() {
            Some(pass) if pass.lines.len() < PASS_LINES_MAX => pass.lines.push((level, line)),
            Some(_) => {}
            None => write_log(level, &line),
        }
    }
}

fn write_log(level: u8, line: &[u8]) {
    if level < LOG_NOTICE {
        tracing::debug!(text = %line.escape_ascii(), "a script logged a line");
    } else {
        tracing::info!(text = %line.escape_ascii(), "a script logged a line");
    }
}

/// Raised by `redis.call`. A Rust function cannot raise a table, so the message handler replaces this with `{err = ...}`.
#[derive(Debug)]
struct CommandFailed;

impl fmt::Display for CommandFailed {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a command failed")
    }
}

impl std::error::Error for CommandFailed {}

type MakeRequest = fn(Vec<Bytes>) -> HostRequest;

/// POSIX's `lrand48`, which Redis uses too: a seed gives the same numbers in both.
struct Rand48(Cell<u64>);

impl Default for Rand48 {
    fn default() -> Self {
        let random = Rand48(Cell::new(0));
        random.seed(0x1234_ABCD);
        random
    }
}

impl Rand48 {
    fn seed(&self, seed: u32) {
        self.0.set(u64::from(seed) << 16 | 0x330E);
    }

    /// At least 0, and less than 1.
    fn fraction(&self) -> f64 {
        const MAX: u64 = (1 << 31) - 1;
        self.0.set(self.0.get().wrapping_mul(0x5_DEEC_E66D).wrapping_add(0xB) & ((1 << 48) - 1));
        ((self.0.get() >> 17) % MAX) as f64 / MAX as f64
    }
}

/// Returns the read-only globals of scripts, and the prelude's function that runs one.
pub(crate) fn build(lua: &Lua, context: &Rc<Context>) -> mlua::Result<(Table, Function)> {
    libraries::install(lua)?;
    let native = lua.create_table()?;
    add_pure_functions(lua, &native)?;
    add_commands(lua, &native, context)?;
    add_context_functions(lua, &native, context)?;
    // Luau's own globals are the prelude's alone and never change, so its builtins can take the fast path.
    lua.globals().set_safeenv(true);
    let prelude = lua.load(include_str!("prelude.lua"));
    prelude.set_name(PRELUDE_CHUNK).set_mode(ChunkMode::Text).call(native)
}

fn add_pure_functions(lua: &Lua, native: &Table) -> mlua::Result<()> {
    native.set("OUT_OF_MEMORY", OUT_OF_MEMORY)?;
    let number_text = |_: &Lua, number: f64| Ok(format_g(number, TEXT_DIGITS));
    native.set("number_text", lua.create_function(number_text)?)?;
    let sha1hex =
        |_: &Lua, text: Value| Ok(ScriptSha::of(&text_of(&text).unwrap_or_default()).to_string());
    native.set("sha1hex", lua.create_function(sha1hex)?)?;
    let search = |_: &Lua, (text, needle, skip): (LuaString, LuaString, usize)| {
        let text = text.as_bytes();
        let found =
            text.get(skip..).and_then(|rest| memchr::memmem::find(rest, &needle.as_bytes()));
        Ok(found.map(|offset| skip + offset + 1))
    };
    native.set("search", lua.create_function(search)?)?;
    let longest_set = |_: &Lua, pattern: LuaString| Ok(longest_repeated_set(&pattern.as_bytes()));
    native.set("longest_repeated_set", lua.create_function(longest_set)?)
}

fn add_commands(lua: &Lua, native: &Table, context: &Rc<Context>) -> mlua::Result<()> {
    let commands: [(&str, MakeRequest, bool); 3] = [
        ("call", HostRequest::Run, true),
        ("pcall", HostRequest::Run, false),
        ("check_rights", HostRequest::CheckRights, true),
    ];
    for (name, request, raises) in commands {
        let (shared, fields) = (Rc::clone(context), Fields::new(lua)?);
        let command = move |lua: &Lua, values: MultiValue| {
            let mut reply = shared.command(lua, request, &values)?;
            // Only one of the forms may be an error.
            if let RespValue::ByProtocol(forms) = reply {
                reply = match shared.resp.get() {
                    Resp::Two => forms.resp2,
                    Resp::Three => forms.resp3,
                };
            }
            if raises && matches!(reply, RespValue::Error(_)) {
                shared.error_reply.set(Some(reply));
                return Err(mlua::Error::external(CommandFailed));
            }
            ToLua { lua, fields: &fields, resp: shared.resp.get() }.reply(&reply)
        };
        native.set(name, lua.create_function(command)?)?;
    }
    Ok(())
}

fn add_context_functions(lua: &Lua, native: &Table, context: &Rc<Context>) -> mlua::Result<()> {
    let (shared, fields) = (Rc::clone(context), Fields::new(lua)?);
    let normalize = move |lua: &Lua, raised: Value| {
        shared.position.set(Position::of_error(lua));
        if let Value::Error(error) = &raised
            && error.downcast_ref::<CommandFailed>().is_some()
            && let Some(reply) = shared.error_reply.take()
        {
            let to_lua = ToLua { lua, fields: &fields, resp: shared.resp.get() };
            // Only an allocation can fail.
            return to_lua.reply(&reply).map_err(|_| shared.limits.stop(Stop::Memory));
        }
        failure::normalize(lua, &shared.limits, shared.position.get(), raised)
    };
    native.set("normalize", lua.create_function(normalize)?)?;
    let shared = Rc::clone(context);
    let out_of_memory = move |_: &Lua, ()| Err::<(), _>(shared.limits.stop(Stop::Memory));
    native.set("out_of_memory", lua.create_function(out_of_memory)?)?;
    let shared = Rc::clone(context);
    let set_resp3 = move |_: &Lua, resp3: bool| {
        shared.resp.set(if resp3 { Resp::Three } else { Resp::Two });
        Ok(())
    };
    native.set("set_resp3", lua.create_function(set_resp3)?)?;
    let shared = Rc::clone(context);
    let log = move |_: &Lua, (level, parts): (u8, Variadic<Value>)| {
        shared.log(level, &parts);
        Ok(())
    };
    native.set("log", lua.create_function(log)?)?;
    let shared = Rc::clone(context);
    native.set("random", lua.create_function(move |_, ()| Ok(shared.random.fraction()))?)?;
    let shared = Rc::clone(context);
    let seed = move |_: &Lua, seed: f64| {
        shared.random.seed(seed as i64 as u32);
        Ok(())
    };
    native.set("seed", lua.create_function(seed)?)
}

/// The length of the longest `[set]` of a pattern that `*` or `+` follows.
fn longest_repeated_set(pattern: &[u8]) -> usize {
    let (mut longest, mut at) = (0, 0);
    while at < pattern.len() {
        match pattern[at..] {
            [b'%', b'b', ..] => at += 4,
            [b'%', ..] => at += 2,
            [b'[', ..] => {
                let start = at;
                at += if pattern.get(at + 1) == Some(&b'^') { 2 } else { 1 };
                // The first member may be a `]`.
                while at < pattern.len() {
                    at += if pattern[at] == b'%' { 2 } else { 1 };
                    if pattern.get(at) == Some(&b']') {
                        break;
                    }
                }
                at += 1;
                if matches!(pattern.get(at), Some(b'*' | b'+')) {
                    longest = longest.max(at - start);
                }
            }
            _ => at += 1,
        }
    }
    longest
}
