//! `raftcache import`: copies the keys of a running Redis, Valkey or Dragonfly (docs/guide/migrating.md).

mod consumer_groups;
mod copy_key;
mod field_ttls;
mod function_libraries;
mod source_server;
mod source_url;
mod value_pages;

use std::cell::RefCell;
use std::io::{self, Write as _, stderr, stdout};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::future::try_join_all;
use raftcache_admin_model::ImportCheck;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_client::pb;
use raftcache_core::types::Level;
use serde::Serialize;

use self::copy_key::{KeyCopier, KeyResult};
use self::function_libraries::SourceLibraries;
use self::source_server::SourceConnection;
use self::source_url::{RedisSource, SourceArgs};
use crate::block_on;
use crate::exit::{Error, after_output};
use crate::keys::connect;
use crate::progress::Progress;
use crate::target::{Target, TargetArgs, json, refused};

/// Keys that are copied at the same time. Each needs a connection to the source, for its `WATCH`.
const COPIES_IN_FLIGHT: usize = 32;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    source: SourceArgs,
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
    #[command(flatten)]
    target: TargetArgs,
}

/// Numbers of keys, and of function libraries.
#[derive(Debug, Default, Serialize)]
struct ImportTotals {
    copied: u64,
    /// They existed in the cluster, and were kept.
    present: u64,
    /// They expired or were deleted at the source before they were read.
    gone: u64,
    /// Each is named on standard error.
    failed: u64,
    /// Imported keys, or the cluster's own.
    evicted: u64,
    libraries_copied: u64,
    libraries_present: u64,
    libraries_failed: u64,
}

impl ImportTotals {
    fn text(&self) -> String {
        let others = [
            (self.present, "keys existed and were kept; --replace overwrites them"),
            (self.gone, "keys expired or were deleted at the source meanwhile"),
            (self.failed, "keys were NOT COPIED whole"),
            (self.evicted, "keys were EVICTED meanwhile"),
            (self.libraries_copied, "function libraries were copied"),
            (self.libraries_present, "function libraries existed and were kept"),
            (self.libraries_failed, "function libraries were NOT COPIED"),
        ];
        let others = others.iter().filter(|(count, _)| *count > 0);
        let lines = others.map(|(count, what)| format!("{count} {what}\n"));
        format!("copied {} keys\n{}", self.copied, lines.collect::<String>())
    }

    fn record(&mut self, database: u32, key: &[u8], result: KeyResult) -> io::Result<()> {
        match result {
            KeyResult::Copied => self.copied += 1,
            KeyResult::Present => self.present += 1,
            KeyResult::Gone => self.gone += 1,
            KeyResult::Failed(why) => {
                self.failed += 1;
                name_failure(&format!("database {database}, key"), key, &why)?;
            }
        }
        Ok(())
    }
}

fn name_failure(what: &str, name: &[u8], why: &str) -> io::Result<()> {
    let (name, why) = (name.escape_ascii(), why.replace(char::is_control, " "));
    // Hides `BrokenPipe`, which would end the unfinished command with exit code 0.
    writeln!(stderr(), "{what} \"{name}\": {why}").map_err(io::Error::other)
}

pub fn run(args: Args) -> anyhow::Result<ExitCode> {
    let Args { source, pattern, replace, skip_functions, allow_eviction, target } = args;
    let target = Target::try_from(target)?;
    let source = source.load(target.timeout)?;
    block_on(async {
        let level = target.diagnose(target.page()).await?.status.levels.level;
        level.allows(Level::TWO).map_err(|error| Error::Usage(error.to_string()))?;
        let mut errors = stderr();
        let mut import = RedisImport {
            copier: KeyCopier::new(connect(&target).await?, replace, level),
            before: usage(&target).await?,
            source: &source,
            target: &target,
            copies_functions: !skip_functions && pattern == "*",
            pattern,
            allow_eviction,
            totals: ImportTotals::default(),
            keys: 0,
            progress: Progress::new(&mut errors),
            reported: now(),
        };
        let result = Box::pin(import.copy_all()).await;
        let RedisImport { totals, progress, .. } = import;
        drop(progress);
        let written = target.show(&totals, ImportTotals::text, &mut stdout());
        result.context("the import is incomplete")?;
        after_output(written, totals.failed + totals.libraries_failed == 0)
    })
}

