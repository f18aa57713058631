//! Lua values <-> the arguments of commands, and replies.

use std::ffi::c_void;

use bytes::Bytes;
use mlua::{Error, IntoLua, Lua, LuaString, Table, Value};
use raftcache_core::types::double::DoubleText;
use raftcache_core::types::script::{
    Abort, Halted, REPLY_DEPTH_MAX, REPLY_ELEMENT_BYTES, ScriptHost,
};
use raftcache_core::types::{FlatElement, FlatReply, RespValue};

use crate::heap_limit::{VALUE_BYTES_MAX, build_within};
use crate::libraries::number_format::format_g;

/// Digits of a number in `tostring`.
pub(crate) const TEXT_DIGITS: usize = 14;

/// Elements of a reply between two polls.
const POLL_ELEMENTS: usize = 1024;

/// The protocol that `redis.setresp` chose.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) enum Resp {
    #[default]
    Two,
    Three,
}

/// Lua has one type of number, which mlua splits in two.
pub(crate) fn number_of(value: &Value) -> Option<f64> {
    match *value {
        Value::Integer(number) => Some(number as f64),
        Value::Number(number) => Some(number),
        _ => None,
    }
}

fn bytes_of(value: &Value, print: fn(f64) -> Bytes) -> Option<Bytes> {
    match value {
        Value::String(text) => Some(Bytes::copy_from_slice(&text.as_bytes())),
        other => number_of(other).map(print),
    }
}

/// A string, or a number as Lua 5.1 turns it into one.
pub(crate) fn text_of(value: &Value) -> Option<Bytes> {
    bytes_of(value, |number| format_g(number, TEXT_DIGITS).into())
}

/// A string, or a number with the digits that tell it from any other. As in Redis, -0 becomes 0.
pub(crate) fn argument_of(value: &Value) -> Option<Bytes> {
    bytes_of(value, |number| Bytes::copy_from_slice(DoubleText::new(number + 0.0).as_bytes()))
}

/// Text for a line of the protocol: up to the first zero byte, with spaces for line breaks.
fn line(text: &[u8]) -> Vec<u8> {
    let unbroken = |&byte| if byte == b'\r' || byte == b'\n' { b' ' } else { byte };
    text.iter().take_while(|&&byte| byte != 0).map(unbroken).collect()
}

pub(crate) fn error_line(text: &[u8]) -> String {
    String::from_utf8_lossy(&line(text)).into_owned()
}

/// The names of the fields that make a table a special reply. Made once: a lookup then hashes no string.
pub(crate) struct Fields {
    err: LuaString,
    ok: LuaString,
    double: LuaString,
    big_number: LuaString,
    verbatim_string: LuaString,
    map: LuaString,
    set: LuaString,
}

impl Fields {
    pub(crate) fn new(lua: &Lua) -> mlua::Result<Self> {
        Ok(Fields {
            err: lua.create_string("err")?,
            ok: lua.create_string("ok")?,
            double: lua.create_string("double")?,
            big_number: lua.create_string("big_number")?,
            verbatim_string: lua.create_string("verbatim_string")?,
            map: lua.create_string("map")?,
            set: lua.create_string("set")?,
        })
    }
}

/// Turns a command's reply into a Lua value.
pub(crate) struct ToLua<'a> {
    pub(crate) lua: &'a Lua,
    pub(crate) fields: &'a Fields,
    pub(crate) resp: Resp,
}

