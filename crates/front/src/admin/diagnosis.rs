//! The requests of `raftcache doctor`, `raftcache check` and `raftcache log-level`, for gRPC and HTTP.

use raftcache_admin_model::{CheckPage, DoctorPage, LogLevelOrder, LogLevelPage};
use raftcache_base::diagnostics::live_filter;
use raftcache_base::runtime::clock::{Clock as _, Instant, SystemClock};
use raftcache_core::text::units::time;
use raftcache_core::types::Error;
use raftcache_service::{Admin, Execute};

use crate::admin::order_event::{OrderOrigin, OrderSummary};
use crate::admin::orders::Perform;
use crate::validate::invalid;

pub async fn doctor_page(service: &dyn Admin, origin: OrderOrigin<'_>) -> DoctorPage {
    let mut event = origin.begin(OrderSummary::new("run the doctor on the node"));
    let (started_us, node) = (SystemClock.wall_us(), service.status().node);
    let resp_addr = service.table().nodes.get(&node).map(|info| info.resp_addr.clone());
    let resp_addr = resp_addr.filter(|addr| !addr.is_empty());
    let findings = service.status_source().examine().await;
    let redis_addrs = service.status_source().redis_addrs().into_iter().collect();
    let finished_us = SystemClock.wall_us();
    event.succeed();
    DoctorPage { node, started_us, finished_us, resp_addr, redis_addrs, findings }
}

pub fn log_level_page(order: LogLevelOrder, service: &dyn Execute) -> Result<LogLevelPage, Error> {
    let duration = order.duration.as_deref().map(time::parse_or_seconds).transpose();
    let state = match (order.level, duration.map_err(|why| invalid("duration", why))?) {
        (Some(level), duration) => live_filter::change(&level, duration)?,
        (None, None) => live_filter::state()?,
        (None, Some(_)) => return Err(invalid("level", "is required with a duration")),
    };
    Ok(LogLevelPage { node: service.status().node, state })
}

/// Verifies the replicas of the node behind `service`.
pub async fn check_page(service: &dyn Admin, origin: OrderOrigin<'_>) -> CheckPage {
    let mut event = origin.begin(OrderSummary::new("run a check of the node's replicas"));
    let page =
        CheckPage { node: service.status().node, replicas: service.status_source().verify().await };
    event.succeed();
    page
}

impl Perform for LogLevelOrder {
    type Answer = LogLevelPage;

    async fn perform(self, service: &dyn Admin, _: Instant) -> Result<Self::Answer, Error> {
        log_level_page(self, service)
    }
}
