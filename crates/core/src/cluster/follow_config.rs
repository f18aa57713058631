//! Whether a cluster follows another one, and the operator's orders about that (docs/adr/0025-change-feed.md).

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::types::limits::{
    SOURCE_ADDR_BYTES_MAX, SOURCE_ADDRS_MAX, SOURCE_SECRET_BYTES_MAX, SOURCE_VERSION_EPOCH_MAX,
};
use crate::types::{RoutingEpoch, ShardRole};

/// Encoded by postcard: append only.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum FollowPhase {
    /// The cluster takes writes.
    #[default]
    None,
    Following,
    /// The cluster copies nothing, and still refuses writes.
    Stopped,
    /// First step of a promotion: the shards fence their feeders and report their versions.
    Fencing,
    /// Second step: the shards raise their versions and take writes.
    Promoting,
}

impl FollowPhase {
    /// The name that operators see.
    pub fn name(self) -> &'static str {
        match self {
            FollowPhase::None => "none",
            FollowPhase::Following => "following",
            FollowPhase::Stopped => "stopped",
            FollowPhase::Fencing | FollowPhase::Promoting => "promoting",
        }
    }

    pub fn is_promoting(self) -> bool {
        matches!(self, FollowPhase::Fencing | FollowPhase::Promoting)
    }
}

/// The part of the routing table about following.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct FollowConfig {
    pub phase: FollowPhase,
    /// gRPC addresses of the source.
    pub addrs: Vec<String>,
    /// Most bytes a second on the link.
    pub rate: u64,
    /// The link needs a `FollowSecret`.
    pub has_credentials: bool,
    /// The role that every shard shall have.
    pub role: ShardRole,
}

impl FollowConfig {
    /// The role of a new group. It refuses writes from its first entry on, and is fed only after it has logged the
    /// current role: `shard recover` replays a log without its genesis.
    pub fn first_role(&self) -> Box<ShardRole> {
        Box::new(ShardRole { epoch: RoutingEpoch(0), is_fed: false, ..self.role.clone() })
    }
}

/// What the controller knows of a group's role.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AppliedRole {
    /// `ShardRole::epoch`.
    pub epoch: RoutingEpoch,
    /// The slots that are not copied, because the source may have lost them.
    pub halted_slots: u16,
}

/// The credentials for the source. Only the controller's replicas store them: routing tables never do.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FollowSecret(pub Vec<u8>);

impl fmt::Debug for FollowSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FollowSecret(..)")
    }
}

/// Begins to copy a source, or resumes if it is the one that the cluster has copied so far.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StartFollow {
    /// The source's id.
    pub cluster_id: u128,
    /// The highest version epoch in the source's routing table.
    pub version_epoch: u32,
    pub addrs: Vec<String>,
    pub rate: u64,
    pub secret: FollowSecret,
    /// A new copy may delete the cluster's keys.
    pub may_replace: bool,
    /// The sender found no keys. A client may have written one since.
    pub was_empty: bool,
    /// Halted slots are copied again.
    pub accept_data_loss: bool,
}

/// Whether a `FollowedSource` can hold this address.
pub fn is_source_addr(addr: &str) -> bool {
    (1..=SOURCE_ADDR_BYTES_MAX).contains(&addr.len())
        && addr.bytes().all(|byte| byte.is_ascii_graphic() && byte != b',')
}

impl StartFollow {
    /// Checks the limits; the error names the field and the limit.
    pub fn check(&self) -> Result<(), String> {
        let (count, secret_bytes) = (self.addrs.len(), self.secret.0.len());
        if !(1..=SOURCE_ADDRS_MAX).contains(&count) {
            Err(format!("from: has {count} addresses; 1 to {SOURCE_ADDRS_MAX} are allowed"))
        } else if !self.addrs.iter().all(|addr| is_source_addr(addr)) {
            Err(format!(
                "from: an address is HOST:PORT, in at most {SOURCE_ADDR_BYTES_MAX} ASCII characters"
            ))
        } else if secret_bytes > SOURCE_SECRET_BYTES_MAX {
            Err(format!(
                "credentials: have {secret_bytes} bytes, at most {SOURCE_SECRET_BYTES_MAX}"
            ))
        } else if self.cluster_id == 0 {
            Err("from: the source cluster has not formed yet".to_owned())
        } else if self.version_epoch > SOURCE_VERSION_EPOCH_MAX {
            Err(format!("from: the source's version epoch is above {SOURCE_VERSION_EPOCH_MAX}"))
        } else {
            Ok(())
        }
    }
}

/// Encoded by postcard: append only.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum FollowOrder {
    Start(StartFollow),
    Stop,
    Promote,
    /// Starts to follow a source, and gives its address for Redis clients. Needs level 3.
    StartWithRedis(StartFollow, String),
}
