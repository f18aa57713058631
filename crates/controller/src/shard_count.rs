//! The setting `cluster.shards`: a number, or `auto`.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serializer};

/// Stands for `auto`. Users cannot write it as a number.
pub const AUTO: u16 = 0;
const AUTO_NAME: &str = "auto";
const EXPECTED: &str = "expected a number from 1, or auto";

/// # Errors
/// The text is neither a positive number nor `auto`.
pub fn parse(text: &str) -> Result<u16, &'static str> {
    if text.eq_ignore_ascii_case(AUTO_NAME) {
        return Ok(AUTO);
    }
    text.parse().ok().filter(|shards| *shards != AUTO).ok_or(EXPECTED)
}

pub fn print(shards: u16) -> String {
    if shards == AUTO { AUTO_NAME.to_owned() } else { shards.to_string() }
}

pub(crate) fn serialize<S: Serializer>(shards: &u16, out: S) -> Result<S::Ok, S::Error> {
    if *shards == AUTO { out.serialize_str(AUTO_NAME) } else { out.serialize_u16(*shards) }
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<u16, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum WrittenCount {
        Number(u16),
        Word(String),
    }
    match WrittenCount::deserialize(input)? {
        WrittenCount::Number(shards) if shards != AUTO => Ok(shards),
        WrittenCount::Word(word) if word == AUTO_NAME => Ok(AUTO),
        _ => Err(D::Error::custom(EXPECTED)),
    }
}
