//! `raftcache top`: what takes the cluster's time and memory. One node gathers it, and answers on its HTTP port.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail};
use http::Method;
use raftcache_admin_model::{MissingNode, StatusPage, TimeSpent, TopMemoryPage, TopTimePage};
use raftcache_core::text::units::size;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::connection::http_client::HttpClient;
use crate::connection::target::{Target, TargetArgs};
use crate::{block_on, exit, render};

/// How much longer than `--timeout-ms` a node may take: it waits for silent peers, and for the walk of the keys.
const GATHER_TIME: Duration = Duration::from_secs(2);
const WALK_TIME: Duration = Duration::from_secs(125);

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Show only the commands, scripts and clients, or only the keys and prefixes
    #[arg(value_enum, ignore_case = true)]
    subject: Option<TopSubject>,
    /// Rows of each list
    #[arg(long, short = 'n', value_name = "N", default_value_t = 10,
          value_parser = clap::value_parser!(u8).range(1..=100))]
    count: u8,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
enum TopSubject {
    Time,
    Memory,
}

#[derive(Serialize)]
struct TopPages {
    #[serde(skip_serializing_if = "Option::is_none")]
    time: Option<TopTimePage>,
    #[serde(skip_serializing_if = "Option::is_none")]
    memory: Option<TopMemoryPage>,
}

pub fn run(args: Args) -> anyhow::Result<ExitCode> {
    let target = Target::try_from(args.target)?;
    block_on(async {
        let addrs = http_addrs(target.diagnosed_page().await?);
        let path = |subject| format!("/admin/top/{subject}?count={}", args.count);
        let mut pages = TopPages { time: None, memory: None };
        if args.subject != Some(TopSubject::Memory) {
            pages.time = Some(fetch(&target, &addrs, &path("time"), GATHER_TIME).await?);
        }
        if args.subject != Some(TopSubject::Time) {
            pages.memory = Some(fetch(&target, &addrs, &path("memory"), WALK_TIME).await?);
        }
        let text = |pages: &TopPages| {
            let parts =
                [pages.time.as_ref().map(time_tables), pages.memory.as_ref().map(memory_tables)];
            Vec::from_iter(parts.into_iter().flatten()).join("\n")
        };
        target.show(&pages, text)?;
        let is_partial = pages.time.is_some_and(|page| !page.missing_nodes.is_empty())
            || pages.memory.is_some_and(|page| !page.missing_shards.is_empty());
        Ok(exit::of(!is_partial))
    })
}

/// The node that has just answered comes first.
fn http_addrs(page: StatusPage) -> Vec<String> {
    let mut nodes = page.table.nodes;
    nodes.sort_by_key(|node| node.node != page.status.node);
    nodes.into_iter().map(|node| node.http_addr).collect()
}

/// The page of the first node that has it.
async fn fetch<T: DeserializeOwned>(
    target: &Target,
    addrs: &[String],
    path: &str,
    extra: Duration,
) -> anyhow::Result<T> {
    let http = HttpClient { timeout: target.timeout + extra, ..target.http() };
    let mut problems = Vec::new();
    let needs = "top needs a user with @admin who may read all keys";
    for addr in addrs {
        match http.admin_call(addr, Method::GET, path, needs).await {
            Ok(body) => {
                return serde_json::from_slice(&body)
                    .with_context(|| format!("{addr} sent no list"));
            }
            Err(error) if error.is::<exit::Error>() => return Err(error),
            Err(error) => problems.push(format!("{error:#}")),
        }
    }
    if problems.is_empty() {
        problems.push("the cluster has not formed yet".to_owned());
    }
    bail!(exit::Error::Unavailable(problems.join("; ")))
}

fn share(part: u64, whole: u64) -> String {
    format!("{:.1}%", 100.0 * part as f64 / whole.max(part).max(1) as f64)
}

