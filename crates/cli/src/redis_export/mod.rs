//! `raftcache export`: writes one instant of the cluster to an RDB file, or into a running Redis or Valkey
//! (docs/guide/live-migration.md#export-to-redis-or-valkey).

mod clock_check;
mod encoding;
mod file_output;
mod server_output;
mod totals;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use raftcache_base::runtime::secret::Secret;

use self::file_output::{FileFormat, FileOutput};
use self::server_output::ServerOutput;
use self::totals::ExportTotals;
use crate::block_on;
use crate::cluster_snapshot::{ClusterSnapshot, KeySelection, SnapshotKey};
use crate::connection::target::{Target, TargetArgs};
use crate::exit::after_output;
use crate::interrupt::unless_interrupted;
use crate::progress::Progress;
use crate::redis_server::url::ServerFlags;

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("output").required(true).args(["file", "to"]))]
pub struct Args {
    /// Write an RDB file
    #[arg(long, value_name = "FILE", conflicts_with = "DestinationArgs")]
    file: Option<PathBuf>,
    /// The servers that load the file. They differ in the TTLs of hash fields
    #[arg(long, value_enum, default_value_t = FileFormat::Portable, conflicts_with = "to")]
    format: FileFormat,
    #[command(flatten)]
    destination: DestinationArgs,
    /// Overwrite the file, or the keys and libraries that exist in the server
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    contents: ContentArgs,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Debug, clap::Args)]
struct DestinationArgs {
    /// Copy into a server, a Sentinel's master, or a cluster by any node: redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE]; rediss:// for TLS
    #[arg(long, value_name = "URL")]
    to: Option<Secret>,
    /// Read the server's password from a file. Other processes can see a URL
    #[arg(long, value_name = "FILE")]
    to_password_file: Option<PathBuf>,
    /// Read the Sentinels' password from a file, if they have their own
    #[arg(long, value_name = "FILE")]
    to_sentinel_password_file: Option<PathBuf>,
    /// CA that verifies the server; the default is the system's CAs
    #[arg(long, value_name = "FILE")]
    to_cacert: Option<PathBuf>,
    /// Client certificate for the server
    #[arg(long, value_name = "FILE")]
    to_cert: Option<PathBuf>,
    /// Its private key, unless the certificate's file holds it
    #[arg(long, value_name = "FILE")]
    to_key: Option<PathBuf>,
}

impl DestinationArgs {
    fn into_flags(self) -> Option<ServerFlags> {
        Some(ServerFlags {
            flag: "--to",
            url: self.to?,
            password_file: self.to_password_file,
            sentinel_password_file: self.to_sentinel_password_file,
            cacert: self.to_cacert,
            cert: self.to_cert,
            key: self.to_key,
        })
    }
}

#[derive(Debug, clap::Args)]
struct ContentArgs {
    /// Export only keys that match this glob pattern
    #[arg(long = "match", value_name = "PATTERN", default_value = "*")]
    pattern: String,
    /// Do not export function libraries; --match implies it
    #[arg(long)]
    skip_functions: bool,
    /// Leave locks out without failing
    #[arg(long)]
    skip_locks: bool,
    /// Directory for a temporary copy of the cluster; the default is that of --file, or else TMPDIR
    #[arg(long, value_name = "DIR")]
    temp_dir: Option<PathBuf>,
}

/// A file or a server. Each method counts in `totals`, and fails only if the export cannot go on.
trait ExportOutput {
    /// Whether `finish` would replace an earlier export as a whole.
    fn replaces_earlier(&self) -> bool {
        false
    }

    async fn write_libraries(
        &mut self,
        libraries: BTreeMap<Bytes, Bytes>,
        totals: &mut ExportTotals,
    ) -> anyhow::Result<()>;
    async fn write_keys(
        &mut self,
        keys: Vec<SnapshotKey>,
        totals: &mut ExportTotals,
    ) -> anyhow::Result<()>;
    async fn finish(self, totals: &mut ExportTotals) -> anyhow::Result<()>;
}

pub fn run(args: Args) -> anyhow::Result<ExitCode> {
    let Args { file, format, destination, replace, mut contents, target } = args;
    let target = Target::try_from(target)?;
    let server = destination.into_flags().map(|flags| flags.load(target.timeout)).transpose()?;
    block_on(async {
        let mut totals = ExportTotals::default();
        if let Some(server) = server {
            let server = Box::pin(server.resolve()).await?;
            let output = Box::pin(ServerOutput::connect(&server, &target, replace)).await?;
            let work = Box::pin(export(&target, &contents, server.database, output, &mut totals));
            let result = unless_interrupted(work).await;
            result.with_context(|| format!("the export stopped after {} keys", totals.exported))?;
        } else {
            let output = FileOutput::create(&file.context("--file is missing")?, format, replace)?;
            contents.temp_dir.get_or_insert_with(|| output.directory().to_owned());
            let work = Box::pin(export(&target, &contents, None, output, &mut totals));
            unless_interrupted(work).await.context("the export failed")?;
        }
        after_output(target.show(&totals, ExportTotals::text), totals.is_complete())
    })
}

async fn export(
    target: &Target,
    contents: &ContentArgs,
    database: Option<u32>,
    mut output: impl ExportOutput,
    totals: &mut ExportTotals,
) -> anyhow::Result<()> {
    let mut progress = Progress::on_stderr();
    let temp_dir = contents.temp_dir.clone().unwrap_or_else(std::env::temp_dir);
    let mut snapshot = ClusterSnapshot::take(target, &temp_dir, &mut progress).await?;
    totals.lost_shards = snapshot.lost_shards;
    ensure!(
        snapshot.lost_shards == 0 || !output.replaces_earlier(),
        "{} shards lost their majority, and the earlier file may have the only copy of their keys; \
         write another file, or accept the loss with raftcache alarm ack",
        snapshot.lost_shards
    );
    if !contents.skip_functions && contents.pattern == "*" {
        output.write_libraries(snapshot.libraries()?, totals).await?;
    }
    let selection = KeySelection { pattern: &contents.pattern, database };
    while let Some(mut keys) = snapshot.next_batch(selection, &mut progress).await? {
        for lock in keys.extract_if(.., |key| key.entry.view().is_lock()) {
            if !contents.skip_locks {
                totals.record_lock(&lock)?;
            }
        }
        output.write_keys(keys, totals).await?;
    }
    output.finish(totals).await
}
