//! `raftcache kubernetes init|pre-stop|scale-down`: the hooks of the Helm chart (ADR 0030). Pod `N` of the StatefulSet
//! is node `N + 1`.

mod api_server;
mod cluster_view;
mod http_admin;
mod pre_stop;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use raftcache_admin_model::Change;
use raftcache_base::runtime::clock::now;
use raftcache_core::text::units::{size, time};

use self::api_server::{Pod, PodArgs};
use self::http_admin::{HttpAdmin, HttpAdminArgs};
use crate::block_on;
use crate::exit::Error;
use crate::poll::poll_until;
use crate::progress::Progress;

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Init container: write the node's zone into a configuration file, and cancel a drain of this pod's node.
    Init {
        /// Configuration file to write
        #[arg(long, value_name = "FILE")]
        to: PathBuf,
        /// Label of the Kubernetes node that names the zone; needs the right to get nodes
        #[arg(long, value_name = "LABEL")]
        zone_label: Option<String>,
        #[command(flatten)]
        pod: PodArgs,
        #[command(flatten)]
        admin: HttpAdminArgs,
    },
    /// preStop hook: drain and remove the node if the StatefulSet has shrunk; otherwise wait until every shard has a
    /// quorum without it.
    PreStop {
        /// Longest wait, for example 30m
        #[arg(long, value_name = "TIME", value_parser = time::parse_or_seconds)]
        wait: Duration,
        #[command(flatten)]
        pod: PodArgs,
        #[command(flatten)]
        admin: HttpAdminArgs,
    },
    /// Before a StatefulSet shrinks: drain the nodes of the pods that it will delete.
    ScaleDown {
        /// Pods that remain
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
        to: u64,
        /// Refuse if the quotas on a remaining node would exceed this size on average
        #[arg(long, value_name = "SIZE", value_parser = size::parse)]
        node_size_max: Option<u64>,
        /// With a disk tier: the same for the data that cannot spill. Lowers the shard memory instead, if that evicts nothing
        #[arg(long, value_name = "SIZE", value_parser = size::parse)]
        node_memory_max: Option<u64>,
        /// Longest wait, for example 30m
        #[arg(long, value_name = "TIME", value_parser = time::parse_or_seconds)]
        wait: Duration,
        #[command(flatten)]
        admin: HttpAdminArgs,
    },
}

pub fn run(command: Command) -> anyhow::Result<ExitCode> {
    block_on(async {
        match command {
            Command::Init { to, zone_label, pod, admin } => {
                init(&pod.try_into()?, &admin.try_into()?, zone_label.as_deref(), &to).await?;
            }
            Command::PreStop { wait, pod, admin } => {
                pre_stop::run(&pod.try_into()?, &admin.try_into()?, wait).await?;
            }
            Command::ScaleDown { to, node_size_max, node_memory_max, wait, admin } => {
                scale_down(&admin.try_into()?, to, node_size_max, node_memory_max, wait).await?;
            }
        }
        Ok(ExitCode::SUCCESS)
    })
}

async fn init(
    pod: &Pod,
    admin: &HttpAdmin,
    zone_label: Option<&str>,
    to: &Path,
) -> anyhow::Result<()> {
    // A pod that cannot read its StatefulSet would not notice a scale-down, so it must not get any data.
    let pods = pod.desired_pods().await?;
    let mut config = String::new();
    if let Some(label) = zone_label {
        match pod.host_label(label).await? {
            Some(zone) => config = format!("[node]\nzone = {}\n", toml::Value::String(zone)),
            None => eprintln!("the Kubernetes node has no label {label}: using the default zone"),
        }
    }
    std::fs::write(to, config)
        .map_err(|error| Error::Usage(format!("cannot write {}: {error}", to.display())))?;
    let cancel_drain = async {
        if pod.node <= pods && admin.view().await?.is_draining(pod.node) {
            admin.change(pod.node, Change::Join).await?;
            eprintln!("node {} was draining, and takes replicas again", pod.node);
        }
        anyhow::Ok(())
    };
    // The cluster may need this pod before it can answer.
    if let Err(error) = cancel_drain.await {
        eprintln!("no drain is cancelled; that is normal while all pods start: {error:#}");
    }
    Ok(())
}

async fn scale_down(
    admin: &HttpAdmin,
    pods: u64,
    node_size_max: Option<u64>,
    node_memory_max: Option<u64>,
    wait: Duration,
) -> anyhow::Result<()> {
    let view = admin.view().await.context("nothing was drained")?;
    let lowered_memory = match node_memory_max {
        Some(max) => {
            let eviction = admin.eviction().await.context("nothing was drained")?;
            let old = eviction.shard_memory_max;
            view.fit_memory(pods, old, max).map(|new| new.map(|new| (old, new)))
        }
        None => Ok(None),
    };
    let lowered_memory = view
        .check_remaining(pods)
        .and_then(|()| view.check_controller(pods))
        .and_then(|()| node_size_max.map_or(Ok(()), |max| view.check_size(pods, max)))
        .and(lowered_memory)
        .map_err(|problem| Error::Usage(format!("nothing was drained: {problem}")))?;
    if let Some((old, new)) = lowered_memory {
        admin.set_shard_memory(new).await.context("nothing was drained")?;
        let (old, new) = (size::print(old), size::print(new));
        eprintln!(
            "lowered the shard memory to {new}, which {pods} nodes can hold; \
             with more nodes, raftcache eviction set --shard-memory {old} restores it"
        );
    }
    let began = now();
    let mut progress = Progress::on_stderr();
    poll_until(http_admin::POLL_INTERVAL, async |_| {
        let round = async { admin.drain_above(&admin.view().await?, pods).await };
        let (left, text) = match round.await {
            Ok(0) => return Ok(Some(())),
            Ok(left) => (left, format!("the nodes above {pods} hold {left} replicas")),
            Err(error) => (0, format!("{error:#}")),
        };
        if began.elapsed() >= wait {
            let text = format!("{text}; the drain continues, and raftcache node join cancels it");
            return Err(Error::Unavailable(text).into());
        }
        progress.show(left, text)?;
        Ok(None)
    })
    .await
}
