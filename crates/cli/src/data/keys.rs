//! `raftcache get|set|del|incr`: a client for people and scripts.
//!
//! Results go to standard output, so that they can be piped. An absent key or a failed condition is reported on
//! standard error. A failure is returned as an error that includes the outcome.

use std::io::{Read as _, Write, stderr, stdout};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use clap::ValueEnum;
use raftcache_client::{
    Client, Consistency, DeleteOptions, Expiry, GetOptions, Only, Options, Read, SetOptions, Value,
};
use raftcache_core::text::units::time;
use raftcache_core::types::RequestLimits;
use serde_json::json;

use crate::block_on;
use crate::connection::target::{Target, TargetArgs};
use crate::exit::{self, Error};

/// The output streams of a command.
#[derive(Debug)]
pub struct Streams<O, E> {
    /// For results.
    pub out: O,
    /// For the reason of a negative result.
    pub err: E,
}

fn streams() -> Streams<impl Write, impl Write> {
    Streams { out: stdout(), err: stderr() }
}

#[derive(Clone, Debug)]
pub struct Set {
    pub key: String,
    /// The value; stored as text if it is UTF-8, as bytes otherwise.
    pub value: Vec<u8>,
    /// Store it as bytes even if it is UTF-8.
    pub as_bytes: bool,
    /// Condition and expiry.
    pub options: SetOptions,
}

#[derive(Debug, clap::Args)]
pub struct GetArgs {
    key: String,
    /// Consistency level of the read
    #[arg(long, value_enum, ignore_case = true, default_value = "linearizable")]
    consistency: ConsistencyArg,
    /// Maximum age of the result, with --consistency bounded
    #[arg(long, value_name = "DURATION", value_parser = duration_ms,
          required_if_eq("consistency", "bounded"))]
    max_staleness: Option<u64>,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum ConsistencyArg {
    /// Sees every write acknowledged before the call
    Linearizable,
    /// Linearizable, confirmed by a majority of the replicas
    Quorum,
    /// Linearizable, served under the leader's lease; relies on clocks
    Lease,
    /// Not older than --max-staleness
    Bounded,
    /// The replica's current state, of any age
    Stale,
}

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("condition").multiple(false))]
#[command(group = clap::ArgGroup::new("source").required(true).multiple(false))]
pub struct SetArgs {
    key: String,
    /// The value, as text
    #[arg(group = "source")]
    value: Option<String>,
    /// Read the value from this file; - is standard input
    #[arg(long, value_name = "PATH", group = "source")]
    file: Option<PathBuf>,
    /// Store the value as bytes even if it is UTF-8 text
    #[arg(long)]
    bytes: bool,
    /// Time to live, for example 500ms, 10s, 5m, 2h, 1d
    #[arg(long, value_name = "DURATION", value_parser = duration_ms)]
    ttl: Option<u64>,
    /// Keep the key's current time to live
    #[arg(long, conflicts_with = "ttl")]
    keep_ttl: bool,
    /// Only if the key is absent
    #[arg(long, group = "condition")]
    if_absent: bool,
    /// Only if the key is present
    #[arg(long, group = "condition")]
    if_present: bool,
    /// Only if the key has this version
    #[arg(long, value_name = "VERSION", group = "condition")]
    if_version: Option<u64>,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Debug, clap::Args)]
pub struct DelArgs {
    key: String,
    /// Only if the key has this version
    #[arg(long, value_name = "VERSION")]
    if_version: Option<u64>,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Debug, clap::Args)]
pub struct IncrArgs {
    key: String,
    /// Amount to add
    #[arg(value_name = "NUMBER", default_value_t = 1, allow_negative_numbers = true)]
    by: i64,
    #[command(flatten)]
    target: TargetArgs,
}

pub fn get(args: GetArgs) -> anyhow::Result<ExitCode> {
    let consistency = match (args.consistency, args.max_staleness) {
        (ConsistencyArg::Bounded, Some(age_ms)) => {
            Consistency::Bounded(Duration::from_millis(age_ms))
        }
        (ConsistencyArg::Bounded, None) | (_, Some(_)) => {
            let problem = "--max-staleness and --consistency bounded go together";
            return Err(Error::Usage(problem.to_owned()).into());
        }
        (ConsistencyArg::Linearizable, None) => Consistency::Linearizable,
        (ConsistencyArg::Quorum, None) => Consistency::Quorum,
        (ConsistencyArg::Lease, None) => Consistency::Lease,
        (ConsistencyArg::Stale, None) => Consistency::Stale,
    };
    let target = args.target.try_into()?;
    block_on(run_get(&target, &args.key, GetOptions { consistency }, streams()))
}

