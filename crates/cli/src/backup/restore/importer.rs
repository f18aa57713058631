//! Sends the keys and libraries of a backup to one node, and changes to another when that one fails.

use std::collections::{BTreeMap, VecDeque};
use std::iter::from_fn;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use raftcache_base::runtime::clock::now;
use raftcache_client::pb;
use raftcache_client::shared::sessions::Sessions;
use raftcache_core::shard::machine::{ExportedEntry, ExportedForm};
use raftcache_core::shard::pieces::PieceSource;
use raftcache_core::types::Database;
use raftcache_core::types::slot::slot_of;

use super::checkpoint::{Checkpoints, EarlierWrite, Position};
use super::journal::queue_value;
use super::present_keys::PresentKeys;
use super::requests::{Batch, ImportMode, Uncounted, accepts_restore, count, request_in, send};
use super::totals::Restored;
use crate::backup::connections::{Connections, NodeConnection, REFUSALS, describe};
use crate::backup::destination::Destination;
use crate::backup::directory::{BackupDirectory, BackupPart};
use crate::backup::part_batches::{Entries, PartBatches, RestorePass, SORT_LIMITS, TickedBatch};
use crate::connection::target::denial;
use crate::existing_keys::KeyAction;
use crate::exit::Error;
use crate::progress::Progress;

/// The command gives up after this long without a restored key.
const STALLED_MAX: Duration = Duration::from_secs(300);
/// Pause after a request that left entries unfinished.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Requests in flight.
const IN_FLIGHT_MAX: usize = 8;
/// The memory for keys that wait for the second pass. A part with more is read again.
const HELD_BYTES_MAX: usize = 16 << 20;

pub(super) struct Importer<'a, 'p> {
    pub connections: &'a Connections<'a>,
    pub node: NodeConnection,
    pub mode: ImportMode,
    pub sessions: Sessions,
    pub destination: &'a Destination,
    pub present_keys: PresentKeys,
    pub checkpoints: &'a mut Checkpoints,
    pub progress: Progress<'p>,
    pub restored: Restored,
}

impl Importer<'_, '_> {
    /// Imports the parts in two passes, so that a running worker finds the job of each id that it pops.
    pub async fn import_all(
        &mut self,
        directory: &BackupDirectory,
        libraries: &[Bytes],
        temp_dir: Option<&Path>,
    ) -> anyhow::Result<()> {
        let parts = &directory.manifest().parts;
        for code in libraries {
            self.import_library(code, parts.len()).await?;
        }
        let sort = async |part: &BackupPart, pass: RestorePass| {
            let scanner = directory.scan(part).await?;
            PartBatches::sort(scanner, pass, SORT_LIMITS, temp_dir.map(Path::to_owned)).await
        };
        let (mut held_bytes_max, mut later) = (HELD_BYTES_MAX, Vec::new());
        for (part, at) in parts.iter().zip(1..) {
            let left = parts.len() + 1 - at;
            self.progress.show(left, format!("part {at} of {}", parts.len()))?;
            let pass = RestorePass::First { held_bytes_max };
            let (batches, held) = sort(part, pass).await.with_context(|| self.stopped())?;
            held_bytes_max -= held.as_ref().map_or(0, |held| held.bytes);
            later.push(held);
            Box::pin(self.import_part(batches, left)).await?;
        }
        for (at, (part, held)) in parts.iter().zip(later).enumerate() {
            let batches = match held {
                Some(held) => held.batches,
                None => sort(part, RestorePass::Second).await.with_context(|| self.stopped())?.0,
            };
            Box::pin(self.import_queues(batches, at)).await?;
        }
        Ok(())
    }

