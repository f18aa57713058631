//! `raftcache rebalance`: spreads leaderships over the nodes, and shows which replicas move.

use std::process::ExitCode;
use std::time::Duration;

use raftcache_admin_model::{MovesPage, SlotsPage};
use raftcache_base::runtime::clock::now;
use raftcache_client::pb;

use crate::admin::session::AdminSession;
use crate::connection::target::{Admin, Target, TargetArgs, json};
use crate::poll::poll_until;
use crate::progress::Progress;
use crate::{block_on, exit, render};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// No replica move goes this long without a copy, unless its target node is down.
const STALLED_MAX: Duration = Duration::from_secs(300);

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Change nothing, and show what would move
    #[arg(long)]
    dry_run: bool,
    /// Do not wait for replica moves to finish
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    target: TargetArgs,
}

pub fn run(args: Args) -> anyhow::Result<ExitCode> {
    let Args { dry_run, no_wait, target } = args;
    block_on(rebalance(&target.try_into()?, dry_run, !no_wait && !dry_run))
}

/// Spreads leaderships, and writes what moves. With `waits` it then waits until the replicas have moved.
///
/// # Errors
/// If no node can be reached, or the node refuses, or the moves stall.
async fn rebalance(target: &Target, dry_run: bool, waits: bool) -> anyhow::Result<ExitCode> {
    let send = |mut admin: Admin, dry_run| async move {
        admin.rebalance(target.request(pb::RebalanceRequest { dry_run })).await
    };
    let mut session = AdminSession::open(target).await?;
    let page: MovesPage = json(&session.submit(|admin| send(admin, dry_run)).await?.json)?;
    target.show(&page, render::moves)?;
    if !waits {
        return Ok(ExitCode::SUCCESS);
    }
    let mut progress = Progress::on_stderr();
    let (mut left, mut since) = (page.moves.len(), now());
    let mut slots_left = 0;
    let mut percents = 0;
    poll_until(POLL_INTERVAL, async |has_paused| {
        let loading = session.loading().await;
        if has_paused {
            let answer = session.poll(|admin| send(admin, true)).await?;
            let now_left = json::<MovesPage>(&answer.json)?.moves.len();
            if now_left != left || loading.percents > percents {
                percents = if now_left == left { loading.percents } else { 0 };
                (left, since) = (now_left, now());
            }
            // Replicas wait while gathered slots spread.
            if since.elapsed() > STALLED_MAX {
                let before = std::mem::replace(&mut slots_left, slots_to_move(&mut session).await?);
                if before != slots_left {
                    since = now();
                    return Ok(None);
                }
                let text =
                    format!("{left} replicas still wait for a node: see raftcache node list");
                return Err(exit::Error::Unavailable(text).into());
            }
        }
        if left == 0 {
            return Ok(Some(ExitCode::SUCCESS));
        }
        progress.show(left, format!("{left} replicas move{}", loading.text))?;
        Ok(None)
    })
    .await
}

async fn slots_to_move(session: &mut AdminSession<'_>) -> anyhow::Result<usize> {
    let ask = |mut admin: Admin| async move {
        admin.slots_change(pb::SlotsChangeRequest::default()).await
    };
    Ok(json::<SlotsPage>(&session.poll(ask).await?.json)?.left)
}
