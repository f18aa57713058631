//! The first line of a library, and the functions that its code registers through `functions.lua`.

use bytes::Bytes;
use mlua::chunk::ChunkMode;
use mlua::{Function, Lua, LuaString, Table};
use raftcache_core::types::RespValue;
use raftcache_core::types::libraries::{
    FLAG_NAMES, FunctionInfo, LIBRARIES_BYTES_MAX, NAME_BYTES_MAX,
};

use crate::compile::{bytecode_of, check_size, quoting, split_words};
use crate::failure::PRELUDE_CHUNK;

/// Redis's text, also for the name of a function.
const BAD_NAME: &str = "Library names can only contain letters, numbers, or underscores(_) and must be at least one character long";

/// The results of `functions.lua`. Both functions return as the prelude's runner does.
pub(crate) struct LibraryRuntime {
    pub(crate) globals: Table,
    /// Takes a library's code. Its result is for `registered`.
    pub(crate) load: Function,
    /// Takes a callback, its keys and its arguments.
    pub(crate) call: Function,
}

impl LibraryRuntime {
    /// `script_globals` must not have had `KEYS` and `ARGV` yet.
    pub(crate) fn new(lua: &Lua, script_globals: &Table, runner: &Function) -> mlua::Result<Self> {
        let bits = FLAG_NAMES.into_iter().enumerate().map(|(bit, name)| (name, 1_u8 << bit));
        let limits = lua
            .create_table_from([("name_bytes", NAME_BYTES_MAX), ("bytes", LIBRARIES_BYTES_MAX)])?;
        limits.set("bad_name", BAD_NAME)?;
        let chunk = lua.load(include_str!("functions.lua")).set_name(PRELUDE_CHUNK);
        let arguments = (script_globals, runner, lua.create_table_from(bits)?, limits);
        let (globals, load, call) = chunk.set_mode(ChunkMode::Text).call(arguments)?;
        Ok(LibraryRuntime { globals, load, call })
    }
}

/// Each function of a loaded library, with its callback.
pub(crate) fn registered(entries: &Table) -> mlua::Result<Vec<(FunctionInfo, Function)>> {
    let read = |entry: mlua::Result<Table>| {
        let entry = entry?;
        let description: Option<LuaString> = entry.raw_get("description")?;
        let info = FunctionInfo {
            name: entry.raw_get("function_name")?,
            description: description.map(|text| Bytes::copy_from_slice(&text.as_bytes())),
            flags: entry.raw_get("flags")?,
        };
        Ok((info, entry.raw_get("callback")?))
    };
    entries.sequence_values().map(read).collect()
}

/// The name and the bytecode of a library.
pub(crate) fn compile_library(text: &[u8]) -> Result<(String, Vec<u8>), RespValue> {
    check_size("library", text)?;
    if !text.starts_with(b"#!") {
        return Err(RespValue::error("ERR Missing library metadata"));
    }
    let invalid = || RespValue::error("ERR Invalid library metadata");
    let (line, body) = text.split_at(memchr::memchr(b'\n', text).ok_or_else(invalid)?);
    let words = split_words(line).ok_or_else(invalid)?;
    let (engine, options) = words.split_first().expect("the line starts with `#!`");
    let name = name_in(options)?;
    if !engine.eq_ignore_ascii_case(b"#!lua") {
        return Err(quoting("Engine '", &[&engine[2..], b"' not found"].concat()));
    }
    Ok((name, bytecode_of(body, "Error compiling function: user_function:")?))
}

fn name_in(options: &[Vec<u8>]) -> Result<String, RespValue> {
    let mut name = None;
    for option in options {
        let value =
            option.split_at_checked(5).filter(|(key, _)| key.eq_ignore_ascii_case(b"name="));
        let (_, value) = value.ok_or_else(|| quoting("Invalid metadata value given: ", option))?;
        if name.replace(value).is_some() {
            let text = "ERR Invalid metadata value, name argument was given multiple times";
            return Err(RespValue::error(text));
        }
    }
    let name = name.ok_or_else(|| RespValue::error("ERR Library name was not given"))?;
    if name.is_empty() || !name.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_') {
        Err(RespValue::error(format!("ERR {BAD_NAME}")))
    } else if name.len() > NAME_BYTES_MAX {
        Err(RespValue::error(format!("ERR a name has at most {NAME_BYTES_MAX} bytes")))
    } else {
        Ok(String::from_utf8_lossy(name).into_owned())
    }
}