pub fn set(args: SetArgs) -> anyhow::Result<ExitCode> {
    let value = match (args.value, &args.file) {
        (Some(text), _) => text.into_bytes(),
        (None, Some(path)) => read_value(path, RequestLimits::CEILING.value_bytes)?,
        (None, None) => unreachable!("clap wants one of both"),
    };
    let only = match (args.if_absent, args.if_present, args.if_version) {
        (true, _, _) => Only::IfAbsent,
        (_, true, _) => Only::IfPresent,
        (_, _, version) => version.map_or(Only::Always, Only::IfVersion),
    };
    let expiry = match args.ttl {
        Some(ms) => Expiry::After(Duration::from_millis(ms)),
        None if args.keep_ttl => Expiry::Keep,
        None => Expiry::Never,
    };
    let options = SetOptions { only, expiry };
    let set = Set { key: args.key, value, as_bytes: args.bytes, options };
    block_on(run_set(&args.target.try_into()?, set, streams()))
}

pub fn del(args: DelArgs) -> anyhow::Result<ExitCode> {
    let only = args.if_version.map_or(Only::Always, Only::IfVersion);
    let target = args.target.try_into()?;
    block_on(run_del(&target, &args.key, DeleteOptions { only }, streams()))
}

pub fn incr(args: IncrArgs) -> anyhow::Result<ExitCode> {
    block_on(run_incr(&args.target.try_into()?, &args.key, args.by))
}

/// A process runs one operation, so one connection is enough.
pub(crate) async fn connect(target: &Target) -> anyhow::Result<Client> {
    let options =
        Options { deadline: target.timeout, connections: 1, ..Options::new(target.addrs.clone()) };
    target
        .diagnose(async { Ok(Client::connect_with(options, target.security.clone()).await?) })
        .await
}

/// Reads a key and writes its value. Exit code 1, and nothing written, if there is none.
///
/// # Errors
/// If no node can be reached, or the nodes refuse.
pub async fn run_get(
    target: &Target,
    key: &str,
    options: GetOptions,
    to: Streams<impl Write, impl Write>,
) -> anyhow::Result<ExitCode> {
    let Streams { mut out, mut err } = to;
    let read = connect(target).await?.get_with(key, options).await?;
    if target.json {
        writeln!(out, "{}", get_json(&read))?;
    } else {
        match read.found.as_ref().map(|found| &found.value) {
            Some(Value::Text(text)) => writeln!(out, "{text}")?,
            // Unchanged, so that the bytes can be piped.
            Some(Value::Bytes(bytes)) => out.write_all(bytes)?,
            None => writeln!(err, "{}", key_state(0))?,
        }
    }
    Ok(exit::of(read.found.is_some()))
}

/// Sets a key. Exit code 1 if its condition did not hold.
///
/// # Errors
/// If no node can be reached, or the nodes refuse.
pub async fn run_set(
    target: &Target,
    set: Set,
    to: Streams<impl Write, impl Write>,
) -> anyhow::Result<ExitCode> {
    let Streams { mut out, mut err } = to;
    let value = match String::from_utf8(set.value) {
        Ok(text) if !set.as_bytes => Value::Text(text),
        Ok(text) => Value::Bytes(Bytes::from(text)),
        Err(error) => Value::Bytes(Bytes::from(error.into_bytes())),
    };
    let written = connect(target).await?.set_with(&set.key, value, set.options).await?;
    let (applied, version) = (written.applied, written.version);
    if target.json {
        writeln!(out, "{}", with_version(json!({ "applied": applied }), version))?;
    } else if applied {
        writeln!(out, "OK version {version}")?;
    } else {
        writeln!(err, "not applied: {}", key_state(version))?;
    }
    Ok(exit::of(applied))
}

