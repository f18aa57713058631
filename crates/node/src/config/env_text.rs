//! The names of variables, and their text as shells and env files pass it on.

use raftcache_admin_model::user_input::unquoted;

pub(super) const PREFIX: &str = "RAFTCACHE_";
/// Separates sections in the name of a variable.
pub(super) const SEPARATOR: &str = "__";

/// The variable that sets a key.
pub(super) fn variable(key: &str) -> String {
    format!("{PREFIX}{}", key.replace('.', SEPARATOR).to_ascii_uppercase())
}

pub(super) fn value<'a>(env: &'a [(String, String)], name: &str) -> Option<&'a str> {
    env.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
}

/// A boolean as TOML, Redis, YAML and shells write it.
pub(super) fn switch(text: &str) -> Option<bool> {
    match unquoted(text).to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Some(true),
        "false" | "no" | "off" | "0" => Some(false),
        _ => None,
    }
}
