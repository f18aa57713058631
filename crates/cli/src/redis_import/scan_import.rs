//! The plain import: scans each database of each master, and goes on after a lost connection.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use raftcache_base::runtime::clock::{Instant, now};

use super::batch_writer::{BatchWriter, ImportedKey};
use super::key_reader::{KeyRead, KeyReader};
use super::totals::ImportTotals;
use super::{ImportOptions, PROGRESS_INTERVAL, RETRY_PAUSE, RETRY_TIME_MAX};
use crate::connection::target::Target;
use crate::exit::{Error, after_output};
use crate::progress::Progress;
use crate::redis_server::connection::{ServerRestarted, SlotsMoved};
use crate::redis_server::libraries::ServerLibraries;
use crate::redis_server::masters::RedisMasters;
use crate::redis_server::url::RedisServer;

/// How often the scan of one database begins again.
const RESCANS_MAX: usize = 8;

pub(super) async fn run(
    source: &RedisServer,
    target: &Target,
    options: &ImportOptions,
) -> anyhow::Result<ExitCode> {
    let writer = BatchWriter::connect(target, options).await?;
    let progress = Progress::on_stderr();
    let mut import = ScanImport { source, options, writer, keys: 0, progress, reported: now() };
    let result = Box::pin(import.copy_all()).await;
    let ScanImport { writer, progress, .. } = import;
    drop(progress);
    let totals = writer.finish()?;
    let written = target.show(&totals, ImportTotals::text);
    result.context("the import is incomplete")?;
    after_output(written, totals.is_complete())
}

struct ScanImport<'a> {
    source: &'a RedisServer,
    options: &'a ImportOptions,
    writer: BatchWriter,
    /// Keys of the source at the start.
    keys: u64,
    progress: Progress<'a>,
    reported: Instant,
}

/// The scan of one database of one master.
#[derive(Default)]
struct DatabaseScan {
    address: String,
    database: u32,
    /// `None` while there is no connection.
    reader: Option<KeyReader>,
    /// Names the process, if the source tells it.
    run_id: Option<String>,
    /// Counts the processes that the connections have reached. A cursor is valid in only one.
    processes: usize,
}

impl DatabaseScan {
    async fn connect(&mut self, source: &RedisServer, bytes_max: u64) -> anyhow::Result<KeyReader> {
        let mut connection = source.connect(&self.address, self.database).await?;
        let run_id = connection.run_id().await?;
        let reader = KeyReader::new(connection, bytes_max).await?;
        self.processes += usize::from(run_id.is_none() || run_id != self.run_id);
        self.run_id = run_id;
        Ok(reader)
    }
}

