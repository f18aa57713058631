//! Paths in the dialect of Redis 8: JSONPath (`$.a[0]`) and the legacy syntax (`.a[0]`).
//!
//! `parser` turns both into the segments of `syntax`. `evaluator` applies them depth first, and `pattern` runs the regular
//! expressions of filters. Apply evaluates paths, so the matches, their order and all charges are part of the log format.

mod error;
mod evaluator;
mod parser;
mod pattern;
mod syntax;
#[cfg(test)]
mod tests;
mod work;

use smallvec::SmallVec;

pub use self::error::PathError;
use self::evaluator::{Evaluator, child};
use self::pattern::PatternCache;
use self::syntax::{Key, Segment, Segments};
pub use self::work::PathWork;
use crate::{Budget, Error, Location, Node};

/// Scratch bytes of a node in a list of matches.
const NODE_BYTES: usize = 64;
/// Scratch bytes of a `Match`, without the steps of its location.
const MATCH_BYTES: usize = 96;
/// Scratch bytes of one step of a location.
const STEP_BYTES: usize = 8;

/// Whether a path has the legacy syntax, for which commands reply with one value instead of a list.
pub fn is_legacy(text: &[u8]) -> bool {
    !matches!(text, [b'$'] | [b'$', b'.' | b'[', ..])
}

/// A path as JSONPath, which is how Redis quotes it in errors.
pub fn normalized(text: &[u8]) -> String {
    let prefix = match text {
        b"." => return "$".to_owned(),
        [b'.', ..] => "$",
        _ if is_legacy(text) => "$.",
        _ => "",
    };
    format!("{prefix}{}", String::from_utf8_lossy(text))
}

/// A selected value and its place in the document.
pub struct Match<'a> {
    pub node: Node<'a>,
    pub location: Location,
}

/// A parsed path. A short path of names and indexes is parsed and evaluated without allocation.
///
/// Evaluation charges the budget of the root node. It fails past a limit, or if the document is damaged.
pub struct Path<'p> {
    text: &'p str,
    segments: Segments<'p>,
    patterns: PatternCache,
}

impl<'p> Path<'p> {
    /// Parses either syntax.
    ///
    /// # Errors
    /// `Error::Path` for an invalid path, or `Error::OverBudget`.
    pub fn parse(text: &'p [u8], budget: &dyn Budget) -> Result<Self, Error> {
        let text = std::str::from_utf8(text).map_err(|_| PathError::NotUtf8)?;
        let segments = parser::parse(text, is_legacy(text.as_bytes()), budget)?;
        Ok(Path { text, segments, patterns: PatternCache::default() })
    }

    /// The path as the client wrote it.
    pub fn text(&self) -> &'p str {
        self.text
    }

    pub fn is_legacy(&self) -> bool {
        is_legacy(self.text.as_bytes())
    }

    pub fn is_root(&self) -> bool {
        self.segments.is_empty()
    }

    /// Whether the path consists of single names and indexes, and so has at most one match.
    pub fn is_static(&self) -> bool {
        syntax::is_static(&self.segments)
    }

    /// The unescaped name of the last segment, if that is a single name.
    pub fn last_name(&self) -> Option<&str> {
        match self.segments.last()? {
            Segment::Child(Key::Name(name)) => Some(name),
            _ => None,
        }
    }

    /// The first match. The rest of the document is not read.
    pub fn first<'a>(&self, root: Node<'a>) -> Result<Option<Node<'a>>, Error> {
        if self.is_static() {
            return evaluator::follow(&self.segments, &root);
        }
        let mut first = None;
        Evaluator::new(root, &self.patterns).walk(&self.segments, &root, &mut |_, node| {
            first = Some(*node);
            Ok(true)
        })?;
        Ok(first)
    }

    /// All matches in the order of Redis. A value that the path reaches twice is listed twice.
    pub fn select<'a>(&self, root: Node<'a>) -> Result<SmallVec<Node<'a>, 1>, Error> {
        if self.is_static() {
            let found = evaluator::follow(&self.segments, &root)?;
            return Ok(found.map_or_else(SmallVec::new, |node| SmallVec::inline([node])));
        }
        let mut nodes = SmallVec::new();
        Evaluator::new(root, &self.patterns).walk(&self.segments, &root, &mut |_, node| {
            root.budget().charge_scratch(growth_bytes(nodes.len(), NODE_BYTES))?;
            nodes.push(*node);
            Ok(false)
        })?;
        Ok(nodes)
    }

    /// The matches of `select` with their locations.
    pub fn locate<'a>(&self, root: Node<'a>) -> Result<SmallVec<Match<'a>, 1>, Error> {
        self.locate_segments(&self.segments, root)
    }

    /// The matches of the path without its last segment. The root has no parent.
    pub fn locate_parents<'a>(&self, root: Node<'a>) -> Result<SmallVec<Match<'a>, 1>, Error> {
        match self.segments.split_last() {
            Some((_, parents)) => self.locate_segments(parents, root),
            None => Ok(SmallVec::new()),
        }
    }

    fn locate_segments<'a>(
        &self,
        mut segments: &[Segment<'_>],
        root: Node<'a>,
    ) -> Result<SmallVec<Match<'a>, 1>, Error> {
        let mut matches = SmallVec::new();
        if syntax::is_static(segments) {
            let mut found = Match { node: root, location: Location::root() };
            while let [Segment::Child(key), rest @ ..] = segments {
                let Some(node) = child(&found.node, key)? else { return Ok(matches) };
                found.location.push(node.position());
                found.node = node;
                segments = rest;
            }
            matches.push(found);
            return Ok(matches);
        }
        Evaluator::new(root, &self.patterns).walk(segments, &root, &mut |evaluator, node| {
            let location = evaluator.location();
            let bytes = growth_bytes(matches.len(), MATCH_BYTES) + location.depth() * STEP_BYTES;
            root.budget().charge_scratch(bytes)?;
            matches.push(Match { node: *node, location: location.clone() });
            Ok(false)
        })?;
        Ok(matches)
    }
}

/// The bytes by which a push raises the peak memory of a list. A full list doubles, and briefly holds both buffers.
fn growth_bytes(len: usize, item_bytes: usize) -> usize {
    if len.is_power_of_two() { len * item_bytes * 3 / 2 } else { 0 }
}
