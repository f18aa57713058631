//! The settings of `cjson`, and the functions that read and change them.

use mlua::{IntoLuaMulti, MultiValue, Result, Value};

use crate::libraries::call::Call;

const INTEGER_MAX: usize = i32::MAX as usize;

#[derive(Clone, Copy)]
pub(super) struct JsonSettings {
    /// Whether an excessively sparse array becomes an object, and not an error.
    pub(super) sparse_convert: bool,
    /// An array is excessively sparse if its highest index exceeds both `sparse_safe` and this
    /// many times its count of values. Zero allows every array.
    pub(super) sparse_ratio: usize,
    pub(super) sparse_safe: usize,
    pub(super) encode_depth_max: usize,
    pub(super) decode_depth_max: usize,
    pub(super) number_precision: usize,
    pub(super) encode_invalid_numbers: Switch,
    pub(super) decode_invalid_numbers: bool,
    /// Only reported: no buffer outlives its call.
    keep_buffer: bool,
}

impl Default for JsonSettings {
    fn default() -> Self {
        Self {
            sparse_convert: false,
            sparse_ratio: 2,
            sparse_safe: 10,
            encode_depth_max: 1000,
            decode_depth_max: 1000,
            number_precision: 14,
            encode_invalid_numbers: Switch::Off,
            decode_invalid_numbers: true,
            keep_buffer: true,
        }
    }
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Switch {
    Off,
    On,
    /// Writes `null` for a number that JSON cannot express.
    Null,
}

/// Changes the settings for which the call has an argument, and returns the current values.
type Update = fn(&Call, &mut JsonSettings) -> Result<MultiValue>;

/// Name, most arguments and body of each function.
pub(super) const FUNCTIONS: [(&str, usize, Update); 7] = [
    ("encode_sparse_array", 3, |call, settings| {
        let convert = update_flag(call, &mut settings.sparse_convert)?;
        let ratio = update_integer(call, 2, &mut settings.sparse_ratio, 0, INTEGER_MAX)?;
        let safe = update_integer(call, 3, &mut settings.sparse_safe, 0, INTEGER_MAX)?;
        (convert, ratio, safe).into_lua_multi(call.lua)
    }),
    ("encode_max_depth", 1, |call, settings| {
        update_integer(call, 1, &mut settings.encode_depth_max, 1, INTEGER_MAX)?
            .into_lua_multi(call.lua)
    }),
    ("decode_max_depth", 1, |call, settings| {
        update_integer(call, 1, &mut settings.decode_depth_max, 1, INTEGER_MAX)?
            .into_lua_multi(call.lua)
    }),
    ("encode_number_precision", 1, |call, settings| {
        update_integer(call, 1, &mut settings.number_precision, 1, 14)?.into_lua_multi(call.lua)
    }),
    ("encode_keep_buffer", 1, |call, settings| {
        update_flag(call, &mut settings.keep_buffer)?.into_lua_multi(call.lua)
    }),
    ("decode_invalid_numbers", 1, |call, settings| {
        update_flag(call, &mut settings.decode_invalid_numbers)?.into_lua_multi(call.lua)
    }),
    ("encode_invalid_numbers", 1, |call, settings| {
        if let Some(switch) = switch(call, true)? {
            settings.encode_invalid_numbers = switch;
        }
        match settings.encode_invalid_numbers {
            Switch::Null => "null".into_lua_multi(call.lua),
            switch => (switch == Switch::On).into_lua_multi(call.lua),
        }
    }),
];

fn update_integer(
    call: &Call,
    position: usize,
    setting: &mut usize,
    min: usize,
    max: usize,
) -> Result<usize> {
    let value = usize::try_from(call.integer_or(position, *setting as i64)?).ok();
    // Redis names the first argument, whichever is out of range.
    *setting = value.filter(|value| (min..=max).contains(value)).ok_or_else(|| {
        call.bad_argument(1, format_args!("expected integer between {min} and {max}"))
    })?;
    Ok(*setting)
}

fn update_flag(call: &Call, setting: &mut bool) -> Result<bool> {
    if let Some(switch) = switch(call, false)? {
        *setting = switch == Switch::On;
    }
    Ok(*setting)
}

/// The first argument, if there is one.
fn switch(call: &Call, allows_null: bool) -> Result<Option<Switch>> {
    match call.argument(1) {
        None | Some(Value::Nil) => Ok(None),
        Some(Value::Boolean(on)) => Ok(Some(if *on { Switch::On } else { Switch::Off })),
        Some(_) => match &*call.string(1)?.as_bytes() {
            b"on" => Ok(Some(Switch::On)),
            b"off" => Ok(Some(Switch::Off)),
            b"null" if allows_null => Ok(Some(Switch::Null)),
            other => {
                let start = String::from_utf8_lossy(&other[..other.len().min(128)]);
                Err(call.bad_argument(1, format_args!("invalid option '{start}'")))
            }
        },
    }
}
