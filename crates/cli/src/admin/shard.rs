//! `raftcache shard list|add|remove|split-hot`, `raftcache migrations` and `raftcache leader transfer`.

use std::collections::HashMap;
use std::io::{Write as _, stderr};
use std::process::ExitCode;
use std::time::Duration;

use raftcache_admin_model::SlotsPage;
use raftcache_base::runtime::clock::now;
use raftcache_client::pb;
use raftcache_client::pb::slots_change_request::Change;
use raftcache_core::types::{GroupId, NodeId, ShardId};
use tokio::time::timeout;

use crate::admin::eviction::{loss_warning, staying_shards};
use crate::admin::session::AdminSession;
use crate::admin::shard_recovery::{self, RecoverArgs, refuse_closed};
use crate::connection::target::{Admin, Target, TargetArgs, json, refused};
use crate::diagnostics::status::cluster_status;
use crate::poll::poll_until;
use crate::progress::Progress;
use crate::{block_on, exit, render};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The new leader has to catch up before it takes over.
const TRANSFER_TIMEOUT_MIN: Duration = Duration::from_secs(15);
/// No migration takes this long unless a shard has no leader.
const STALLED_MAX: Duration = Duration::from_secs(300);

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// List the shards with their leaders, sizes and replicas.
    List(TargetArgs),
    /// Add shards, and wait until they have their share of the slots.
    ///
    /// Refused if too few nodes accept replicas: see `raftcache node list`.
    Add(AddArgs),
    /// Migrate a shard's slots to the other shards, and wait until it is removed.
    ///
    /// Refused if its keys do not fit into the other shards.
    Remove(RemoveArgs),
    /// Migrate half of a shard's slots to a new shard, and wait for the migration.
    ///
    /// Refused if too few nodes accept replicas: see `raftcache node list`.
    SplitHot(ChangeArgs),
    /// Open the shards that lost their majority, each with the keys of its fullest surviving replica.
    Recover(RecoverArgs),
}

#[derive(Debug, clap::Args)]
pub struct AddArgs {
    /// Number of shards to add
    #[arg(default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    count: u16,
    #[command(flatten)]
    wait: WaitArgs,
}

#[derive(Debug, clap::Args)]
pub struct ChangeArgs {
    /// The shard's number
    shard: u16,
    #[command(flatten)]
    wait: WaitArgs,
}

#[derive(Debug, clap::Args)]
pub struct RemoveArgs {
    #[command(flatten)]
    change: ChangeArgs,
    /// Remove the shard even if the cluster must evict keys to make room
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
pub struct MigrationsArgs {
    /// Cancel all migrations; slots that have not finished moving stay with their old shard
    #[arg(long)]
    cancel: bool,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Debug, clap::Subcommand)]
pub enum LeaderCommand {
    /// Make another node the leader of a shard, and wait for it. Lasts until replicas move or you run `rebalance`.
    Transfer(TransferArgs),
}

#[derive(Debug, clap::Args)]
pub struct TransferArgs {
    /// The shard's number
    shard: u16,
    /// The new leader; it must hold a replica of the shard
    #[arg(long, value_name = "ID")]
    to: u64,
    #[command(flatten)]
    target: TargetArgs,
}

pub fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::List(target) => block_on(run_list(&target.try_into()?)),
        Command::Add(AddArgs { count, wait }) => {
            change(Change::AddShards(count.into()), false, wait)
        }
        Command::Remove(RemoveArgs { change: ChangeArgs { shard, wait }, allow_eviction }) => {
            change(Change::RemoveShard(shard.into()), allow_eviction, wait)
        }
        Command::SplitHot(ChangeArgs { shard, wait }) => {
            change(Change::SplitShard(shard.into()), false, wait)
        }
        Command::Recover(args) => shard_recovery::run(args),
    }
}

fn change(change: Change, allow_eviction: bool, wait: WaitArgs) -> anyhow::Result<ExitCode> {
    let order = pb::SlotsChangeRequest { change: Some(change), allow_eviction };
    block_on(run_slots(&wait.target.try_into()?, order, !wait.no_wait))
}

pub fn run_migrations(args: MigrationsArgs) -> anyhow::Result<ExitCode> {
    let change = args.cancel.then_some(Change::Stop(true));
    let order = pb::SlotsChangeRequest { change, allow_eviction: false };
    block_on(run_slots(&args.target.try_into()?, order, false))
}

