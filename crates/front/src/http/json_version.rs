//! Versions in JSON. They pass 2^53, above which JavaScript and `jq` round numbers (RFC 8259, section 6). So an
//! answer has each version as a number and as a string, and a request may have either.

use std::fmt;

use raftcache_core::types::Version;
use serde::de::{Error, Unexpected, Visitor};
use serde::ser::SerializeMap as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The members `version` and `version_str` of an answer; for `#[serde(flatten)]`.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct VersionMembers {
    pub(super) version: Version,
    version_str: VersionString,
}

impl From<Version> for VersionMembers {
    fn from(version: Version) -> Self {
        VersionMembers { version, version_str: VersionString(version) }
    }
}

/// Writes the members `current_version` and `current_version_str` of a problem, if there is a version.
pub(super) fn current_version_members<S: Serializer>(
    current: &Option<Version>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let mut members = serializer.serialize_map(None)?;
    if let Some(version) = current {
        members.serialize_entry("current_version", version)?;
        members.serialize_entry("current_version_str", &VersionString(*version))?;
    }
    members.end()
}

/// A version that is written as a string of digits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct VersionString(pub(super) Version);

impl Serialize for VersionString {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0.0)
    }
}

/// A version in a request: a number, or a string of digits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct VersionArgument(pub(super) Version);

impl<'de> Deserialize<'de> for VersionArgument {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_any(NumberOrDigits).map(|number| VersionArgument(Version(number)))
    }
}

struct NumberOrDigits;

impl Visitor<'_> for NumberOrDigits {
    type Value = u64;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a version: a whole number below 2^64, or a string of its digits")
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<u64, E> {
        Ok(number)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<u64, E> {
        // `parse` alone would take a plus sign.
        let number = text.parse().ok().filter(|_| !text.starts_with('+'));
        number.ok_or_else(|| E::invalid_value(Unexpected::Str(text), &self))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_above_2_to_the_53_keeps_its_digits_both_ways() {
        let version = Version((1 << 53) + 1);
        let written = serde_json::to_string(&VersionMembers::from(version)).unwrap();
        assert_eq!(written, r#"{"version":9007199254740993,"version_str":"9007199254740993"}"#);
        let read = |json| serde_json::from_str::<VersionArgument>(json).ok();
        assert_eq!(read("9007199254740993"), Some(VersionArgument(version)));
        assert_eq!(read("\"9007199254740993\""), Some(VersionArgument(version)));
        for bad in
            ["-1", "1.0", "1e3", "\"\"", "\"+7\"", "\" 7\"", "\"18446744073709551616\"", "true"]
        {
            assert_eq!(read(bad), None, "{bad}");
        }
    }
}
