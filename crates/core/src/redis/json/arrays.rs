//! The commands on the elements of arrays.

use bytes::Bytes;
use raftcache_json::path::is_legacy;
use raftcache_json::{Edit, Kind, Node, TextFormat, Value};

use super::document::parse_value;
use super::errors::{no_path, no_path_or, normalized, wrong_value};
use super::matches::{
    MatchResults, PathRead, edit_matches, path_or_root, read_matches, write_reply,
};
use super::replies::{ValueFormat, type_name};
use crate::redis::arguments::magnitude;
use crate::redis::call::{Db, View};
use crate::redis::elements::number;
use crate::redis::parse::{is, parse_i64, wrong_arity};
use crate::types::RespValue;

const NOT_AN_ARRAY: &str = "not an array";

/// A position in `0..=len`. A negative index counts from the end.
fn boundary(index: i64, len: usize) -> usize {
    if index < 0 { len.saturating_sub(magnitude(index)) } else { magnitude(index).min(len) }
}

/// The position of the element that is nearest to `index`; 0 in an empty array.
fn nearest(index: i64, len: usize) -> usize {
    boundary(index, len).min(len.saturating_sub(1))
}

fn parse_values(view: &dyn View, texts: &[Bytes]) -> Result<Vec<Value>, RespValue> {
    texts.iter().map(|text| parse_value(view, text)).collect()
}

fn array_reply(path: &[u8], results: MatchResults) -> Result<RespValue, RespValue> {
    write_reply(path, results).ok_or_else(|| no_path_or(&normalized(path), NOT_AN_ARRAY))
}

/// `JSON.ARRAPPEND key path value [value ...]`.
pub(super) fn arrappend(
    db: &mut dyn Db,
    keys: &[Bytes],
    args: &[Bytes],
) -> Result<RespValue, RespValue> {
    let path = &args[0];
    let values = &parse_values(db, &args[1..])?;
    let edit = |_: &dyn View, array: Node<'_>| {
        let len = array.len();
        Ok((Some(Edit::Insert(len, values)), number(len.saturating_add(values.len()))))
    };
    edit_matches(db, &keys[0], path, &[Kind::Array], &edit, &|_, results| {
        write_reply(path, results).ok_or_else(|| no_path_or(path, NOT_AN_ARRAY))
    })
}

/// `JSON.ARRINSERT key path index value [value ...]`.
pub(super) fn arrinsert(
    db: &mut dyn Db,
    keys: &[Bytes],
    args: &[Bytes],
) -> Result<RespValue, RespValue> {
    let path = &args[0];
    let index = parse_i64(&args[1])?;
    let values = &parse_values(db, &args[2..])?;
    let edit = |_: &dyn View, array: Node<'_>| {
        let len = array.len();
        if magnitude(index) > len {
            return Err(RespValue::error("ERR index out of bounds"));
        }
        let insert = Edit::Insert(boundary(index, len), values);
        Ok((Some(insert), number(len.saturating_add(values.len()))))
    };
    edit_matches(db, &keys[0], path, &[Kind::Array], &edit, &|_, all| array_reply(path, all))
}

/// `JSON.ARRPOP key [FORMAT format] [path [index]]`.
pub(super) fn arrpop(
    db: &mut dyn Db,
    keys: &[Bytes],
    args: &[Bytes],
) -> Result<RespValue, RespValue> {
    let (format, args) = match args {
        [option, name, rest @ ..] if is(option, "format") => {
            (ValueFormat::parse(name, "strings")?, rest)
        }
        _ => (ValueFormat::Text, args),
    };
    let path = path_or_root(args);
    let index = args.get(1).map_or(Ok(-1), |arg| parse_i64(arg))?;
    if format != ValueFormat::Text && is_legacy(path) {
        return Err(RespValue::error("ERR Legacy paths are supported only with FORMAT STRINGS"));
    }
    let edit = |view: &dyn View, array: Node<'_>| {
        let at = nearest(index, array.len());
        let Some(element) = array.element(at)? else { return Ok((None, RespValue::Null)) };
        let popped = format.render(view, element, TextFormat::default())?;
        Ok((Some(Edit::RemoveRange(at, at + 1)), popped))
    };
    edit_matches(db, &keys[0], path, &[Kind::Array], &edit, &|_, all| array_reply(path, all))
}

/// `JSON.ARRTRIM key path start stop`. Unlike in `LTRIM`, a `stop` before the first element keeps that element.
pub(super) fn arrtrim(
    db: &mut dyn Db,
    keys: &[Bytes],
    args: &[Bytes],
) -> Result<RespValue, RespValue> {
    let path = &args[0];
    let start = parse_i64(&args[1])?;
    let stop = parse_i64(&args[2])?;
    let edit = |_: &dyn View, array: Node<'_>| {
        let len = array.len();
        let start = boundary(start, len);
        let end = (nearest(stop, len) + 1).clamp(start, len);
        Ok((Some(Edit::KeepRange(start, end)), number(end - start)))
    };
    edit_matches(db, &keys[0], path, &[Kind::Array], &edit, &|_, all| array_reply(path, all))
}

/// `JSON.ARRINDEX key path value [start [stop]]`. `stop` is excluded, and 0 stands for the end.
pub(super) fn arrindex(
    view: &dyn View,
    keys: &[Bytes],
    args: &[Bytes],
) -> Result<RespValue, RespValue> {
    let path = &args[0];
    let start = args.get(2).map_or(Ok(0), |arg| parse_i64(arg))?;
    let stop = args.get(3).map_or(Ok(0), |arg| parse_i64(arg))?;
    if args.len() > 4 {
        return Err(wrong_arity("json.arrindex"));
    }
    let wanted = parse_value(view, &args[1])?;
    let find = |array: Node<'_>| {
        let wanted = wanted.node(array.budget());
        let start = nearest(start, array.len());
        let end = if stop == 0 { array.len() } else { boundary(stop, array.len()) };
        for (at, element) in (start..end).zip(array.children(start)) {
            if element?.equals(&wanted)? {
                return Ok(number(at));
            }
        }
        Ok(RespValue::Integer(-1))
    };
    match read_matches(view, &keys[0], path, Some(Kind::Array), &find)? {
        PathRead::Found(reply) => Ok(reply),
        PathRead::NoKey => Err(no_path(path)),
        PathRead::NoMatch => Err(no_path(&normalized(path))),
        PathRead::OtherKind(kind) => Err(wrong_value("array", type_name(kind))),
    }
}