/// Submits the change, if any, and writes the migrations. With `waits`, first waits until they finish.
///
/// # Errors
/// If no node can be reached, or the node refuses, or the migrations stall.
async fn run_slots(
    target: &Target,
    order: pb::SlotsChangeRequest,
    waits: bool,
) -> anyhow::Result<ExitCode> {
    let send =
        |mut admin: Admin, order| async move { admin.slots_change(target.request(order)).await };
    if order.allow_eviction && matches!(order.change, Some(Change::RemoveShard(_))) {
        let status = cluster_status(target).await?;
        let left = staying_shards(&status).saturating_sub(1);
        if let Some(warning) = loss_warning(&status, Default::default(), left) {
            writeln!(stderr(), "warning: {warning}")?;
        }
    }
    if waits {
        refuse_closed(&target.diagnosed_page().await?.table, "changed")?;
    }
    let mut session = AdminSession::open(target).await?;
    let mut answer = session.submit(|admin| send(admin, order)).await?;
    let mut page: SlotsPage = json(&answer.json)?;
    if waits {
        let mut progress = Progress::on_stderr();
        let (mut left, mut since) = (page.left, now());
        poll_until(POLL_INTERVAL, async |has_paused| {
            if has_paused {
                let planned = std::mem::take(&mut answer.planned_slots);
                answer =
                    session.poll(|admin| send(admin, pb::SlotsChangeRequest::default())).await?;
                page = json(&answer.json)?;
                if is_cancelled(order.change, &planned, &answer.planned_slots, page.left) {
                    let text = "the migration was cancelled: see raftcache shard list";
                    return Err(exit::Error::Unavailable(text.to_owned()).into());
                }
                if page.left != left {
                    (left, since) = (page.left, now());
                }
                if since.elapsed() > STALLED_MAX {
                    let text = format!("{left} slots still wait for a shard: see raftcache status");
                    return Err(exit::Error::Unavailable(text).into());
                }
            }
            if page.left == 0 && page.migrations.is_empty() {
                return Ok(Some(()));
            }
            progress.show(page.left, format!("{} slots move", page.left))?;
            Ok(None)
        })
        .await?;
    }
    target.show(&page, render::slots)?;
    Ok(ExitCode::SUCCESS)
}

/// Whether `raftcache migrations --cancel` ran between two replies, judged by the slots planned for each shard. Every
/// other change alters the set of planned shards.
fn is_cancelled(
    change: Option<Change>,
    before: &HashMap<u32, u32>,
    after: &HashMap<u32, u32>,
    left: usize,
) -> bool {
    if let Some(Change::RemoveShard(shard)) = change {
        return after.contains_key(&shard);
    }
    let all_stay = before.keys().all(|shard| after.contains_key(shard));
    let newest = |planned: &HashMap<u32, u32>| planned.keys().max().copied();
    left == 0 && all_stay && newest(before) == newest(after) && before != after
}

pub fn run_leader(command: LeaderCommand) -> anyhow::Result<ExitCode> {
    let LeaderCommand::Transfer(TransferArgs { shard, to, target }) = command;
    block_on(run_transfer(&target.try_into()?, ShardId(shard), NodeId(to)))
}

/// Writes the shards.
///
/// # Errors
/// If no node answers.
pub(super) async fn run_list(target: &Target) -> anyhow::Result<ExitCode> {
    let status = cluster_status(target).await?;
    target.show(&status.table.shards, |_| render::shards(&status))?;
    Ok(ExitCode::SUCCESS)
}

/// Transfers the shard's leadership to `to`, waits for it, and writes the shards.
///
/// # Errors
/// If the node refuses, or the transfer times out.
async fn run_transfer(target: &Target, shard: ShardId, to: NodeId) -> anyhow::Result<ExitCode> {
    let mut admin = target.admin().await?;
    let request = pb::LeaderTransferRequest { shard_id: shard.0.into(), node_id: to.0 };
    admin
        .leader_transfer(target.request(request))
        .await
        .map_err(|status| refused(&status, "changed"))?;
    let leads = poll_until(POLL_INTERVAL, async |_| {
        let status = cluster_status(target).await?;
        let of_node = status.statuses().find(|status| status.node == to);
        let replicas = of_node.map_or(&[][..], |status| &status.replicas);
        let is_leader =
            replicas.iter().any(|r| r.group == GroupId::of_shard(shard) && r.role == "leader");
        Ok(is_leader.then_some(status))
    });
    let Ok(status) = timeout(target.timeout.max(TRANSFER_TIMEOUT_MIN), leads).await else {
        let text = format!(
            "node {} does not lead shard {} yet; the transfer is still pending: see raftcache shard list",
            to.0, shard.0
        );
        return Err(exit::Error::Unavailable(text).into());
    };
    let status = status?;
    target.show(&status.table.shards, |_| render::shards(&status))?;
    Ok(ExitCode::SUCCESS)
}
