//! The edits of numbers, booleans and strings.

use bytes::Bytes;
use raftcache_json::path::is_legacy;
use raftcache_json::{Edit, Error, Kind, Node, Number, TextFormat, TextWriter};

use super::document::{ViewBudget, parse_value};
use super::errors::{no_path_or, normalized, wrong_value};
use super::matches::{MatchResults, all_results, edit_matches, write_reply};
use super::replies::{number_reply, word};
use crate::redis::call::{Db, View};
use crate::redis::elements::{flag, number};
use crate::redis::parse::printable;
use crate::types::RespValue;

#[derive(Clone, Copy)]
pub(super) enum Arithmetic {
    Add,
    Multiply,
    Power,
}

impl Arithmetic {
    /// Two signed 64-bit integers give an integer, unless the second is a negative exponent.
    fn apply(self, left: Number, right: Number) -> Result<Number, RespValue> {
        let integer = match (self, left, right) {
            (Self::Add, Number::Int(a), Number::Int(b)) => a.checked_add(b),
            (Self::Multiply, Number::Int(a), Number::Int(b)) => a.checked_mul(b),
            (Self::Power, Number::Int(a), Number::Int(b @ 0..)) => {
                u32::try_from(b).ok().and_then(|exponent| a.checked_pow(exponent))
            }
            _ => return self.apply_to_floats(left.as_f64(), right.as_f64()),
        };
        integer.map(Number::Int).ok_or_else(|| RespValue::error("ERR numeric overflow"))
    }

    fn apply_to_floats(self, left: f64, right: f64) -> Result<Number, RespValue> {
        let result = match self {
            Self::Add => left + right,
            Self::Multiply => left * right,
            // INV-3: the platform's `pow` may round differently on another replica.
            Self::Power => libm::pow(left, right),
        };
        match result.is_finite() {
            true => Ok(Number::Float(result)),
            false => Err(RespValue::error("ERR result is not a number")),
        }
    }
}

/// `JSON.NUMINCRBY key path number`, `JSON.NUMMULTBY` and `JSON.NUMPOWBY`.
pub(super) fn calculate(
    db: &mut dyn Db,
    key: &[u8],
    args: &[Bytes],
    operation: Arithmetic,
) -> Result<RespValue, RespValue> {
    let path = &args[0];
    let operand = parse_value(db, &args[1])?.as_number();
    let operand = operand.ok_or_else(|| RespValue::error("ERR bad input number"))?;
    let edit = |_: &dyn View, node: Node<'_>| {
        let result = operation.apply(node.as_number().ok_or(Error::InvalidEdit)?, operand)?;
        Ok((Some(Edit::SetNumber(result)), number_reply(result)))
    };
    edit_matches(db, key, path, &[Kind::Integer, Kind::Float], &edit, &|view, results| {
        Ok(RespValue::by_protocol(numbers_text(view, path, &results)?, all_results(results)))
    })
}

/// The reply in RESP2. A legacy path without a number is an error only there.
fn numbers_text(
    view: &dyn View,
    path: &[u8],
    results: &MatchResults,
) -> Result<RespValue, RespValue> {
    let budget = ViewBudget::without_document(view);
    let mut writer = TextWriter::new(TextFormat::default(), &budget);
    let numbers = results.iter().map(|result| match result {
        Some(RespValue::Integer(integer)) => Some(Number::Int(*integer)),
        Some(RespValue::Double(float)) => Some(Number::Float(*float)),
        _ => None,
    });
    if is_legacy(path) {
        let Some(last) = numbers.flatten().next_back() else {
            return Ok(no_path_or(&normalized(path), "does not contains a number"));
        };
        writer.number(last)?;
    } else {
        writer.begin_array()?;
        for number in numbers {
            match number {
                Some(number) => writer.number(number)?,
                None => writer.null()?,
            }
        }
        writer.end_array()?;
    }
    Ok(RespValue::Bulk(writer.finish()?.into()))
}

/// `JSON.TOGGLE key path`.
pub(super) fn toggle(
    db: &mut dyn Db,
    keys: &[Bytes],
    args: &[Bytes],
) -> Result<RespValue, RespValue> {
    let path = &args[0];
    let edit = |_: &dyn View, node: Node<'_>| {
        let truth = node.as_bool() == Some(false);
        let result = match is_legacy(path) {
            true => word(if truth { "true" } else { "false" }),
            false => flag(truth),
        };
        Ok((Some(Edit::SetBool(truth)), result))
    };
    edit_matches(db, &keys[0], path, &[Kind::Bool], &edit, &|_, results| {
        write_reply(path, results).ok_or_else(|| no_path_or(&normalized(path), "not a bool"))
    })
}

/// `JSON.STRAPPEND key [path] string`. The string is JSON, with its quotes.
pub(super) fn strappend(
    db: &mut dyn Db,
    keys: &[Bytes],
    args: &[Bytes],
) -> Result<RespValue, RespValue> {
    let (path, text): (&[u8], _) = match args {
        [path, text, ..] => (path, text),
        _ => (b".", &args[0]),
    };
    let value = parse_value(db, text)?;
    let suffix = value.as_str().ok_or_else(|| wrong_value("string", &printable(text)))?;
    let edit = |_: &dyn View, node: Node<'_>| {
        Ok((Some(Edit::AppendString(suffix)), number(node.len().saturating_add(suffix.len()))))
    };
    edit_matches(db, &keys[0], path, &[Kind::String], &edit, &|_, results| {
        write_reply(path, results).ok_or_else(|| no_path_or(&normalized(path), "not a string"))
    })
}
