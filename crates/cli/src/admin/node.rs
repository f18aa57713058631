//! `raftcache node list|drain|join|maintenance|remove|replace`: cluster membership. Any node serves these commands.

use std::process::ExitCode;
use std::time::Duration;

use raftcache_admin_model::{
    MovesPage, NodeState, NodeSummary, NodesPage, ReplicasPage, StatusPage,
};
use raftcache_client::pb;
use raftcache_client::pb::node_change_request::Change;
use raftcache_core::types::NodeId;

use crate::admin::session::AdminSession;
use crate::connection::target::{Admin, Target, TargetArgs, json};
use crate::poll::poll_until;
use crate::progress::Progress;
use crate::{block_on, exit, render};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// List the nodes with their states and replica counts.
    List(TargetArgs),
    /// Move all replicas off a node and assign it no new ones. Waits until the node is empty.
    Drain(DrainArgs),
    /// Return a node to service after a drain or maintenance.
    Join(Args),
    /// Transfer a node's leaderships and keep its replicas, however long it is down. `join` ends maintenance.
    Maintenance(Args),
    /// Remove a drained node from the cluster. Stop the node first: it rejoins when it starts.
    Remove(Args),
    /// Declare a node's data directory permanently lost. The cluster replaces its replicas, and the node may restart
    /// with an empty directory.
    Replace(ReplaceArgs),
}

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The node's id
    #[arg(value_name = "ID")]
    node: u64,
    /// Change nothing, and show what would move
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Debug, clap::Args)]
pub struct DrainArgs {
    /// Start the drain without waiting for it
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    args: Args,
}

#[derive(Debug, clap::Args)]
pub struct ReplaceArgs {
    /// Proceed even if shards have no majority without this node; by default those shards are closed until `shard recover`
    #[arg(long)]
    accept_data_loss: bool,
    #[command(flatten)]
    args: Args,
}

pub fn run(command: Command) -> anyhow::Result<ExitCode> {
    let mut accept_data_loss = false;
    let (args, change, wait) = match command {
        Command::List(target) => return block_on(run_list(&target.try_into()?)),
        Command::Replace(replace) => {
            accept_data_loss = replace.accept_data_loss;
            (replace.args, Change::Replace, false)
        }
        Command::Drain(DrainArgs { args, no_wait }) => (args, Change::Drain, !no_wait),
        Command::Join(args) => (args, Change::Join, false),
        Command::Maintenance(args) => (args, Change::Maintenance, false),
        Command::Remove(args) => (args, Change::Remove, false),
    };
    let Args { node, dry_run, target } = args;
    let order =
        pb::NodeChangeRequest { node_id: node, change: change.into(), accept_data_loss, dry_run };
    block_on(run_change(&target.try_into()?, order, wait))
}

/// Writes the nodes.
///
/// # Errors
/// If no node answers.
async fn run_list(target: &Target) -> anyhow::Result<ExitCode> {
    let nodes = target.diagnosed_page().await?.table.nodes;
    show(target, nodes)
}

/// Changes a node, then writes all nodes, or the planned moves of a dry run. With `wait`, first waits until the node
/// is drained.
///
/// # Errors
/// If no node can be reached, or the node refuses; the error says whether the change may have been applied. With
/// `wait`, also if the drain is cancelled.
async fn run_change(
    target: &Target,
    order: pb::NodeChangeRequest,
    wait: bool,
) -> anyhow::Result<ExitCode> {
    let mut session = AdminSession::open(target).await?;
    let send = |mut admin: Admin| async move { admin.node_change(target.request(order)).await };
    let answer = session.submit(send).await?.json;
    if order.dry_run {
        let moves: MovesPage = json(&answer)?;
        target.show(&moves, render::moves)?;
        return Ok(ExitCode::SUCCESS);
    }
    let page: NodesPage = json(&answer)?;
    let nodes = match wait {
        true => wait_drained(&mut session, NodeId(order.node_id), page.nodes).await?,
        false => page.nodes,
    };
    show(target, nodes)
}

/// Waits until the node holds nothing.
async fn wait_drained(
    session: &mut AdminSession<'_>,
    node: NodeId,
    mut nodes: Vec<NodeSummary>,
) -> anyhow::Result<Vec<NodeSummary>> {
    let mut progress = Progress::on_stderr();
    poll_until(POLL_INTERVAL, async |has_paused| {
        if has_paused {
            let status = |mut admin: Admin| async move { admin.status(pb::StatusRequest {}).await };
            let answer = session.poll(status).await?;
            nodes = json::<StatusPage>(&answer.json)?.table.nodes;
        }
        let Some(now) = nodes.iter().find(|summary| summary.node == node) else {
            return Ok(Some(()));
        };
        // The controller's replica leaves only if another member has none, or its group is already changing.
        let free = |other: &NodeSummary| other.state == NodeState::Member && !other.controller;
        let controller = now.controller
            && (nodes.iter().any(free)
                || (now.holds == 0 && controller_leaves(session, node).await?));
        if now.holds == 0 && !controller {
            return Ok(Some(()));
        }
        if now.state != NodeState::Draining {
            let text =
                format!("node {} is no longer draining and holds {} replicas", node.0, now.holds);
            return Err(exit::Error::Unavailable(text).into());
        }
        let more = if controller { ", and one of the controller" } else { "" };
        let text = format!("node {} holds {} replicas{more}", node.0, now.holds);
        progress.show(now.holds + usize::from(controller), text + &session.loading().await.text)?;
        Ok(None)
    })
    .await?;
    Ok(nodes)
}

/// Whether the controller's replica on `node` is being moved, or a resize may remove it.
async fn controller_leaves(session: &mut AdminSession<'_>, node: NodeId) -> anyhow::Result<bool> {
    // The resize first: its end may start a move.
    if controller_resizes(session).await? {
        return Ok(true);
    }
    let plan = |mut admin: Admin| async move {
        admin.rebalance(pb::RebalanceRequest { dry_run: true }).await
    };
    let page: MovesPage = json(&session.poll(plan).await?.json)?;
    Ok(page.moves.iter().any(|next| next.shard.is_none() && next.from == node))
}

/// Whether the controller's group is being resized, or has yet to shrink.
async fn controller_resizes(session: &mut AdminSession<'_>) -> anyhow::Result<bool> {
    let replicas =
        |mut admin: Admin| async move { admin.replicas_status(pb::ReplicasStatusRequest {}).await };
    let page: ReplicasPage = json(&session.poll(replicas).await?.json)?;
    let must_shrink = page.left > 0 && page.controller_replicas > usize::from(page.replicas);
    Ok(must_shrink || page.running.iter().any(|change| change.shard.is_none()))
}

fn show(target: &Target, nodes: Vec<NodeSummary>) -> anyhow::Result<ExitCode> {
    target.show(&NodesPage { nodes }, |page| render::nodes(&page.nodes))?;
    Ok(ExitCode::SUCCESS)
}
