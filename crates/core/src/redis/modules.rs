//! The families that Redis 8 ships as modules. They are built in here, but libraries probe for the modules' names.

use crate::types::RespValue;

/// The release of the modules whose commands the families have: 8.0.0.
pub const MODULE_VERSION: i64 = 80_000;

/// The name of each module, and the prefix of its commands.
const MODULES: [(&str, &str); 2] = [("bf", "bf."), ("ReJSON", "json.")];

/// The prefixes of the other modules' commands. Redis has the first four in `bf`.
const ABSENT_FAMILIES: [(&str, &str); 6] = [
    ("cf.", "cuckoo filters"),
    ("cms.", "count-min sketches"),
    ("tdigest.", "t-digests"),
    ("topk.", "top-k lists"),
    ("ft.", "search indexes"),
    ("ts.", "time series"),
];

/// The modules whose commands are built in.
pub fn module_names() -> impl Iterator<Item = &'static str> {
    MODULES.into_iter().map(|(name, _)| name)
}

/// The module of a command, whose name is in lower case.
pub fn module_of(command: &str) -> Option<&'static str> {
    MODULES.into_iter().find(|(_, prefix)| command.starts_with(prefix)).map(|(name, _)| name)
}

/// The reply of `MODULE LIST`, which `HELLO` has too.
pub fn module_list() -> RespValue {
    let modules = module_names().map(|name| {
        RespValue::Map(vec![
            (RespValue::text("name"), RespValue::text(name)),
            (RespValue::text("ver"), RespValue::Integer(MODULE_VERSION)),
            (RespValue::text("path"), RespValue::text("")),
            (RespValue::text("args"), RespValue::Array(Vec::new())),
        ])
    });
    RespValue::Array(modules.collect())
}

/// The feature that an unknown command belongs to, if Redis has it in a module.
pub(super) fn absent_family(command: &[u8]) -> Option<&'static str> {
    ABSENT_FAMILIES.into_iter().find_map(|(prefix, family)| {
        command.get(..prefix.len())?.eq_ignore_ascii_case(prefix.as_bytes()).then_some(family)
    })
}
