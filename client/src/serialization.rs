//! Serde types as values: JSON and MessagePack. A value has no header, so other clients can read it.

use std::any::type_name;
use std::fmt::Display;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{Client, Error, Found, Value, Written};

/// The limit of `serde_json`. A deeper value could overflow the stack.
#[cfg(feature = "msgpack")]
const DEPTH_MAX: usize = 128;

/// A cache entry whose value was deserialized.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Deserialized<T> {
    /// The stored value.
    pub value: T,
    /// The entry's version, for conditional writes.
    pub version: u64,
    /// Remaining time to live; `None` if the key never expires.
    pub ttl: Option<Duration>,
}

impl<T> Deserialized<T> {
    fn of(found: &Found, parse: fn(&Value) -> Result<T, Error>) -> Result<Self, Error> {
        Ok(Deserialized { value: parse(&found.value)?, version: found.version, ttl: found.ttl })
    }
}

fn serde_error<T: ?Sized>(reason: &str, format: &str, cause: impl Display) -> Error {
    let message = format!("{} as {format}: {cause}", type_name::<T>());
    Error { field: "value".to_owned(), ..Error::rejected(reason, message) }
}

impl Value {
    /// Serializes to JSON text, which the HTTP API shows as JSON.
    ///
    /// # Errors
    /// `serialize`, for example for a map whose keys are tuples.
    #[cfg(feature = "json")]
    pub fn json<T: Serialize + ?Sized>(value: &T) -> Result<Value, Error> {
        let text = serde_json::to_string(value);
        text.map(Value::Text).map_err(|cause| serde_error::<T>("serialize", "JSON", cause))
    }

    /// Deserializes the JSON that the HTTP API shows for this value: text that is not JSON is a string.
    ///
    /// # Errors
    /// `deserialize` if the value is not a `T`.
    #[cfg(feature = "json")]
    pub fn parse_json<T: DeserializeOwned>(&self) -> Result<T, Error> {
        let bytes = self.as_bytes();
        let as_string = || serde_json::from_value(self.as_str()?.into()).ok();
        // HTTP shows JSON with white space around it as a string. A type that takes no string still reads the JSON.
        if bytes.trim_ascii().len() < bytes.len()
            && let Some(value) = as_string()
        {
            return Ok(value);
        }
        serde_json::from_slice(bytes).or_else(|cause| {
            let is_json = serde_json::from_slice::<serde::de::IgnoredAny>(bytes).is_ok();
            let value = if is_json { None } else { as_string() };
            value.ok_or_else(|| serde_error::<T>("deserialize", "JSON", cause))
        })
    }

    /// Serializes to MessagePack. A struct becomes a map with field names, so its fields may change order.
    ///
    /// # Errors
    /// `serialize` if the type's `Serialize` fails.
    #[cfg(feature = "msgpack")]
    pub fn msgpack<T: Serialize + ?Sized>(value: &T) -> Result<Value, Error> {
        let bytes = rmp_serde::to_vec_named(value);
        bytes.map(Value::from).map_err(|cause| serde_error::<T>("serialize", "MessagePack", cause))
    }

    /// Deserializes MessagePack.
    ///
    /// # Errors
    /// `deserialize` if the value is not exactly one `T`.
    #[cfg(feature = "msgpack")]
    pub fn parse_msgpack<T: DeserializeOwned>(&self) -> Result<T, Error> {
        let failed = |cause: &dyn Display| serde_error::<T>("deserialize", "MessagePack", cause);
        let mut input = rmp_serde::Deserializer::new(self.as_bytes());
        input.set_max_depth(DEPTH_MAX);
        let value = T::deserialize(&mut input).map_err(|cause| failed(&cause))?;
        // Any ASCII text begins with a valid integer.
        match input.into_inner().len() {
            0 => Ok(value),
            rest => Err(failed(&format!("{rest} trailing bytes"))),
        }
    }
}

impl Client {
    /// Reads a key, linearizably, and deserializes it by [`Value::parse_json`].
    ///
    /// # Errors
    /// Fails as [`Client::get`] does, or with `deserialize`.
    #[cfg(feature = "json")]
    pub async fn get_json<T: DeserializeOwned>(
        &self,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<Deserialized<T>>, Error> {
        self.get(key).await?.map(|found| Deserialized::of(&found, Value::parse_json)).transpose()
    }

    /// Sets a key to JSON. For an expiry or a condition, pass [`Value::json`] to [`Client::set_with`].
    ///
    /// # Errors
    /// Fails as [`Client::set`] does, or with `serialize`.
    #[cfg(feature = "json")]
    pub async fn set_json<T: Serialize + ?Sized>(
        &self,
        key: impl AsRef<[u8]>,
        value: &T,
    ) -> Result<Written, Error> {
        self.set(key, Value::json(value)?).await
    }

    /// Reads a key, linearizably, and deserializes it by [`Value::parse_msgpack`].
    ///
    /// # Errors
    /// Fails as [`Client::get`] does, or with `deserialize`.
    #[cfg(feature = "msgpack")]
    pub async fn get_msgpack<T: DeserializeOwned>(
        &self,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<Deserialized<T>>, Error> {
        self.get(key).await?.map(|found| Deserialized::of(&found, Value::parse_msgpack)).transpose()
    }

    /// Sets a key to MessagePack. For an expiry or a condition, pass [`Value::msgpack`] to [`Client::set_with`].
    ///
    /// # Errors
    /// Fails as [`Client::set`] does, or with `serialize`.
    #[cfg(feature = "msgpack")]
    pub async fn set_msgpack<T: Serialize + ?Sized>(
        &self,
        key: impl AsRef<[u8]>,
        value: &T,
    ) -> Result<Written, Error> {
        self.set(key, Value::msgpack(value)?).await
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[cfg(feature = "json")]
    #[test]
    fn json_of_another_type_is_an_error() {
        assert_eq!(Value::from("[1]\n").parse_json(), Ok(vec![1]));
        assert_eq!(Value::from("5 apples").parse_json(), Ok(Some("5 apples".to_owned())));
        for wrong in [&b"5"[..], b"\xff"] {
            assert_eq!(
                Value::from(wrong).parse_json::<String>().unwrap_err().reason,
                "deserialize"
            );
        }
        let error = Value::json(&BTreeMap::from([((1, 2), 3)])).unwrap_err();
        assert_eq!((&*error.reason, error.outcome), ("serialize", crate::Outcome::Rejected));
    }

    #[cfg(feature = "msgpack")]
    #[test]
    fn msgpack_refuses_trailing_bytes_false_lengths_and_deep_nesting() {
        let value = Value::msgpack(&BTreeMap::from([("a", 1)])).unwrap();
        assert_eq!(value.as_bytes(), b"\x81\xa1a\x01");
        for wrong in [&b"hello"[..], b"", b"\xdb\xff\xff\xff\xff", &vec![0x91; 100_000]] {
            let error = Value::from(wrong).parse_msgpack::<serde::de::IgnoredAny>().unwrap_err();
            assert_eq!(error.reason, "deserialize");
        }
    }
}
