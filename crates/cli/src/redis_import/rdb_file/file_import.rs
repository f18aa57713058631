//! `raftcache import --from-file`.

use std::fs::{self, File};
use std::io::{stderr, stdout};
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use raftcache_base::runtime::clock::now;
use raftcache_core::text::glob;

use super::{RdbFile, RdbItem};
use crate::exit::{Error, after_output};
use crate::key_report::name_failure;
use crate::progress::Progress;
use crate::redis_import::batch_writer::BatchWriter;
use crate::redis_import::totals::ImportTotals;
use crate::redis_import::{ImportOptions, PROGRESS_INTERVAL};
use crate::target::Target;

/// Only a warning: a module can store such data even if nobody has used it.
pub(crate) fn name_module_data(name: &str) -> anyhow::Result<()> {
    Ok(name_failure(
        "warning: module type",
        name.as_bytes(),
        "its data outside of keys is not copied",
    )?)
}

/// With its length.
fn open(path: &Path) -> anyhow::Result<(RdbFile<File>, u64)> {
    let metadata = fs::metadata(path)?;
    ensure!(
        metadata.is_file(),
        "it must be a regular file, because it is checked before it is imported"
    );
    Ok((RdbFile::open_checked(File::open(path)?)?, metadata.len()))
}

/// From the first line, `#!lua name=NAME`.
fn library_name(code: &[u8]) -> &[u8] {
    code.split(u8::is_ascii_whitespace)
        .find_map(|word| word.strip_prefix(b"name="))
        .unwrap_or_default()
}

pub(in crate::redis_import) async fn run(
    path: &Path,
    target: &Target,
    options: &ImportOptions,
) -> anyhow::Result<ExitCode> {
    let (mut file, length) = open(path)
        .map_err(|error| Error::Usage(format!("--from-file {}: {error:#}", path.display())))?;
    let mut writer = BatchWriter::connect(target, options.replace, options.allow_eviction).await?;
    let result = Box::pin(async {
        let mut errors = stderr();
        let (mut progress, mut reported) = (Progress::new(&mut errors), now());
        while let Some(item) = file.next_item()? {
            match item {
                RdbItem::Key(key) if glob::matches(options.pattern.as_bytes(), &key.key).0 => {
                    key.write(&mut writer).await?
                }
                RdbItem::Library(code) if options.copies_functions => {
                    writer.copy_library(library_name(&code), code.clone()).await?;
                }
                RdbItem::ModuleData(name) => name_module_data(&name)?,
                RdbItem::Key(_) | RdbItem::Library(_) | RdbItem::Property(..) => {}
            }
            if now() - reported >= PROGRESS_INTERVAL {
                let (keys, read) = (writer.totals.done(), file.position());
                let text = format!("{keys} keys, {} % of the file", read * 100 / length.max(1));
                progress.show(length.saturating_sub(read) as usize, text)?;
                writer.check_eviction().await?;
                reported = now();
            }
        }
        writer.flush().await
    })
    .await;
    let written = target.show(&writer.totals, ImportTotals::text, &mut stdout());
    result.context("the import is incomplete")?;
    after_output(written, writer.totals.is_complete())
}
