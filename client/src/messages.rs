//! Helpers that build requests. The request id is added later, so a message also serves in a batch.

use bytes::Bytes;

use super::lane::ttl;
use super::requests::Consistency;
use crate::pb;

macro_rules! message {
    ($message:ident, $module:ident, $key:expr $(, $field:ident: $value:expr)* $(,)?) => {
        $crate::pb::$message {
            key_form: Some($crate::pb::$module::KeyForm::KeyBytes($key)),
            $($field: $value,)*
            ..Default::default()
        }
    };
}

macro_rules! value_form {
    ($module:ident, $value:expr) => {
        Some(match $value {
            $crate::Value::Text(text) => $crate::pb::$module::ValueForm::Value(text),
            $crate::Value::Bytes(bytes) => $crate::pb::$module::ValueForm::ValueBytes(bytes),
        })
    };
}

pub(super) use message;
pub(super) use value_form;

pub(super) fn key(key: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(key.as_ref())
}

/// Converts a consistency for the wire: its kind, and the staleness bound if it has one.
pub(super) fn consistency(consistency: Consistency) -> (i32, Option<pb::Ttl>) {
    let (kind, age) = match consistency {
        Consistency::Linearizable => (pb::Consistency::Linearizable, None),
        Consistency::Quorum => (pb::Consistency::Quorum, None),
        Consistency::Lease => (pb::Consistency::Lease, None),
        Consistency::Bounded(age) => (pb::Consistency::Bounded, Some(ttl(age))),
        Consistency::Stale => (pb::Consistency::Stale, None),
    };
    (kind.into(), age)
}
