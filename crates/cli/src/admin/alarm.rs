//! `raftcache alarm list|ack`. Any node serves both commands.

use std::io::{Write, stdout};
use std::process::ExitCode;

use futures_util::future::join_all;
use raftcache_admin_model::{Ack, AlarmsPage, NodeReport, NodeState};
use raftcache_client::pb;
use raftcache_core::cluster::machine::alarms::{Alarm, AlarmKind};
use raftcache_core::cluster::table::ReplicaPlacement;
use raftcache_core::types::limits::ALARMS_MAX;
use raftcache_core::types::{Generation, NodeId, ReplicaId, ShardId};

use crate::connection::target::{Target, TargetArgs, page as status_page, refused};
use crate::diagnostics::status::cluster_status;
use crate::{block_on, exit, render};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// List the active alarms. Exit code 1 if there is one.
    List(TargetArgs),
    /// Acknowledge alarms for the whole cluster, and list those that remain active.
    Ack(AckArgs),
}

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("which").required(true).multiple(false))]
pub struct AckArgs {
    /// Ids of the alarms
    #[arg(value_name = "ID", group = "which")]
    ids: Vec<u64>,
    /// Acknowledge all active alarms
    #[arg(long, group = "which")]
    all: bool,
    #[command(flatten)]
    target: TargetArgs,
}

pub fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::List(target) => block_on(run_list(&target.try_into()?, &mut stdout())),
        Command::Ack(args) => {
            let ack = Ack { ids: args.ids, all: args.all };
            block_on(run_ack(&args.target.try_into()?, ack, &mut stdout()))
        }
    }
}

/// Writes the active alarms of the cluster and of each node. Exit code 1 if there is one.
///
/// # Errors
/// If no node answers, or if no alarm is known and a node that should run is silent.
pub async fn run_list(target: &Target, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    let mut status = cluster_status(target).await?;
    ask_named_nodes(target, &mut status.nodes).await;
    let page = AlarmsPage::new(status.table.alarms, &status.nodes);
    let none = page.alarms.is_empty()
        && page.move_stalled.is_none()
        && page.writes_refused.is_empty()
        && page.transactions_blocked.is_empty()
        && page.node_slow.is_empty();
    show(target, &page, out)?;
    let mut members = status.table.nodes.iter().filter(|node| node.state == NodeState::Member);
    if none && let Some(silent) = members.find(|node| page.silent_nodes.contains(&node.node)) {
        return Err(exit::Error::Unavailable(format!(
            "node {} does not answer at {}, so its own alarms are unknown; no other alarm is active",
            silent.node.0, silent.grpc_addr
        ))
        .into());
    }
    Ok(exit::of(none))
}

/// Asks the addresses of `--addr` for nodes that are silent at their advertised ones, as behind forwarded ports.
async fn ask_named_nodes(target: &Target, reports: &mut [NodeReport]) {
    if target.addrs.len() == 1 || reports.iter().all(|report| report.status.is_some()) {
        return;
    }
    let pages = join_all(target.addrs.iter().map(|addr| status_page(addr, target))).await;
    for page in pages.into_iter().flatten() {
        if let Some(report) = reports.iter_mut().find(|report| report.node == page.status.node) {
            report.status = Some(page.status);
        }
    }
}

/// Acknowledges alarms and writes those that are still active.
///
/// # Errors
/// If no node can be reached, or the node refuses. The error says whether alarms may have been acknowledged.
pub async fn run_ack(target: &Target, ack: Ack, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    let mut admin = target.admin().await?;
    let request = pb::AlarmAckRequest { ids: ack.ids, all: ack.all };
    let answer = admin
        .alarm_ack(target.request(request))
        .await
        .map_err(|status| refused(&status, "acknowledged"))?;
    let answer = answer.into_inner();
    let alarms: Option<Vec<Alarm>> = answer.alarms.into_iter().map(alarm).collect();
    let newer = || exit::Error::Unavailable("the node sent an unknown kind of alarm".into());
    let mut nodes = match cluster_status(target).await {
        Ok(status) => status.nodes,
        Err(error) => {
            eprintln!("warning: the nodes' own alarms are unknown: {error:#}");
            Vec::new()
        }
    };
    ask_named_nodes(target, &mut nodes).await;
    show(target, &AlarmsPage::new(alarms.ok_or_else(newer)?, &nodes), out)?;
    Ok(ExitCode::SUCCESS)
}

fn show(target: &Target, page: &AlarmsPage, out: &mut impl Write) -> anyhow::Result<()> {
    for node in &page.silent_nodes {
        eprintln!("warning: node {} does not answer, so its own alarms are unknown", node.0);
    }
    let text = |page: &AlarmsPage| {
        let stalled = page.move_stalled.iter().map(|why| format!("move_stalled: {why}\n"));
        let refused = page.writes_refused.iter().map(|why| format!("writes_refused: {why}\n"));
        let blocked =
            page.transactions_blocked.iter().map(|why| format!("transactions_blocked: {why}\n"));
        let slow = page.node_slow.iter().map(|why| format!("node_slow: {why}\n"));
        let of_node: String = stalled.chain(refused).chain(blocked).chain(slow).collect();
        match page.alarms.is_empty() && !of_node.is_empty() {
            true => of_node,
            false => render::alarms(&page.alarms, ALARMS_MAX) + &of_node,
        }
    };
    target.show_to(page, text, out)
}

/// `None` for a kind that a newer node may know.
fn alarm(alarm: pb::Alarm) -> Option<Alarm> {
    let kind = AlarmKind::from_tag(u8::try_from(alarm.kind).ok()?)?;
    let replicas = alarm.replicas.iter().map(|replica| ReplicaPlacement {
        replica: ReplicaId(replica.replica_id),
        node: NodeId(replica.node_id),
    });
    Some(Alarm {
        id: alarm.id,
        kind,
        shard: ShardId(u16::try_from(alarm.shard_id).ok()?),
        generation_before: Generation(alarm.generation_before),
        generation: Generation(alarm.generation),
        replicas: replicas.collect(),
        first_unix_ms: alarm.first_unix_ms,
        last_unix_ms: alarm.last_unix_ms,
        count: alarm.count,
    })
}
