//! Versions as entity tags, and the conditions of RFC 9110, section 13.
//!
//! The tag of a key is its version in quotes, a strong one: equal versions are equal values. Its bytes
//! alone are another representation than JSON, so they have a tag of their own (section 8.8.3.3); a
//! write that names either means the version.

use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, header};
use raftcache_core::types::{Condition, Error, Version};

use crate::http::problem::{Problem, ProblemKind};
use crate::validate::invalid;

/// Ends the tag of the bytes alone.
const RAW: &str = "-raw";

/// The tag of a version.
pub(in crate::http) fn etag(version: Version) -> HeaderValue {
    etag_as(version, false)
}

/// The tag of a version as JSON, or of its bytes alone.
pub(in crate::http) fn etag_as(version: Version, raw: bool) -> HeaderValue {
    let suffix = if raw { RAW } else { "" };
    HeaderValue::try_from(format!("\"{}{suffix}\"", version.0)).expect("ASCII in quotes")
}

/// The value of `If-Match` or `If-None-Match`.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Tags {
    /// `*`.
    Any,
    Some(Vec<Tag>),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Tag {
    weak: bool,
    /// `None`: a tag this server never gave.
    version: Option<Version>,
    /// Whether the tag is for the value's raw bytes, and not for its JSON form.
    raw: bool,
}

fn tags(
    headers: &HeaderMap,
    name: &HeaderName,
    field: &'static str,
) -> Result<Option<Tags>, Error> {
    let malformed = || invalid(field, "is neither * nor a list of tags in quotes");
    let mut found: Option<Vec<Tag>> = None;
    for value in headers.get_all(name) {
        let text = value.to_str().map_err(|_| malformed())?.trim();
        if text == "*" {
            let alone = headers.get_all(name).iter().count() == 1;
            return if alone { Ok(Some(Tags::Any)) } else { Err(malformed()) };
        }
        let parsed = list(text).ok_or_else(malformed)?;
        found.get_or_insert_default().extend(parsed);
    }
    Ok(found.map(Tags::Some))
}

/// `"1", W/"2"`.
fn list(mut text: &str) -> Option<Vec<Tag>> {
    let mut tags = Vec::new();
    loop {
        text = text.trim_start_matches([' ', '\t']);
        let unmarked = text.strip_prefix("W/");
        let (tag, rest) = unmarked.unwrap_or(text).strip_prefix('"')?.split_once('"')?;
        let digits = tag.strip_suffix(RAW);
        let (weak, raw, digits) = (unmarked.is_some(), digits.is_some(), digits.unwrap_or(tag));
        let canonical = !digits.starts_with('0') && digits.bytes().all(|b| b.is_ascii_digit());
        let version = if canonical { digits.parse().ok().map(Version) } else { None };
        tags.push(Tag { weak, version, raw });
        text = rest.trim_start_matches([' ', '\t']);
        match text.strip_prefix(',') {
            Some(rest) => text = rest,
            None => return text.is_empty().then_some(tags),
        }
    }
}

/// The precondition of a write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::http) enum Precondition {
    /// To be checked where the write is applied.
    If(Condition),
    /// No version has such a tag, so the write fails without a call to the service.
    Never,
}

/// A condition that no key can meet.
pub(in crate::http) fn never_matches() -> Problem {
    ProblemKind::PreconditionFailed.problem("If-Match: no version has such a tag")
}

/// The condition of a PUT or an increment.
///
/// # Errors
/// If a header is malformed, or asks for what cannot be checked as one with the write.
pub(in crate::http) fn of_put(headers: &HeaderMap) -> Result<Precondition, Error> {
    let if_match = tags(headers, &header::IF_MATCH, "if-match")?;
    let if_none_match = tags(headers, &header::IF_NONE_MATCH, "if-none-match")?;
    match (if_match, if_none_match) {
        (None, None) => Ok(Precondition::If(Condition::Always)),
        (Some(tags), None) => of_match(&tags),
        (None, Some(Tags::Any)) => Ok(Precondition::If(Condition::IfAbsent)),
        (None, Some(Tags::Some(_))) => Err(invalid("if-none-match", "only * is allowed here")),
        (Some(_), Some(_)) => Err(invalid("if-none-match", "is not allowed beside if-match")),
    }
}

