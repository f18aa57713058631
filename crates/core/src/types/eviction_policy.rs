//! The names of the eviction policies. `shard::eviction` implements them.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::Level;

/// Decides which key a full shard evicts. The numbers are tags in logs and snapshots: append only.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(try_from = "String", into = "&'static str")]
pub enum EvictionPolicy {
    #[default]
    Lru = 0,
    Lfu = 1,
    Arc = 2,
    S3Fifo = 3,
    /// The nearest deadline first, then as `Lru`.
    Ttl = 4,
    /// Large and rarely read keys first.
    Size = 5,
    Random = 6,
    NoEviction = 7,
    /// The volatile policies evict only keys with a deadline.
    VolatileLru = 8,
    VolatileLfu = 9,
    VolatileRandom = 10,
    VolatileTtl = 11,
    /// As `Lru`, among the strings that are not kept (`Keep`). Despite its name it ignores deadlines: Symfony accepts
    /// only this prefix.
    VolatileCacheLru = 12,
}

impl EvictionPolicy {
    /// In the order of their tags.
    pub const ALL: [Self; 13] = [
        Self::Lru,
        Self::Lfu,
        Self::Arc,
        Self::S3Fifo,
        Self::Ttl,
        Self::Size,
        Self::Random,
        Self::NoEviction,
        Self::VolatileLru,
        Self::VolatileLfu,
        Self::VolatileRandom,
        Self::VolatileTtl,
        Self::VolatileCacheLru,
    ];

    pub fn name(self) -> &'static str {
        self.redis_name().trim_start_matches("allkeys-")
    }

    /// The value of `maxmemory-policy`. Policies that Redis lacks follow its pattern.
    pub fn redis_name(self) -> &'static str {
        match self {
            Self::Lru => "allkeys-lru",
            Self::Lfu => "allkeys-lfu",
            Self::Arc => "allkeys-arc",
            Self::S3Fifo => "allkeys-s3-fifo",
            Self::Ttl => "allkeys-ttl",
            Self::Size => "allkeys-size",
            Self::Random => "allkeys-random",
            Self::NoEviction => "noeviction",
            Self::VolatileLru => "volatile-lru",
            Self::VolatileLfu => "volatile-lfu",
            Self::VolatileRandom => "volatile-random",
            Self::VolatileTtl => "volatile-ttl",
            Self::VolatileCacheLru => "volatile-cache-lru",
        }
    }

    /// Whether it evicts keys with a deadline, and no others.
    #[inline]
    pub fn is_volatile(self) -> bool {
        matches!(
            self,
            Self::VolatileLru | Self::VolatileLfu | Self::VolatileRandom | Self::VolatileTtl
        )
    }

    /// Whether some keys are never evicted, so that a full shard may refuse writes.
    #[inline]
    pub fn protects_keys(self) -> bool {
        self == Self::NoEviction || self.is_volatile() || self.spares_kept_keys()
    }

    /// Whether it evicts all keys but the kept ones.
    #[inline]
    pub fn spares_kept_keys(self) -> bool {
        self == Self::VolatileCacheLru
    }

    /// The lowest level at which a running cluster can have it.
    pub fn level(self) -> Level {
        if self.spares_kept_keys() { Level::KEPT_KEYS } else { Level::EVICTION_SETTINGS }
    }

    pub fn is_lfu(self) -> bool {
        matches!(self, Self::Lfu | Self::VolatileLfu)
    }

    pub fn tag(self) -> u8 {
        self as u8
    }

    pub fn from_tag(tag: u8) -> Option<Self> {
        Self::ALL.get(usize::from(tag)).copied()
    }
}

impl FromStr for EvictionPolicy {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_named = |policy: &Self| {
            [policy.name(), policy.redis_name()].iter().any(|name| name.eq_ignore_ascii_case(text))
        };
        Self::ALL.into_iter().find(is_named).ok_or_else(|| {
            format!("unknown eviction policy; use one of {}", Self::ALL.map(Self::name).join(", "))
        })
    }
}

impl TryFrom<String> for EvictionPolicy {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<EvictionPolicy> for &'static str {
    fn from(policy: EvictionPolicy) -> Self {
        policy.name()
    }
}

impl fmt::Display for EvictionPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_tags_identify_a_policy() {
        for policy in EvictionPolicy::ALL {
            assert_eq!(policy.name().parse(), Ok(policy));
            assert_eq!(policy.redis_name().to_uppercase().parse(), Ok(policy));
            assert_eq!(EvictionPolicy::from_tag(policy.tag()), Some(policy));
        }
        assert!("volatile-arc".parse::<EvictionPolicy>().unwrap_err().contains("s3-fifo"));
    }
}
