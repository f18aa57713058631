//! A handle of one value of a document.

use std::borrow::Cow;
use std::fmt;

use crate::budget::{Budget, COMPARE_WORK, DEPTH_MAX, Error, ensure};
use crate::location::Location;
use crate::number::Number;
use crate::packed::{self, Decoded, Kind, Sequence};
use crate::records::{Footprint, PageKey, ROOT_KEY, RecordReader, RecordSource, RootRecord};
use crate::sequence::{read_string, visit_pages};
use crate::tree::Cursor;

/// Reads on demand, and charges what it reads. Its methods fail with `Error::Damaged` or `Error::OverBudget`.
///
/// No node is deeper than `DEPTH_MAX`, so recursion over nodes is bounded.
#[derive(Clone, Copy)]
pub struct Node<'a> {
    pub(crate) reader: RecordReader<'a>,
    /// Invariant: decodes.
    pub(crate) packed: &'a [u8],
    /// The containers around it.
    pub(crate) depth: u8,
    kind: Kind,
    len: u32,
    position: u32,
}

impl<'a> Node<'a> {
    pub fn root(source: &'a dyn RecordSource, budget: &'a dyn Budget) -> Result<Self, Error> {
        let root = RootRecord::decode(source.record(ROOT_KEY))?;
        Node::new(RecordReader { source, budget }, root.value, 0, 0)
    }

    pub(crate) fn new(
        reader: RecordReader<'a>,
        packed: &'a [u8],
        depth: u8,
        position: usize,
    ) -> Result<Self, Error> {
        let decoded = packed::decode(packed)?;
        let kind = decoded.kind();
        ensure(usize::from(depth) < DEPTH_MAX || !matches!(kind, Kind::Array | Kind::Object))?;
        let len = if let Decoded::Sequence(sequence) = decoded { sequence.len as u32 } else { 0 };
        Ok(Node { reader, packed, depth, kind, len, position: position as u32 })
    }

