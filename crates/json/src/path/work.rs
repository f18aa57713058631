//! Bounds the work of a command's paths by the size of their document.
//!
//! The request's limit is made for the largest values. Without this one, `$..*..*..*..*..*..*` would spend all of it on a
//! document of a few hundred bytes.

use super::error::{PathError, WORK_BASE, WORK_PER_BYTE};
use crate::{Budget, Error, Node, PathWork};

/// Counts the work of one evaluation, and passes its charges on to the request.
pub(super) struct PathBudget<'a> {
    root: Node<'a>,
    shared: Option<&'a PathWork>,
    /// Counts instead of `shared`, if the root's budget has none.
    own: PathWork,
}

impl<'a> PathBudget<'a> {
    pub(super) fn new(root: Node<'a>) -> Self {
        PathBudget { root, shared: root.budget().path_work(), own: PathWork::default() }
    }

    /// Counts work for which a node charges the request itself.
    #[inline]
    pub(super) fn count(&self, work: usize) -> Result<(), Error> {
        let PathWork { spent, size_allowance } = self.shared.unwrap_or(&self.own);
        spent.set(spent.get().saturating_add(work));
        let fits = || spent.get().saturating_sub(WORK_BASE) <= size_allowance.get();
        if fits() {
            return Ok(());
        }
        // Measuring reads the document, so it waits until the known limit is spent.
        size_allowance.set(self.root.footprint()?.bytes.saturating_mul(WORK_PER_BYTE));
        if fits() { Ok(()) } else { Err(PathError::Work.into()) }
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
