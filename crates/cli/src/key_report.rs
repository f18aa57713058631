//! Names on standard error each key or library that an import or export skips, or that differs.

use std::io::{self, Write as _, stderr};

pub(crate) fn name_key(database: u32, key: &[u8], why: &str) -> io::Result<()> {
    name_failure(&format!("database {database}, key"), key, why)
}

pub(crate) fn name_library(name: &[u8], why: &str) -> io::Result<()> {
    name_failure("function library", name, why)
}

pub(crate) fn name_failure(what: &str, name: &[u8], why: &str) -> io::Result<()> {
    let (name, why) = (name.escape_ascii(), why.replace(char::is_control, " "));
    // Hides `BrokenPipe`, which would end the unfinished command with exit code 0.
    writeln!(stderr(), "{what} \"{name}\": {why}").map_err(io::Error::other)
}
