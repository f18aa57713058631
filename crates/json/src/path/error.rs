//! The errors of paths, and the limits that they name.

/// Filters and parentheses inside each other.
pub(super) const NESTING_MAX: usize = 64;
/// Levels that a path and the paths in its filters descend together. It bounds the stack.
pub(super) const DESCENT_MAX: usize = 2 * crate::DEPTH_MAX;
/// Work that a command's paths may spend on any document.
pub(super) const WORK_BASE: usize = 32 << 20;
/// Further work for each stored byte of the document.
pub(super) const WORK_PER_BYTE: usize = 512;
/// Groups of a regular expression inside each other.
pub(super) const PATTERN_NESTING_MAX: usize = 32;
/// States of a regular expression, with its repetitions written out.
pub(super) const PATTERN_STATES_MAX: usize = 32 * 1024;

/// Why a path cannot be parsed or evaluated.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PathError {
    #[error("JSON path is not valid UTF-8")]
    NotUtf8,
    /// The position counts bytes from 0.
    #[error("Error occurred on position {position} of the JSON path, expected {expected}")]
    Syntax { position: u32, expected: &'static str },
    #[error("JSON path nests filters and parentheses too deeply: the limit is {max}", max = NESTING_MAX)]
    Nesting,
    #[error("JSON path and its filters descend too deeply: the limit is {max} levels", max = DESCENT_MAX)]
    Descent,
    #[error("JSON path takes too much work: the limit is {base} bytes and {factor} times the document's size", base = WORK_BASE, factor = WORK_PER_BYTE)]
    Work,
    #[error("regular expression nests groups too deeply: the limit is {max}", max = PATTERN_NESTING_MAX)]
    PatternNesting,
    #[error("regular expression is too large: the limit is {max} states", max = PATTERN_STATES_MAX)]
    PatternSize,
    /// Redis can evaluate the expression, so "no match" could be wrong.
    #[error("regular expression is not supported: it has {0}")]
    PatternUnsupported(&'static str),
}
