//! Errors as a script and its client see them.

use std::fmt::Display;

use mlua::{Error, Lua, Value};
use raftcache_core::types::RespValue;

use crate::convert::{error_line, root_cause, text_of};
use crate::interrupt::{Limits, Stop};
use crate::wording::in_lua_words;

/// Chunk names. Luau puts them, without the `=`, before its messages.
pub(crate) const SCRIPT_CHUNK: &str = "=user_script";
pub(crate) const LIBRARY_CHUNK: &str = "=user_function";
pub(crate) const PRELUDE_CHUNK: &str = "=raftcache_prelude";

/// Luau's message when an allocation fails. A handler has no other way to tell that error.
pub(crate) const OUT_OF_MEMORY: &str = "not enough memory";

const READ_ONLY_LUAU: &[u8] = b"attempt to modify a readonly table";
const READ_ONLY_REDIS: &[u8] = b"Attempt to modify a readonly table";

/// Frames searched for the script's own. Only the prelude and builtins lie above it.
const FRAMES_MAX: usize = 16;

/// Where the script was when an error was raised.
#[derive(Clone, Copy, Default)]
pub(crate) struct Position {
    pub(crate) line: Option<usize>,
    /// The name of the chunk with that line.
    chunk: &'static str,
    /// `pcall` called the failing builtin itself. Lua 5.1 then puts no position before the message.
    called_by_pcall: bool,
}

impl Position {
    /// Reads the stack; for a message handler.
    pub(crate) fn of_error(lua: &Lua) -> Self {
        let mut position = Position::default();
        for level in 1..FRAMES_MAX {
            let frame = lua.inspect_stack(level, |frame| {
                let is_here = |chunk: &&str| frame.source().source.as_deref() == Some(*chunk);
                if let Some(chunk) = [SCRIPT_CHUNK, LIBRARY_CHUNK].into_iter().find(is_here) {
                    (position.chunk, position.line) = (&chunk[1..], frame.current_line());
                } else if frame.names().name.as_deref() == Some("xpcall") {
                    position.called_by_pcall = true;
                }
            });
            if frame.is_none() || position.line.is_some() {
                break;
            }
        }
        position
    }

    fn before(self, lua: &Lua, message: &[u8]) -> mlua::Result<Value> {
        let prefix = match self.line {
            Some(line) if !self.called_by_pcall => format!("{}:{line}: ", self.chunk),
            _ => String::new(),
        };
        lua.create_string([prefix.as_bytes(), message].concat()).map(Value::String)
    }
}

/// Turns a raised value into the one that Redis raises. An error of a Rust function becomes a string, and a
/// position in the prelude becomes one in the script. A memory error stops the run.
pub(crate) fn normalize(
    lua: &Lua,
    limits: &Limits,
    position: Position,
    raised: Value,
) -> mlua::Result<Value> {
    let normal = match &raised {
        Value::Error(error) => match root_cause(error) {
            Error::MemoryError(_) => return Err(limits.stop(Stop::Memory)),
            Error::RuntimeError(text) => {
                let text = text.split("\nstack traceback:").next().unwrap_or(text);
                position.before(lua, text.as_bytes())
            }
            other => position.before(lua, other.to_string().as_bytes()),
        },
        Value::String(text) => {
            let text = text.as_bytes();
            if *text == *OUT_OF_MEMORY.as_bytes() {
                return Err(limits.stop(Stop::Memory));
            }
            let reworded = reworded(lua, &text);
            let text: &[u8] = reworded.as_ref().map_or(&text[..], |text| text.as_bytes());
            if let Some(message) = strip_prelude_position(text) {
                position.before(lua, message)
            } else if let Some(prefix) = text.strip_suffix(READ_ONLY_LUAU) {
                lua.create_string([prefix, READ_ONLY_REDIS].concat()).map(Value::String)
            } else if reworded.is_some() {
                lua.create_string(text).map(Value::String)
            } else {
                return Ok(raised.clone());
            }
        }
        _ => return Ok(raised),
    };
    // Only an allocation can have failed.
    normal.map_err(|_| limits.stop(Stop::Memory))
}

/// The text of Lua 5.1 for an error of Luau. A text that the script has raised stays as it is.
fn reworded(lua: &Lua, text: &[u8]) -> Option<String> {
    let raiser = lua.inspect_stack(1, |frame| frame.names().name.as_deref().map(str::to_owned))?;
    if matches!(raiser.as_deref(), Some("error" | "assert")) {
        return None;
    }
    let text = str::from_utf8(text).ok()?;
    let (position, message) = text.split_at(text.find(": ").map_or(0, |at| at + 2));
    let message = in_lua_words(message, raiser.as_deref().unwrap_or("?"))?;
    Some(format!("{position}{message}"))
}

fn strip_prelude_position(text: &[u8]) -> Option<&[u8]> {
    let rest = text.strip_prefix(&PRELUDE_CHUNK.as_bytes()[1..])?.strip_prefix(b":")?;
    let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
    rest[digits..].strip_prefix(b": ")
}

/// The text of the normalized error `raised`, with its code.
pub(crate) fn message_of(raised: &Value) -> mlua::Result<String> {
    Ok(match raised {
        Value::Table(table) => match text_of(&table.raw_get("err")?) {
            Some(text) => error_line(&text),
            None => "ERR unknown error".to_owned(),
        },
        Value::Boolean(value) => format!("ERR {value}"),
        other => match text_of(other) {
            Some(text) => format!("ERR {}", error_line(&text)),
            None => format!("ERR {}", other.type_name()),
        },
    })
}

/// The reply of a script that ended with `raised`. `name` is its digest, or the name of its function.
pub(crate) fn error_reply(
    raised: &Value,
    name: &dyn Display,
    position: Position,
) -> mlua::Result<RespValue> {
    let message = message_of(raised)?;
    Ok(RespValue::error(match position.line {
        Some(line) => format!("{message} script: {name}, on @{}:{line}.", position.chunk),
        None => format!("{message} script: {name}"),
    }))
}