fn duration(us: u64) -> String {
    match us {
        0..1_000_000 => format!("{:.2}ms", us as f64 / 1e3),
        _ => format!("{:.2}s", us as f64 / 1e6),
    }
}

fn partial(nodes: &[MissingNode]) -> String {
    let line =
        |of: &MissingNode| format!("partial: node {} is missing: {}\n", of.node.0, of.reason);
    nodes.iter().map(line).collect()
}

/// Nothing without rows. Names are the last columns, so that a long one moves no figure.
fn table(head: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    let rows = Vec::from_iter(rows);
    if rows.is_empty() { String::new() } else { format!("\n{}", render::aligned(head, rows)) }
}

fn time_tables(page: &TopTimePage) -> String {
    let TimeSpent { calls, ran_us, waited_us } = page.total;
    let cells = |time: TimeSpent, rest: &[&str]| {
        let each_us = time.ran_us as f64 / time.calls.max(1) as f64;
        let each = if each_us < 1e3 { format!("{each_us:.1}us") } else { duration(each_us as u64) };
        let figures =
            [share(time.ran_us, ran_us), duration(time.ran_us), time.calls.to_string(), each];
        let rest = rest.iter().map(|cell| if cell.is_empty() { "-" } else { cell }.to_owned());
        Vec::from_iter(figures.into_iter().chain(rest))
    };
    let head = |rest: &[&'static str]| [&["SHARE", "RAN", "CALLS", "EACH"], rest].concat();
    let commands = page.commands.iter();
    let commands =
        commands.map(|row| cells(row.time, &[&duration(row.time.waited_us), &row.command]));
    let scripts = page.scripts.iter();
    let scripts =
        scripts.map(|row| cells(row.time, &[&row.script, row.source.as_deref().unwrap_or("")]));
    let clients = page.clients.iter().map(|row| {
        let user = row.user.as_deref().unwrap_or("");
        cells(row.time, &[&duration(row.time.waited_us), &row.address, user, &row.name])
    });
    format!(
        "in the last {} s, {calls} calls ran for {} and waited for {}\n{}{}{}{}",
        page.window_ms.div_ceil(1_000),
        duration(ran_us),
        duration(waited_us),
        partial(&page.missing_nodes),
        table(&head(&["WAITED", "COMMAND"]), commands),
        table(&head(&["SCRIPT", "SOURCE"]), scripts),
        table(&head(&["WAITED", "CLIENT", "USER", "NAME"]), clients),
    )
}

fn memory_tables(page: &TopMemoryPage) -> String {
    let cells = |bytes: u64, rest: Vec<String>| {
        [vec![share(bytes, page.total.bytes), size::print_rounded(bytes)], rest].concat()
    };
    let keys = page.keys.iter().map(|row| {
        let key = if row.key.is_empty() { "\"\"" } else { &row.key };
        let rest = vec![
            row.r#type.clone(),
            row.shard.0.to_string(),
            row.database.to_string(),
            key.to_owned(),
        ];
        cells(row.bytes, rest)
    });
    let prefixes = page.prefixes.iter().map(|row| {
        let prefix = if row.prefix.is_empty() { "(none)" } else { &row.prefix };
        cells(
            row.held.bytes,
            vec![row.held.keys.to_string(), row.database.to_string(), prefix.to_owned()],
        )
    });
    let shards =
        Vec::from_iter(page.missing_shards.iter().map(|shard| shard.0.to_string())).join(", ");
    let missing = match shards.is_empty() {
        true => String::new(),
        false => {
            format!("partial: these shards are missing: {shards}\n{}", partial(&page.missing_nodes))
        }
    };
    format!(
        "{} keys take {}\n{missing}{}{}",
        page.total.keys,
        size::print_rounded(page.total.bytes),
        table(&["SHARE", "SIZE", "TYPE", "SHARD", "DB", "KEY"], keys),
        table(&["SHARE", "SIZE", "KEYS", "DB", "PREFIX"], prefixes),
    )
}
