//! The address of a value in a document.

use smallvec::SmallVec;

/// The positions on the way from the root to a value, in arrays and objects alike. Sorts in document order.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Location(SmallVec<u32, 5>);

impl Location {
    #[inline]
    pub fn root() -> Self {
        Self::default()
    }

    #[inline]
    pub fn push(&mut self, position: usize) {
        // No container has the position `u32::MAX`.
        self.0.push(u32::try_from(position).unwrap_or(u32::MAX));
    }

    #[inline]
    pub fn pop(&mut self) {
        self.0.pop();
    }

    pub fn child(&self, position: usize) -> Location {
        let mut child = Location(SmallVec::with_capacity(self.depth() + 1));
        child.0.extend(&self.0);
        child.push(position);
        child
    }

    #[inline]
    pub fn steps(&self) -> &[u32] {
        &self.0
    }

    #[inline]
    pub fn depth(&self) -> usize {
        self.0.len()
    }

    #[inline]
    pub fn is_root(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether this is `ancestor` or lies within it.
    pub fn starts_with(&self, ancestor: &Location) -> bool {
        self.0.starts_with(&ancestor.0)
    }
}