impl ToLua<'_> {
    pub(crate) fn reply(&self, reply: &RespValue) -> mlua::Result<Value> {
        match reply {
            RespValue::Integer(_) | RespValue::Null => self.value(reply),
            _ => build_within(self.lua, heap_bytes_max(reply), || self.value(reply)),
        }
    }

    fn value(&self, reply: &RespValue) -> mlua::Result<Value> {
        let fields = self.fields;
        match (reply, self.resp) {
            (RespValue::Simple(text), _) => self.tagged(&fields.ok, self.string(text)?),
            (RespValue::Status(text), _) => self.tagged(&fields.ok, self.string(text)?),
            (RespValue::Error(text), _) => self.tagged(&fields.err, self.string(text.as_str())?),
            (RespValue::Integer(number), _) => Ok(Value::Number(*number as f64)),
            (RespValue::Bulk(text), _)
            | (RespValue::BigNumber(text) | RespValue::Verbatim(_, text), Resp::Two) => {
                self.string(text)
            }
            (RespValue::Array(items) | RespValue::Push(items), _)
            | (RespValue::Set(items), Resp::Two) => self.array(items.len(), items.iter()),
            (RespValue::Null | RespValue::NullArray, Resp::Two) => Ok(Value::Boolean(false)),
            (RespValue::Null | RespValue::NullArray, Resp::Three) => Ok(Value::Nil),
            (RespValue::Bool(value), Resp::Two) => Ok(Value::Number(f64::from(*value))),
            (RespValue::Bool(value), Resp::Three) => Ok(Value::Boolean(*value)),
            (RespValue::Double(number), Resp::Two) => {
                self.string(DoubleText::new(*number).as_bytes())
            }
            (RespValue::Double(number), Resp::Three) => self.tagged(&fields.double, *number),
            (RespValue::BigNumber(digits), Resp::Three) => {
                self.tagged(&fields.big_number, self.string(digits)?)
            }
            (RespValue::Verbatim(format, text), Resp::Three) => {
                let parts = [("format", self.string(format)?), ("string", self.string(text)?)];
                self.tagged(&fields.verbatim_string, self.lua.create_table_from(parts)?)
            }
            (RespValue::Map(pairs), Resp::Two) => {
                self.array(2 * pairs.len(), pairs.iter().flat_map(|(key, value)| [key, value]))
            }
            (RespValue::ByProtocol(forms), Resp::Two) => self.value(&forms.resp2),
            (RespValue::ByProtocol(forms), Resp::Three) => self.value(&forms.resp3),
            (RespValue::Flat(flat), Resp::Two) => self.flat_array(flat),
            (RespValue::Flat(flat), Resp::Three) => self.value(&flat.expand()),
            (RespValue::NestedMap(pairs), Resp::Two) => {
                let array = self.lua.create_table_with_capacity(pairs.len(), 0)?;
                for (key, value) in pairs {
                    array.raw_push(self.array(2, [key, value].into_iter())?)?;
                }
                Ok(Value::Table(array))
            }
            (RespValue::Map(pairs) | RespValue::NestedMap(pairs), Resp::Three) => {
                let map = self.lua.create_table_with_capacity(0, pairs.len())?;
                for (key, value) in pairs {
                    map.raw_set(self.value(key)?, self.value(value)?)?;
                }
                self.tagged(&fields.map, map)
            }
            (RespValue::Set(members), Resp::Three) => {
                let set = self.lua.create_table_with_capacity(0, members.len())?;
                for member in members {
                    set.raw_set(self.value(member)?, true)?;
                }
                self.tagged(&fields.set, set)
            }
        }
    }

    fn flat_array(&self, flat: &FlatReply) -> mlua::Result<Value> {
        let array = self.lua.create_table_with_capacity(flat.count(), 0)?;
        for (index, element) in flat.iter().enumerate() {
            let value = match element {
                FlatElement::Bulk(text) => self.string(text),
                FlatElement::Double(number) => self.value(&RespValue::Double(number)),
                FlatElement::Null => self.value(&RespValue::Null),
            };
            array.raw_seti(index + 1, value?)?;
        }
        Ok(Value::Table(array))
    }

    fn string(&self, text: impl AsRef<[u8]>) -> mlua::Result<Value> {
        self.lua.create_string(text).map(Value::String)
    }

    fn tagged(&self, field: &LuaString, value: impl IntoLua) -> mlua::Result<Value> {
        let table = self.lua.create_table_with_capacity(0, 1)?;
        table.raw_set(field, value)?;
        Ok(Value::Table(table))
    }

    fn array<'r>(
        &self,
        len: usize,
        items: impl Iterator<Item = &'r RespValue>,
    ) -> mlua::Result<Value> {
        let array = self.lua.create_table_with_capacity(len, 0)?;
        for (index, item) in items.enumerate() {
            array.raw_seti(index + 1, self.value(item)?)?;
        }
        Ok(Value::Table(array))
    }
}

