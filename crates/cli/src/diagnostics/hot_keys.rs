//! `raftcache hot-keys`: lists the cluster's hot keys, and changes how they are detected and mitigated.

use std::process::ExitCode;

use raftcache_admin_model::{HotKeyRow, HotKeysPage};
use raftcache_client::pb;
use raftcache_core::cluster::hot_key_config::HotKeyConfig;
use raftcache_core::text::units::{size, time};

use crate::connection::target::{Target, TargetArgs, json, refused};
use crate::{block_on, render};

#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Show or change the settings of the whole cluster.
    Config(Box<HotKeyArgs>),
}

#[derive(Debug, clap::Args)]
struct HotKeyArgs {
    /// Reads or writes per second from which a key is hot
    #[arg(long, value_name = "RATE")]
    threshold: Option<u32>,
    /// Share of all requests that a hot key also needs; 0 for none
    #[arg(long)]
    percent: Option<u32>,
    /// How long a key stays listed after it cools, for example 60s
    #[arg(long, value_name = "DURATION", value_parser = whole_seconds)]
    window: Option<u32>,
    /// none, coalesce, replicate, replicate_and_coalesce, limit or all
    #[arg(long)]
    strategy: Option<String>,
    /// Requests per second that the strategy limit allows; 0 for the threshold
    #[arg(long, value_name = "RATE")]
    limit: Option<u32>,
    #[command(flatten)]
    target: TargetArgs,
}

fn whole_seconds(text: &str) -> Result<u32, String> {
    let duration = time::parse_or_seconds(text)?;
    if duration.subsec_nanos() > 0 {
        return Err("must be whole seconds".to_owned());
    }
    u32::try_from(duration.as_secs()).map_err(|_| "is too long".to_owned())
}

pub fn run(args: Args) -> anyhow::Result<ExitCode> {
    match args.command {
        None => block_on(list(&args.target.try_into()?)),
        Some(Command::Config(args)) => {
            let change = pb::HotKeyConfigSetRequest {
                threshold_requests_per_second: args.threshold,
                threshold_percent: args.percent,
                detection_window_seconds: args.window,
                mitigation_strategy: args.strategy,
                limit_requests_per_second: args.limit,
            };
            block_on(configure(&args.target.try_into()?, change))
        }
    }
}

async fn fetch(target: &Target) -> anyhow::Result<HotKeysPage> {
    let mut admin = target.admin().await?;
    let answer = admin.hot_keys(target.request(pb::HotKeysRequest {})).await;
    json(&answer.map_err(|status| refused(&status, "listed"))?.into_inner().json)
}

async fn list(target: &Target) -> anyhow::Result<ExitCode> {
    let page = fetch(target).await?;
    for node in &page.missing_nodes {
        eprintln!("warning: node {} did not report; its clients' requests are missing", node.0);
    }
    target.show(&page, tables)?;
    Ok(ExitCode::SUCCESS)
}

async fn configure(
    target: &Target,
    change: pb::HotKeyConfigSetRequest,
) -> anyhow::Result<ExitCode> {
    let config = if change == pb::HotKeyConfigSetRequest::default() {
        fetch(target).await?.config
    } else {
        let mut admin = target.admin().await?;
        let answer = admin.hot_key_config_set(target.request(change)).await;
        json(&answer.map_err(|status| refused(&status, "changed"))?.into_inner().json)?
    };
    target.show(&config, settings)?;
    Ok(ExitCode::SUCCESS)
}

fn settings(config: &HotKeyConfig) -> String {
    let row = vec![
        format!("{}/s", config.threshold_requests_per_second),
        config.threshold_percent.to_string(),
        format!("{}s", config.detection_window_seconds),
        config.mitigation_strategy.to_string(),
        match config.limit_requests_per_second {
            0 => "the threshold".to_owned(),
            rate => format!("{rate}/s"),
        },
    ];
    render::aligned(&["THRESHOLD", "PERCENT", "WINDOW", "STRATEGY", "LIMIT"], vec![row])
}

fn tables(page: &HotKeysPage) -> String {
    let mut text = format!(
        "{} requests/s, threshold {}/s, strategy {}\n",
        page.requests_per_second,
        page.threshold_requests_per_second,
        page.config.mitigation_strategy
    );
    if page.hot_keys.is_empty() {
        text += "no hot keys\n";
    }
    let cells = |row: &HotKeyRow| {
        vec![
            row.access.clone(),
            row.requests_per_second.to_string(),
            size::print_rounded(row.bytes_per_second),
            row.shard.map_or("-".to_owned(), |shard| shard.0.to_string()),
            row.database.to_string(),
            row.key.clone(),
        ]
    };
    for (title, rows) in [
        ("HOT KEY", &page.hot_keys),
        ("KEY BY BYTES", &page.keys_by_bytes),
        ("PREFIX", &page.prefixes),
    ] {
        if !rows.is_empty() {
            // The key is last, so that a long one moves no column.
            let head = ["ACCESS", "REQUESTS/S", "BYTES/S", "SHARD", "DB", title];
            text += "\n";
            text += &render::aligned(&head, rows.iter().map(cells).collect());
        }
    }
    text
}
