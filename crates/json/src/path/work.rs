//! Bounds the work of a command's paths by the size of their document.
//!
//! The request's limit is made for the largest values. Without this one, `$..*..*..*..*..*..*` would spend all of it on a
//! document of a few hundred bytes.

use std::cell::Cell;

use super::error::{PathError, WORK_BASE, WORK_PER_BYTE};
use crate::{Budget, Error, Node};

/// The work that a command's paths have spent on one document.
#[derive(Default)]
pub struct PathWork {
    spent: Cell<usize>,
    /// The part of the limit that follows from the document's size; 0 until that is measured.
    size_allowance: Cell<usize>,
}

impl PathWork {
    /// Fails with `PathError::Work` past the limit of the document at `root`.
    #[inline]
    pub fn count(&self, work: usize, root: &Node<'_>) -> Result<(), Error> {
        let PathWork { spent, size_allowance } = self;
        spent.set(spent.get().saturating_add(work));
        let fits = || spent.get().saturating_sub(WORK_BASE) <= size_allowance.get();
        if fits() {
            return Ok(());
        }
        // Measuring reads the document, so it waits until the known limit is spent.
        size_allowance.set(root.footprint()?.bytes.saturating_mul(WORK_PER_BYTE));
        if fits() { Ok(()) } else { Err(PathError::Work.into()) }
    }
}

/// Passes the charges of one evaluation on to the root's budget, as the work of a path.
pub(super) struct PathBudget<'a> {
    root: Node<'a>,
}

impl<'a> PathBudget<'a> {
    pub(super) fn new(root: Node<'a>) -> Self {
        PathBudget { root }
    }

    /// Counts work for which a node charges the request itself.
    #[inline]
    pub(super) fn count(&self, work: usize) -> Result<(), Error> {
        self.root.budget().count_path_work(work, &self.root)
    }

    /// Returns a handle of `node` whose reads count in this budget.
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
