//! The text of a setting that has a value, or is `auto`: `None` leaves the choice to the cluster.

use serde::de::value::StringDeserializer;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

const AUTO: &str = "auto";

pub(crate) fn serialize<T: Serialize, S: Serializer>(
    value: &Option<T>,
    out: S,
) -> Result<S::Ok, S::Error> {
    match value {
        Some(value) => value.serialize(out),
        None => out.serialize_str(AUTO),
    }
}

pub(crate) fn deserialize<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    input: D,
) -> Result<Option<T>, D::Error> {
    let text = String::deserialize(input)?;
    if text == AUTO {
        return Ok(None);
    }
    T::deserialize(StringDeserializer::new(text)).map(Some)
}