    /// Completes the list of differences, and the journal.
    pub async fn finish(self) -> anyhow::Result<Restored> {
        let Importer { mut restored, present_keys, progress, mode, .. } = self;
        drop(progress);
        let PresentKeys { comparer, report, mut written_queues, is_dry_run, .. } = present_keys;
        restored.differences = report.finish()?;
        restored.has_recorded |= restored.merged > 0 && !is_dry_run;
        // The journal's own shard may be closed.
        if restored.has_differences() && !mode.reaches_closed && !is_dry_run {
            if restored.refused > 0 {
                written_queues.give_up();
            }
            let recorded = written_queues.record(&comparer.scripts).await;
            restored.has_recorded |= recorded.with_context(|| restored.text())?;
        }
        Ok(restored)
    }

    fn stopped(&self) -> String {
        format!("stopped after {} keys", self.restored.written)
    }

    /// Sends a library until it is counted.
    async fn import_library(&mut self, code: &Bytes, parts_left: usize) -> anyhow::Result<()> {
        if self.present_keys.is_dry_run {
            if !self.present_keys.settle_library(code, &mut self.restored).await? {
                self.restored.libraries.get_or_insert_default().written += 1;
            }
            return Ok(());
        }
        let began = now();
        loop {
            let request =
                request_in(Database::ZERO, pb::RestoreLibraryRequest { code: code.clone() });
            let answer = self.node.admin().restore_library(request).await;
            let (counts, addr) = (self.restored.libraries.get_or_insert_default(), &self.node.addr);
            match answer {
                Ok(answer) if answer.get_ref().written => counts.written += 1,
                Ok(_) => {
                    if !self.present_keys.settle_library(code, &mut self.restored).await? {
                        let why = "it was deleted during the restore".to_owned();
                        self.restored.libraries.get_or_insert_default().refused.push(why);
                    }
                }
                Err(status) if REFUSALS.contains(&status.code()) => {
                    counts.refused.push(describe(&status))
                }
                Err(status) => {
                    if let Some(denial) = denial(addr, &status) {
                        return Err(denial.into());
                    }
                    let failure = format!("{addr}: {}", describe(&status));
                    if now() - began > STALLED_MAX {
                        let text = format!("stopped at a library, run it again: {failure}");
                        return Err(Error::Unavailable(text).into());
                    }
                    self.progress.show(parts_left, format!("retrying: {failure}"))?;
                    self.change_node().await;
                    continue;
                }
            }
            return Ok(());
        }
    }

    /// Imports the first pass of a part in its order. `parts_left` is for the progress bar.
    async fn import_part(
        &mut self,
        mut batches: PartBatches,
        parts_left: usize,
    ) -> anyhow::Result<()> {
        let destination = self.destination;
        while !batches.is_done() {
            let next = from_fn(|| Some(destination.rename(batches.next_batch()?.entries)));
            self.import_batches(next, false, parts_left).await?;
            if let Some(tree) = batches.next_tree().await.with_context(|| self.stopped())? {
                self.import_tree(destination.rename(tree.entries), None, parts_left).await?;
            }
        }
        Ok(())
    }

    /// Imports the second pass of the part with this index, in steps of one tree or of the requests in flight.
    async fn import_queues(&mut self, mut batches: PartBatches, part: usize) -> anyhow::Result<()> {
        loop {
            let mut step = Vec::from_iter(from_fn(|| batches.next_batch()).take(IN_FLIGHT_MAX));
            let is_tree = step.is_empty();
            if is_tree {
                step.extend(batches.next_tree().await.with_context(|| self.stopped())?);
            }
            if step.is_empty() && batches.is_done() {
                return Ok(());
            }
            let (unwritten, mut ends, mut unsent) = (self.unwritten(), BTreeMap::new(), Vec::new());
            for batch in step {
                unsent.push(self.without_sent(batch, part, &mut ends).await?);
            }
            if is_tree {
                self.import_tree(unsent.concat(), Some(&ends), 1).await?;
            } else {
                self.begin_step(&ends).await?;
                self.import_batches(unsent.into_iter(), true, 1).await?;
            }
            let has_gap = self.unwritten() > unwritten;
            let ended = self.checkpoints.end_step(&ends, has_gap).await;
            ended.with_context(|| self.stopped() + ", run it again")?;
        }
    }

    fn unwritten(&self) -> u64 {
        self.restored.differences.different + self.restored.refused
    }

