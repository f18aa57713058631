//! `raftcache import`: copies the keys of a running Redis, Valkey or Dragonfly (docs/guide/migrating.md).
//!
//! Keys keep their deadlines, whatever `cache.default_ttl` and `limits.ttl_max` say. A value must fit a shard, but not
//! `limits.value_max`. The plain import refuses a cluster that migrates a slot, and a replica without a link to its
//! master: a scan of either could miss keys.
//!
//! An existing key differs if it has another type or value, or a deadline that is more than 2 s apart. Without
//! `--delete-existing`, a key that the source has deleted looks like one of another source, so it does not change the
//! exit code. Dragonfly's `FIELDTTL` is tested only against a stand-in.

mod batch_upload;
mod batch_writer;
mod consumer_groups;
mod field_ttls;
mod from_file;
mod function_libraries;
mod import_session;
mod imported_key;
mod key_reader;
mod module_values;
mod rdb_file;
mod replication;
mod scan_import;
mod totals;
mod value_pages;
mod verify;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use raftcache_base::runtime::secret::Secret;

use crate::block_on;
use crate::connection::target::{Target, TargetArgs};
use crate::existing_keys::DifferenceArgs;
use crate::redis_server::url::ServerFlags;

/// The import gives up when the source or the cluster has been unavailable for this long.
const RETRY_TIME_MAX: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The server, its Sentinel, or any node of a cluster: redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE]; rediss:// for TLS
    #[arg(long, value_name = "URL", required_unless_present = "from_file")]
    from: Option<Secret>,
    /// Read an RDB file, or an append-only file or directory, instead of a server. It may be gzip; - is standard input
    #[arg(long, value_name = "FILE", conflicts_with_all = ["from", "follow", "verify"])]
    from_file: Option<PathBuf>,
    /// Stay a replica of the source. Ctrl-C or SIGTERM ends it once it has caught up
    #[arg(long, conflicts_with_all = ["verify", "replace", "differences"])]
    follow: bool,
    /// First delete the cluster's keys that --match and the URL select, and its libraries if it copies them
    #[arg(long, conflicts_with_all = ["verify", "replace"])]
    delete_existing: bool,
    /// Read the source's password from a file. Other processes can see a URL
    #[arg(long, value_name = "FILE")]
    from_password_file: Option<PathBuf>,
    /// Read the Sentinels' password from a file, if they have their own
    #[arg(long, value_name = "FILE")]
    from_sentinel_password_file: Option<PathBuf>,
    /// CA that verifies the source, or its self-signed certificate; the default is the system's CAs
    #[arg(long, value_name = "FILE")]
    from_cacert: Option<PathBuf>,
    /// Client certificate for the source
    #[arg(long, value_name = "FILE")]
    from_cert: Option<PathBuf>,
    /// Its private key, unless the certificate's file holds it
    #[arg(long, value_name = "FILE")]
    from_key: Option<PathBuf>,
    /// Copy only keys that match this glob pattern
    #[arg(long = "match", value_name = "PATTERN", default_value = "*")]
    pattern: String,
    /// Overwrite keys and libraries that exist in the cluster
    #[arg(long)]
    replace: bool,
    /// Do not copy function libraries; --match implies it
    #[arg(long)]
    skip_functions: bool,
    /// Import even if the cluster must evict keys to make room
    #[arg(long)]
    allow_eviction: bool,
    /// Write nothing, and show which keys would be copied, left or replaced
    #[arg(long, conflicts_with_all = ["verify", "follow", "delete_existing"])]
    dry_run: bool,
    #[command(flatten)]
    differences: DifferenceArgs,
    #[command(flatten)]
    verify: verify::VerifyArgs,
    #[command(flatten)]
    target: TargetArgs,
}

/// The flags that all kinds of import share.
#[derive(Clone, Debug)]
struct ImportOptions {
    pattern: String,
    replace: bool,
    copies_functions: bool,
    allow_eviction: bool,
    deletes_existing: bool,
    is_dry_run: bool,
    differences: DifferenceArgs,
}

fn parse_number<N: std::str::FromStr>(digits: &[u8]) -> Option<N> {
    str::from_utf8(digits).ok()?.parse().ok()
}

pub fn run(args: Args) -> anyhow::Result<ExitCode> {
    let target = Target::try_from(args.target)?;
    let options = ImportOptions {
        copies_functions: !args.skip_functions && args.pattern == "*",
        pattern: args.pattern,
        replace: args.replace,
        allow_eviction: args.allow_eviction,
        deletes_existing: args.delete_existing,
        is_dry_run: args.dry_run,
        differences: args.differences,
    };
    if let Some(path) = &args.from_file {
        return block_on(from_file::run(path, &target, &options));
    }
    let flags = ServerFlags {
        flag: "--from",
        url: args.from.context("--from is missing")?,
        password_file: args.from_password_file,
        sentinel_password_file: args.from_sentinel_password_file,
        cacert: args.from_cacert,
        cert: args.from_cert,
        key: args.from_key,
    };
    let source = flags.load(target.timeout)?;
    block_on(async {
        let source = Box::pin(source.resolve()).await?;
        if args.verify.verify {
            Box::pin(verify::run(&source, &target, &options, &args.verify)).await
        } else if args.follow {
            Box::pin(replication::run(&source, &target, &options)).await
        } else {
            Box::pin(scan_import::run(&source, &target, &options)).await
        }
    })
}
