//! The real servers that tests compare with. A name tells little: Valkey installs a `redis-server` too.

use std::fmt;
use std::process::Command;

use crate::skip;

/// The names on `PATH` under which each of them is looked for.
const NAMES: [&str; 3] = ["redis-server", "redis-server-8", "valkey-server"];

/// The server whose behaviour a test expects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Oracle {
    /// It has no TTLs of fields.
    Redis7,
    Redis8,
    Valkey9,
}

impl Oracle {
    pub const ALL: [Oracle; 3] = [Oracle::Redis7, Oracle::Redis8, Oracle::Valkey9];

    /// The program that has this version. Reports a skip if there is none.
    pub fn program(self) -> Option<&'static str> {
        find_program(&NAMES, &format!("{self}."))
    }
}

/// The start of what `--version` prints.
impl fmt::Display for Oracle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Oracle::Redis7 => "Redis server v=7.0",
            Oracle::Redis8 => "Redis server v=8.8",
            Oracle::Valkey9 => "Valkey server v=9.1",
        })
    }
}

/// The first of these programs whose `--version` starts with `version`. Reports a skip if there is none.
pub fn find_program(names: &[&'static str], version: &str) -> Option<&'static str> {
    let has_version = |name: &&str| {
        let output = Command::new(name).arg("--version").output();
        output.is_ok_and(|output| output.stdout.starts_with(version.as_bytes()))
    };
    let found = names.iter().copied().find(has_version);
    if found.is_none() {
        skip::missing(format!("{version}x as {}", names.join(" or ")));
    }
    found
}