/// The most heap that `ToLua` takes for a reply.
fn heap_bytes_max(reply: &RespValue) -> usize {
    // An element can be a value inside two tables.
    const ELEMENT_BYTES: usize = 3 * VALUE_BYTES_MAX;
    let content_bytes = match reply {
        RespValue::Simple(text) => text.len(),
        RespValue::Error(text) => text.len(),
        RespValue::Status(text) => text.len(),
        RespValue::Bulk(text) | RespValue::BigNumber(text) | RespValue::Verbatim(_, text) => {
            text.len()
        }
        RespValue::Array(items) | RespValue::Push(items) | RespValue::Set(items) => {
            items.iter().map(heap_bytes_max).sum()
        }
        RespValue::Map(pairs) | RespValue::NestedMap(pairs) => {
            pairs.iter().map(|(key, value)| heap_bytes_max(key) + heap_bytes_max(value)).sum()
        }
        RespValue::ByProtocol(forms) => {
            heap_bytes_max(&forms.resp2).max(heap_bytes_max(&forms.resp3))
        }
        RespValue::Flat(flat) => flat
            .iter()
            .map(|element| match element {
                FlatElement::Bulk(text) => ELEMENT_BYTES + text.len(),
                FlatElement::Double(_) | FlatElement::Null => ELEMENT_BYTES,
            })
            .sum(),
        RespValue::Integer(_)
        | RespValue::Double(_)
        | RespValue::Bool(_)
        | RespValue::Null
        | RespValue::NullArray => 0,
    };
    ELEMENT_BYTES + content_bytes
}

pub(crate) fn root_cause(mut error: &Error) -> &Error {
    while let Error::CallbackError { cause, .. }
    | Error::BadArgument { cause, .. }
    | Error::WithContext { cause, .. } = error
    {
        error = cause;
    }
    error
}

/// A fault of the interpreter, or a failed allocation.
pub(crate) fn abort_of(error: mlua::Error) -> Abort {
    match root_cause(&error) {
        mlua::Error::MemoryError(_) => Abort::Memory,
        other => Abort::Internal(other.to_string()),
    }
}

/// Turns a script's result into its reply. It reads tables raw, so no code of the script runs.
pub(crate) struct ToReply<'a> {
    fields: &'a Fields,
    resp: Resp,
    host: &'a mut dyn ScriptHost,
    bytes_left: usize,
    elements: usize,
    /// The tables around the current value.
    path: Vec<*const c_void>,
}

impl<'a> ToReply<'a> {
    pub(crate) fn new(
        fields: &'a Fields,
        resp: Resp,
        host: &'a mut dyn ScriptHost,
        bytes_max: usize,
    ) -> Self {
        ToReply { fields, resp, host, bytes_left: bytes_max, elements: 0, path: Vec::new() }
    }

    pub(crate) fn reply(&mut self, value: &Value) -> Result<RespValue, Abort> {
        self.spend(REPLY_ELEMENT_BYTES)?;
        self.elements += 1;
        if self.elements.is_multiple_of(POLL_ELEMENTS) {
            self.host.poll().map_err(|Halted| Abort::Halted)?;
        }
        Ok(match value {
            Value::String(text) => RespValue::Bulk(self.copy(text)?),
            Value::Boolean(value) if self.resp == Resp::Three => RespValue::Bool(*value),
            Value::Boolean(true) => RespValue::Integer(1),
            Value::Table(table) => match self.scalar(table)? {
                Some(scalar) => scalar,
                None => self.nested(table)?,
            },
            other => number_of(other).map_or(RespValue::Null, truncate),
        })
    }

