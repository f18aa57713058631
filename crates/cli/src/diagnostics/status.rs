//! `raftcache status|health`: the state of the cluster and the readiness of nodes.

use std::io::{Write, stdout};
use std::process::ExitCode;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_admin_model::user_input::{address_list, parse_address};
use raftcache_admin_model::{ClusterStatus, NodeSummary, gather_from};
use raftcache_client::Security;
use raftcache_client::pb::health_response::Status;
use raftcache_core::text::units::time;

use crate::connection::security_args::SecurityArgs;
use crate::connection::target::{Target, TargetArgs, health as health_of, page};
use crate::{block_on, exit, render};

/// Shorter than the timeouts of health check runners, so that the command can still print the reason.
const HEALTH_TIMEOUT_MS: u64 = 2_000;
/// The node of this machine, or of this container.
const HEALTH_ADDR_DEFAULT: &str = "127.0.0.1:8080";

#[derive(Debug, clap::Args)]
pub struct HealthArgs {
    /// gRPC addresses of nodes; each must be ready
    #[arg(long, value_name = "HOST:PORT,...", env = "RAFTCACHE_ADDR", value_delimiter = ',',
          default_value = HEALTH_ADDR_DEFAULT, value_parser = parse_address)]
    addr: Vec<String>,
    /// Timeout, in milliseconds or as a duration such as 2s
    #[arg(long, value_name = "MS", default_value_t = HEALTH_TIMEOUT_MS,
          value_parser = time::parse_millis)]
    timeout_ms: u64,
    #[command(flatten)]
    security: SecurityArgs,
}

pub fn status(args: TargetArgs) -> anyhow::Result<ExitCode> {
    block_on(run_status(&args.try_into()?, &mut stdout()))
}

pub fn health(mut args: HealthArgs) -> anyhow::Result<ExitCode> {
    let timeout = Duration::from_millis(args.timeout_ms);
    args.addr = address_list(args.addr);
    let security = args.security.load(Security::builder().env(), &mut args.addr)?;
    let target = Target { addrs: args.addr, timeout, json: false, security };
    block_on(run_health(&target))
}

/// Writes the status of the cluster. Exit code 1 if a node is missing, not ready or refuses writes, or an alarm is
/// active.
///
/// # Errors
/// If no node answers.
pub async fn run_status(target: &Target, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    let status = cluster_status(target).await?;
    target.show_to(&status, render::cluster, out)?;
    Ok(exit::of(status.healthy()))
}

/// Collects the status of all nodes.
///
/// # Errors
/// If none answers.
pub(crate) async fn cluster_status(target: &Target) -> anyhow::Result<ClusterStatus> {
    let first = target.diagnosed_page().await?;
    let ask = |node: NodeSummary| async move { page(&node.grpc_addr, target).await };
    Ok(gather_from(first, ask).await)
}

/// Writes whether each of these nodes takes requests, and if one does not, why: a health check for
/// places without a shell or an HTTP client. Exit code 0 only if all do, else 1.
///
/// # Errors
/// If one cannot be reached, or does not answer in time.
async fn run_health(target: &Target) -> anyhow::Result<ExitCode> {
    let asked = join_all(target.addrs.iter().map(|addr| health_of(addr, target)));
    let answers = async { asked.await.into_iter().collect::<anyhow::Result<Vec<_>>>() };
    let answers = target.diagnose(answers).await?;
    let ready = answers.iter().all(|answer| answer.status() == Status::Serving);
    for (addr, answer) in target.addrs.iter().zip(answers) {
        let name = if target.addrs.len() > 1 { format!("{addr} ") } else { String::new() };
        match (answer.status(), answer.not_ready_because.as_slice()) {
            (Status::Serving, _) => writeln!(stdout(), "{name}ready")?,
            // Only a user is told the reasons.
            (_, []) => writeln!(stdout(), "{name}not ready")?,
            (_, reasons) => writeln!(stdout(), "{name}not ready: {}", reasons.join("; "))?,
        }
    }
    Ok(exit::of(ready))
}
