//! How every node of a cluster detects and mitigates hot keys. The routing table carries it from level 2 on.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Longest detection window.
pub const WINDOW_SECONDS_MAX: u32 = 3600;

/// What a node does about a hot key. Append only: the position is the tag in the routing table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mitigation {
    /// Hot keys are only listed.
    #[default]
    None,
    Coalesce,
    Replicate,
    ReplicateAndCoalesce,
    Limit,
    /// Replicate, coalesce and limit.
    All,
}

impl Mitigation {
    /// In the order of the variants.
    pub const NAMES: [(&str, Mitigation); 6] = [
        ("none", Mitigation::None),
        ("coalesce", Mitigation::Coalesce),
        ("replicate", Mitigation::Replicate),
        ("replicate_and_coalesce", Mitigation::ReplicateAndCoalesce),
        ("limit", Mitigation::Limit),
        ("all", Mitigation::All),
    ];

    pub fn coalesces(self) -> bool {
        matches!(self, Self::Coalesce | Self::ReplicateAndCoalesce | Self::All)
    }

    pub fn replicates(self) -> bool {
        matches!(self, Self::Replicate | Self::ReplicateAndCoalesce | Self::All)
    }

    pub fn limits(self) -> bool {
        matches!(self, Self::Limit | Self::All)
    }
}

impl fmt::Display for Mitigation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(Self::NAMES[*self as usize].0)
    }
}

impl FromStr for Mitigation {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::NAMES.into_iter().find(|(name, _)| *name == text);
        let names = || Self::NAMES.map(|(name, _)| name).join(", ");
        found.map(|(_, strategy)| strategy).ok_or_else(|| format!("must be one of {}", names()))
    }
}

/// Its serde form is both the JSON of the admin API and, in postcard, part of level 2.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HotKeyConfig {
    /// A key is hot from this rate on, summed over all nodes.
    pub threshold_requests_per_second: u32,
    /// A hot key also needs this share of all requests, so that the threshold follows the load. 0 turns that off.
    pub threshold_percent: u32,
    pub detection_window_seconds: u32,
    pub mitigation_strategy: Mitigation,
    /// The rate on one node above which `Mitigation::Limit` refuses a key; 0 means the threshold.
    pub limit_requests_per_second: u32,
}

impl Default for HotKeyConfig {
    fn default() -> Self {
        HotKeyConfig {
            threshold_requests_per_second: 1000,
            threshold_percent: 0,
            detection_window_seconds: 60,
            mitigation_strategy: Mitigation::None,
            limit_requests_per_second: 0,
        }
    }
}

impl HotKeyConfig {
    /// Checks the limits; the error names the field and the limit.
    pub fn check(&self) -> Result<(), String> {
        let ranges = [
            ("threshold_requests_per_second", self.threshold_requests_per_second, 1..=u32::MAX),
            ("threshold_percent", self.threshold_percent, 0..=100),
            ("detection_window_seconds", self.detection_window_seconds, 1..=WINDOW_SECONDS_MAX),
        ];
        match ranges.into_iter().find(|(_, value, range)| !range.contains(value)) {
            Some((field, value, range)) => Err(format!("{field}: {value} is not in {range:?}")),
            None => Ok(()),
        }
    }
}
