//! The syntax tree of a path.

use std::borrow::Cow;

use smallvec::SmallVec;

use crate::Value;

/// Segments that a path holds without allocation.
pub(super) const INLINE_SEGMENTS: usize = 8;

pub(super) type Segments<'p> = SmallVec<Segment<'p>, INLINE_SEGMENTS>;

pub(super) enum Segment<'p> {
    Child(Key<'p>),
    Union(Box<[Key<'p>]>),
    Wildcard,
    /// Invariant: `step` is not 0.
    Slice {
        start: i64,
        end: i64,
        step: u32,
    },
    Filter(Box<Condition<'p>>),
    /// `..`: a container and all containers in it. A segment of another kind follows.
    Descendants,
}

pub(super) enum Key<'p> {
    Name(Cow<'p, str>),
    /// A negative index counts from the end.
    Index(i64),
}

pub(super) enum Condition<'p> {
    Or(Vec<Condition<'p>>),
    And(Vec<Condition<'p>>),
    Exists(Operand<'p>),
    Compare(Operand<'p>, Operator, Operand<'p>),
}

pub(super) enum Operand<'p> {
    Literal(Value),
    /// A path from `@`.
    Current(Vec<Segment<'p>>),
    /// A path from `$`. The operands of this kind in one path are numbered from 0.
    Root {
        number: usize,
        segments: Vec<Segment<'p>>,
    },
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Operator {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    Matches,
}

pub(super) fn is_static(segments: &[Segment<'_>]) -> bool {
    segments.iter().all(|segment| matches!(segment, Segment::Child(_)))
}
