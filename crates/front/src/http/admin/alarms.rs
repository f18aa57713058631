//! `GET /admin/alarms` lists the active alarms. `POST /admin/alarms/ack` acknowledges them.

use std::future::ready;

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use raftcache_admin_model::{Ack, AlarmsPage, StatusPage, gather_from};
use raftcache_core::cluster::machine::alarms::Alarm;

use crate::admin::orders::perform_listed;
use crate::http::handler::{Http, Shared};
use crate::http::problem::Problem;

pub(in crate::http) async fn list(State(http): Shared) -> Response {
    let alarms = http.front.table().alarms.active().to_vec();
    http.alarms_page(alarms).await
}

pub(in crate::http) async fn ack(
    State(http): Shared,
    request: Request,
) -> Result<Response, Problem> {
    let (ack, origin, deadline) = http.read_order::<Ack>(request).await?;
    let acknowledged = perform_listed(ack, origin, &*http.admin, deadline).await;
    let alarms = acknowledged.map_err(|error| http.problem(&error))?;
    Ok(http.alarms_page(alarms).await)
}

impl Http {
    /// Under too many callers, it asks no other node and lists them as silent. An acknowledgement needs its answer.
    async fn alarms_page(&self, alarms: Vec<Alarm>) -> Response {
        let own = self.admin.status();
        let status = match self.admit_gather() {
            Ok(_permit) => self.gather(own).await,
            Err(busy) => {
                let own = StatusPage::new(own, &self.admin.table());
                gather_from(own, |_| ready(Err(anyhow::anyhow!("{busy}")))).await
            }
        };
        axum::Json(AlarmsPage::new(alarms, &status.nodes)).into_response()
    }
}
