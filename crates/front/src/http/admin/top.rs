//! `GET /admin/top/time` and `/admin/top/memory`: what takes the time and the memory of the whole cluster.

use axum::extract::State;
use axum::response::Response;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use raftcache_admin_model::{
    MemoryHeld, TimeSpent, TopClient, TopCommand, TopKey, TopMemoryPage, TopPrefix, TopScript,
    TopTimePage,
};
use raftcache_base::metrics::time_ledger::{ClientLabel, Effort, ScriptLabel, keep_top};
use raftcache_core::types::{Error, Resource};
use raftcache_service::{KeyBytes, LargeKey, TOP_ROWS_MAX};

use crate::admin::hot_keys_page::escaped;
use crate::http::handler::{Http, Shared, WALKS_MAX};
use crate::http::problem::Problem;
use crate::http::request::head::RequestHead;
use crate::http::request::path::Parameters;
use crate::validate;

const COUNT_DEFAULT: usize = 10;

pub(in crate::http) async fn time(
    State(http): Shared,
    head: RequestHead,
) -> Result<Response, Problem> {
    http.read_result(&head, time_page(&http, &head).await)
}

pub(in crate::http) async fn memory(
    State(http): Shared,
    head: RequestHead,
) -> Result<Response, Problem> {
    http.read_result(&head, memory_page(&http, &head).await)
}

fn count(head: &RequestHead) -> Result<usize, Error> {
    match Parameters::of(head.uri(), &["count"])?.number("count")?.unwrap_or(COUNT_DEFAULT) {
        count @ 1..=TOP_ROWS_MAX => Ok(count),
        count => {
            Err(validate::invalid("count", format!("is {count}, but must be 1 to {TOP_ROWS_MAX}")))
        }
    }
}

fn spent(Effort { calls, ran_ns, waited_ns }: Effort) -> TimeSpent {
    TimeSpent { calls, ran_us: ran_ns / 1_000, waited_us: waited_ns / 1_000 }
}

fn rows<K, R>(mut all: Vec<(K, Effort)>, count: usize, row: fn(K, TimeSpent) -> R) -> Vec<R> {
    keep_top(&mut all, count);
    all.into_iter().map(|(name, effort)| row(name, spent(effort))).collect()
}

fn script_row(label: ScriptLabel, time: TimeSpent) -> TopScript {
    let (script, source) = match label {
        ScriptLabel::Function(name) => (escaped(name.as_bytes()), None),
        ScriptLabel::Script(sha, text) => {
            // Code is easier to read on one line, and with its quotes as they are.
            let words = text.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
            let line = Vec::from_iter(words.map(escaped)).join(" ");
            (sha.to_string(), Some(line.replace("\\'", "'").replace("\\\"", "\"")))
        }
    };
    TopScript { script, source, time }
}

fn client_row(ClientLabel { address, name, user }: ClientLabel, time: TimeSpent) -> TopClient {
    TopClient {
        address: address.map(|ip| ip.to_string()).unwrap_or_default(),
        name: escaped(name.as_bytes()),
        user: user.map(|user| escaped(user.as_bytes())),
        time,
    }
}

async fn time_page(http: &Http, head: &RequestHead) -> Result<TopTimePage, Error> {
    let (count, _permit) = (count(head)?, http.admit_gather()?);
    let (report, missing_nodes) = http.admin.top_time().await;
    let mut total = Effort::default();
    report.commands.iter().for_each(|(_, effort)| total += *effort);
    // A script whose caller has given up counts for no command.
    let scripts_ns = report.scripts.iter().fold(0, |sum, (_, it)| it.ran_ns.saturating_add(sum));
    total.ran_ns = total.ran_ns.max(scripts_ns);
    Ok(TopTimePage {
        window_ms: report.window_ms,
        total: spent(total),
        commands: rows(report.commands, count, |command, time| TopCommand { command, time }),
        scripts: rows(report.scripts, count, script_row),
        clients: rows(report.clients, count, client_row),
        missing_nodes,
    })
}

fn key_row(LargeKey { database, start, key_bytes, key_type, shard, bytes }: LargeKey) -> TopKey {
    let (key, key_base64) = match key_bytes.saturating_sub(start.len()) {
        0 => (escaped(&start), Some(BASE64_STANDARD.encode(&start))),
        more => (format!("{}... ({more} more bytes)", escaped(&start)), None),
    };
    TopKey { key, key_base64, database, r#type: key_type, shard, bytes }
}

async fn memory_page(http: &Http, head: &RequestHead) -> Result<TopMemoryPage, Error> {
    let count = count(head)?;
    let _permit = http.walks.try_acquire().map_err(|_| {
        http.refused_gathers.inc();
        Error::exhausted(Resource::StatusCallers, WALKS_MAX)
    })?;
    let table = http.admin.table();
    let (report, missing_nodes) = http.admin.top_memory().await;
    let held = |KeyBytes { keys, bytes }| MemoryHeld { keys, bytes };
    let prefixes = report.prefixes.iter().take(count).map(|((database, prefix), sum)| TopPrefix {
        prefix: escaped(prefix),
        database: *database,
        held: held(*sum),
    });
    let missing_shards = table.shards.keys().filter(|shard| !report.shards.contains(shard));
    Ok(TopMemoryPage {
        total: held(report.total),
        prefixes: prefixes.collect(),
        missing_shards: missing_shards.copied().collect(),
        keys: report.keys.into_iter().take(count).map(key_row).collect(),
        missing_nodes,
    })
}
