//! The requests of `raftcache doctor` and `raftcache log-level`, for gRPC and HTTP.

use raftcache_base::diagnostics::finding::Finding;
use raftcache_base::diagnostics::live_filter::{self, FilterState};
use raftcache_base::runtime::clock::{Clock as _, SystemClock};
use raftcache_core::text::units::time;
use raftcache_core::types::{Error, NodeId};
use raftcache_service::{Admin, Execute};
use serde::{Deserialize, Serialize};

use crate::validate::invalid;

/// Answer of `POST /admin/doctor`.
#[derive(Debug, Serialize, Deserialize)]
pub struct DoctorPage {
    pub node: NodeId,
    /// The node's wall clock before and after its checks, Unix time.
    pub started_us: i64,
    pub finished_us: i64,
    /// The address that the cluster gives to Redis clients; `None` until the node has joined.
    pub resp_addr: Option<String>,
    pub findings: Vec<Finding>,
}

impl DoctorPage {
    pub async fn of(service: &dyn Admin) -> Self {
        let (started_us, node) = (SystemClock.wall_us(), service.status().node);
        let resp_addr = service.table().nodes.get(&node).map(|info| info.resp_addr.clone());
        let resp_addr = resp_addr.filter(|addr| !addr.is_empty());
        let findings = service.examine().await;
        DoctorPage { node, started_us, finished_us: SystemClock.wall_us(), resp_addr, findings }
    }
}

/// Body of `POST /admin/log-level`. Without `level`, nothing changes.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LogLevelOrder {
    pub level: Option<String>,
    /// For example `10m`.
    pub duration: Option<String>,
}

/// Answer of `/admin/log-level`.
#[derive(Debug, Serialize, Deserialize)]
pub struct LogLevelPage {
    pub node: NodeId,
    #[serde(flatten)]
    pub state: FilterState,
}

impl LogLevelOrder {
    pub fn perform(self, service: &dyn Execute) -> Result<LogLevelPage, Error> {
        let duration = self.duration.as_deref().map(time::parse_or_seconds).transpose();
        let state = match (self.level, duration.map_err(|why| invalid("duration", why))?) {
            (Some(level), duration) => live_filter::change(&level, duration)?,
            (None, None) => live_filter::state()?,
            (None, Some(_)) => return Err(invalid("level", "is required with a duration")),
        };
        Ok(LogLevelPage { node: service.status().node, state })
    }
}
