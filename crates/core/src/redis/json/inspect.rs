//! The reads that describe values: their types, lengths, member names and sizes.

use bytes::Bytes;
use raftcache_json::path::is_legacy;
use raftcache_json::{Kind, Node};

use super::errors::{no_key, no_path, no_path_or, normalized, wrong_value};
use super::matches::{PathRead, path_or_root, read_matches};
use super::replies::{charge_elements, type_name, word};
use crate::redis::call::View;
use crate::redis::elements::number;
use crate::types::RespValue;

const NOT_AN_OBJECT: &str = "not an object";

fn lengths(view: &dyn View, key: &[u8], path: &[u8], of: Kind) -> Result<PathRead, RespValue> {
    read_matches(view, key, path, Some(of), &|node| Ok(number(node.len())))
}

fn absent_key_reply(path: &[u8]) -> Result<RespValue, RespValue> {
    if is_legacy(path) { Ok(RespValue::Null) } else { Err(no_key()) }
}

/// `JSON.TYPE key [path]`. RESP3 gets the reply of RESP2 inside one more array.
pub(super) fn type_of(
    view: &dyn View,
    keys: &[Bytes],
    args: &[Bytes],
) -> Result<RespValue, RespValue> {
    // The charge is for the name in the second form.
    let name = |node: Node<'_>| charge_elements(view, 1).map(|()| word(type_name(node.kind())));
    let reply = match read_matches(view, &keys[0], path_or_root(args), None, &name)? {
        PathRead::Found(reply) => reply,
        PathRead::NoKey | PathRead::NoMatch | PathRead::OtherKind(_) => RespValue::Null,
    };
    Ok(RespValue::by_protocol(reply.clone(), RespValue::Array(vec![reply])))
}

/// `JSON.STRLEN key [path]`, in bytes.
pub(super) fn strlen(
    view: &dyn View,
    keys: &[Bytes],
    args: &[Bytes],
) -> Result<RespValue, RespValue> {
    let path = path_or_root(args);
    match lengths(view, &keys[0], path, Kind::String)? {
        PathRead::Found(reply) => Ok(reply),
        PathRead::NoKey => absent_key_reply(path),
        PathRead::NoMatch => Err(no_path(&normalized(path))),
        PathRead::OtherKind(kind) => Err(wrong_value("string", type_name(kind))),
    }
}

/// `JSON.ARRLEN key [path]`.
pub(super) fn arrlen(
    view: &dyn View,
    keys: &[Bytes],
    args: &[Bytes],
) -> Result<RespValue, RespValue> {
    let path = path_or_root(args);
    match lengths(view, &keys[0], path, Kind::Array)? {
        PathRead::Found(reply) => Ok(reply),
        PathRead::NoKey => absent_key_reply(path),
        PathRead::NoMatch => Err(no_path(path)),
        PathRead::OtherKind(_) => Err(no_path_or(path, "not an array")),
    }
}

/// `JSON.OBJLEN key [path]`.
pub(super) fn objlen(
    view: &dyn View,
    keys: &[Bytes],
    args: &[Bytes],
) -> Result<RespValue, RespValue> {
    let path = path_or_root(args);
    match lengths(view, &keys[0], path, Kind::Object)? {
        PathRead::Found(reply) => Ok(reply),
        PathRead::NoKey if !is_legacy(path) => Err(no_path_or(path, NOT_AN_OBJECT)),
        PathRead::NoKey | PathRead::NoMatch => Ok(RespValue::Null),
        PathRead::OtherKind(kind) => Err(wrong_value("object", type_name(kind))),
    }
}

/// `JSON.OBJKEYS key [path]`.
pub(super) fn objkeys(
    view: &dyn View,
    keys: &[Bytes],
    args: &[Bytes],
) -> Result<RespValue, RespValue> {
    let path = path_or_root(args);
    let names = |object: Node<'_>| {
        let mut names = Vec::new();
        for member in object.members(0) {
            names.push(view.bulk(member?.0.as_bytes())?);
        }
        names.shrink_to_fit();
        Ok(RespValue::Array(names))
    };
    match read_matches(view, &keys[0], path, Some(Kind::Object), &names)? {
        PathRead::Found(reply) => Ok(reply),
        PathRead::NoKey => absent_key_reply(path),
        PathRead::NoMatch => Ok(RespValue::Null),
        PathRead::OtherKind(_) => Err(no_path_or(&normalized(path), NOT_AN_OBJECT)),
    }
}

/// `JSON.DEBUG MEMORY key [path]`.
pub(super) fn memory(
    view: &dyn View,
    keys: &[Bytes],
    args: &[Bytes],
) -> Result<RespValue, RespValue> {
    let path = path_or_root(&args[1..]);
    match read_matches(view, &keys[0], path, None, &|node| Ok(number(node.footprint()?.bytes)))? {
        PathRead::Found(reply) => Ok(reply),
        PathRead::NoKey if is_legacy(path) => Ok(number(0)),
        PathRead::NoKey => Ok(RespValue::Array(Vec::new())),
        PathRead::NoMatch | PathRead::OtherKind(_) => Err(no_path(&normalized(path))),
    }
}
