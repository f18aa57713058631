//! `GET /admin/follow` and `POST /admin/follow/start`.

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};

use crate::access::Category;
use crate::admin::follow_page::{FollowStartOrder, follow_page};
use crate::admin::orders::{Perform as _, perform_listed};
use crate::http::handler::{Shared, respond};

pub(in crate::http) async fn status(State(http): Shared) -> Response {
    match http.admit_gather() {
        Ok(_permit) => axum::Json(follow_page(&*http.admin).await).into_response(),
        Err(error) => http.problem(&error).into_response(),
    }
}

/// Unlike other orders, its body is not logged: it holds credentials.
pub(in crate::http) async fn start(State(http): Shared, request: Request) -> Response {
    let answer = async {
        let (order, head, _) = http.parse_order::<FollowStartOrder>(request).await?;
        let (service, refused) = (&*http.admin, |error| http.problem(&error));
        let origin = head
            .sender()
            .audit(service.auth(), order.category().unwrap_or(Category::FOLLOW), order.audited())
            .await
            .map_err(refused)?;
        let deadline = head.call(&http.front).map_err(refused)?.deadline;
        http.done(perform_listed(order, origin, service, deadline).await)
    };
    respond(answer.await)
}
