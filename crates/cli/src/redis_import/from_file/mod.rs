//! `raftcache import --from-file`: an RDB file, an append-only file, or an append-only directory (ADR 0028).
//!
//! ```text
//! replay, local_shard   the commands, run in this process on the keys that they name
//! checked_files         where a file's snapshot and its whole commands end
//! manifest              which files hold the data
//! command_reader        bytes to commands
//! input_file            pipes and gzip
//! ```
//!
//! The files are checked and replayed before the first write to the cluster, which gets each key once, with its last value.
//!
//! Keys that have expired by the cluster's clock are left out, and a `FLUSHALL` in a file deletes no key of the
//! cluster. Encodings from before Redis 4, keys with a module's metadata, and Valkey's slot migrations are refused. As
//! in Redis 7, the commands of a file of Redis 6 leave no pending entry whose stream entry was deleted. The last digits
//! of stored distances, and of sums over three or more sorted sets, may differ from the server's.

mod checked_files;
mod command_reader;
mod input_file;
mod local_shard;
mod manifest;
mod replay;
#[cfg(test)]
mod tests;

use std::io::{self, Write as _, stderr};
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context as _;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::text::glob;
use serde::Serialize;

use self::checked_files::CheckedFiles;
use self::replay::FileReplay;
use super::batch_writer::BatchWriter;
use super::rdb_file::{RdbItem, RdbKey, name_module_data};
use super::totals::ImportTotals;
use super::{ImportOptions, PROGRESS_INTERVAL};
use crate::cluster_clock;
use crate::connection::target::Target;
use crate::exit::{Error, after_output};
use crate::progress::Progress;

pub(super) async fn run(
    path: &Path,
    target: &Target,
    options: &ImportOptions,
) -> anyhow::Result<ExitCode> {
    let refused = |error| Error::Usage(format!("--from-file {}: {error:#}", path.display()));
    let files = CheckedFiles::open(path).map_err(refused)?;
    for note in &files.notes {
        // Hides `BrokenPipe`, which would end the unfinished command with exit code 0.
        writeln!(stderr(), "{note}").map_err(io::Error::other)?;
    }
    let mut progress = Progress::on_stderr();
    cluster_clock::synchronize(target).await?;
    let replay = Box::new(FileReplay::run(&files, &mut progress).map_err(refused)?);
    for warning in replay.warnings.iter().filter(|it| !files.notes.contains(it)) {
        writeln!(stderr(), "{warning}").map_err(io::Error::other)?;
    }
    let writer = BatchWriter::connect(target, options).await?;
    let mut import = FileImport { writer, options, progress, reported_at: now() };
    let result = Box::pin(import.write_all(&files, &replay)).await;
    let FileImport { writer, progress, .. } = import;
    drop(progress);
    let copies = writer.finish()?;
    let totals = FileImportTotals { copies: &copies, bytes_left_out: files.bytes_left_out };
    let written = target.show(&totals, FileImportTotals::text);
    result.context("the import is incomplete")?;
    after_output(written, copies.is_complete())
}

#[derive(Serialize)]
struct FileImportTotals<'a> {
    #[serde(flatten)]
    copies: &'a ImportTotals,
    bytes_left_out: u64,
}

impl FileImportTotals<'_> {
    fn text(&self) -> String {
        let copies = self.copies.text();
        match self.bytes_left_out {
            0 => copies,
            bytes => format!("{copies}{bytes} bytes were LEFT OUT: the last file is cut short\n"),
        }
    }
}

struct FileImport<'a> {
    writer: BatchWriter,
    options: &'a ImportOptions,
    progress: Progress<'a>,
    reported_at: Instant,
}

impl FileImport<'_> {
    async fn write_all(&mut self, files: &CheckedFiles, replay: &FileReplay) -> anyhow::Result<()> {
        self.writer.prepare_cluster(self.options, None).await?;
        if self.options.copies_functions {
            let libraries = replay.libraries.iter();
            let libraries = libraries.map(|(name, code)| (name.clone(), [code.clone()].into()));
            self.writer.import_libraries(libraries.collect()).await?;
        }
        let mut keys_left = files.snapshot_keys + replay.changed_key_count();
        if let Some(mut snapshot) = files.snapshot()? {
            while let Some(item) = snapshot.next_item()? {
                match item {
                    RdbItem::Key(key) => {
                        keys_left = keys_left.saturating_sub(1);
                        if let Some(key) = replay.unchanged(key) {
                            self.write(key, keys_left).await?;
                        }
                    }
                    RdbItem::ModuleData(name) => name_module_data(&name)?,
                    RdbItem::Library(_) | RdbItem::Property(..) => {}
                }
            }
        }
        for key in replay.changed_keys() {
            keys_left = keys_left.saturating_sub(1);
            self.write(key, keys_left).await?;
        }
        self.writer.flush().await
    }

    async fn write(&mut self, key: RdbKey, keys_left: usize) -> anyhow::Result<()> {
        if glob::matches(self.options.pattern.as_bytes(), &key.key).0 {
            key.write(&mut self.writer).await?;
        }
        if now() - self.reported_at >= PROGRESS_INTERVAL {
            let keys = self.writer.totals.done();
            self.progress.show(keys_left, format!("{keys} keys, {keys_left} left to read"))?;
            self.writer.check_eviction().await?;
            self.reported_at = now();
        }
        Ok(())
    }
}