    fn spend(&mut self, bytes: usize) -> Result<(), Abort> {
        self.bytes_left = self.bytes_left.checked_sub(bytes).ok_or(Abort::ReplySize)?;
        Ok(())
    }

    fn copy(&mut self, text: &LuaString) -> Result<Bytes, Abort> {
        let text = text.as_bytes();
        self.spend(text.len())?;
        Ok(Bytes::copy_from_slice(&text))
    }

    /// The reply of a table that stands for one value.
    fn scalar(&mut self, table: &Table) -> Result<Option<RespValue>, Abort> {
        let fields = self.fields;
        if let Value::String(text) = field(table, &fields.err)? {
            let text = self.copy(&text)?;
            let error = error_line(&text);
            // Replacement characters are longer than the bytes that they replace.
            self.spend(error.len().saturating_sub(text.len()))?;
            return Ok(Some(RespValue::error(error)));
        }
        if let Value::String(text) = field(table, &fields.ok)? {
            return Ok(Some(RespValue::Status(line(&self.copy(&text)?).into())));
        }
        if let Some(number) = number_of(&field(table, &fields.double)?) {
            return Ok(Some(RespValue::Double(number)));
        }
        if let Value::String(digits) = field(table, &fields.big_number)? {
            return Ok(Some(RespValue::BigNumber(line(&self.copy(&digits)?).into())));
        }
        if let Value::Table(parts) = field(table, &fields.verbatim_string)?
            && let Value::String(name) = field(&parts, "format")?
            && let Value::String(text) = field(&parts, "string")?
        {
            let mut format = [b' '; 3];
            format.iter_mut().zip(name.as_bytes().iter()).for_each(|(to, from)| *to = *from);
            return Ok(Some(RespValue::Verbatim(format, self.copy(&text)?)));
        }
        Ok(None)
    }

    fn nested(&mut self, table: &Table) -> Result<RespValue, Abort> {
        if self.path.contains(&table.to_pointer()) {
            return Err(Abort::ReplySize);
        }
        if self.path.len() >= REPLY_DEPTH_MAX {
            let text = "ERR reached lua stack limit";
            self.spend(text.len())?;
            return Ok(RespValue::error(text));
        }
        self.path.push(table.to_pointer());
        let reply = self.collection(table);
        self.path.pop();
        reply
    }

    fn collection(&mut self, table: &Table) -> Result<RespValue, Abort> {
        if let Value::Table(map) = field(table, &self.fields.map)? {
            let pairs = map.pairs::<Value, Value>().map(|pair| {
                let (key, value) = pair.map_err(abort_of)?;
                Ok((self.reply(&key)?, self.reply(&value)?))
            });
            return pairs.collect::<Result<_, _>>().map(RespValue::Map);
        }
        if let Value::Table(set) = field(table, &self.fields.set)? {
            let members =
                set.pairs::<Value, Value>().map(|pair| self.reply(&pair.map_err(abort_of)?.0));
            return members.collect::<Result<_, _>>().map(RespValue::Set);
        }
        let items =
            table.sequence_values::<Value>().map(|item| self.reply(&item.map_err(abort_of)?));
        items.collect::<Result<_, _>>().map(RespValue::Array)
    }
}

fn field(table: &Table, name: impl IntoLua) -> Result<Value, Abort> {
    table.raw_get(name).map_err(abort_of)
}

/// Drops the fraction. A number out of range gives the smallest integer, as in Redis on x86-64.
fn truncate(number: f64) -> RespValue {
    let fits = number.abs() < -(i64::MIN as f64);
    RespValue::Integer(if fits { number as i64 } else { i64::MIN })
}
