//! `status`, `health` and `alarm` with the address of an HTTP port, which the first release took in `--addr`.
//!
//! The commands then use HTTP alone, because the gRPC ports may not be reachable from where they run.

use anyhow::Context as _;
use http::Method;
use raftcache_admin_model::user_input::deprecated;
use raftcache_admin_model::{Ack, AlarmsPage, ReadyPage};
use serde::Deserialize;

use crate::connection::ports;
use crate::connection::target::Target;
use crate::exit::Error;

/// The address to ask over HTTP after a gRPC call failed with `error`. Prints the warning.
///
/// # Errors
/// `error`, unless the target is one HTTP port.
pub(crate) async fn instead(target: &Target, error: anyhow::Error) -> anyhow::Result<&str> {
    // `Target::diagnose` reports a wrong kind of port as a usage error. Other failures need no second probe.
    let is_wrong_port = matches!(error.downcast_ref(), Some(Error::Usage(_)));
    let [addr] = &target.addrs[..] else { return Err(error) };
    if !is_wrong_port || !ports::is_http(addr, &target.security).await {
        return Err(error);
    }
    let old = format!("an HTTP address in --addr ({addr})");
    eprintln!("warning: {}", deprecated(&old, "the node's gRPC address (listen.grpc)"));
    Ok(addr)
}

/// Why the node is not ready; `None` if it is.
pub(crate) async fn not_ready(addr: &str, target: &Target) -> anyhow::Result<Option<Vec<String>>> {
    let (code, body) = target.http().get(addr, "/ready").await?;
    let page: ReadyPage = serde_json::from_slice(&body)
        .with_context(|| format!("{addr} answered {code} without a readiness page"))?;
    Ok((code != 200 || !page.ready).then_some(page.not_ready_because))
}

/// Acknowledges alarms and returns those that remain active.
pub(crate) async fn ack(addr: &str, ack: &Ack, target: &Target) -> anyhow::Result<AlarmsPage> {
    #[derive(Deserialize)]
    struct ProblemBody {
        detail: String,
        outcome: String,
    }
    let body = serde_json::to_vec(ack)?.into();
    let (code, body) =
        target.http().call(addr, Method::POST, "/admin/alarms/ack", body).await.map_err(
            |error| Error::Unavailable(format!("{error:#} (may have been acknowledged)")),
        )?;
    if code == 200 {
        return serde_json::from_slice(&body).with_context(|| format!("{addr} sent no alarms"));
    }
    let problem: ProblemBody = serde_json::from_slice(&body)
        .with_context(|| format!("{addr} answered {code} without a problem description"))?;
    let text = format!("{addr} answered {code}: {} ({})", problem.detail, problem.outcome);
    Err(if matches!(code, 400 | 401 | 403) { Error::Usage(text) } else { Error::Unavailable(text) }
        .into())
}