    async fn begin_step(&mut self, ends: &BTreeMap<Database, Position>) -> anyhow::Result<()> {
        let begun = self.checkpoints.begin_step(ends).await;
        begun.with_context(|| self.stopped() + ", run it again")
    }

    /// Renames the entries, and counts those that an interrupted restore has sent. Adds the last position to `ends`.
    async fn without_sent(
        &mut self,
        TickedBatch { entries, ticks }: TickedBatch,
        part: usize,
        ends: &mut BTreeMap<Database, Position>,
    ) -> anyhow::Result<Entries> {
        let (mut certain, mut possible, mut unsent) = (Vec::new(), Vec::new(), Vec::new());
        for (entry, tick) in self.destination.rename(entries).into_iter().zip(ticks) {
            let database = Database::of(&entry.key);
            ends.insert(database, (part, tick));
            match self.checkpoints.earlier_write(database, (part, tick)) {
                None => unsent.push(entry),
                // No worker has reached it since its shard was lost.
                _ if self.present_keys.closed_slots.contains(slot_of(&entry.key)) => {
                    unsent.push(entry)
                }
                Some(EarlierWrite::Certain) => certain.push(entry),
                Some(EarlierWrite::Possible) => possible.push(entry),
            }
        }
        for (sent, write) in [(certain, EarlierWrite::Certain), (possible, EarlierWrite::Possible)]
        {
            let settled = self.present_keys.settle_sent(&sent, write, &mut self.restored).await;
            settled.with_context(|| self.stopped() + ", run it again")?;
        }
        Ok(unsent)
    }

    async fn import_batches(
        &mut self,
        batches: impl Iterator<Item = Entries>,
        has_queues: bool,
        parts_left: usize,
    ) -> anyhow::Result<()> {
        for _ in self.import(batches, None, has_queues, parts_left).await? {
            self.restored.lose("the shard found a collection damaged".to_owned());
        }
        Ok(())
    }

    /// Returns the entries that are to be sent.
    async fn prepare(&mut self, entries: Entries, has_queues: bool) -> anyhow::Result<Entries> {
        if self.present_keys.is_dry_run {
            return self.settle(entries).await;
        }
        if !has_queues {
            return Ok(entries);
        }
        if self.present_keys.merge.is_none() {
            entries.iter().try_for_each(|entry| self.present_keys.written_queues.add(entry))?;
            return Ok(entries);
        }
        let (mut queues, mut others) = (Vec::new(), Vec::new());
        for entry in entries {
            match queue_value(&entry)? {
                Some(_) => queues.push(entry),
                None => others.push(entry),
            }
        }
        self.restored.has_recorded |= !queues.is_empty();
        others.extend(self.settle(queues).await?);
        Ok(others)
    }

    async fn settle(&mut self, entries: Entries) -> anyhow::Result<Entries> {
        let absent = Box::pin(self.present_keys.settle(entries, &mut self.restored)).await;
        absent.with_context(|| self.stopped() + ", run it again")
    }

    /// Names the absent keys instead of writing them, because a worker may have emptied them.
    async fn settle_in_doubt(&mut self, entries: Entries) -> anyhow::Result<()> {
        entries.iter().for_each(|entry| self.present_keys.written_queues.note_retry(entry));
        let gone = self.settle(entries).await?;
        let why = "the node cannot tell whether it was written before it was removed";
        self.present_keys.list_absent(gone, KeyAction::Left, why, &mut self.restored)
    }

