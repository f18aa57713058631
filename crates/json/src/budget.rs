//! Errors, and the limits on depth, work and memory.

use std::cell::Cell;

use crate::path::PathError;

/// Most containers around a value.
pub const DEPTH_MAX: usize = 128;

/// Work of a record's look-up, write or removal. The core counts the same for a field of a hash.
pub(crate) const RECORD_WORK: usize = 128;
/// Work of decoding an element or member.
pub(crate) const ENTRY_WORK: usize = 4;
/// Work of passing over an element or member.
pub(crate) const SKIP_WORK: usize = 2;
/// Work of comparing two values, besides decoding them.
pub(crate) const COMPARE_WORK: usize = 12;
/// Work of editing one value, besides its bytes.
pub(crate) const EDIT_WORK: usize = 32;

/// Work of copying, comparing or hashing bytes.
pub(crate) fn copy_work(bytes: usize) -> usize {
    bytes / 4
}

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    /// The text is not JSON, or is too deep. Holds serde_json's message, which RedisJSON returns too.
    #[error("{0}")]
    Syntax(Box<str>),
    /// An edit would exceed `DEPTH_MAX`.
    #[error("recursion limit exceeded")]
    TooDeep,
    #[error("the limit on work or memory is exceeded")]
    OverBudget,
    #[error("the JSON document is damaged")]
    Damaged,
    /// The location is absent or of another kind, or the result cannot be stored.
    #[error("the edit does not fit the JSON document")]
    InvalidEdit,
    #[error(transparent)]
    Path(#[from] PathError),
}

/// Fails with `Error::Damaged` unless the condition holds.
#[inline]
pub(crate) fn ensure(is_intact: bool) -> Result<(), Error> {
    if is_intact { Ok(()) } else { Err(Error::Damaged) }
}

/// Limits a command. Each method returns `Error::OverBudget` past the limit.
pub trait Budget {
    /// Counts work, in the unit of the core's limits.
    fn charge_work(&self, bytes: usize) -> Result<(), Error>;

    /// Counts memory that is held until the command ends, at most.
    fn charge_scratch(&self, bytes: usize) -> Result<(), Error>;

    /// Counts text that a `TextWriter` adds.
    fn charge_output(&self, bytes: usize) -> Result<(), Error> {
        self.charge_scratch(bytes)
    }

    /// Announces the evaluation of a path that can have several matches. See `PathWork`.
    fn begin_search(&self) {}
}

/// For parsed values and validated documents only: forged records can describe an exponentially large document.
pub struct Unlimited;

impl Budget for Unlimited {
    fn charge_work(&self, _: usize) -> Result<(), Error> {
        Ok(())
    }

    fn charge_scratch(&self, _: usize) -> Result<(), Error> {
        Ok(())
    }
}

/// One limit for the sum of all charges.
pub struct FixedBudget {
    bytes_max: usize,
    spent: Cell<usize>,
}

impl FixedBudget {
    pub fn new(bytes_max: usize) -> Self {
        FixedBudget { bytes_max, spent: Cell::new(0) }
    }

    pub fn spent(&self) -> usize {
        self.spent.get()
    }
}

impl Budget for FixedBudget {
    fn charge_work(&self, bytes: usize) -> Result<(), Error> {
        self.spent.set(self.spent().saturating_add(bytes));
        if self.spent() > self.bytes_max { Err(Error::OverBudget) } else { Ok(()) }
    }

    fn charge_scratch(&self, bytes: usize) -> Result<(), Error> {
        self.charge_work(bytes)
    }
}
