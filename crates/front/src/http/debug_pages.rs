//! `/debug/pprof/`: a CPU profile, the allocator's statistics and the threads. They need `debug.profiling`.

use std::time::Duration;

use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{Method, header};
use axum::response::{IntoResponse, Response};
use raftcache_base::diagnostics::cpu_profile::CpuProfile;
use raftcache_base::diagnostics::profiler::{self, DURATION_DEFAULT, DURATION_MAX};
use raftcache_base::diagnostics::{flame_graph, pprof_format, threads};
use raftcache_base::metrics::event_log::OrderOutcome;
use raftcache_base::runtime::task;
use raftcache_core::text::units::time;
use raftcache_core::types::{Error, Reason};

use super::handler::{Http, Shared};
use super::problem::{Problem, ProblemKind};
use super::request::path::Parameters;
use super::route_access::sender;
use crate::access::Category;
use crate::admin::order_event::OrderSummary;
use crate::validate::invalid;

const INDEX: &str = r#"<!doctype html>
<html lang="en">
<meta name="color-scheme" content="light dark">
<title>raftcache profiles</title>
<h1>Profiles of this node</h1>
<ul>
<li><a href="/debug/pprof/profile?seconds=10&amp;format=svg">Flame graph</a> of the next 10 seconds
<li><a href="/debug/pprof/profile?seconds=30">CPU profile</a> of the next 30 seconds, for <code>go tool pprof</code>
<li><a href="/debug/pprof/heap">Heap</a>: the allocator's statistics
<li><a href="/debug/pprof/threads">Threads</a> and the number of tasks
</ul>
</html>
"#;

/// A content type, and the function that renders a profile in it.
type ProfileFormat = (&'static str, fn(&CpuProfile) -> Vec<u8>);

pub(super) async fn index(State(http): Shared) -> Result<Response, Problem> {
    http.check_profiling()?;
    Ok(debug_page("text/html; charset=utf-8", INDEX.into()))
}

pub(super) async fn profile(State(http): Shared, head: Parts) -> Result<Response, Problem> {
    http.check_profiling()?;
    let refused = |error| http.problem(&error);
    let (duration, (content_type, render)) = profile_parameters(&head).map_err(refused)?;
    if head.method == Method::HEAD {
        return Ok(debug_page(content_type, Vec::new()));
    }
    let order = format!("GET {}", head.uri);
    let origin = sender(&head)
        .audit(http.front.service.auth(), Category::OPERATE, order)
        .await
        .map_err(refused)?;
    let text = format!("profile the node's CPU for {} s", duration.as_secs_f64());
    let mut event = origin.begin(OrderSummary::new(text));
    match profiler::profile(duration, render).await {
        Ok(body) => {
            event.succeed();
            Ok(debug_page(content_type, body))
        }
        Err(error) => {
            event.set_outcome((OrderOutcome::Rejected, error.to_string()));
            Err(ProblemKind::ProfileUnavailable.problem(error.to_string()))
        }
    }
}

fn profile_parameters(head: &Parts) -> Result<(Duration, ProfileFormat), Error> {
    let parameters = Parameters::of(&head.uri, &["seconds", "format"])?;
    let duration = parameters.text("seconds")?.map_or(Ok(DURATION_DEFAULT), time::parse_or_seconds);
    let Some(duration) = duration.ok().filter(|it| !it.is_zero() && *it <= DURATION_MAX) else {
        let most = DURATION_MAX.as_secs();
        return Err(invalid("seconds", format!("must be a number above 0 and at most {most}")));
    };
    match parameters.text("format")?.unwrap_or("pprof").to_ascii_lowercase().as_str() {
        "pprof" => Ok((duration, ("application/octet-stream", pprof_format::render))),
        "svg" | "flamegraph" => Ok((duration, ("image/svg+xml", flame_graph::render))),
        _ => Err(invalid("format", "is unknown; pprof and svg are allowed")),
    }
}

pub(super) async fn heap(State(http): Shared) -> Result<Response, Problem> {
    http.check_profiling()?;
    let statistics =
        mimalloc::stats_json().ok_or_else(|| http.fault(&"the allocator has no statistics"))?;
    Ok(debug_page("application/json", statistics.as_bytes().to_vec()))
}

pub(super) async fn threads(State(http): Shared) -> Result<Response, Problem> {
    http.check_profiling()?;
    let dump = task::spawn_blocking(|| threads::dump(&tokio::runtime::Handle::current()));
    let dump = dump.await.map_err(|error| http.fault(&error))?;
    Ok(debug_page("text/plain; charset=utf-8", dump.into()))
}

fn debug_page(content_type: &'static str, body: Vec<u8>) -> Response {
    let headers = [
        (header::CONTENT_TYPE, content_type),
        (header::CACHE_CONTROL, "no-store"),
        (header::CONTENT_SECURITY_POLICY, "default-src 'none'"),
    ];
    (headers, body).into_response()
}

impl Http {
    fn check_profiling(&self) -> Result<(), Problem> {
        let detail = "profiling is off; start the node with debug.profiling = true";
        match self.limits().debug.profiling {
            true => Ok(()),
            false => Err(ProblemKind::NoSuchPath.problem(detail)),
        }
    }

    fn fault(&self, error: &dyn ToString) -> Problem {
        self.problem(&Reason::Internal { detail: error.to_string() }.into())
    }
}