async fn usage(target: &Target) -> anyhow::Result<ImportCheck> {
    let request = target.request(pb::RestoreCheckRequest::default());
    let answer = target.admin().await?.restore_check(request).await;
    json(&answer.map_err(|status| refused(&status, "checked"))?.into_inner().json)
}

struct RedisImport<'a> {
    source: &'a RedisSource,
    target: &'a Target,
    copier: KeyCopier,
    copies_functions: bool,
    pattern: String,
    allow_eviction: bool,
    /// The eviction counters at the start.
    before: ImportCheck,
    totals: ImportTotals,
    /// Keys of the source at the start.
    keys: u64,
    progress: Progress<'a>,
    reported: Instant,
}

impl RedisImport<'_> {
    async fn copy_all(&mut self) -> anyhow::Result<()> {
        let source = self.source;
        let masters = source.masters().await?;
        let mut databases = Vec::new();
        for address in masters.keys() {
            let mut master = source.connect(address, 0).await?;
            for (database, keys) in master.databases(source.database).await? {
                databases.push((address, database));
                self.keys += keys;
            }
        }
        for (address, database) in databases {
            self.copy_database(address, database).await?;
        }
        self.report().await?;
        // A key that moved to a node that was already scanned would be missed in silence.
        anyhow::ensure!(
            source.masters().await? == masters,
            "the source's slots moved meanwhile; run the import again"
        );
        if self.copies_functions {
            self.copy_libraries(masters.keys()).await?;
        }
        Ok(())
    }

    async fn copy_libraries(
        &mut self,
        masters: impl Iterator<Item = &String>,
    ) -> anyhow::Result<()> {
        let mut libraries = SourceLibraries::new();
        for address in masters {
            let listed = self.source.connect(address, 0).await?.add_libraries(&mut libraries).await;
            listed
                .context("cannot read the function libraries; --skip-functions leaves them out")?;
        }
        for (name, codes) in libraries {
            match self.copier.copy_library(codes).await {
                KeyResult::Failed(why) => {
                    self.totals.libraries_failed += 1;
                    name_failure("function library", &name, &why)?;
                }
                KeyResult::Present => self.totals.libraries_present += 1,
                KeyResult::Copied | KeyResult::Gone => self.totals.libraries_copied += 1,
            }
        }
        Ok(())
    }

    async fn copy_database(&mut self, address: &str, database: u32) -> anyhow::Result<()> {
        let mut cursor = Some("0".into());
        let mut connections = vec![self.source.connect(address, database).await?];
        while let Some(at) = cursor {
            let keys;
            (cursor, keys) = connections[0].scan(&at, &self.pattern).await?;
            while connections.len() < keys.len().min(COPIES_IN_FLIGHT) {
                connections.push(self.source.connect(address, database).await?);
            }
            let (keys, totals) = (RefCell::new(keys), RefCell::new(&mut self.totals));
            let (next_key, copier) = (|| keys.borrow_mut().pop(), &self.copier);
            let copy_keys = async |connection: &mut SourceConnection| {
                while let Some(key) = next_key() {
                    let result = Box::pin(copier.copy(connection, database, &key)).await?;
                    totals.borrow_mut().record(database, &key, result)?;
                }
                anyhow::Ok(())
            };
            try_join_all(connections.iter_mut().map(copy_keys)).await?;
            if now() - self.reported >= PROGRESS_INTERVAL {
                self.report().await?;
            }
        }
        Ok(())
    }

    /// Shows the progress, and stops an import that evicts.
    async fn report(&mut self) -> anyhow::Result<()> {
        let ImportTotals { copied, present, gone, failed, .. } = self.totals;
        let (done, keys) = (copied + present + gone + failed, self.keys);
        self.progress.show(keys.saturating_sub(done) as usize, format!("{done} of {keys} keys"))?;
        let evicted = usage(self.target).await?.usage.evicted_since(&self.before.usage);
        self.totals.evicted = self.totals.evicted.max(evicted.into_values().sum());
        self.reported = now();
        anyhow::ensure!(
            self.allow_eviction || self.totals.evicted == 0,
            "the cluster is full; enlarge it with raftcache eviction set, or pass --allow-eviction"
        );
        Ok(())
    }
}
