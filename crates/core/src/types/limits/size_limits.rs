//! The sizes that the controller decides from level 3 on, and that each shard reads from its log.

use serde::{Deserialize, Serialize};

use super::QUOTA_FACTOR_MAX;
use crate::types::RequestLimits;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SizeLimits {
    /// The logical bytes that the shards of one node share. One key may take most of them.
    pub node_bytes: u64,
    /// The highest `RequestLimits` that the cluster has had. Both are 0 until every node has reported its own.
    pub value_bytes: u32,
    pub request_bytes: u32,
}

impl SizeLimits {
    /// All that levels 1 and 2 have.
    pub const NONE: Self = SizeLimits { node_bytes: 0, value_bytes: 0, request_bytes: 0 };

    /// The limits on one request at level 3.
    #[inline]
    pub fn request_limits(self) -> RequestLimits {
        match self.request_bytes {
            0 => RequestLimits::DEFAULT,
            bytes => RequestLimits::new(
                (self.value_bytes as usize).min(RequestLimits::CEILING.value_bytes),
                (bytes as usize).min(RequestLimits::CEILING.request_bytes),
            ),
        }
    }

    /// The largest quota among shards of this average size, logical bytes.
    pub fn quota_max(self, shard_bytes: u64) -> u64 {
        shard_bytes.saturating_mul(QUOTA_FACTOR_MAX).max(self.node_bytes)
    }
}