/// Deletes a key. Exit code 1 if nothing was deleted.
///
/// # Errors
/// If no node can be reached, or the nodes refuse.
pub async fn run_del(
    target: &Target,
    key: &str,
    options: DeleteOptions,
    to: Streams<impl Write, impl Write>,
) -> anyhow::Result<ExitCode> {
    let Streams { mut out, mut err } = to;
    let deleted = connect(target).await?.delete_with(key, options).await?;
    let (found, applied, version) = (deleted.found, deleted.applied, deleted.version);
    if target.json {
        writeln!(out, "{}", with_version(json!({ "found": found, "applied": applied }), version))?;
    } else if applied {
        writeln!(out, "deleted version {version}")?;
    } else {
        writeln!(err, "not applied: {}", key_state(version))?;
    }
    Ok(exit::of(applied))
}

/// Increments an integer and writes the result.
///
/// # Errors
/// If no node can be reached, or the nodes refuse, for example because the value is not an integer.
async fn run_incr(target: &Target, key: &str, by: i64) -> anyhow::Result<ExitCode> {
    let counted = connect(target).await?.increment(key, by).await?;
    if target.json {
        writeln!(stdout(), "{}", with_version(json!({ "value": counted.value }), counted.version))?;
    } else {
        writeln!(stdout(), "{}", counted.value)?;
    }
    Ok(ExitCode::SUCCESS)
}

fn key_state(version: u64) -> String {
    match version {
        0 => "the key is absent".to_owned(),
        version => format!("the key has version {version}"),
    }
}

/// Adds a version as a number and as a string: JavaScript and `jq` round numbers above 2^53.
pub(crate) fn with_version(mut object: serde_json::Value, version: u64) -> serde_json::Value {
    object["version"] = json!(version);
    object["version_str"] = json!(version.to_string());
    object
}

fn get_json(read: &Read) -> serde_json::Value {
    let found = read.found.as_ref();
    let version = found.map_or(0, |found| found.version);
    let mut object = with_version(json!({ "found": found.is_some() }), version);
    match found.map(|found| &found.value) {
        Some(Value::Text(text)) => object["value"] = json!(text),
        Some(Value::Bytes(bytes)) => object["value_bytes"] = json!(bytes.to_vec()),
        None => {}
    }
    if let Some(ttl) = found.and_then(|found| found.ttl) {
        object["ttl_ms"] = json!(time::millis(ttl));
    }
    let age_ms = time::millis(read.age);
    object["freshness"] = json!({ "term": read.term, "index": read.index, "age_ms": age_ms });
    object
}

/// Reads at most one byte more than the largest value: enough to know that it is too long.
fn read_value(path: &Path, bytes_max: usize) -> Result<Vec<u8>, Error> {
    let limit = bytes_max as u64 + 1;
    let mut data = Vec::new();
    let read = if path.as_os_str() == "-" {
        std::io::stdin().lock().take(limit).read_to_end(&mut data)
    } else {
        std::fs::File::open(path).and_then(|file| file.take(limit).read_to_end(&mut data))
    };
    let path = path.display();
    read.map_err(|error| Error::Usage(format!("cannot read {path}: {error}")))?;
    if data.len() > bytes_max {
        return Err(Error::Usage(format!("{path} has more than {bytes_max} bytes")));
    }
    Ok(data)
}

/// Parses a duration such as `10s` into milliseconds. Refuses zero: the key would expire at once.
fn duration_ms(input: &str) -> Result<u64, String> {
    match time::parse(input)? {
        Duration::ZERO => Err("must be greater than zero".to_owned()),
        time => Ok(time::millis(time)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_units() {
        assert_eq!(duration_ms("500ms"), Ok(500));
        assert_eq!(duration_ms("1d"), Ok(86_400_000));
        for bad in ["10", "0s", "1w"] {
            assert!(duration_ms(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn a_value_is_read_up_to_the_limit() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("value");
        std::fs::write(&path, vec![7; 1000]).unwrap();
        assert_eq!(read_value(&path, 1000).unwrap().len(), 1000);
        std::fs::write(&path, vec![7; 1000 + 1]).unwrap();
        assert!(read_value(&path, 1000).unwrap_err().to_string().contains("1000 bytes"));
    }
}
