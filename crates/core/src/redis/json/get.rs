//! The reads that return values: `JSON.GET`, `JSON.MGET` and `JSON.RESP`.

use std::collections::BTreeSet;

use bytes::Bytes;
use raftcache_json::path::{Path, is_legacy};
use raftcache_json::{Node, TextFormat, TextWriter};
use smallvec::SmallVec;

use super::document::{ViewBudget, records_at};
use super::errors::{no_path, normalized};
use super::matches::{PathRead, path_or_root, read_all, read_matches};
use super::replies::{ValueFormat, bracketed, charge_elements, kept_text};
use crate::redis::call::View;
use crate::redis::call::key_calls::{BATCH_CALLS_MAX, RunBatch};
use crate::redis::parse::wrong_arity;
use crate::types::{Call, RespValue};

/// The copies of its path in one batch of `JSON.MGET`.
const BATCH_PATH_BYTES_MAX: usize = 256 * 1024;

struct GetArguments<'a> {
    layout: TextFormat<'a>,
    format: ValueFormat,
    /// Invariant: not empty.
    paths: SmallVec<&'a [u8], 2>,
}

impl<'a> GetArguments<'a> {
    /// Options and paths may come in any order.
    fn parse(args: &'a [Bytes]) -> Result<Self, RespValue> {
        let mut layout = TextFormat::default();
        let mut format = ValueFormat::Text;
        let mut paths = SmallVec::new();
        let mut args = args.iter().map(|arg| &arg[..]);
        while let Some(arg) = args.next() {
            let is = |keyword: &str| arg.eq_ignore_ascii_case(keyword.as_bytes());
            let mut value = || args.next().ok_or_else(|| wrong_arity("json.get"));
            match arg {
                _ if is("indent") => layout.indent = value()?,
                _ if is("newline") => layout.newline = value()?,
                _ if is("space") => layout.space = value()?,
                _ if is("format") => format = ValueFormat::parse(value()?, "string")?,
                // Old clients send it, and Redis ignores it.
                _ if is("noescape") => {}
                path => paths.push(path),
            }
        }
        if paths.is_empty() {
            paths.push(path_or_root(&[]));
        }
        Ok(GetArguments { layout, format, paths })
    }

    /// For each path, an array of its matches.
    fn expanded(&self, view: &dyn View, root: Node<'_>) -> Result<RespValue, RespValue> {
        let mut results = Vec::with_capacity(self.paths.len());
        for text in &self.paths {
            let path = Path::parse(text, root.budget())?;
            let render = |node: Node<'_>| self.format.render(view, node, self.layout);
            results.push(read_all(view, &path, root, &render)?);
        }
        Ok(RespValue::Array(results))
    }
}

/// `JSON.GET key [INDENT text] [NEWLINE text] [SPACE text] [FORMAT format] [path ...]`.
pub(super) fn get(view: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    if args.len() > 1 {
        charge_elements(view, args.len())?;
    }
    let args = GetArguments::parse(args)?;
    let Some(records) = records_at(view, &keys[0])? else { return Ok(RespValue::Null) };
    let budget = ViewBudget::new(view, records);
    let root = Node::root(&records, &budget)?;
    if args.format != ValueFormat::Text {
        return args.expanded(view, root);
    }
    let mut writer = TextWriter::new(args.layout, &budget);
    if let [text] = args.paths[..] {
        let path = Path::parse(text, &budget)?;
        if !write_matches(&mut writer, root, &path, path.is_legacy())? {
            return Err(no_path(&normalized(text)));
        }
    } else {
        write_paths(&mut writer, root, &args.paths)?;
    }
    Ok(RespValue::Bulk(writer.finish()?.into()))
}

/// Writes the first match, or an array of all. Returns whether it wrote anything.
fn write_matches(
    writer: &mut TextWriter<'_>,
    root: Node<'_>,
    path: &Path<'_>,
    only_first: bool,
) -> Result<bool, RespValue> {
    if only_first {
        let Some(node) = path.first(root)? else { return Ok(false) };
        writer.value(&node)?;
    } else {
        writer.begin_array()?;
        for node in &path.select(root)? {
            writer.value(node)?;
        }
        writer.end_array()?;
    }
    Ok(true)
}

/// Writes an object with a member for each distinct path. One JSONPath makes all paths return arrays.
fn write_paths(
    writer: &mut TextWriter<'_>,
    root: Node<'_>,
    paths: &[&[u8]],
) -> Result<(), RespValue> {
    let only_first = paths.iter().all(|text| is_legacy(text));
    let mut written = BTreeSet::new();
    writer.begin_object()?;
    for text in paths.iter().filter(|text| written.insert(**text)) {
        let path = Path::parse(text, root.budget())?;
        writer.name(path.text())?;
        if !write_matches(writer, root, &path, only_first)? {
            return Err(no_path(text));
        }
    }
    Ok(writer.end_object()?)
}

/// `JSON.MGET key [key ...] path`. As in `MGET`, a key of another type is nil.
pub(super) fn mget(
    view: &dyn View,
    keys: &[Bytes],
    args: &[Bytes],
) -> Result<RespValue, RespValue> {
    let path = Path::parse(&args[0], &ViewBudget::without_document(view))?;
    charge_elements(view, keys.len())?;
    let mut texts = vec![RespValue::Null; keys.len()];
    for (key, text) in keys.iter().zip(&mut texts) {
        let Ok(Some(records)) = records_at(view, key) else { continue };
        let budget = ViewBudget::new(view, records);
        let mut writer = TextWriter::new(TextFormat::default(), &budget);
        if write_matches(&mut writer, Node::root(&records, &budget)?, &path, path.is_legacy())? {
            *text = kept_text(view, writer)?;
        }
    }
    Ok(RespValue::Array(texts))
}

pub(super) fn mget_by_keys(call: &Call, run: RunBatch<'_>) -> Result<RespValue, RespValue> {
    let mut texts = Vec::with_capacity(call.keys.len());
    let part = |key: &Bytes| Call { keys: vec![key.clone()], args: call.args.clone(), ..*call };
    // Each call repeats the path, so a long path travels in smaller batches.
    let batch_keys = (BATCH_PATH_BYTES_MAX / call.args[0].len().max(1)).clamp(1, BATCH_CALLS_MAX);
    for keys in call.keys.chunks(batch_keys) {
        for reply in run(keys.iter().map(part).collect())? {
            if let RespValue::Array(text) = reply {
                texts.extend(text);
            }
        }
    }
    Ok(RespValue::Array(texts))
}

/// `JSON.RESP key [path]`.
pub(super) fn resp(
    view: &dyn View,
    keys: &[Bytes],
    args: &[Bytes],
) -> Result<RespValue, RespValue> {
    let path = path_or_root(args);
    match read_matches(view, &keys[0], path, None, &|node| bracketed(view, node))? {
        PathRead::Found(reply) => Ok(reply),
        PathRead::NoKey => Ok(RespValue::Null),
        PathRead::NoMatch | PathRead::OtherKind(_) => Err(no_path(&normalized(path))),
    }
}
