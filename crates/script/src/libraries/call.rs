//! One call of a library function: its arguments, read as Lua 5.1 reads them, and its bounds.

use std::cell::Cell;
use std::fmt::Display;

use mlua::{Error, Function, IntoLuaMulti, Lua, LuaString, MultiValue, Result, Table, Value};

use super::buffer;
use super::number_format::format_g;
use crate::convert::number_of;

/// The deepest nesting of tables. Encoders and decoders recurse on the thread's stack.
pub(super) const DEPTH_MAX: usize = 1000;
/// The most arguments or results of a call: the size of a C function's stack in Redis's Lua.
pub(super) const VALUES_MAX: usize = 8000;
/// Bounds the time of a call. A step is about the work of reading or writing one value.
pub(super) const STEPS_MAX: usize = 1_000_000;
/// A call has `STEPS_MAX` for each such unit of the script's memory.
const MEMORY_UNIT_BYTES: usize = 64 << 20;
const STEPS_PER_CHECKPOINT: usize = 256;
/// Converting a string to a number reads the whole string.
const BYTES_PER_STEP: usize = 32;

/// An empty Lua function. The VM runs its interrupt, which enforces the script's time limit, only
/// in Lua code.
struct Checkpoint(Function);

pub(super) fn install(lua: &Lua) -> Result<()> {
    lua.set_app_data(Checkpoint(lua.load("return").set_name("=checkpoint").into_function()?));
    Ok(())
}

/// Adds the function `name` to `library`.
pub(super) fn define<R: IntoLuaMulti>(
    lua: &Lua,
    library: &Table,
    name: &'static str,
    body: impl Fn(&Call) -> Result<R> + 'static,
) -> Result<()> {
    let function = lua.create_function(move |lua, arguments: MultiValue| {
        if arguments.len() > VALUES_MAX {
            return Err(Error::runtime(format!("more than {VALUES_MAX} arguments to '{name}'")));
        }
        body(&Call { lua, name, arguments, steps: Cell::new(0) })
    })?;
    library.raw_set(name, function)
}

/// Positions of arguments start at 1, as in Lua's messages.
pub(super) struct Call<'a> {
    pub(super) lua: &'a Lua,
    pub(super) arguments: MultiValue,
    name: &'static str,
    steps: Cell<usize>,
}

impl Call<'_> {
    /// Counts work against [`STEPS_MAX`] and the script's time limit.
    #[inline]
    pub(super) fn spend(&self, steps: usize) -> Result<()> {
        let before = self.steps.replace(self.steps.get() + steps);
        if before / STEPS_PER_CHECKPOINT == self.steps.get() / STEPS_PER_CHECKPOINT {
            return Ok(());
        }
        self.checkpoint()
    }

    #[cold]
    fn checkpoint(&self) -> Result<()> {
        let steps_max = STEPS_MAX * (buffer::limit(self.lua).bytes_max / MEMORY_UNIT_BYTES).max(1);
        if self.steps.get() > steps_max {
            let name = self.name;
            let text =
                format!("too many values for one call of '{name}' (limit: {steps_max} steps)");
            return Err(Error::runtime(text));
        }
        let checkpoint = self.lua.app_data_ref::<Checkpoint>().map(|function| function.0.clone());
        checkpoint.map_or(Ok(()), |function| function.call(()))
    }

    pub(super) fn argument(&self, position: usize) -> Option<&Value> {
        self.arguments.get(position - 1)
    }

    /// Whether the argument is neither missing nor `nil`.
    pub(super) fn has(&self, position: usize) -> bool {
        self.argument(position).is_some_and(|value| !value.is_nil())
    }

    /// A number, or a string that holds one.
    pub(super) fn number(&self, position: usize) -> Result<f64> {
        let number = self.argument(position).map_or(Ok(None), |value| self.coerce_number(value))?;
        number.ok_or_else(|| self.wrong_type(position, "number"))
    }

    /// A number without its fraction.
    pub(super) fn integer(&self, position: usize) -> Result<i64> {
        Ok(self.number(position)? as i64)
    }

    pub(super) fn integer_or(&self, position: usize, default: i64) -> Result<i64> {
        if self.has(position) { self.integer(position) } else { Ok(default) }
    }

    /// A string, or a number as Lua 5.1 prints it.
    pub(super) fn string(&self, position: usize) -> Result<LuaString> {
        let value = self.argument(position);
        if let Some(Value::String(string)) = value {
            return Ok(string.clone());
        }
        let number =
            value.and_then(number_of).ok_or_else(|| self.wrong_type(position, "string"))?;
        self.lua.create_string(format_g(number, 14))
    }

    pub(super) fn coerce_number(&self, value: &Value) -> Result<Option<f64>> {
        let Value::String(string) = value else { return Ok(number_of(value)) };
        self.spend(string.as_bytes().len() / BYTES_PER_STEP)?;
        self.lua.coerce_number(value.clone())
    }

    pub(super) fn bad_argument(&self, position: usize, reason: impl Display) -> Error {
        Error::runtime(format!("bad argument #{position} to '{}' ({reason})", self.name))
    }

    fn wrong_type(&self, position: usize, expected: &str) -> Error {
        let found = self.argument(position).map_or("no value", type_name);
        self.bad_argument(position, format_args!("{expected} expected, got {found}"))
    }
}

/// The index of a table key that can belong to an array.
fn as_index(key: &Value) -> Option<usize> {
    match *key {
        Value::Integer(index @ 1..=0x7fff_ffff) => Some(index as usize),
        _ => None,
    }
}

/// What Lua's `type` returns.
pub(super) fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Integer(_) => "number",
        Value::LightUserData(_) | Value::Error(_) => "userdata",
        _ => value.type_name(),
    }
}

/// What an encoder needs to tell an array from a map.
#[derive(Default)]
pub(super) struct Shape {
    pub(super) key_count: usize,
    pub(super) index_max: usize,
    pub(super) has_other_keys: bool,
}

impl Shape {
    /// Spends a step on the table and on each key.
    pub(super) fn of(call: &Call, table: &Table) -> Result<Self> {
        let mut shape = Self::default();
        call.spend(1)?;
        table.for_each(|key: Value, _: bool| {
            shape.key_count += 1;
            match as_index(&key) {
                Some(index) => shape.index_max = shape.index_max.max(index),
                None => shape.has_other_keys = true,
            }
            call.spend(1)
        })?;
        Ok(shape)
    }
}
