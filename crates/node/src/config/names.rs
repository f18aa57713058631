//! Suggestions for misspelled names.

use super::redis_names::setting_of_directive;

/// Whether the names are at most one edit apart.
pub(super) fn near(name: &str, other: &str) -> bool {
    strsim::damerau_levenshtein(name, other) <= 1
}

/// The key that was probably meant: one of the same name in another section, the one for a directive of Redis, or one
/// with a similar spelling.
pub(super) fn closest<'a>(key: &str, known: impl Iterator<Item = &'a String>) -> Option<&'a str> {
    let last = |key: &str| key.rsplit('.').next().map(str::to_owned);
    let likeness = |other: &str| {
        let moved = if last(key) == last(other) { 1.0 } else { 0.0 };
        moved + strsim::normalized_damerau_levenshtein(key, other)
    };
    let known = known.map(|other| (likeness(other), other.as_str()));
    let (likeness, meant) = known.max_by(|(a, _), (b, _)| a.total_cmp(b))?;
    // Within a section, these words mean something else.
    let directive = key.rsplit_once('.').map(|(_, name)| name);
    let directive =
        directive.filter(|name| !["bind", "dir", "port", "timeout"].contains(name)).unwrap_or(key);
    setting_of_directive(directive).or((likeness > 0.7).then_some(meant))
}
