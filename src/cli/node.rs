//! `raftcache node list|drain|join|maintenance|remove|replace`: which nodes the cluster has, and what they hold. Any node
//! is asked.

use std::io::{Write, stderr, stdout};
use std::process::ExitCode;
use std::time::Duration;

use raftcache_core::types::NodeId;

use super::admin_session::AdminSession;
use super::progress::Progress;
use super::target::{Admin, Target, TargetArgs, json};
use super::{block_on, exit, render};
use crate::front::http::page::{MovesPage, NodeState, NodeSummary, NodesPage, StatusPage};
use crate::front::orders::{Change, NodeOrder};
use crate::pb;

/// How often a node that is drained is looked at.
const LOOK_EVERY: Duration = Duration::from_millis(500);

#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Show the nodes, the replicas that each holds, and whether it takes more.
    List(TargetArgs),
    /// Move the replicas of a node to others, and give it no new ones. Waits until it holds none.
    Drain(DrainArgs),
    /// Let a node take replicas and lead shards again.
    Join(Args),
    /// Before you work on a node: it hands its leaderships over and keeps its replicas, however long it is away. `join`
    /// ends it.
    Maintenance(Args),
    /// Make the cluster forget a node that holds nothing. Stop it first: it joins again when it starts.
    Remove(Args),
    /// Give up the data directory of a node, which is gone for good. Its replicas are replaced, and the node may start
    /// again with an empty one.
    Replace(ReplaceArgs),
}

#[derive(Debug, clap::Args)]
pub(super) struct Args {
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
pub(super) struct DrainArgs {
    /// Only begin it
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    args: Args,
}

#[derive(Debug, clap::Args)]
pub(super) struct ReplaceArgs {
    /// Do it also if shards have no majority of their replicas without this node: they start again empty
    #[arg(long)]
    accept_data_loss: bool,
    #[command(flatten)]
    args: Args,
}

pub(super) fn run(command: Command) -> anyhow::Result<ExitCode> {
    let mut accept_data_loss = false;
    let (args, change, waits) = match command {
        Command::List(target) => return block_on(run_list(&target.into(), &mut stdout())),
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
    let order = NodeOrder { node, change, accept_data_loss, dry_run };
    let (mut out, mut err) = (stdout(), stderr());
    block_on(run_change(&target.into(), order, waits, &mut out, Progress::new(&mut err)))
}

/// Writes the nodes.
///
/// # Errors
/// If no node answers.
pub async fn run_list(target: &Target, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    let nodes = target.ask(target.page()).await?.table.nodes;
    show(target, nodes, out)?;
    Ok(ExitCode::SUCCESS)
}

/// Changes a node and writes how they all are then, or what would move. With `waits` that is once the node holds
/// nothing.
///
/// # Errors
/// If no node can be reached, or the one that is asked refuses; then nothing was changed, or the error says that it
/// may have been. With `waits` also if the node takes replicas again: somebody wants it back.
pub async fn run_change(
    target: &Target,
    order: NodeOrder,
    waits: bool,
    out: &mut impl Write,
    progress: Progress<'_>,
) -> anyhow::Result<ExitCode> {
    use pb::node_change_request::Change as Wire;
    let change = match order.change {
        Change::Drain => Wire::Drain,
        Change::Join => Wire::Join,
        Change::Maintenance => Wire::Maintenance,
        Change::Remove => Wire::Remove,
        Change::Replace => Wire::Replace,
    };
    let mut session = AdminSession::open(target).await?;
    let request = pb::NodeChangeRequest {
        node_id: order.node,
        change: change.into(),
        accept_data_loss: order.accept_data_loss,
        dry_run: order.dry_run,
    };
    let send = |mut admin: Admin| async move { admin.node_change(target.request(request)).await };
    let answer = session.order(send).await?.json;
    if order.dry_run {
        let moves: MovesPage = json(&answer)?;
        target.show(&moves, render::moves, out)?;
        return Ok(ExitCode::SUCCESS);
    }
    let page: NodesPage = json(&answer)?;
    let nodes = match waits {
        true => drained(&mut session, NodeId(order.node), page.nodes, progress).await?,
        false => page.nodes,
    };
    show(target, nodes, out)?;
    Ok(ExitCode::SUCCESS)
}

/// Waits until the node holds nothing.
async fn drained(
    session: &mut AdminSession<'_>,
    node: NodeId,
    mut nodes: Vec<NodeSummary>,
    mut progress: Progress<'_>,
) -> anyhow::Result<Vec<NodeSummary>> {
    loop {
        let Some(now) = nodes.iter().find(|summary| summary.node == node) else {
            return Ok(nodes);
        };
        // The controller has a replica on each of a few nodes; where another one is free it moves there.
        let free = |other: &NodeSummary| other.state == NodeState::Member && !other.controller;
        let controller = now.controller && nodes.iter().any(free);
        if now.holds == 0 && !controller {
            return Ok(nodes);
        }
        if now.state != NodeState::Draining {
            let text = format!("node {} takes replicas again and holds {}", node.0, now.holds);
            return Err(exit::Error::Unavailable(text).into());
        }
        let more = if controller { ", and one of the controller" } else { "" };
        let text = format!("node {} holds {} replicas{more}", node.0, now.holds);
        progress.show(now.holds + usize::from(controller), text)?;
        tokio::time::sleep(LOOK_EVERY).await;
        let status = |mut admin: Admin| async move { admin.status(pb::StatusRequest {}).await };
        let answer = session.poll(status).await?;
        nodes = json::<StatusPage>(&answer.json)?.table.nodes;
    }
}

fn show(target: &Target, nodes: Vec<NodeSummary>, out: &mut impl Write) -> anyhow::Result<()> {
    target.show(&NodesPage { nodes }, |page| render::nodes(&page.nodes), out)
}
