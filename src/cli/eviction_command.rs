//! `raftcache eviction show|set`: the eviction policy and the limits of a running cluster.

use std::io::stdout;
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use raftcache_core::types::units::size;

use super::target::{Target, TargetArgs, json, refused};
use super::{block_on, render};
use crate::front::eviction_page::SHARD_MEMORY_METADATA;
use crate::front::http::page::StatusPage;
use crate::pb;

const OLD_BUILD: &str =
    "has a build of level 1; upgrade all nodes, then run raftcache upgrade finish";

#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Show the policy, the limits, and the shards that have not applied them yet.
    Show(TargetArgs),
    /// Change the policy or the limits, and wait until every shard has applied them. Lower limits evict keys.
    Set(EvictionArgs),
}

#[derive(Debug, clap::Args)]
pub(super) struct EvictionArgs {
    /// lru, lfu, arc, s3-fifo, ttl, size, random, noeviction, or a maxmemory-policy of Redis
    #[arg(required_unless_present_any = ["entries", "size", "shard_size", "shard_memory"])]
    policy: Option<String>,
    /// Most entries of the whole cache; 0 for no limit
    #[arg(long, value_name = "COUNT")]
    entries: Option<u64>,
    /// Size of the whole cache, such as 2GiB
    #[arg(long)]
    size: Option<String>,
    /// Average size of a shard, as cluster.shard_size_max
    #[arg(long, value_name = "SIZE", conflicts_with = "size")]
    shard_size: Option<String>,
    /// Most data of a shard that cannot spill to the disk tier; 0 for no limit
    #[arg(long, value_name = "SIZE", value_parser = size::parse)]
    shard_memory: Option<u64>,
    #[command(flatten)]
    target: TargetArgs,
}

pub(super) fn run(command: Command) -> anyhow::Result<ExitCode> {
    let (target, change, shard_memory) = match command {
        Command::Show(target) => (target, None, None),
        Command::Set(EvictionArgs { policy, entries, size, shard_size, shard_memory, target }) => (
            target,
            Some(pb::EvictionSetRequest { policy, entries_max: entries, size, shard_size }),
            shard_memory,
        ),
    };
    block_on(show_or_set(&target.try_into()?, change, shard_memory))
}

async fn show_or_set(
    target: &Target,
    change: Option<pb::EvictionSetRequest>,
    shard_memory: Option<u64>,
) -> anyhow::Result<ExitCode> {
    let fits = |page: &StatusPage| match &page.table.eviction {
        None => Err(OLD_BUILD),
        Some(_) if page.table.shards.is_empty() => Err("has not joined a cluster yet"),
        Some(_) => Ok(()),
    };
    let (mut admin, status) = target.diagnose(target.first_node(fits)).await?;
    let page = match change {
        None => status.table.eviction.context(OLD_BUILD)?,
        Some(change) => {
            let mut request = target.request(change);
            if let Some(bytes) = shard_memory {
                request.metadata_mut().insert(SHARD_MEMORY_METADATA, format!("{bytes}B").parse()?);
            }
            let answer = admin.eviction_set(request).await;
            json(&answer.map_err(|status| refused(&status, "changed"))?.into_inner().json)?
        }
    };
    ensure!(
        shard_memory.is_none_or(|bytes| bytes == page.shard_memory_max),
        "--shard-memory is not in force: the node has an older build, or another change followed"
    );
    target.show(&page, render::eviction, &mut stdout())?;
    Ok(ExitCode::SUCCESS)
}
