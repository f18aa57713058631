//! The libraries that Redis 7.0 gives to scripts: `bit`, `cjson`, `cmsgpack` and `struct`.
//!
//! Results and error texts are those of Redis on x86-64, on every platform.

mod bit;
mod buffer;
mod call;
mod cjson;
mod cmsgpack;
pub(crate) mod number_format;
mod struct_pack;
#[cfg(test)]
mod tests;

use mlua::{Lua, Result};

use crate::copy_limit::CopyLimit;

/// Sets the four libraries as globals, each a read-only table.
pub(crate) fn install(lua: &Lua) -> Result<()> {
    call::install(lua)?;
    let libraries = [
        ("bit", bit::library(lua)?),
        ("cjson", cjson::library(lua)?),
        ("cmsgpack", cmsgpack::library(lua)?),
        ("struct", struct_pack::library(lua)?),
    ];
    for (name, library) in libraries {
        library.set_readonly(true);
        lua.globals().raw_set(name, library)?;
    }
    Ok(())
}

/// Resets the settings that the previous script changed, and bounds each buffer of the next one.
pub(crate) fn begin_run(lua: &Lua, copies: CopyLimit) {
    buffer::set_limit(lua, copies);
    cjson::reset_settings(lua);
}
