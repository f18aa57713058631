//! `GET /admin/alarms` lists the active alarms. `POST /admin/alarms/ack` acknowledges them.

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use raftcache_admin_model::{Ack, AlarmsPage};

use super::handler::{Http, Shared, respond};
use super::problem::Problem;
use crate::orders::perform_listed;

pub(super) async fn list(State(http): Shared) -> Response {
    let alarms = http.front.table().alarms.active().to_vec();
    axum::Json(AlarmsPage::new(alarms, http.admin.status())).into_response()
}

pub(super) async fn ack(State(http): Shared, request: Request) -> Response {
    respond(http.ack(request).await)
}

impl Http {
    async fn ack(&self, request: Request) -> Result<Response, Problem> {
        let (ack, origin, deadline) = self.read_order::<Ack>(request).await?;
        let acknowledged = perform_listed(ack, origin, &*self.admin, deadline).await;
        let alarms = acknowledged.map_err(|error| self.problem(&error))?;
        Ok(axum::Json(AlarmsPage::new(alarms, self.admin.status())).into_response())
    }
}
