//! Renders `docs/reference/commands.md` from the rows.

use crate::redis::command_table::{commands, subcommands};
use crate::redis::modules::module_of;
use crate::redis::row::Row;
use crate::redis::unsupported::REFUSED;
use crate::types::Level;

const INTRODUCTION: &str = "# Redis commands

Each command takes the options of Redis 7.4 and returns the bytes of Redis 7.0, except for the differences below and
[those of all commands](redis.md#differences-for-all-commands). [JSON](modules.md#store-a-json-document) and [Bloom filters](modules.md#use-a-bloom-filter) follow Redis 8.

The keys of a command may belong to any shards. Only a cluster client needs one slot, and otherwise gets `CROSSSLOT`.
*Atomic by setting* means over all shards, or within each shard if [`resp.cross_shard`](configuration.md#resp) is `per-shard`.
";

const UNSUPPORTED: &str = "
## Unsupported commands

The table has every command of Valkey 9.1 that is refused. The error has the same advice. Commands of Redis 8 that this page does
not name, such as those for search, time series, vector sets and arrays, are unknown.

| command | reason and alternative |
| --- | --- |
";

/// The groups in the order of the page, with their headings.
const SECTIONS: &[(&str, &str)] = &[
    ("string", "Strings and counters"),
    ("bitmap", "Bits"),
    ("hash", "Hashes"),
    ("list", "Lists"),
    ("set", "Sets"),
    ("sorted-set", "Sorted sets"),
    ("geo", "Geospatial indexes"),
    ("hyperloglog", "HyperLogLog"),
    ("stream", "Streams"),
    ("json", "JSON"),
    ("bloom", "Bloom filters"),
    ("lock", "Locks"),
    ("generic", "Keys and expiry"),
    ("transactions", "Transactions"),
    ("scripting", "Scripts"),
    ("pubsub", "Pub/sub"),
    ("connection", "Connection"),
    ("server", "Server"),
    ("cluster", "Cluster"),
];

fn listed(names: &[&str]) -> String {
    let quoted = names.iter().map(|name| format!("`{}`", name.to_uppercase().replace('|', " ")));
    Vec::from_iter(quoted).join(", ")
}

fn difference(row: &Row) -> String {
    let mut text = row.note.to_owned();
    if !row.in_multi {
        text += " Not allowed in `MULTI`.";
    }
    if let Some(call) = row.as_call().filter(|call| call.level > Level::FLOOR) {
        text += &format!(" Needs [level](../operate/upgrade.md#levels) {}.", call.level.0);
    }
    if text.is_empty() { "None".to_owned() } else { text.trim_start().to_owned() }
}

/// Commands with the same difference share a line.
fn section(heading: &str, rows: &[&Row]) -> String {
    let mut lines: Vec<(String, Vec<&str>)> = Vec::new();
    for row in rows {
        let cell = difference(row);
        match lines.iter_mut().find(|(other, _)| *other == cell) {
            Some((_, names)) => names.push(row.name),
            None => lines.push((cell, vec![row.name])),
        }
    }
    let version = if rows.iter().any(|row| module_of(row.name).is_some()) { "8" } else { "7.0" };
    let mut text =
        format!("\n## {heading}\n\n| command | difference from Redis {version} |\n| --- | --- |\n");
    for (difference, names) in lines {
        text += &format!("| {} | {difference} |\n", listed(&names));
    }
    text
}

#[test]
fn commands_reference_is_current() {
    let mut rows: Vec<&Row> = commands().iter().copied().chain(subcommands()).collect();
    rows.sort_by_key(|row| row.name);
    for row in &rows {
        assert!(
            SECTIONS.iter().any(|(group, _)| *group == row.group),
            "{} has no section",
            row.name
        );
    }
    let mut text = INTRODUCTION.to_owned();
    for (group, heading) in SECTIONS {
        text += &section(
            heading,
            &Vec::from_iter(rows.iter().copied().filter(|row| row.group == *group)),
        );
    }
    text += UNSUPPORTED;
    for (alternative, names) in REFUSED {
        text += &format!("| {} | {alternative} |\n", listed(names));
    }
    raftcache_tidy::generated::assert_current("docs/reference/commands.md", &text);
}
