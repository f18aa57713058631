//! `raftcache watch`: prints changes of keys.

use std::io::{Write as _, stderr, stdout};
use std::process::ExitCode;

use anyhow::Context as _;
use clap::builder::NonEmptyStringValueParser;
use raftcache_client::{EventKind, SlotRanges, WatchEvent, WatchOptions, WatchStream, WatchUpdate};
use raftcache_core::types::database::DATABASES;
use serde_json::{Value, json};

use crate::connection::target::{Target, TargetArgs};
use crate::data::keys::{connect, with_version};
use crate::data::scan::escaped;
use crate::{block_on, exit};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The key to watch; all keys if it is left out
    key: Option<String>,
    /// Watch the keys that start with KEY
    #[arg(long, requires = "key")]
    prefix: bool,
    /// Print the values of strings
    #[arg(long)]
    values: bool,
    /// List the existing keys first, and again after a resync
    #[arg(long)]
    list: bool,
    /// Resume after this cursor, which --json prints
    #[arg(long, allow_hyphen_values = true, value_parser = NonEmptyStringValueParser::new())]
    cursor: Option<String>,
    /// The Redis database
    #[arg(long, value_name = "N", default_value_t = 0,
          value_parser = clap::value_parser!(u8).range(0..DATABASES as i64))]
    database: u8,
    /// Stop after the message that has the Nth event. Exit code 1 if changes were missed
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    #[command(flatten)]
    target: TargetArgs,
}

pub fn run(args: Args) -> anyhow::Result<ExitCode> {
    let options = match args.key {
        Some(prefix) if args.prefix => WatchOptions::prefix(prefix),
        Some(key) => WatchOptions::key(key),
        None => WatchOptions::all(),
    };
    let options = options.in_database(args.database).after(args.cursor.unwrap_or_default());
    let options = if args.values { options.with_values() } else { options };
    let options = if args.list { options.with_listing() } else { options };
    let target = Target::try_from(args.target)?;
    block_on(async {
        let watch = connect(&target).await?.watch(options).await?;
        print_updates(watch, args.limit.unwrap_or(u64::MAX), target.json).await
    })
}

async fn print_updates(
    mut watch: WatchStream,
    limit: u64,
    as_json: bool,
) -> anyhow::Result<ExitCode> {
    match as_json {
        true => writeln!(stdout(), "{}", json!({ "type": "started", "cursor": watch.cursor() }))?,
        false => writeln!(stderr(), "watching; press Ctrl-C to stop")?,
    }
    let (mut printed, mut is_complete) = (0, true);
    while printed < limit {
        let update = watch.message().await?.context("the watch has ended")?;
        match &update {
            WatchUpdate::Events(events) => printed += events.len() as u64,
            WatchUpdate::Resync(_) => is_complete = false,
            WatchUpdate::Interrupted(error) => {
                writeln!(stderr(), "warning: cannot resume the watch yet: {}", error.message)?;
                continue;
            }
            _ => {}
        }
        let lines = if as_json { json_line(&update, watch.cursor()) } else { text_lines(&update) };
        stdout().write_all(lines.as_bytes())?;
        stdout().flush()?;
    }
    Ok(exit::of(is_complete))
}

fn text_lines(update: &WatchUpdate) -> String {
    match update {
        WatchUpdate::Events(events) => events.iter().map(event_line).collect(),
        WatchUpdate::Synced => "synced\n".to_owned(),
        WatchUpdate::Resync(gap) => {
            format!("resync\t{} slots\t{}\n", count(&gap.slots), gap.reason)
        }
        _ => String::new(),
    }
}

/// Escapes also for a pipe: a key or value must not forge a line or a column.
fn event_line(event: &WatchEvent) -> String {
    let (kind, key) = (event.kind.name(), escaped(&event.key));
    match &event.value {
        _ if event.kind == EventKind::Flush => format!("{kind}\t{} slots\n", count(&event.slots)),
        Some(value) => format!("{kind}\t{key}\t{}\n", escaped(value.as_bytes())),
        None => format!("{kind}\t{key}\n"),
    }
}

fn count(slots: &SlotRanges) -> usize {
    slots.ranges().iter().map(ExactSizeIterator::len).sum()
}

fn json_line(update: &WatchUpdate, cursor: &str) -> String {
    let mut object = match update {
        WatchUpdate::Events(events) => {
            json!({ "type": "events", "events": Value::from_iter(events.iter().map(event_json)) })
        }
        WatchUpdate::Synced => json!({ "type": "synced" }),
        WatchUpdate::Resync(gap) => {
            json!({ "type": "resync", "reason": gap.reason, "slots": slots_json(&gap.slots) })
        }
        _ => json!({ "type": "progress" }),
    };
    object["cursor"] = json!(cursor);
    format!("{object}\n")
}

fn event_json(event: &WatchEvent) -> Value {
    let kind = event.kind.name();
    if event.kind == EventKind::Flush {
        return json!({ "kind": kind, "slots": slots_json(&event.slots) });
    }
    let mut object =
        with_version(json!({ "kind": kind, "key_type": event.key_type }), event.version);
    let value = event.value.as_ref().map(|value| ("value", value.as_bytes()));
    for (name, bytes) in std::iter::once(("key", &event.key[..])).chain(value) {
        match str::from_utf8(bytes) {
            Ok(text) => object[name] = json!(text),
            Err(_) => object[format!("{name}_bytes")] = json!(bytes),
        }
    }
    if let Some(at_ms) = event.expire_at_ms {
        object["expire_at_ms"] = json!(at_ms);
    }
    if event.created {
        object["created"] = json!(true);
    }
    object
}

fn slots_json(slots: &SlotRanges) -> Value {
    slots.ranges().iter().map(|range| json!([range.start(), range.end()])).collect()
}
