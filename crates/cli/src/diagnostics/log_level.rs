//! `raftcache log-level`: shows or changes the log filter of running nodes.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::ensure;
use futures_util::future::join_all;
use raftcache_admin_model::LogLevelPage;
use raftcache_client::pb;
use raftcache_core::text::units::time;
use raftcache_core::types::NodeId;

use crate::connection::every_node;
use crate::connection::target::{Target, TargetArgs, json, refused};
use crate::exit::{self, Error};
use crate::{block_on, render};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// off, error, warn, info or debug; a filter such as info,raftcache::raft=debug; or reset
    level: Option<String>,
    /// Only this node; the default is every node
    #[arg(long, value_name = "ID")]
    node: Option<u64>,
    /// Reset the level after this time, for example 10m; at most 24h
    #[arg(long = "for", value_name = "DURATION", requires = "level", value_parser = time::parse_or_seconds)]
    duration: Option<Duration>,
    #[command(flatten)]
    target: TargetArgs,
}

pub fn run(args: Args) -> anyhow::Result<ExitCode> {
    let request =
        pb::LogLevelRequest { level: args.level, duration: args.duration.map(time::print) };
    block_on(ask_nodes(&args.target.try_into()?, args.node, request))
}

async fn ask_nodes(
    target: &Target,
    only: Option<u64>,
    request: pb::LogLevelRequest,
) -> anyhow::Result<ExitCode> {
    let (_, mut nodes) = every_node::find(target).await?;
    if let Some(id) = only {
        nodes.retain(|node, _| *node == NodeId(id));
        ensure!(!nodes.is_empty(), Error::Usage(format!("the cluster has no node {id}")));
    }
    let answers = nodes.iter().map(async |(node, addr)| {
        let (mut admin, _) = every_node::connect(target, (*node, addr), target.timeout).await?;
        let answer = admin.log_level(request.clone()).await;
        let answer = answer.map_err(|status| refused(&status, "changed"))?;
        json::<LogLevelPage>(&answer.into_inner().json)
    });
    let pages = every_node::answered(nodes.keys().copied(), join_all(answers).await)?;
    target.show(&pages, |pages| table(pages))?;
    Ok(if pages.len() == nodes.len() { ExitCode::SUCCESS } else { exit::UNAVAILABLE.into() })
}

fn table(pages: &[LogLevelPage]) -> String {
    let rows = pages.iter().map(|LogLevelPage { node, state }| {
        let left = state.resets_in_ms.map(|ms| time::print(time::secs(ms.div_ceil(1_000))));
        vec![node.0.to_string(), state.filter.clone(), left.unwrap_or_else(|| "-".to_owned())]
    });
    render::aligned(&["NODE", "FILTER", "RESETS IN"], rows.collect())
}
