//! Bounds the work of a path by the size of its document.
//!
//! The request's limit is made for the largest values. Without this one, `$..*..*..*..*..*..*` would spend all of it on a
//! document of a few hundred bytes.

use std::cell::Cell;

use super::error::{PathError, WORK_BASE, WORK_PER_BYTE};
use crate::{Budget, Error, Node};

/// Counts the work of one evaluation, and passes its charges on to the request.
pub(super) struct PathBudget<'a> {
    root: Node<'a>,
    spent: Cell<usize>,
    /// Measuring reads the document, so it waits until `WORK_BASE` is spent.
    work_max: Cell<Option<usize>>,
}

impl<'a> PathBudget<'a> {
    pub(super) fn new(root: Node<'a>) -> Self {
        PathBudget { root, spent: Cell::new(0), work_max: Cell::new(None) }
    }

    /// Counts work for which a node charges the request itself.
    #[inline]
    pub(super) fn count(&self, work: usize) -> Result<(), Error> {
        self.spent.set(self.spent.get().saturating_add(work));
        if self.spent.get() <= WORK_BASE { Ok(()) } else { self.check() }
    }

    fn check(&self) -> Result<(), Error> {
        let work_max = match self.work_max.get() {
            Some(work_max) => work_max,
            None => {
                self.root.footprint()?.bytes.saturating_mul(WORK_PER_BYTE).saturating_add(WORK_BASE)
            }
        };
        self.work_max.set(Some(work_max));
        if self.spent.get() <= work_max { Ok(()) } else { Err(PathError::Work.into()) }
    }

    /// The same value, whose reads count here.
    pub(super) fn metered<'n>(&'n self, mut node: Node<'n>) -> Node<'n> {
        node.reader.budget = self;
        node
    }
}

impl Budget for PathBudget<'_> {
    fn charge_work(&self, bytes: usize) -> Result<(), Error> {
        self.count(bytes)?;
        self.root.budget().charge_work(bytes)
    }

    fn charge_scratch(&self, bytes: usize) -> Result<(), Error> {
        self.root.budget().charge_scratch(bytes)
    }
}
