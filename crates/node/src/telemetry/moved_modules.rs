//! The former paths of modules that log. A module keeps its public name when it moves, and a filter may name either path.

/// A prefix of module paths, and the prefix of their former paths. The longest match applies.
pub(super) const MOVED: &[(&str, &str)] = &[];
