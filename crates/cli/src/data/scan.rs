//! `raftcache scan`: lists keys.

use std::io::{IsTerminal as _, Write as _, stderr, stdout};
use std::process::ExitCode;

use bytes::Bytes;
use raftcache_client::ScanOptions;
use serde_json::json;

use crate::connection::target::{Target, TargetArgs};
use crate::data::keys::connect;
use crate::{block_on, exit};

/// Keys that a shard examines for one page.
const PAGE_KEYS: u32 = 1_000;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Only keys that match this glob pattern; *, ? and [a-z] work as in Redis
    #[arg(long = "match", value_name = "PATTERN")]
    pattern: Option<String>,
    /// Stop after this many keys
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    #[command(flatten)]
    target: TargetArgs,
}

/// How a key is written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyFormat {
    /// Unchanged, for programs.
    Plain,
    /// With control characters escaped, for a terminal.
    Escaped,
    /// Each key is printed as a JSON object.
    Json,
}

pub fn run(args: Args) -> anyhow::Result<ExitCode> {
    let target = Target::try_from(args.target)?;
    let format = match target.json {
        true => KeyFormat::Json,
        false if stdout().is_terminal() => KeyFormat::Escaped,
        false => KeyFormat::Plain,
    };
    let pattern = args.pattern.map(Bytes::from);
    let limit = args.limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX);
    block_on(run_scan(&target, pattern, limit, format))
}

/// Writes keys, one per line. Exit code 1 if no key matches.
///
/// # Errors
/// If no node can be reached, or the nodes refuse; some keys may have been written.
async fn run_scan(
    target: &Target,
    pattern: Option<Bytes>,
    limit: usize,
    format: KeyFormat,
) -> anyhow::Result<ExitCode> {
    let options = ScanOptions { pattern, count: PAGE_KEYS, ..ScanOptions::default() };
    let mut scan = connect(target).await?.scan(options);
    let mut written = 0;
    while written < limit
        && let Some(keys) = scan.page().await?
    {
        let shown = &keys[..keys.len().min(limit - written)];
        // One write per page: standard output would make a system call for each line.
        stdout().write_all(&shown.iter().flat_map(|key| line(key, format)).collect::<Vec<u8>>())?;
        written += shown.len();
    }
    if written == 0 {
        writeln!(stderr(), "there is no such key")?;
    }
    Ok(exit::of(written > 0))
}

fn line(key: &[u8], format: KeyFormat) -> Vec<u8> {
    let mut line = match (format, std::str::from_utf8(key)) {
        (KeyFormat::Plain, _) => key.to_vec(),
        (KeyFormat::Escaped, _) => escaped(key).into_bytes(),
        (KeyFormat::Json, Ok(text)) => json!({ "key": text }).to_string().into_bytes(),
        (KeyFormat::Json, Err(_)) => json!({ "key_bytes": key }).to_string().into_bytes(),
    };
    line.push(b'\n');
    line
}

/// Keeps printable text and escapes all else as `\n`, `\u{1b}` or `\xff`.
pub(crate) fn escaped(key: &[u8]) -> String {
    let mut text = String::new();
    for chunk in key.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '"' | '\'' => text.push(c),
                c => text.extend(c.escape_debug()),
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_terminal_gets_no_commands_of_a_key() {
        assert_eq!(escaped("user:\"é\"".as_bytes()), "user:\"é\"");
        assert_eq!(escaped(b"a\n\x1b[2J\\\xff"), r"a\n\u{1b}[2J\\\xff");
        assert_eq!(line(b"a\x1b\xff", KeyFormat::Plain), b"a\x1b\xff\n");
        assert_eq!(line(b"\xff", KeyFormat::Json), b"{\"key_bytes\":[255]}\n");
    }
}
