//! The error replies of the JSON commands.

use raftcache_json::{Error, path};

use crate::redis::parse::printable;
use crate::types::RespValue;

/// After `Error::OverBudget` the call's runner replaces the reply by the error that names the limit.
impl From<Error> for RespValue {
    #[cold]
    fn from(error: Error) -> Self {
        RespValue::error(format!("ERR {error}").replace(['\r', '\n'], " "))
    }
}

pub(super) fn no_key() -> RespValue {
    RespValue::error("ERR could not perform this operation on a key that doesn't exist")
}

pub(super) fn not_at_root() -> RespValue {
    RespValue::error("ERR new objects must be created at the root")
}

/// A legacy path in the form of a JSONPath. Redis quotes this form in most errors.
pub(super) fn normalized(path: &[u8]) -> Vec<u8> {
    path::normalized(printable(path).as_bytes()).into_bytes()
}

pub(super) fn no_path(path: &[u8]) -> RespValue {
    RespValue::error(format!("ERR Path '{}' does not exist", printable(path)))
}

pub(super) fn no_path_or(path: &[u8], problem: &str) -> RespValue {
    RespValue::error(format!("ERR Path '{}' does not exist or {problem}", printable(path)))
}

pub(super) fn wrong_value(expected: &str, found: &str) -> RespValue {
    RespValue::error(format!(
        "WRONGTYPE wrong type of path value - expected {expected} but found {found}"
    ))
}
