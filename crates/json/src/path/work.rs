//! Bounds the work of a command by the size of its document, once a path can have several matches.
//!
//! The request's limit is made for the largest values. Without this one, `$..*..*..*..*..*..*` would spend all of it on a
//! document of a few hundred bytes. The reads and edits of the matches count too, because `$[0,0][0,0]` repeats a match.

use std::cell::Cell;

use super::error::{PathError, WORK_BASE, WORK_PER_BYTE};
use crate::Error;

/// The work that a command may still spend on one document.
pub struct PathWork {
    is_counting: Cell<bool>,
    left: Cell<usize>,
}

impl PathWork {
    #[inline]
    pub fn new(document_bytes: usize) -> Self {
        let work = PathWork { is_counting: Cell::new(false), left: Cell::new(WORK_BASE) };
        work.add_bytes(document_bytes);
        work
    }

    /// Raises the limit for bytes that the command adds to the document.
    #[inline]
    pub fn add_bytes(&self, bytes: usize) {
        self.left.set(self.left.get().saturating_add(bytes.saturating_mul(WORK_PER_BYTE)));
    }

    /// Makes all later work count. Call it from `Budget::begin_search`.
    pub fn begin(&self) {
        self.is_counting.set(true);
    }

    /// Counts work, once a search has begun. Fails with `PathError::Work` past the limit.
    #[inline]
    pub fn count(&self, work: usize) -> Result<(), Error> {
        if self.is_counting.get() {
            self.left.set(self.left.get().checked_sub(work).ok_or(PathError::Work)?);
        }
        Ok(())
    }
}
