//! `raftcache controller recover`: what is left to do when most of the controller's replicas are gone for good.

use std::io::{Write, stdout};
use std::process::ExitCode;
use std::time::Duration;

use raftcache_core::types::NodeId;
use tonic::Request;

use super::target::{Target, TargetArgs, json, refused};
use super::{block_on, render};
use crate::front::http::page::NodesPage;
use crate::pb;

/// Longest that it may take: a leader of the old one is looked for first.
const RECOVERS: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Begin the controller anew on one node, after most of its replicas were lost for good.
    Recover(RecoverArgs),
}

#[derive(Debug, clap::Args)]
pub(super) struct RecoverArgs {
    /// The node on which it begins: any that runs
    #[arg(long, value_name = "ID")]
    from: u64,
    /// Nodes whose data directories are gone for good
    #[arg(long, value_name = "ID,...", value_delimiter = ',', required = true)]
    gone: Vec<u64>,
    /// Do it also if shards have no majority without these nodes: they start again empty
    #[arg(long)]
    accept_data_loss: bool,
    #[command(flatten)]
    target: TargetArgs,
}

pub(super) fn run(command: Command) -> anyhow::Result<ExitCode> {
    let Command::Recover(RecoverArgs { from, gone, accept_data_loss, target }) = command;
    let order = pb::ControllerRecoverRequest { gone_node_ids: gone, accept_data_loss };
    block_on(run_recover(&target.into(), NodeId(from), order, &mut stdout()))
}

/// Begins the controller anew on `from`, and writes the nodes.
///
/// # Errors
/// If that node cannot be reached, or refuses.
pub async fn run_recover(
    target: &Target,
    from: NodeId,
    order: pb::ControllerRecoverRequest,
    out: &mut impl Write,
) -> anyhow::Result<ExitCode> {
    let mut admin = target.admin_on(from, RECOVERS).await?;
    let mut request = Request::new(order);
    request.set_timeout(RECOVERS);
    let answer = admin.controller_recover(request).await;
    let answer = answer.map_err(|status| refused(&status, "done"))?.into_inner();
    let page: NodesPage = json(&answer.json)?;
    target.show(&page, |page| render::nodes(&page.nodes), out)?;
    Ok(ExitCode::SUCCESS)
}
