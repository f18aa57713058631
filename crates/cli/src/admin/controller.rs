//! `raftcache controller recover`: forces a new controller after the permanent loss of its majority.

use std::process::ExitCode;
use std::time::Duration;

use raftcache_admin_model::NodesPage;
use raftcache_client::pb;
use raftcache_core::types::NodeId;
use tonic::Request;

use crate::connection::target::{Target, TargetArgs, json, refused};
use crate::{block_on, render};

/// Includes the node's search for a leader of the old controller.
const RECOVER_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Force a new controller on one node, after the permanent loss of a majority of its replicas.
    Recover(RecoverArgs),
}

#[derive(Debug, clap::Args)]
pub struct RecoverArgs {
    /// Any running node; the new controller starts there
    #[arg(long, value_name = "ID")]
    from: u64,
    /// Nodes whose data directories are permanently lost; none for a single node whose controller is damaged
    #[arg(long, value_name = "ID,...", value_delimiter = ',')]
    gone: Vec<u64>,
    /// Proceed even if shards have no majority without these nodes; by default those shards are closed until `shard recover`
    #[arg(long)]
    accept_data_loss: bool,
    #[command(flatten)]
    target: TargetArgs,
}

pub fn run(command: Command) -> anyhow::Result<ExitCode> {
    let Command::Recover(RecoverArgs { from, gone, accept_data_loss, target }) = command;
    let order = pb::ControllerRecoverRequest { gone_node_ids: gone, accept_data_loss };
    block_on(run_recover(&target.try_into()?, NodeId(from), order))
}

/// Forces a new controller on `from`, and writes the nodes.
///
/// # Errors
/// If that node cannot be reached, or refuses.
async fn run_recover(
    target: &Target,
    from: NodeId,
    order: pb::ControllerRecoverRequest,
) -> anyhow::Result<ExitCode> {
    let mut admin = target.connect_node(from, RECOVER_TIMEOUT).await?;
    let mut request = Request::new(order);
    request.set_timeout(RECOVER_TIMEOUT);
    let answer = admin.controller_recover(request).await;
    let answer = answer.map_err(|status| refused(&status, "done"))?.into_inner();
    let page: NodesPage = json(&answer.json)?;
    target.show(&page, |page| render::nodes(&page.nodes))?;
    Ok(ExitCode::SUCCESS)
}