/// The condition of a DELETE.
///
/// # Errors
/// Fails as [`of_put`] does for `If-Match`. Any `If-None-Match` is refused: it has no meaning here.
pub(in crate::http) fn of_delete(headers: &HeaderMap) -> Result<Precondition, Error> {
    if headers.contains_key(header::IF_NONE_MATCH) {
        return Err(invalid("if-none-match", "is not allowed for DELETE"));
    }
    let if_match = tags(headers, &header::IF_MATCH, "if-match")?;
    if_match.map_or(Ok(Precondition::If(Condition::Always)), |tags| of_match(&tags))
}

/// The conditions of a request that is not about one key. Its resource has no tag, so none can match. It exists,
/// so `If-Match: *` holds. A write is also refused with `If-None-Match`: its caller relies on a guard that nobody would
/// check.
///
/// # Errors
/// `precondition_failed`, with the name of the header.
pub(in crate::http) fn of_unversioned(method: &Method, headers: &HeaderMap) -> Result<(), Problem> {
    let writes = !method.is_safe();
    let name = if headers.get_all(header::IF_MATCH).iter().any(|tags| tags != "*") {
        "If-Match"
    } else if writes && headers.contains_key(header::IF_NONE_MATCH) {
        "If-None-Match"
    } else {
        return Ok(());
    };
    Err(ProblemKind::PreconditionFailed.problem(format!(
        "{name}: only a single key has a version; a batch takes if_version and watches"
    )))
}

/// By strong comparison: a weak tag matches nothing.
fn of_match(tags: &Tags) -> Result<Precondition, Error> {
    let Tags::Some(tags) = tags else { return Ok(Precondition::If(Condition::IfPresent)) };
    let strong = tags.iter().filter(|tag| !tag.weak).filter_map(|tag| tag.version);
    let mut versions: Vec<Version> = strong.collect();
    versions.dedup();
    match versions[..] {
        [] => Ok(Precondition::Never),
        [version] => Ok(Precondition::If(Condition::IfVersion(version))),
        _ => Err(invalid("if-match", "has several tags; one is allowed")),
    }
}

/// The conditions of a GET.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::http) struct OfGet {
    if_match: Option<Tags>,
    if_none_match: Option<Tags>,
}

impl OfGet {
    /// Parses the `If-Match` and `If-None-Match` headers of a read.
    ///
    /// # Errors
    /// If a header is malformed.
    pub(in crate::http) fn of(headers: &HeaderMap) -> Result<Self, Error> {
        let if_match = tags(headers, &header::IF_MATCH, "if-match")?;
        let if_none_match = tags(headers, &header::IF_NONE_MATCH, "if-none-match")?;
        Ok(OfGet { if_match, if_none_match })
    }

