//! A time-out of quiet connections, which does not apply to Redis clients unless an operator sets it.

use std::time::Duration;

use raftcache_core::text::units::time;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

const AUTO: &str = "auto";

/// A length of time, or `"auto"`: `AUTO_SECONDS` for gRPC and HTTP, whose clients connect again by themselves, and
/// no limit for Redis clients, which expect none.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct QuietTimeout<const AUTO_SECONDS: u64> {
    /// The first field, so that the bounds of the setting compare by it.
    duration: Duration,
    explicit: bool,
}

impl<const AUTO_SECONDS: u64> QuietTimeout<AUTO_SECONDS> {
    /// The default.
    pub const AUTO: Self = Self { duration: Duration::from_secs(AUTO_SECONDS), explicit: false };

    /// The time-out for gRPC and HTTP.
    pub fn duration(self) -> Duration {
        self.duration
    }

    /// The time-out for Redis clients; `None` if an operator has set none.
    pub fn explicit(self) -> Option<Duration> {
        self.explicit.then_some(self.duration)
    }
}

impl<const AUTO_SECONDS: u64> From<Duration> for QuietTimeout<AUTO_SECONDS> {
    fn from(duration: Duration) -> Self {
        Self { duration, explicit: true }
    }
}

impl<const AUTO_SECONDS: u64> Serialize for QuietTimeout<AUTO_SECONDS> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self.explicit() {
            Some(duration) => time::serialize(&duration, out),
            None => out.serialize_str(AUTO),
        }
    }
}

impl<'de, const AUTO_SECONDS: u64> Deserialize<'de> for QuietTimeout<AUTO_SECONDS> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let given = serde_json::Value::deserialize(input)?;
        if given.as_str().is_some_and(|text| text.eq_ignore_ascii_case(AUTO)) {
            return Ok(Self::AUTO);
        }
        time::deserialize(given).map(Self::from).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_length_counts_as_set_if_an_operator_writes_it() {
        let read = |json| serde_json::from_str::<QuietTimeout<10>>(json);
        let ten = Duration::from_secs(10);
        for (json, explicit) in [("\"auto\"", None), ("\"10s\"", Some(ten))] {
            let timeout = read(json).unwrap();
            assert_eq!((timeout.duration(), timeout.explicit()), (ten, explicit));
            assert_eq!(serde_json::to_string(&timeout).unwrap(), json);
        }
        assert!(read("\"soon\"").is_err());
    }
}
