//! Applies segments and filters to a document, depth first. Matches go to a visitor, so no intermediate list is built.

use std::cmp::Ordering;

use super::error::{DESCENT_MAX, PathError};
use super::pattern::PatternCache;
use super::syntax::{Condition, Key, Operand, Operator, Segment, is_static};
use crate::{Error, Kind, Location, Node};

/// Work for a look-up, a visit or a comparison, besides the bytes that it reads.
const STEP_WORK: usize = 8;

/// Takes a match, and returns true to stop the walk.
type Visitor<'v, 'a, 'c> = dyn FnMut(&mut Evaluator<'a, 'c>, &Node<'a>) -> Result<bool, Error> + 'v;
/// Tests a value of the document or a literal.
type Predicate<'v, 'a, 'c> =
    dyn FnMut(&mut Evaluator<'a, 'c>, &Node<'_>) -> Result<bool, Error> + 'v;

pub(super) struct Evaluator<'a, 'c> {
    root: Node<'a>,
    patterns: &'c PatternCache,
    /// The steps to the current node. Paths in filters add theirs, so its depth measures the recursion.
    location: Location,
    /// The results of static `Operand::Root`s by number, once looked up. They are the same for every candidate.
    roots: Vec<Option<Option<Node<'a>>>>,
}

impl<'a, 'c> Evaluator<'a, 'c> {
    pub(super) fn new(root: Node<'a>, patterns: &'c PatternCache) -> Self {
        root.budget().begin_search();
        Evaluator { root, patterns, location: Location::root(), roots: Vec::new() }
    }

    /// The location of the match that is being visited.
    pub(super) fn location(&self) -> &Location {
        &self.location
    }

    /// Visits the matches of `segments` from `node`. Returns whether the visitor stopped the walk.
    pub(super) fn walk(
        &mut self,
        segments: &[Segment<'_>],
        node: &Node<'a>,
        visit: &mut Visitor<'_, 'a, 'c>,
    ) -> Result<bool, Error> {
        let Some((segment, rest)) = segments.split_first() else { return visit(self, node) };
        if !is_container(node) {
            return Ok(false);
        }
        match segment {
            Segment::Child(key) => self.keys(std::slice::from_ref(key), rest, node, visit),
            Segment::Union(keys) => self.keys(keys, rest, node, visit),
            Segment::Wildcard => {
                self.children(node, &mut |this, child| this.enter(rest, child, visit))
            }
            Segment::Slice { start, end, step } => {
                let range = position(*start, node)..position(*end, node);
                self.slice(range, *step as usize, node, &mut |this, child| {
                    this.enter(rest, child, visit)
                })
            }
            Segment::Filter(condition) => self.children(node, &mut |this, child| {
                Ok(this.holds(condition, child)? && this.enter(rest, child, visit)?)
            }),
            Segment::Descendants => Ok(self.walk(rest, node, visit)?
                || self.children(node, &mut |this, child| {
                    Ok(is_container(child) && this.enter(segments, child, visit)?)
                })?),
        }
    }

    /// Continues the walk in a child of the current node.
    fn enter(
        &mut self,
        segments: &[Segment<'_>],
        child: &Node<'a>,
        visit: &mut Visitor<'_, 'a, 'c>,
    ) -> Result<bool, Error> {
        if self.location.depth() == DESCENT_MAX {
            return Err(PathError::Descent.into());
        }
        self.root.budget().charge_work(STEP_WORK)?;
        self.location.push(child.position());
        let is_stopped = self.walk(segments, child, visit);
        self.location.pop();
        is_stopped
    }

    fn keys(
        &mut self,
        keys: &[Key<'_>],
        rest: &[Segment<'_>],
        node: &Node<'a>,
        visit: &mut Visitor<'_, 'a, 'c>,
    ) -> Result<bool, Error> {
        for key in keys {
            if let Some(child) = child(node, key)?
                && self.enter(rest, &child, visit)?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn children(
        &mut self,
        node: &Node<'a>,
        visit: &mut Visitor<'_, 'a, 'c>,
    ) -> Result<bool, Error> {
        for child in node.children(0) {
            if visit(self, &child?)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn slice(
        &mut self,
        range: std::ops::Range<usize>,
        step: usize,
        node: &Node<'a>,
        visit: &mut Visitor<'_, 'a, 'c>,
    ) -> Result<bool, Error> {
        if node.kind() != Kind::Array || range.is_empty() {
            return Ok(false);
        }
        for child in node.children(range.start).step_by(step).take(range.len().div_ceil(step)) {
            if visit(self, &child?)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn holds(&mut self, condition: &Condition<'_>, current: &Node<'a>) -> Result<bool, Error> {
        self.root.budget().charge_work(STEP_WORK)?;
        match condition {
            Condition::Or(conditions) | Condition::And(conditions) => {
                let decisive = matches!(condition, Condition::Or(_));
                for condition in conditions {
                    if self.holds(condition, current)? == decisive {
                        return Ok(decisive);
                    }
                }
                Ok(!decisive)
            }
            Condition::Exists(Operand::Literal(value)) => {
                Ok(value.node(self.root.budget()).as_bool() != Some(false))
            }
            Condition::Exists(operand) => self.any(operand, current, &mut |_, _| Ok(true)),
            // Redis searches only in values of the document.
            Condition::Compare(Operand::Literal(_), Operator::Matches, _) => Ok(false),
            Condition::Compare(left, operator, right) => {
                let has_pair = self.any(left, current, &mut |this, left| {
                    this.any(right, current, &mut |this, right| {
                        this.compare(left, *operator, right)
                    })
                })?;
                // `!=` holds if no pair is equal, so also for an operand without a value.
                Ok(has_pair != (*operator == Operator::NotEqual))
            }
        }
    }

    /// Whether some value of an operand satisfies `test`.
    fn any(
        &mut self,
        operand: &Operand<'_>,
        current: &Node<'a>,
        test: &mut Predicate<'_, 'a, 'c>,
    ) -> Result<bool, Error> {
        let root = self.root;
        let (segments, origin) = match operand {
            Operand::Literal(value) => return test(self, &value.node(root.budget())),
            Operand::Current(segments) => (segments, current),
            Operand::Root { number, segments } => {
                self.root.budget().charge_work(segments.len())?;
                if is_static(segments) {
                    let found = self.root_operand(*number, segments)?;
                    return found.map_or(Ok(false), |node| test(self, &node));
                }
                (segments, &root)
            }
        };
        self.walk(segments, origin, &mut |this, node| test(this, node))
    }

    fn root_operand(
        &mut self,
        number: usize,
        segments: &[Segment<'_>],
    ) -> Result<Option<Node<'a>>, Error> {
        if let Some(Some(found)) = self.roots.get(number) {
            return Ok(*found);
        }
        if self.roots.len() <= number {
            let added = number + 1 - self.roots.len();
            self.root.budget().charge_scratch(added * 3 * super::NODE_BYTES)?;
            self.roots.resize(number + 1, None);
        }
        let found = follow(segments, &self.root)?;
        self.roots[number] = Some(found);
        Ok(found)
    }

    /// Compares one pair. For `!=` it tests equality, and the caller negates.
    fn compare(
        &self,
        left: &Node<'_>,
        operator: Operator,
        right: &Node<'_>,
    ) -> Result<bool, Error> {
        let accepts = match operator {
            Operator::Matches => return self.patterns.is_match(right, left),
            Operator::Equal | Operator::NotEqual if left.len() != right.len() => return Ok(false),
            Operator::Equal | Operator::NotEqual if is_container(left) => {
                return left.equals_numerically(right);
            }
            Operator::Equal | Operator::NotEqual => Ordering::is_eq,
            Operator::Less => Ordering::is_lt,
            Operator::LessOrEqual => Ordering::is_le,
            Operator::Greater => Ordering::is_gt,
            Operator::GreaterOrEqual => Ordering::is_ge,
        };
        Ok(order(left, right)?.is_some_and(accepts))
    }
}

/// The match of a static path.
pub(super) fn follow<'a>(
    mut segments: &[Segment<'_>],
    origin: &Node<'a>,
) -> Result<Option<Node<'a>>, Error> {
    let mut node = *origin;
    while let [Segment::Child(key), rest @ ..] = segments {
        let Some(next) = child(&node, key)? else { return Ok(None) };
        node = next;
        segments = rest;
    }
    Ok(Some(node))
}

pub(super) fn child<'a>(node: &Node<'a>, key: &Key<'_>) -> Result<Option<Node<'a>>, Error> {
    match key {
        Key::Name(name) => {
            node.budget().charge_work(STEP_WORK + name.len() / 8)?;
            node.member(name)
        }
        Key::Index(index) => {
            node.budget().charge_work(STEP_WORK)?;
            node.element(position(*index, node))
        }
    }
}

/// Clamps an index to `0..=len`. As in Redis, an index before the start means the first element.
fn position(index: i64, array: &Node<'_>) -> usize {
    let distance = usize::try_from(index.unsigned_abs()).unwrap_or(usize::MAX).min(array.len());
    if index < 0 { array.len() - distance } else { distance }
}

fn is_container(node: &Node<'_>) -> bool {
    matches!(node.kind(), Kind::Array | Kind::Object)
}

/// The order of two scalars of one type. Other pairs have none.
fn order(left: &Node<'_>, right: &Node<'_>) -> Result<Option<Ordering>, Error> {
    Ok(match (left.kind(), right.kind()) {
        (Kind::Null, Kind::Null) => Some(Ordering::Equal),
        (Kind::Bool, Kind::Bool) => Some(left.as_bool().cmp(&right.as_bool())),
        (Kind::String, Kind::String) => {
            left.budget().charge_work((left.len() + right.len()) / 2)?;
            Some(left.as_str()?.cmp(&right.as_str()?))
        }
        _ => left.as_number().zip(right.as_number()).map(|(left, right)| left.compare(right)),
    })
}
