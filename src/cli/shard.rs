//! `raftcache shard list` and `raftcache leader transfer`: who holds and leads the shards. `raftcache shard add`,
//! `remove` and `split-hot`, and `raftcache migrations`: how many there are, and which slots move for that. `raftcache
//! shard recover`: what becomes of one that lost its majority.

use std::collections::HashMap;
use std::io::{Write, stderr, stdout};
use std::process::ExitCode;
use std::time::Duration;

use raftcache_core::types::{GroupId, NodeId, ShardId};
use tokio::time::timeout;
use tonic::Request;

use super::admin_session::AdminSession;
use super::progress::Progress;
use super::status::gathered;
use super::target::{Admin, Target, TargetArgs, json, refused};
use super::{block_on, exit, render};
use crate::front::http::page::SlotsPage;
use crate::pb;
use crate::pb::slots_change_request::Change;
use crate::runtime::clock::now;
use crate::service::ShardRecovery;

/// How often it is looked whether the leader has changed, or slots still move.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// Shortest wait for it: the new leader has to catch up first.
const TRANSFERS: Duration = Duration::from_secs(15);
/// No migration takes so long: a shard has no leader.
const STANDS_STILL: Duration = Duration::from_secs(300);
/// Longest that a part of a recovery may take: it ends by itself before that.
const RECOVERS: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Show the shards: who leads each, what it holds, where its replicas are.
    List(TargetArgs),
    /// Add shards, and wait until they have their share of the slots.
    ///
    /// Refused while fewer nodes take replicas than a shard has: see `raftcache node list`.
    Add(AddArgs),
    /// Give the slots of a shard back to the others, and wait until it has ended.
    ///
    /// Refused if the others have no room for its keys.
    Remove(RemoveArgs),
    /// Give half of the slots of a shard to a new one, and wait until it has them.
    ///
    /// Refused while fewer nodes take replicas than a shard has: see `raftcache node list`.
    SplitHot(ChangeArgs),
    /// Give a shard that lost its majority back what one of its replicas still has, or have it start empty.
    Recover(RecoverArgs),
}