    #[inline]
    pub fn budget(&self) -> &'a dyn Budget {
        self.reader.budget
    }

    #[inline]
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// Elements, members, or bytes of a string; otherwise 0. It may be forged, so charge before allocating by it.
    #[inline]
    pub fn len(&self) -> usize {
        self.len as usize
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Its index among the elements or members of its parent.
    #[inline]
    pub fn position(&self) -> usize {
        self.position as usize
    }

    pub fn as_bool(&self) -> Option<bool> {
        let Ok(Decoded::Bool(value)) = packed::decode(self.packed) else { return None };
        Some(value)
    }

    pub fn as_number(&self) -> Option<Number> {
        let Ok(Decoded::Number(number)) = packed::decode(self.packed) else { return None };
        Some(number)
    }

    /// A paged string is copied, and charged as scratch memory.
    pub fn as_str(&self) -> Result<Option<Cow<'a, str>>, Error> {
        (self.kind == Kind::String).then(|| read_string(self.reader, self.packed)).transpose()
    }

    fn as_sequence(&self, kind: Kind) -> Option<Sequence<'a>> {
        if self.kind == kind { packed::decode_as(self.packed, kind).ok()? } else { None }
    }

    /// `None` also if this is no object.
    pub fn member(&self, name: &str) -> Result<Option<Node<'a>>, Error> {
        let Some(object) = self.as_sequence(Kind::Object) else { return Ok(None) };
        let Some((position, value)) = object.find(self.reader, name.as_bytes())? else {
            return Ok(None);
        };
        Node::new(self.reader, value, self.depth + 1, position).map(Some)
    }

    /// `None` also if this is no array.
    pub fn element(&self, index: usize) -> Result<Option<Node<'a>>, Error> {
        self.children_if(Kind::Array, index).next().transpose()
    }

    /// The elements or the members' values, from a position.
    pub fn children(&self, from: usize) -> Children<'a> {
        self.children_if(if self.kind == Kind::Array { Kind::Array } else { Kind::Object }, from)
    }

    /// The names and values of an object, from a position.
    pub fn members(&self, from: usize) -> Members<'a> {
        Members(self.children_if(Kind::Object, from))
    }

    fn children_if(&self, kind: Kind, from: usize) -> Children<'a> {
        let cursor = self.as_sequence(kind).map(|container| container.cursor(self.reader));
        Children { cursor, position: from, depth: self.depth + 1 }
    }

    /// The descendant at a location that starts from this node.
    pub fn at(&self, location: &Location) -> Result<Option<Node<'a>>, Error> {
        let mut node = *self;
        for step in location.steps() {
            let Some(child) = node.children(*step as usize).next() else { return Ok(None) };
            node = child?;
        }
        Ok(Some(node))
    }

    /// Deep equality, in any order of members. `1` differs from `1.0`.
    pub fn equals(&self, other: &Node<'_>) -> Result<bool, Error> {
        self.equals_by(other, |a, b| a == b)
    }

    /// Deep equality, in any order of members. `1` equals `1.0`.
    pub fn equals_numerically(&self, other: &Node<'_>) -> Result<bool, Error> {
        self.equals_by(other, |a, b| a.compare(b).is_eq())
    }

    /// Deep equality, in any order of members. `are_equal` gets the number of `self` first.
    pub fn equals_by(
        &self,
        other: &Node<'_>,
        are_equal: fn(Number, Number) -> bool,
    ) -> Result<bool, Error> {
        self.budget().charge_work(COMPARE_WORK)?;
        match self.kind {
            Kind::Integer | Kind::Float => {
                return Ok(self
                    .as_number()
                    .zip(other.as_number())
                    .is_some_and(|(a, b)| are_equal(a, b)));
            }
            kind if kind != other.kind || self.len != other.len => return Ok(false),
            Kind::Null | Kind::Bool => return Ok(self.packed == other.packed),
            Kind::String => return Ok(self.as_str()? == other.as_str()?),
            Kind::Array => {
                for (a, b) in self.children(0).zip(other.children(0)) {
                    if !a?.equals_by(&b?, are_equal)? {
                        return Ok(false);
                    }
                }
            }
            Kind::Object => {
                for (a, b) in self.members(0).zip(other.members(0)) {
                    let (name, a) = a?;
                    let (other_name, b) = b?;
                    let b = if name == other_name { Some(b) } else { other.member(&name)? };
                    if !b.map_or(Ok(false), |b| a.equals_by(&b, are_equal))? {
                        return Ok(false);
                    }
                }
            }
        }
        Ok(true)
    }

    /// The pages of the value and its descendants. The bytes include those within its parent.
    pub fn footprint(&self) -> Result<Footprint, Error> {
        let mut sum = Footprint { records: 0, bytes: self.packed.len() };
        visit_pages(self.reader, self.packed, self.depth.into(), &mut |id, bytes| {
            sum.records += 1;
            sum.bytes += PageKey::new(id).as_bytes().len() + bytes;
            Ok(())
        })?;
        Ok(sum)
    }
}

impl fmt::Debug for Node<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} at position {}", self.kind, self.position)
    }
}

/// The values in a container. It ends after an error. `nth` skips whole pages.
#[derive(Clone)]
pub struct Children<'a> {
    cursor: Option<Cursor<'a>>,
    position: usize,
    depth: u8,
}

impl<'a> Children<'a> {
    /// The next value, behind its packed name.
    #[inline]
    fn read(&mut self) -> Result<Option<(&'a [u8], Node<'a>)>, Error> {
        let Some(cursor) = &mut self.cursor else { return Ok(None) };
        if cursor.position() != self.position {
            cursor.seek(self.position)?;
        }
        let Some(entry) = cursor.next_entry()? else { return Ok(None) };
        let node = Node::new(cursor.reader(), entry.value, self.depth, self.position)?;
        self.position += 1;
        Ok(Some((entry.name, node)))
    }
}

impl<'a> Iterator for Children<'a> {
    type Item = Result<Node<'a>, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let child = self.read().transpose()?.map(|(_, node)| node);
        Some(child.inspect_err(|_| self.cursor = None))
    }

    fn nth(&mut self, skipped: usize) -> Option<Self::Item> {
        self.position = self.position.saturating_add(skipped);
        self.next()
    }
}

/// The names and values of an object. It ends after an error.
#[derive(Clone)]
pub struct Members<'a>(Children<'a>);

impl<'a> Iterator for Members<'a> {
    type Item = Result<(Cow<'a, str>, Node<'a>), Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let packed = self.0.read().transpose()?;
        let member = packed.and_then(|(name, node)| Ok((read_string(node.reader, name)?, node)));
        Some(member.inspect_err(|_| self.0.cursor = None))
    }
}