impl ScanImport<'_> {
    async fn copy_all(&mut self) -> anyhow::Result<()> {
        let source = self.source;
        // Without retries, so that a wrong address fails at once.
        let masters = source.masters().await?;
        self.writer.rules.source_policy =
            self.retry(async || source.policy(masters.keys()).await).await?;
        self.prepare_cluster(masters.keys()).await?;
        let (mut run_ids, mut listed) = (BTreeMap::new(), BTreeSet::new());
        // A later turn finds the databases that got their first keys meanwhile.
        loop {
            let mut scans = Vec::new();
            for address in masters.keys() {
                let list = async || {
                    let mut master = source.connect(address, 0).await?;
                    Ok((master.run_id().await?, master.databases(source.database).await?))
                };
                let (run_id, databases) = self.retry(list).await?;
                ensure!(
                    *run_ids.entry(address).or_insert_with(|| run_id.clone()) == run_id,
                    ServerRestarted(address.clone())
                );
                for (database, keys) in databases {
                    if listed.insert((address, database)) {
                        scans.push(DatabaseScan {
                            address: address.clone(),
                            database,
                            ..Default::default()
                        });
                        self.keys += keys;
                    }
                }
            }
            if scans.is_empty() {
                break;
            }
            for scan in scans {
                Box::pin(self.copy_database(scan)).await?;
            }
            self.writer.flush().await?;
        }
        self.report("")?;
        // A key that moved to a node that was already scanned would be missed in silence.
        ensure!(self.retry(async || source.masters().await).await? == masters, SlotsMoved);
        if !self.options.copies_functions {
            return Ok(());
        }
        let mut libraries = ServerLibraries::new();
        for address in masters.keys() {
            let list = async || {
                let mut master = source.connect(address, 0).await?;
                master.add_libraries(&mut libraries).await?;
                Ok(master.run_id().await?)
            };
            let run_id = self
                .retry(list)
                .await
                .context("cannot read the function libraries; --skip-functions leaves them out")?;
            ensure!(run_id == run_ids[address], ServerRestarted(address.clone()));
        }
        self.writer.import_libraries(libraries).await
    }

    /// Nothing is deleted for the sake of a source that cannot be scanned, or that may be the cluster itself.
    async fn prepare_cluster(
        &mut self,
        masters: impl Iterator<Item = &String>,
    ) -> anyhow::Result<()> {
        let (source, options) = (self.source, self.options);
        if options.deletes_existing {
            Box::pin(RedisMasters::discover(source)).await?;
            for address in masters {
                let mut master =
                    Box::pin(source.connect(address, source.database.unwrap_or(0))).await?;
                master.scan(&Bytes::from("0"), &options.pattern).await?;
            }
        }
        self.writer.prepare_cluster(options, source.database).await
    }

    async fn copy_database(&mut self, mut scan: DatabaseScan) -> anyhow::Result<()> {
        let options = self.options;
        'scan: for _ in 0..=RESCANS_MAX {
            let offset_ms = self.ask(&mut scan, async |reader| Ok(reader.clock_offset_ms)).await?;
            self.writer.set_source_clock(offset_ms).await?;
            let (mut cursor, processes) = (Some(Bytes::from("0")), scan.processes);
            while let Some(at) = cursor {
                let keys;
                let step = async |reader: &KeyReader| {
                    reader.connection().scan(&at, &options.pattern).await
                };
                (cursor, keys) = self.ask(&mut scan, step).await?;
                self.copy_keys(&mut scan, &keys).await?;
                if scan.processes != processes {
                    // With `--replace`, an older value of a key must not overtake the next one.
                    self.writer.flush().await?;
                    self.report("; the source may have restarted, so its scan begins again")?;
                    continue 'scan;
                }
            }
            return Ok(());
        }
        Err(Error::Unavailable(format!(
            "the scan of {} began again {RESCANS_MAX} times",
            scan.address
        ))
        .into())
    }

    async fn copy_keys(&mut self, scan: &mut DatabaseScan, keys: &[Bytes]) -> anyhow::Result<()> {
        let database = scan.database;
        let mut reads = self.ask(scan, async |reader| reader.plan(keys).await).await?;
        while let Some((way, keys)) = reads.pop() {
            let found = self.ask(scan, async |reader| reader.read(way, &keys).await).await?;
            let mut left = Vec::new();
            for (key, read) in keys.into_iter().zip(found) {
                match read {
                    Some(KeyRead::Found(value, expire_at_ms)) => {
                        self.writer.push(ImportedKey { database, key, value, expire_at_ms }).await?
                    }
                    Some(KeyRead::Gone) => self.writer.totals.gone += 1,
                    Some(KeyRead::Failed(why)) => self.writer.fail(database, &key, &why)?,
                    None => left.push(key),
                }
            }
            reads.extend(way.next(&left));
            if now() - self.reported >= PROGRESS_INTERVAL {
                self.report("")?;
            }
        }
        Ok(())
    }

    /// Runs a read, on a new connection after each failure.
    async fn ask<T>(
        &mut self,
        scan: &mut DatabaseScan,
        read: impl AsyncFn(&KeyReader) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let (source, bytes_max) = (self.source, self.writer.rules.collection_bytes_max);
        self.retry(async || {
            let reader = match scan.reader.take() {
                Some(reader) => reader,
                None => scan.connect(source, bytes_max).await?,
            };
            let found = read(&reader).await?;
            scan.reader = Some(reader);
            Ok(found)
        })
        .await
    }

    /// Repeats `attempt` while the source is unavailable.
    async fn retry<T>(
        &mut self,
        mut attempt: impl AsyncFnMut() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let mut failed_at = None;
        loop {
            let error = match Box::pin(attempt()).await {
                Err(error) if matches!(error.downcast_ref(), Some(Error::Unavailable(_))) => error,
                result => return result,
            };
            let since = *failed_at.get_or_insert_with(now);
            if now() - since >= RETRY_TIME_MAX {
                return Err(error);
            }
            self.report(&format!("; reconnecting: {error:#}"))?;
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    fn report(&mut self, remark: &str) -> anyhow::Result<()> {
        let (done, keys) = (self.writer.totals.done(), self.keys);
        self.reported = now();
        Ok(self
            .progress
            .show(keys.saturating_sub(done) as usize, progress_text(done, keys) + remark)?)
    }
}

/// The source's `total` can be too low: keys arrive during the scan, and Kvrocks counts them only on request.
fn progress_text(done: u64, total: u64) -> String {
    if done <= total { format!("{done} of {total} keys") } else { format!("{done} keys") }
}

#[cfg(test)]
mod tests {
    use super::progress_text;

    #[test]
    fn a_total_below_the_count_is_not_shown() {
        let texts = [0, 14, 15, 16].map(|total| progress_text(15, total));
        assert_eq!(texts, ["15 keys", "15 keys", "15 of 15 keys", "15 of 16 keys"]);
    }
}