#[derive(Debug, clap::Args)]
pub(super) struct RecoverArgs {
    /// The shard's number
    shard: u16,
    /// The node on which a replica of it was set aside
    #[arg(long, value_name = "ID", required_unless_present = "empty", conflicts_with = "empty")]
    from: Option<u64>,
    /// Start a shard empty that waits for this command (`cluster.on_majority_loss`)
    #[arg(long)]
    empty: bool,
    /// Write the keys also if the cluster has no room for them, and evicts
    #[arg(long, conflicts_with = "empty")]
    allow_eviction: bool,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct AddArgs {
    /// How many
    #[arg(default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    count: u16,
    #[command(flatten)]
    wait: WaitArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct ChangeArgs {
    /// The shard's number
    shard: u16,
    #[command(flatten)]
    wait: WaitArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct RemoveArgs {
    #[command(flatten)]
    change: ChangeArgs,
    /// Remove it also if the others have no room for its keys, and evict
    #[arg(long)]
    allow_eviction: bool,
}

#[derive(Debug, clap::Args)]
struct WaitArgs {
    /// Do not wait until the slots have moved
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct MigrationsArgs {
    /// Leave the slots where they are now: those on their way go back
    #[arg(long)]
    cancel: bool,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Debug, clap::Subcommand)]
pub(super) enum LeaderCommand {
    /// Have another node lead a shard, and wait until it does. It stays so until replicas move or `rebalance` is called.
    Transfer(TransferArgs),
}

#[derive(Debug, clap::Args)]
pub(super) struct TransferArgs {
    /// The shard's number
    shard: u16,
    /// The node that is to lead it: one that holds a replica
    #[arg(long, value_name = "ID")]
    to: u64,
    #[command(flatten)]
    target: TargetArgs,
}

pub(super) fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::List(target) => block_on(run_list(&target.into(), &mut stdout())),
        Command::Add(AddArgs { count, wait }) => {
            change(Change::AddShards(count.into()), false, wait)
        }
        Command::Remove(RemoveArgs { change: ChangeArgs { shard, wait }, allow_eviction }) => {
            change(Change::RemoveShard(shard.into()), allow_eviction, wait)
        }
        Command::SplitHot(ChangeArgs { shard, wait }) => {
            change(Change::SplitShard(shard.into()), false, wait)
        }
        Command::Recover(RecoverArgs { shard, from, allow_eviction, target, .. }) => {
            let from = from.map(NodeId);
            block_on(run_recover(
                &target.into(),
                ShardId(shard),
                from,
                allow_eviction,
                &mut stdout(),
            ))
        }
    }
}

fn change(change: Change, allow_eviction: bool, wait: WaitArgs) -> anyhow::Result<ExitCode> {
    let (mut out, mut err) = (stdout(), stderr());
    let progress = (!wait.no_wait).then(|| Progress::new(&mut err));
    let order = pb::SlotsChangeRequest { change: Some(change), allow_eviction };
    block_on(run_slots(&wait.target.into(), order, progress, &mut out))
}

pub(super) fn run_migrations(args: MigrationsArgs) -> anyhow::Result<ExitCode> {
    let change = args.cancel.then_some(Change::Stop(true));
    let order = pb::SlotsChangeRequest { change, allow_eviction: false };
    block_on(run_slots(&args.target.into(), order, None, &mut stdout()))
}

/// Changes the shards, if that is asked for, and writes which slots are on their way. With `progress` it waits until all
/// are where they shall be.
///
/// # Errors
/// If no node can be reached, or the one that is asked refuses; if no slot moves on for long.
pub async fn run_slots(
    target: &Target,
    order: pb::SlotsChangeRequest,
    progress: Option<Progress<'_>>,
    out: &mut impl Write,
) -> anyhow::Result<ExitCode> {
    let send =
        |mut admin: Admin, order| async move { admin.slots_change(target.request(order)).await };
    let mut session = AdminSession::open(target).await?;
    let mut answer = session.order(|admin| send(admin, order)).await?;
    let mut page: SlotsPage = json(&answer.json)?;
    if let Some(mut progress) = progress {
        let (mut left, mut since) = (page.left, now());
        while page.left > 0 || !page.migrations.is_empty() {
            progress.show(page.left, format!("{} slots move", page.left))?;
            tokio::time::sleep(LOOK_EVERY).await;
            let planned = answer.planned_slots;
            answer = session.poll(|admin| send(admin, pb::SlotsChangeRequest::default())).await?;
            page = json(&answer.json)?;
            if is_cancelled(order.change, &planned, &answer.planned_slots, page.left) {
                let text = "the move was cancelled before its end: see raftcache shard list";
                return Err(exit::Error::Unavailable(text.to_owned()).into());
            }
            if page.left != left {
                (left, since) = (page.left, now());
            }
            if since.elapsed() > STANDS_STILL {
                let text = format!("{left} slots still wait for a shard: see raftcache status");
                return Err(exit::Error::Unavailable(text).into());
            }
        }
    }
    target.show(&page, render::slots, out)?;
    Ok(ExitCode::SUCCESS)
}

/// Whether `raftcache migrations --cancel` came between two answers, by the slots that they plan for each shard. Every
/// other order changes which shards are planned. A node that sends no plan shows nothing.
fn is_cancelled(
    change: Option<Change>,
    before: &HashMap<u32, u32>,
    after: &HashMap<u32, u32>,
    left: usize,
) -> bool {
    if let Some(Change::RemoveShard(shard)) = change {
        return after.contains_key(&shard);
    }
    let all_stay = !before.is_empty() && before.keys().all(|shard| after.contains_key(shard));
    let newest = |planned: &HashMap<u32, u32>| planned.keys().max().copied();
    left == 0 && all_stay && newest(before) == newest(after) && before != after
}

pub(super) fn run_leader(command: LeaderCommand) -> anyhow::Result<ExitCode> {
    let LeaderCommand::Transfer(TransferArgs { shard, to, target }) = command;
    block_on(run_transfer(&target.into(), ShardId(shard), NodeId(to), &mut stdout()))
}

/// Writes the shards.
///
/// # Errors
/// If no node answers.
pub async fn run_list(target: &Target, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    let status = gathered(target).await?;
    target.show(&status.table.shards, |_| render::shards(&status), out)?;
    Ok(ExitCode::SUCCESS)
}

/// Gives the shard back what its replica on `from` held, and writes how much that was; without one it starts empty.
/// Exit code 1 if the shard refuses some keys.
///
/// # Errors
/// If that cannot be, or the cluster does not take it.
pub async fn run_recover(
    target: &Target,
    shard: ShardId,
    from: Option<NodeId>,
    allow_eviction: bool,
    out: &mut impl Write,
) -> anyhow::Result<ExitCode> {
    let shard_id = shard.0.into();
    let Some(from) = from else {
        let mut admin = target.ask(target.admin()).await?;
        let request = pb::ShardRecoverRequest { shard_id, empty: true, ..Default::default() };
        let answer = admin.shard_recover(target.request(request)).await;
        answer.map_err(|status| refused(&status, "done"))?;
        return run_list(target, out).await;
    };
    let mut admin = target.admin_on(from, RECOVERS).await?;
    let mut all: Option<ShardRecovery> = None;
    loop {
        let next = all.as_ref().and_then(|all| all.next).unwrap_or(0);
        let replica_id = all.as_ref().map_or(0, |all| all.replica.0);
        let order =
            pb::ShardRecoverRequest { shard_id, empty: false, next, replica_id, allow_eviction };
        let mut request = Request::new(order);
        request.set_timeout(RECOVERS);
        let answer = admin.shard_recover(request).await;
        let answer = answer.map_err(|status| refused(&status, "done"))?.into_inner();
        let mut part: ShardRecovery = json(&answer.json)?;
        if let Some(before) = all {
            part.written += before.written;
            part.present += before.present;
            part.refused += before.refused;
            part.evicted += before.evicted;
        }
        if part.next.is_none() {
            let shown = target.show(&part, |part| render::recovery(part, from), out);
            return exit::after_answer(
                shown,
                part.refused == 0 && (part.evicted == 0 || allow_eviction),
            );
        }
        all = Some(part);
    }
}

/// Has `to` lead the shard, and writes the shards when it does.
///
/// # Errors
/// If that cannot be, or does not happen in time.
pub async fn run_transfer(
    target: &Target,
    shard: ShardId,
    to: NodeId,
    out: &mut impl Write,
) -> anyhow::Result<ExitCode> {
    let mut admin = target.ask(target.admin()).await?;
    let request = pb::LeaderTransferRequest { shard_id: shard.0.into(), node_id: to.0 };
    admin
        .leader_transfer(target.request(request))
        .await
        .map_err(|status| refused(&status, "changed"))?;
    let leads = async {
        loop {
            let status = gathered(target).await?;
            let replicas = status.nodes.iter().filter(|node| node.node == to);
            let replicas = replicas.filter_map(|node| node.status.as_ref());
            let mut replicas = replicas.flat_map(|status| &status.replicas);
            if replicas.any(|r| r.group == GroupId::of_shard(shard) && r.role == "leader") {
                return anyhow::Ok(status);
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    };
    let Ok(status) = timeout(target.timeout.max(TRANSFERS), leads).await else {
        let text = format!(
            "node {} does not lead shard {} yet; the order stands: see raftcache shard list",
            to.0, shard.0
        );
        return Err(exit::Error::Unavailable(text).into());
    };
    let status = status?;
    target.show(&status.table.shards, |_| render::shards(&status), out)?;
    Ok(ExitCode::SUCCESS)
}
