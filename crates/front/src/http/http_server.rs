//! Runs the HTTP server.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Version, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use prometheus::IntCounter;
use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::task::spawn;
use raftcache_service::Admin;
use tokio_util::sync::CancellationToken;

use super::browser::{BrowserPolicy, is_browser, public_host, without_password_prompt};
use super::http_options::HttpOptions;
use super::problem::Problem;
use super::route_access::{category, sender};
use super::router;
use crate::FrontLimits;
use crate::access::Category;
use crate::front_handle::{FrontHandle, grace, quiet_after};
use crate::socket::listen::{ClientPort, Listener};
use crate::socket::tracking::{ConnectionHandle, track_request};

/// Serves `/cache` and the admin pages on `listener` until `cancel` is cancelled. Then each connection closes after its
/// next response, which announces that, or after `shutdown.quiet` of idleness. HTTP/1.1 has no other way to tell a
/// client that a request in transit will not be served (RFC 9112, section 9.6).
pub fn serve_http(
    options: &HttpOptions,
    listener: ClientPort,
    service: Arc<dyn Admin>,
    limits: FrontLimits,
    metrics: &Arc<Metrics>,
    cancel: CancellationToken,
) -> FrontHandle {
    let quiet = quiet_after(&cancel, &limits);
    let listener = Listener::new(listener, "http", None, limits.clients, metrics, quiet.clone());
    let gate = Gate {
        service: Arc::clone(&service),
        browsers: BrowserPolicy::new(options, sysinfo::System::host_name().ok()),
        refused: metrics.refused.with_label_values(&["browser"]),
        cancel: cancel.clone(),
    };
    let gate = middleware::from_fn_with_state(Arc::new(gate), pass_gate);
    let router =
        router(service, limits, metrics).layer(gate).layer(middleware::from_fn(track_request));
    let router = router.into_make_service_with_connect_info::<ConnectionHandle>();
    spawn("http front end", async move {
        let stopped = quiet.cancelled_owned();
        let serve = axum::serve(listener, router).with_graceful_shutdown(stopped);
        tokio::select! {
            biased;
            result = serve.into_future() => Ok(result?),
            () = grace(&cancel, limits, "http") => Ok(()),
        }
    })
}

/// The state of `pass_gate`.
struct Gate {
    service: Arc<dyn Admin>,
    browsers: BrowserPolicy,
    refused: IntCounter,
    cancel: CancellationToken,
}

impl Gate {
    /// Refuses a request that a foreign web page has sent, or may have sent.
    fn check_web_page(&self, head: &Parts) -> Result<(), Problem> {
        if is_browser(&head.headers) {
            return self.browsers.check(&head.method, &head.headers, &self.service.table());
        }
        let Some(host) = public_host(&head.headers) else { return Ok(()) };
        let (auth, category) = (self.service.auth(), category(&head.method, head.uri.path()));
        let is_open = auth.has_open_default()
            && auth.check_without_users(sender(head).requester().address).is_ok();
        // Neither shows a key, and load balancers and Prometheus use any name.
        if !is_open || matches!(category, Some(Category::Probe | Category::Metrics)) {
            return Ok(());
        }
        self.browsers.check_without_password(host, &self.service.table())
    }
}

/// Refuses the requests of web pages and of senders without the route's category. Tells a client of a stopping node that
/// its connection ends behind this answer (HTTP/2 says so by itself). One layer does it all: each layer costs
/// allocations for every request.
async fn pass_gate(State(gate): State<Arc<Gate>>, request: Request, next: Next) -> Response {
    let tells = request.version() <= Version::HTTP_11;
    let (head, body) = request.into_parts();
    let mut answer = if let Err(problem) = gate.check_web_page(&head) {
        gate.refused.inc();
        problem.into_response()
    } else if !sender(&head).is_unrestricted(gate.service.auth()) {
        let category = category(&head.method, head.uri.path()).unwrap_or(Category::UNLISTED);
        match sender(&head).admit(gate.service.auth(), category).await {
            Ok(()) => next.run(Request::from_parts(head, body)).await,
            Err(error) => {
                let refusal = Problem::of(&error, &gate.service.table()).into_response();
                without_password_prompt(&head.headers, refusal)
            }
        }
    } else {
        next.run(Request::from_parts(head, body)).await
    };
    // A browser must not take a stored value for a page or a script.
    let nosniff = HeaderValue::from_static("nosniff");
    answer.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, nosniff);
    if tells && gate.cancel.is_cancelled() {
        answer.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    answer
}