    /// Whether the caller already has version `current` in the requested representation.
    ///
    /// # Errors
    /// If `If-Match` does not hold.
    pub(in crate::http) fn not_modified(
        &self,
        current: Option<Version>,
        raw: bool,
    ) -> Result<bool, Problem> {
        let has = |tags: &Tags, fits: &dyn Fn(&Tag) -> bool| match tags {
            Tags::Any => current.is_some(),
            Tags::Some(tags) => tags
                .iter()
                .filter(|tag| fits(tag))
                .any(|tag| tag.version.is_some() && tag.version == current),
        };
        if self.if_match.as_ref().is_some_and(|tags| !has(tags, &|tag| !tag.weak)) {
            return Err(Problem::condition("If-Match", current));
        }
        // A tag matches only its own representation.
        Ok(self.if_none_match.as_ref().is_some_and(|tags| has(tags, &|tag| tag.raw == raw)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        let mut map = HeaderMap::new();
        for (name, value) in pairs {
            map.append(*name, value.parse().unwrap());
        }
        map
    }

    fn put(pairs: &[(&'static str, &str)]) -> Option<Precondition> {
        of_put(&headers(pairs)).ok()
    }

    #[test]
    fn a_write_is_asked_to_hold_one_thing() {
        let version = |n| Some(Precondition::If(Condition::IfVersion(Version(n))));
        assert_eq!(put(&[]), Some(Precondition::If(Condition::Always)));
        assert_eq!(put(&[("if-match", "\"7\"")]), version(7));
        assert_eq!(put(&[("if-match", " \"7\" , \"x\",W/\"8\"")]), version(7));
        assert_eq!(put(&[("if-match", "\"7\""), ("if-match", "\"7\"")]), version(7));
        assert_eq!(put(&[("if-match", "*")]), Some(Precondition::If(Condition::IfPresent)));
        assert_eq!(put(&[("if-none-match", "*")]), Some(Precondition::If(Condition::IfAbsent)));
        assert_eq!(put(&[("if-match", "\"7-raw\"")]), version(7), "either form means the version");
        assert_eq!(put(&[("if-match", "\"7\", \"7-raw\"")]), version(7));
        for never_matches in [
            "W/\"7\"",
            "\"-raw\"",
            "\"7-RAW\"",
            "\"x\"",
            "\"\"",
            "\"07\"",
            "\"+7\"",
            "\"99999999999999999999\"",
        ] {
            assert_eq!(
                put(&[("if-match", never_matches)]),
                Some(Precondition::Never),
                "{never_matches}"
            );
        }
        for bad in
            ["7", "W/W/\"7\"", "", "\"7", "\"7\" \"8\"", "\"7\",", "*, \"7\"", "\"7\", \"8\""]
        {
            assert_eq!(put(&[("if-match", bad)]), None, "{bad}");
        }
        assert_eq!(put(&[("if-match", "*"), ("if-match", "*")]), None);
        assert_eq!(put(&[("if-none-match", "\"7\"")]), None);
        assert_eq!(put(&[("if-match", "\"7\""), ("if-none-match", "*")]), None);
        assert!(of_delete(&headers(&[("if-none-match", "*")])).is_err());
    }

    #[test]
    fn a_read_knows_what_its_caller_has() {
        let get = |pairs, current: Option<u64>| {
            OfGet::of(&headers(pairs)).unwrap().not_modified(current.map(Version), false).ok()
        };
        let raw = |tags| {
            OfGet::of(&headers(&[("if-none-match", tags)]))
                .unwrap()
                .not_modified(Some(Version(7)), true)
        };
        assert_eq!(raw("\"7\"").ok(), Some(false), "JSON is there, the bytes are not");
        assert_eq!(raw("\"7\", \"7-raw\"").ok(), Some(true));
        assert_eq!(get(&[("if-none-match", "\"7-raw\"")], Some(7)), Some(false));
        assert_eq!(get(&[("if-match", "\"7-raw\"")], Some(7)), Some(false));
        assert_eq!(get(&[], Some(7)), Some(false));
        assert_eq!(get(&[("if-none-match", "\"6\", W/\"7\"")], Some(7)), Some(true));
        assert_eq!(get(&[("if-none-match", "\"6\"")], Some(7)), Some(false));
        assert_eq!(get(&[("if-none-match", "*")], None), Some(false));
        assert_eq!(get(&[("if-none-match", "*")], Some(7)), Some(true));
        assert_eq!(get(&[("if-match", "\"7\"")], Some(7)), Some(false));
        assert_eq!(get(&[("if-match", "W/\"7\"")], Some(7)), None, "weak tags match nothing here");
        assert_eq!(get(&[("if-match", "*")], None), None);
    }
}
