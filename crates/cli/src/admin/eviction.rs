//! `raftcache eviction show|set`: the eviction policy and the limits of a running cluster.

use std::io::{IsTerminal as _, stdin};
use std::process::ExitCode;

use anyhow::ensure;
use raftcache_admin_model::{
    ClusterStatus, EvictionOrder, EvictionPage, PlannedLimits, SHARD_MEMORY_METADATA,
};
use raftcache_client::pb;
use raftcache_core::cluster::eviction_config::EvictionChange;
use raftcache_core::text::units::size;

use crate::confirmation::confirm;
use crate::connection::target::{Target, TargetArgs, json, refused};
use crate::diagnostics::status::cluster_status;
use crate::{block_on, render};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Show the policy, the limits, and the shards that have not applied them yet.
    Show(TargetArgs),
    /// Change the policy or the limits, and wait until every shard has applied them.
    ///
    /// If the keys do not fit the new limits, the command prints how many go. At a terminal, it asks first.
    Set(EvictionArgs),
}

#[derive(Debug, clap::Args)]
pub struct EvictionArgs {
    /// lru, lfu, arc, s3-fifo, ttl, size, random, noeviction, or a maxmemory-policy of Redis
    #[arg(required_unless_present_any = ["entries", "size", "shard_size", "shard_memory"])]
    policy: Option<String>,
    /// Most entries of the whole cache; 0 for no limit
    #[arg(long, value_name = "COUNT")]
    entries: Option<u64>,
    /// Size of the whole cache, such as 2GiB
    #[arg(long)]
    size: Option<String>,
    /// Average size of the current shards; sets the size of the cache
    #[arg(long, value_name = "SIZE", conflicts_with = "size")]
    shard_size: Option<String>,
    /// Most data of a shard that cannot spill to the disk tier; 0 for no limit
    #[arg(long, value_name = "SIZE", value_parser = size::parse)]
    shard_memory: Option<u64>,
    /// Do not ask, even if keys are evicted
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    target: TargetArgs,
}

pub fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Show(target) => block_on(show(&target.try_into()?)),
        Command::Set(args) => block_on(set(args)),
    }
}

async fn show(target: &Target) -> anyhow::Result<ExitCode> {
    target.show(&target.member().await?.1.table.eviction, render::eviction)?;
    Ok(ExitCode::SUCCESS)
}

async fn set(args: EvictionArgs) -> anyhow::Result<ExitCode> {
    let EvictionArgs { policy, entries, size, shard_size, shard_memory, yes, target } = args;
    let target = Target::try_from(target)?;
    let change = pb::EvictionSetRequest { policy, entries_max: entries, size, shard_size };
    // Before the connection is made: the user may take longer than its idle timeout.
    confirm_loss(&target, change.clone(), shard_memory, yes).await?;
    let mut request = target.request(change);
    if let Some(bytes) = shard_memory {
        request.metadata_mut().insert(SHARD_MEMORY_METADATA, format!("{bytes}B").parse()?);
    }
    let answer = target.member().await?.0.eviction_set(request).await;
    let answer = answer.map_err(|status| refused(&status, "changed"))?;
    let page: EvictionPage = json(&answer.into_inner().json)?;
    ensure!(
        shard_memory.is_none_or(|bytes| bytes == page.shard_memory_max),
        "--shard-memory is not in force: another change followed"
    );
    target.show(&page, render::eviction)?;
    Ok(ExitCode::SUCCESS)
}

/// Warns if the keys do not fit the new limits, and asks a user at a terminal.
async fn confirm_loss(
    target: &Target,
    pb::EvictionSetRequest { policy, entries_max, size, shard_size }: pb::EvictionSetRequest,
    shard_memory: Option<u64>,
    yes: bool,
) -> anyhow::Result<()> {
    let status = cluster_status(target).await?;
    let shards = staying_shards(&status);
    let order = EvictionOrder { policy, entries_max, size, shard_size, shard_memory: None };
    // The node reports an invalid order.
    let Ok(change) = order.change(shards) else { return Ok(()) };
    match loss_warning(&status, EvictionChange { shard_memory, ..change }, shards) {
        Some(warning) => confirm(yes || !stdin().is_terminal(), &warning, "Change the limits?"),
        None => Ok(()),
    }
}

/// Shards that are not being removed.
pub(crate) fn staying_shards(status: &ClusterStatus) -> u64 {
    let page = &status.table.eviction;
    page.bytes_max.checked_div(page.shard_bytes_max).unwrap_or(0)
}

/// How many keys go if the cache has `shards` shards and this change; `None` if all fit.
pub(crate) fn loss_warning(
    status: &ClusterStatus,
    change: EvictionChange,
    shards: u64,
) -> Option<String> {
    let page = &status.table.eviction;
    let limits = PlannedLimits {
        policy: change.policy.or_else(|| page.policy.parse().ok()).unwrap_or_default(),
        bytes: change.shard_bytes.unwrap_or(page.shard_bytes_max).saturating_mul(shards),
        entries: change.entries_max.unwrap_or(page.entries_max),
        unspillable_bytes: change
            .shard_memory
            .unwrap_or(page.shard_memory_max)
            .saturating_mul(shards),
    };
    limits.warning(&status.usage(), status.table.shards.len())
}
