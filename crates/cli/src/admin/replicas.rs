//! `raftcache replicas show|set`: how many replicas the shards and the controller have.

use std::collections::BTreeSet;
use std::io::{Write as _, stderr};
use std::process::ExitCode;
use std::time::Duration;

use raftcache_admin_model::{GroupChange, ReplicasPage, ReplicasPlan};
use raftcache_base::runtime::clock::now;
use raftcache_client::pb;
use raftcache_core::text::units::size;
use raftcache_core::types::NodeId;

use crate::admin::session::AdminSession;
use crate::connection::target::{Admin, Target, TargetArgs, json};
use crate::poll::poll_until;
use crate::progress::Progress;
use crate::render::aligned;
use crate::{block_on, exit};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Long enough for a node to restart.
const BLOCKED_MAX: Duration = Duration::from_secs(60);
/// A large shard may take longer than this, so the command only gives a hint.
const SLOW_AFTER: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Show the number of replicas, and the progress of its change.
    Show(TargetArgs),
    /// Give every shard and the controller 1, 3 or 5 replicas, while the cluster serves. Waits until all have them.
    Set(CountArgs),
}

#[derive(Debug, clap::Args)]
pub struct CountArgs {
    /// 1, 3 or 5, which survive 0, 1 or 2 node failures
    #[arg(value_name = "COUNT")]
    replicas: u32,
    /// Change nothing, and show which nodes would get or lose replicas
    #[arg(long)]
    dry_run: bool,
    /// Start the change without waiting for it
    #[arg(long)]
    no_wait: bool,
    /// Proceed even if more copies leave too little memory for the keys
    #[arg(long)]
    allow_eviction: bool,
    #[command(flatten)]
    target: TargetArgs,
}

pub fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Show(target) => block_on(show(&target.try_into()?)),
        Command::Set(CountArgs { replicas, dry_run, no_wait, allow_eviction, target }) => {
            let request = pb::ReplicasSetRequest { replicas, dry_run, allow_eviction };
            block_on(set(&target.try_into()?, request, !no_wait && !dry_run))
        }
    }
}

async fn status(mut admin: Admin) -> tonic::Result<tonic::Response<pb::ReplicasStatusResponse>> {
    admin.replicas_status(pb::ReplicasStatusRequest {}).await
}

async fn show(target: &Target) -> anyhow::Result<ExitCode> {
    let page: ReplicasPage = json(&AdminSession::open(target).await?.submit(status).await?.json)?;
    target.show(&page, render)?;
    Ok(ExitCode::SUCCESS)
}

async fn set(
    target: &Target,
    request: pb::ReplicasSetRequest,
    waits: bool,
) -> anyhow::Result<ExitCode> {
    let mut session = AdminSession::open(target).await?;
    let send = |mut admin: Admin| async move { admin.replicas_set(target.request(request)).await };
    let mut page: ReplicasPage = json(&session.submit(send).await?.json)?;
    for warning in page.plan.iter().flat_map(|plan| &plan.warnings) {
        // Hides `BrokenPipe`, as `Progress` does.
        writeln!(stderr(), "warning: {warning}").map_err(std::io::Error::other)?;
    }
    if waits {
        page = wait_resized(&mut session, request.replicas).await?;
    }
    let text = |page: &ReplicasPage| match &page.plan {
        Some(plan) if request.dry_run => render_plan(plan),
        Some(_) | None => render(page),
    };
    target.show(&page, text)?;
    Ok(ExitCode::SUCCESS)
}

async fn wait_resized(
    session: &mut AdminSession<'_>,
    replicas: u32,
) -> anyhow::Result<ReplicasPage> {
    let (mut progress, mut unblocked_at) = (Progress::on_stderr(), now());
    let (mut left, mut advanced_at) = (0, now());
    poll_until(POLL_INTERVAL, async |_| {
        let page: ReplicasPage = json(&session.poll(status).await?.json)?;
        if u32::from(page.replicas) != replicas {
            let text = format!("another order has set the replicas to {}", page.replicas);
            return Err(exit::Error::Unavailable(text).into());
        }
        if page.left == 0 {
            return Ok(Some(page));
        }
        if page.blocked_by.is_none() {
            unblocked_at = now();
        } else if unblocked_at.elapsed() > BLOCKED_MAX {
            let text = format!("{}. The change remains in effect", state(&page));
            return Err(exit::Error::Unavailable(text).into());
        }
        let loading = session.loading().await;
        if page.left != left || !loading.text.is_empty() {
            (left, advanced_at) = (page.left, now());
        }
        let hint = match page.blocked_by.is_none() && advanced_at.elapsed() > SLOW_AFTER {
            true => "; raftcache replicas show names the nodes, and raftcache doctor checks them",
            false => "",
        };
        progress.show(left, state(&page) + &loading.text + hint)?;
        Ok(None)
    })
    .await
}

fn state(page: &ReplicasPage) -> String {
    let ReplicasPage { replicas, controller_replicas, groups, left, .. } = page;
    let count =
        if *replicas == 1 { "1 replica".to_owned() } else { format!("{replicas} replicas") };
    if *left == 0 {
        return format!("every shard has {count}, and the controller has {controller_replicas}");
    }
    let blocked = page.blocked_by.as_ref().map_or(String::new(), |why| format!("; blocked: {why}"));
    format!("{} of {groups} groups have {count}{blocked}", groups.saturating_sub(*left))
}

fn render(page: &ReplicasPage) -> String {
    let running =
        if page.running.is_empty() { String::new() } else { render_changes(&page.running) };
    format!("{}\n{running}", state(page))
}

fn render_plan(plan: &ReplicasPlan) -> String {
    if plan.changes.is_empty() {
        return "nothing changes\n".to_owned();
    }
    format!("{}about {} to copy\n", render_changes(&plan.changes), size::print_rounded(plan.bytes))
}

fn render_changes(changes: &[GroupChange]) -> String {
    let list = |nodes: &BTreeSet<NodeId>| match nodes.is_empty() {
        true => "-".to_owned(),
        false => Vec::from_iter(nodes.iter().map(|node| node.0.to_string())).join(","),
    };
    let row = |change: &GroupChange| {
        let shard = change.shard.map_or("controller".to_owned(), |shard| shard.0.to_string());
        vec![shard, list(&change.add), list(&change.remove)]
    };
    aligned(&["SHARD", "ADD", "REMOVE"], changes.iter().map(row).collect())
}
