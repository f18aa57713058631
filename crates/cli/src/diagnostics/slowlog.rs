//! `raftcache slowlog`: the slow requests of all nodes, from their HTTP ports.

use std::cmp::Reverse;
use std::process::ExitCode;

use anyhow::{Context as _, bail};
use futures_util::future::join_all;
use http::Method;
use raftcache_admin_model::{NodeSummary, SlowLogPage, SlowLogRow};
use raftcache_base::trace::causes_first;
use raftcache_core::types::NodeId;
use serde::Serialize;

use crate::connection::every_node::answered;
use crate::connection::target::{Target, TargetArgs};
use crate::data::scan::escaped;
use crate::{block_on, exit, render};

/// The longest stages of a request that the table shows.
const STAGES_SHOWN: usize = 3;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// List the entries, or remove them
    #[arg(value_enum, ignore_case = true, default_value = "get")]
    action: SlowLogAction,
    /// Number of entries to list. Those that ran long come first, then those that only waited, each newest first
    #[arg(long, short = 'n', value_name = "N", default_value_t = 20)]
    count: usize,
    /// Ask only this node
    #[arg(long, value_name = "ID")]
    node: Option<u64>,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
enum SlowLogAction {
    Get,
    Reset,
}

#[derive(Default, Serialize)]
struct MergedLog {
    /// The nodes that answered.
    nodes: Vec<NodeId>,
    entries: Vec<MergedRow>,
}

#[derive(Serialize)]
struct MergedRow {
    node: NodeId,
    #[serde(flatten)]
    row: SlowLogRow,
}

pub fn run(args: Args) -> anyhow::Result<ExitCode> {
    let Args { action, count, node: only, target } = args;
    let target = Target::try_from(target)?;
    block_on(async {
        let mut nodes = target.diagnosed_page().await?.table.nodes;
        nodes.retain(|node| only.is_none_or(|only| only == node.node.0));
        match only {
            _ if !nodes.is_empty() => {}
            Some(only) => {
                bail!(exit::Error::Usage(format!("--node: the cluster has no node {only}")))
            }
            None => bail!(exit::Error::Unavailable("the cluster has not formed yet".to_owned())),
        }
        let answers = join_all(nodes.iter().map(|node| ask(&target, node, action, count))).await;
        let mut log = MergedLog::default();
        for (node, page) in answered(nodes.iter().map(|node| node.node), answers)? {
            log.nodes.push(node);
            log.entries.extend(page.into_iter().flat_map(rows));
        }
        if log.nodes.is_empty() {
            bail!(exit::Error::Unavailable("no node answered on its HTTP port".to_owned()));
        }
        log.entries = select(log.entries, count);
        let text = |log: &MergedLog| match action {
            SlowLogAction::Get => table(&log.entries),
            SlowLogAction::Reset => {
                format!("reset the slow log on {} of {} nodes\n", log.nodes.len(), nodes.len())
            }
        };
        target.show(&log, text)?;
        Ok(exit::of(log.nodes.len() == nodes.len()))
    })
}

fn rows(page: SlowLogPage) -> impl Iterator<Item = MergedRow> {
    page.entries.into_iter().map(move |row| MergedRow { node: page.node, row })
}

/// Chooses among the entries of all nodes as each node does among its own.
fn select(mut entries: Vec<MergedRow>, count: usize) -> Vec<MergedRow> {
    entries.sort_by_key(|entry| Reverse(entry.row.time_ms));
    let (causes, waiters): (Vec<_>, Vec<_>) =
        entries.into_iter().partition(|entry| entry.row.is_cause);
    let shown = causes_first(count, causes.len(), waiters.len());
    causes.into_iter().take(shown.0).chain(waiters.into_iter().take(shown.1)).collect()
}

/// There is no page after a reset.
async fn ask(
    target: &Target,
    node: &NodeSummary,
    action: SlowLogAction,
    count: usize,
) -> anyhow::Result<(NodeId, Option<SlowLogPage>)> {
    let (addr, needs) = (&node.http_addr, "the slow log needs a user with @admin");
    if action == SlowLogAction::Reset {
        target.http().admin_call(addr, Method::DELETE, "/admin/slowlog", needs).await?;
        return Ok((node.node, None));
    }
    let path = format!("/admin/slowlog?count={count}");
    let body = target.http().admin_call(addr, Method::GET, &path, needs).await?;
    let page = serde_json::from_slice(&body).with_context(|| format!("{addr} sent no slow log"))?;
    Ok((node.node, Some(page)))
}

fn table(entries: &[MergedRow]) -> String {
    if entries.is_empty() {
        return "no slow requests\n".to_owned();
    }
    let ms = |us: u32| format!("{:.2}ms", f64::from(us) / 1e3);
    let cells = |MergedRow { node, row }: &MergedRow| {
        let mut stages: Vec<_> = row.stages.iter().collect();
        stages.sort_by_key(|stage| Reverse(stage.duration_us));
        let longest = stages
            .iter()
            .take(STAGES_SHOWN)
            .map(|stage| format!("{} {}", stage.name, ms(stage.duration_us)));
        let client = [&row.client, row.user.as_deref().unwrap_or(""), &row.client_name];
        let client = Vec::from_iter(client.into_iter().filter(|part| !part.is_empty())).join(" ");
        let script = row.script.as_ref().map(|name| format!(" {name}")).unwrap_or_default();
        vec![
            render::utc(row.time_ms),
            node.0.to_string(),
            ms(row.duration_us),
            ms(row.ran_us),
            format!("{} {}{script}", row.protocol, row.command),
            row.key.as_deref().map_or("-".to_owned(), printable),
            printable(&client),
            row.error.as_ref().unwrap_or(&row.outcome).clone(),
            longest.collect::<Vec<_>>().join(", "),
        ]
    };
    let head =
        ["TIME", "NODE", "DURATION", "RAN", "COMMAND", "KEY", "CLIENT", "RESULT", "LONGEST STAGES"];
    render::aligned(&head, entries.iter().map(cells).collect())
}

/// A key or a name must not control the terminal. Backslashes stay: the node has written invalid bytes as `\xff`.
fn printable(text: &str) -> String {
    Vec::from_iter(text.split('\\').map(|part| escaped(part.as_bytes()))).join("\\")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_escaped_once() {
        assert_eq!(printable("App\\Job:\"é\"\\xff\x1b[2J\n"), r#"App\Job:"é"\xff\u{1b}[2J\n"#);
    }
}
