//! Renders JSON values as replies. Each part is charged before it is allocated.

use raftcache_json::{Kind, Node, Number, TextFormat, TextWriter};

use crate::redis::call::View;
use crate::redis::parse::is;
use crate::types::RespValue;

/// Scratch memory of one element of a reply.
const ELEMENT_SCRATCH_BYTES: usize = 48;
/// A number or the name of a type, in a packed reply.
const SCALAR_BYTES: usize = 8;

/// The argument of `FORMAT` in `JSON.GET` and `JSON.ARRPOP`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ValueFormat {
    Text,
    /// Numbers, booleans and null become RESP values. The others stay text.
    ExpandScalars,
    Expand,
}

impl ValueFormat {
    /// `text_name` is the command's name for `Text`.
    pub(super) fn parse(arg: &[u8], text_name: &str) -> Result<Self, RespValue> {
        let formats =
            [(text_name, Self::Text), ("expand1", Self::ExpandScalars), ("expand", Self::Expand)];
        let found = formats.into_iter().find(|(name, _)| is(arg, name));
        found.map(|(_, format)| format).ok_or_else(|| RespValue::error("ERR wrong reply format"))
    }

    pub(super) fn render(
        self,
        view: &dyn View,
        node: Node<'_>,
        layout: TextFormat<'_>,
    ) -> Result<RespValue, RespValue> {
        match (self, node.kind()) {
            (Self::Text, _) | (Self::ExpandScalars, Kind::String | Kind::Array | Kind::Object) => {
                let mut writer = TextWriter::new(layout, node.budget());
                writer.value(&node)?;
                kept_text(view, writer)
            }
            _ => expanded(view, node),
        }
    }
}

/// Charges elements that hold a short scalar at most.
pub(super) fn charge_elements(view: &dyn View, count: usize) -> Result<(), RespValue> {
    view.charge_reply(count, count.saturating_mul(SCALAR_BYTES))?;
    view.charge_scratch(count.saturating_mul(ELEMENT_SCRATCH_BYTES))
}

/// A text that is one of many in its reply, so it must not keep spare capacity.
pub(super) fn kept_text(view: &dyn View, writer: TextWriter<'_>) -> Result<RespValue, RespValue> {
    view.charge_scratch(ELEMENT_SCRATCH_BYTES)?;
    Ok(RespValue::Bulk(writer.finish()?.into_boxed_slice().into()))
}

/// A bulk string that needs no allocation.
pub(super) fn word(text: &'static str) -> RespValue {
    RespValue::Bulk(text.into())
}

pub(super) fn type_name(kind: Kind) -> &'static str {
    match kind {
        Kind::Null => "null",
        Kind::Bool => "boolean",
        Kind::Integer => "integer",
        Kind::Float => "number",
        Kind::String => "string",
        Kind::Array => "array",
        Kind::Object => "object",
    }
}

/// RESP has no integers above `i64::MAX`.
pub(super) fn number_reply(number: Number) -> RespValue {
    match number {
        Number::Int(integer) => RespValue::Integer(integer),
        other => RespValue::Double(other.as_f64()),
    }
}

fn scalar(view: &dyn View, node: Node<'_>) -> Result<RespValue, RespValue> {
    if let Some(text) = node.as_str()? {
        return view.bulk(text.as_bytes());
    }
    let truth = node.as_bool().map(RespValue::Bool);
    Ok(truth.or(node.as_number().map(number_reply)).unwrap_or(RespValue::Null))
}

/// A value in the types of RESP3.
fn expanded(view: &dyn View, node: Node<'_>) -> Result<RespValue, RespValue> {
    match node.kind() {
        Kind::Array => {
            charge_elements(view, node.len())?;
            let mut items = Vec::with_capacity(node.len());
            for element in node.children(0).take(node.len()) {
                items.push(expanded(view, element?)?);
            }
            Ok(RespValue::Array(items))
        }
        Kind::Object => {
            charge_elements(view, node.len())?;
            let mut pairs = Vec::with_capacity(node.len());
            for member in node.members(0).take(node.len()) {
                let (name, value) = member?;
                pairs.push((view.bulk(name.as_bytes())?, expanded(view, value)?));
            }
            Ok(RespValue::Map(pairs))
        }
        _ => scalar(view, node),
    }
}

/// A value as `JSON.RESP` returns it: a container is an array that begins with its opening bracket.
pub(super) fn bracketed(view: &dyn View, node: Node<'_>) -> Result<RespValue, RespValue> {
    let begin = |bracket, items_each: usize| {
        charge_elements(view, node.len().saturating_add(1))?;
        let mut items = Vec::with_capacity(1 + items_each * node.len());
        items.push(RespValue::Simple(bracket));
        Ok::<_, RespValue>(items)
    };
    match (node.kind(), node.as_bool()) {
        (Kind::Array, _) => {
            let mut items = begin("[", 1)?;
            for element in node.children(0).take(node.len()) {
                items.push(bracketed(view, element?)?);
            }
            Ok(RespValue::Array(items))
        }
        (Kind::Object, _) => {
            let mut items = begin("{", 2)?;
            for member in node.members(0).take(node.len()) {
                let (name, value) = member?;
                items.extend([view.bulk(name.as_bytes())?, bracketed(view, value)?]);
            }
            Ok(RespValue::Array(items))
        }
        (_, Some(truth)) => Ok(RespValue::Simple(if truth { "true" } else { "false" })),
        (_, None) => scalar(view, node),
    }
}