    /// Sends the pieces that the shard asks for, until the key is counted. A queue has the `ends` of its step.
    async fn import_tree(
        &mut self,
        entries: Entries,
        ends: Option<&BTreeMap<Database, Position>>,
        parts_left: usize,
    ) -> anyhow::Result<()> {
        let Some(entry) = &self.prepare(entries, ends.is_some()).await?.pop() else {
            return Ok(());
        };
        let ExportedForm::Tree(tree) = &entry.form else { unreachable!("`next_tree` gave it") };
        let (mut pieces, mut needed) = (PieceSource::new(tree.clone()), Some(0));
        while let Some(number) = needed.take() {
            match pieces.piece(number) {
                Ok(piece) => {
                    // The key arrives with its last piece.
                    let ends = ends.filter(|_| pieces.is_done());
                    if let Some(ends) = ends {
                        self.begin_step(ends).await?;
                    }
                    let batch = std::iter::once(vec![entry.with_piece(piece)]);
                    needed =
                        self.import(batch, Some(entry), ends.is_some(), parts_left).await?.pop();
                }
                Err(error) => self.restored.lose(error.to_string()),
            }
        }
        Ok(())
    }

    /// Sends each batch until it is answered. Returns the numbers of the pieces that incomplete collections need.
    /// With `whole`, the one batch is a piece of that prepared entry.
    async fn import(
        &mut self,
        mut batches: impl Iterator<Item = Entries>,
        whole: Option<&ExportedEntry>,
        has_queues: bool,
        parts_left: usize,
    ) -> anyhow::Result<Vec<u64>> {
        let mut needed = Vec::new();
        let (mut in_flight, mut retries) = (FuturesUnordered::new(), VecDeque::new());
        let mut progressed_at = now();
        loop {
            let done = self.restored.done();
            while in_flight.len() < IN_FLIGHT_MAX {
                let mut batch = match retries.pop_front() {
                    Some(batch) => batch,
                    None => Batch::new(match batches.next() {
                        Some(entries) if whole.is_some() => entries,
                        Some(entries) => self.prepare(entries, has_queues).await?,
                        None => break,
                    }),
                };
                if !batch.entries.is_empty() {
                    if has_queues && batch.id.is_none() {
                        batch.id = Some(self.sessions.take().context("too many batches wait")?);
                    }
                    in_flight.push(send(self.node.clone(), batch, self.mode));
                }
            }
            let Some((addr, batch, answer)) = in_flight.next().await else { return Ok(needed) };
            let answer = answer.map(|(counts, next_pieces)| {
                needed.extend(next_pieces);
                counts
            });
            if let Some(denial) = answer.as_ref().err().and_then(|status| denial(&addr, status)) {
                return Err(anyhow::Error::from(denial).context(self.stopped()));
            }
            let Uncounted { present, in_doubt, failure } =
                count(&mut self.restored, batch, answer, &mut retries);
            for entry in failure.as_ref().and(retries.back()).into_iter().flat_map(|it| &it.entries)
            {
                self.present_keys.written_queues.note_retry(entry);
            }
            let with_whole_values = |some: Entries| match whole {
                Some(entry) if !some.is_empty() => vec![entry.clone()],
                _ => some,
            };
            self.settle_in_doubt(with_whole_values(in_doubt)).await?;
            // These keys were removed since the request found them, so they are sent again.
            let gone = self.settle(with_whole_values(present)).await?;
            let has_gone = !gone.is_empty();
            needed.extend(whole.filter(|_| has_gone).map(|_| 0));
            retries.extend((has_gone && whole.is_none()).then(|| Batch::new(gone)));
            if self.restored.done() > done {
                progressed_at = now();
            }
            if (failure.is_some() || has_gone) && now() - progressed_at > STALLED_MAX {
                let why = failure.as_deref().unwrap_or("a key keeps coming and going");
                let text = format!("{}, run it again: {addr}: {why}", self.stopped());
                return Err(Error::Unavailable(text).into());
            }
            let Some(failure) = failure else { continue };
            self.progress.show(parts_left, format!("retrying: {addr}: {failure}"))?;
            if addr == self.node.addr {
                self.change_node().await;
            }
        }
    }

    /// Keeps the node if no other one answers.
    async fn change_node(&mut self) {
        tokio::time::sleep(RETRY_PAUSE).await;
        let mut others = self.connections.all_addrs();
        others.remove(&self.node.addr);
        if let Ok(node) = self.connections.first(&others, accepts_restore).await {
            self.node = node;
        }
    }
}
