//! `cjson`: JSON as Lua CJSON 2.1 reads and writes it.
//!
//! `serde_json` does not fit: these strings are bytes, numbers include `0x1F` and `inf`, and
//! scripts see the texts of errors.

mod json_reader;
mod json_settings;
mod json_writer;

use std::cell::Cell;
use std::rc::Rc;

use mlua::{Lua, Result, Table, Value};

use self::json_settings::JsonSettings;
use super::call::{Call, define};

/// How many escape sequences in a string count as one step of a call.
const ESCAPES_PER_STEP: usize = 8;

/// The settings of the global `cjson`. Each result of `cjson.new()` has its own.
struct GlobalSettings(Rc<Cell<JsonSettings>>);

pub(super) fn library(lua: &Lua) -> Result<Table> {
    let settings = Rc::default();
    lua.set_app_data(GlobalSettings(Rc::clone(&settings)));
    instance(lua, &settings)
}

pub(super) fn reset_settings(lua: &Lua) {
    if let Some(settings) = lua.app_data_ref::<GlobalSettings>() {
        settings.0.set(JsonSettings::default());
    }
}

fn instance(lua: &Lua, shared: &Rc<Cell<JsonSettings>>) -> Result<Table> {
    let library = lua.create_table()?;
    library.raw_set("_NAME", "cjson")?;
    library.raw_set("_VERSION", "2.1.0")?;
    library.raw_set("null", Value::NULL)?;
    define(lua, &library, "new", |call| instance(call.lua, &Rc::default()))?;
    let settings = Rc::clone(shared);
    define(lua, &library, "encode", move |call| {
        json_writer::encode(call, settings.get(), only_argument(call)?)
    })?;
    let settings = Rc::clone(shared);
    define(lua, &library, "decode", move |call| {
        only_argument(call)?;
        json_reader::decode(call, settings.get(), &call.string(1)?.as_bytes())
    })?;
    for (name, arguments_max, update) in json_settings::FUNCTIONS {
        let shared = Rc::clone(shared);
        define(lua, &library, name, move |call| {
            if call.arguments.len() > arguments_max {
                return Err(call.bad_argument(arguments_max + 1, "found too many arguments"));
            }
            let mut settings = shared.get();
            let current = update(call, &mut settings);
            shared.set(settings);
            current
        })?;
    }
    Ok(library)
}

fn only_argument<'a>(call: &'a Call) -> Result<&'a Value> {
    let value = call.argument(1).filter(|_| call.arguments.len() == 1);
    value.ok_or_else(|| call.bad_argument(1, "expected 1 argument"))
}
