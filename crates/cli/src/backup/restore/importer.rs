//! Sends the keys and libraries of a backup to one node, and changes to another when that one fails.

use std::collections::{BTreeMap, VecDeque};
use std::iter::from_fn;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use raftcache_admin_model::{
    CLOSED_METADATA, DATABASE_METADATA, KEPT_METADATA, REPLACE_METADATA, REQUEST_ID_METADATA,
    StatusPage,
};
use raftcache_base::runtime::clock::now;
use raftcache_client::pb;
use raftcache_core::shard::machine::{ExportedEntry, ExportedForm};
use raftcache_core::shard::pieces::PieceSource;
use raftcache_core::types::database::client_key;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{Database, ValueKind};
use tonic::{Code, Request, Status};

use super::checkpoint::{Checkpoints, EarlierWrite, Position};
use super::journal::queue_value;
use super::present_keys::PresentKeys;
use super::request_ids::{BatchId, RequestIds};
use super::totals::Restored;
use crate::backup::connections::{Connections, NodeConnection, REFUSALS, describe};
use crate::backup::destination::Destination;
use crate::backup::directory::{BackupDirectory, BackupPart};
use crate::backup::part_batches::{
    Entries, PartBatches, RestorePass, SORT_LIMITS, TickedBatch, request_kind,
};
use crate::cluster_clock;
use crate::connection::target::denial;
use crate::existing_keys::KeyAction;
use crate::exit::Error;
use crate::progress::Progress;

/// Deadline of one request. The node retries within it, and then says which entries are left.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The command gives up after this long without a restored key.
const STALLED_MAX: Duration = Duration::from_secs(300);
/// Pause after a request that left entries unfinished.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Requests in flight.
const IN_FLIGHT_MAX: usize = 8;
/// The memory for keys that wait for the second pass. A part with more is read again.
const HELD_BYTES_MAX: usize = 16 << 20;

/// The metadata of every batch.
#[derive(Clone, Copy, Default)]
pub(super) struct ImportMode {
    pub replace: bool,
    pub reaches_closed: bool,
}

/// The entries of one request. Only queues get an id, at their first attempt.
#[derive(PartialEq, Debug)]
struct Batch {
    entries: Entries,
    id: Option<BatchId>,
}

impl Batch {
    fn new(entries: Entries) -> Self {
        Batch { entries, id: None }
    }

    fn halves(mut entries: Entries) -> impl Iterator<Item = Self> {
        let second = entries.split_off(entries.len() / 2);
        [entries, second].into_iter().filter(|half| !half.is_empty()).map(Batch::new)
    }
}

/// The entries of an answered request that are not counted yet.
#[derive(Default, PartialEq, Debug)]
struct Uncounted {
    present: Entries,
    /// The node cannot tell whether these were written.
    in_doubt: Entries,
    /// Why the request failed.
    failure: Option<String>,
}

/// Counts the answer to a request. Adds the entries that have to be sent again to `retries`.
fn count(
    restored: &mut Restored,
    Batch { entries, id }: Batch,
    answer: Result<pb::RestoreResponse, Status>,
    retries: &mut VecDeque<Batch>,
) -> Uncounted {
    match answer {
        Ok(mut answer) => {
            // A node of 0.1.5 does not tell which keys exist, so the comparison counts all.
            if answer.present > 0 && answer.present_at.is_empty() {
                let positions = 0..entries.len() as u32;
                let finished = positions.filter(|at| !answer.unfinished.contains(at)).collect();
                match answer.written + answer.refused {
                    0 => answer.present_at = finished,
                    _ => answer.forgotten_at = finished,
                }
                (answer.written, answer.refused) = (0, 0);
            }
            restored.written += answer.written;
            if answer.refused > 0 {
                restored.refused += answer.refused;
                restored.why = Some(answer.refusal);
            }
            let pick = |positions: &[u32]| -> Entries {
                positions.iter().filter_map(|at| entries.get(*at as usize)).cloned().collect()
            };
            let failure = Some(answer.unfinished_because).filter(|why| !why.is_empty());
            match failure {
                Some(_) => retries.push_back(Batch::new(pick(&answer.unfinished))),
                None => retries.extend(Batch::halves(pick(&answer.unfinished))),
            }
            Uncounted {
                present: pick(&answer.present_at),
                in_doubt: pick(&answer.forgotten_at),
                failure,
            }
        }
        // The message is longer than the node's `clients.message_max`.
        Err(status) if status.code() == Code::OutOfRange => {
            if entries.len() > 1 {
                retries.extend(Batch::halves(entries));
            } else {
                restored.lose(format!("{} (clients.message_max)", status.message()));
            }
            Uncounted::default()
        }
        Err(status) => {
            retries.push_back(Batch { entries, id });
            Uncounted { failure: Some(describe(&status)), ..Uncounted::default() }
        }
    }
}

pub(super) struct Importer<'a, 'p> {
    pub connections: &'a Connections<'a>,
    pub node: NodeConnection,
    pub mode: ImportMode,
    pub request_ids: RequestIds,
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
        self.request_ids.release_all();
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
                    batch.id = batch.id.or_else(|| has_queues.then(|| self.request_ids.issue()));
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

/// Tries an empty request, to skip a node that cannot restore now.
pub(super) async fn accepts_restore(
    node: NodeConnection,
    _: StatusPage,
) -> Result<NodeConnection, String> {
    match send(node.clone(), Batch::new(Vec::new()), ImportMode::default()).await.2 {
        Ok(_) => Ok(node),
        // Every node would deny it. The next call ends the command with that error.
        Err(status) if status.code() == Code::PermissionDenied => Ok(node),
        Err(status) => Err(describe(&status)),
    }
}

/// A request whose keys belong to this database.
pub(in crate::backup) fn request_in<T>(database: Database, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(REQUEST_TIMEOUT);
    if database != Database::ZERO {
        request.metadata_mut().insert(DATABASE_METADATA, u16::from(database.number()).into());
    }
    request
}

/// Returns the node's address and the batch with the answer: the counts, and the pieces that are needed next.
async fn send(
    node: NodeConnection,
    Batch { entries, mut id }: Batch,
    mode: ImportMode,
) -> (String, Batch, Result<(pb::RestoreResponse, Vec<u64>), Status>) {
    let now_unix_ms = cluster_clock::now_ms();
    let message =
        pb::RestoreRequest { entries: entries.iter().map(message).collect(), now_unix_ms };
    let (database, is_string) = entries.first().map_or((Database::ZERO, true), request_kind);
    let mut request = request_in(database, message);
    if let Some(id) = &mut id {
        let text = id.attempt().parse().expect("digits are ASCII");
        request.metadata_mut().insert(REQUEST_ID_METADATA, text);
    }
    if mode.replace {
        request.metadata_mut().insert(REPLACE_METADATA, 1_u16.into());
    }
    if mode.reaches_closed {
        request.metadata_mut().insert(CLOSED_METADATA, 1_u16.into());
    }
    if entries.iter().any(|entry| entry.is_kept) {
        let digits =
            String::from_iter(entries.iter().map(|entry| if entry.is_kept { '1' } else { '0' }));
        request.metadata_mut().insert(KEPT_METADATA, digits.parse().expect("digits are ASCII"));
    }
    let answer = if is_string {
        node.admin().restore(request).await.map(|answer| (answer.into_inner(), Vec::new()))
    } else {
        node.admin().restore_pieces(request).await.and_then(|answer| {
            let pb::RestorePiecesResponse { counts, next_pieces, .. } = answer.into_inner();
            Ok((counts.ok_or_else(|| Status::internal("the answer has no counts"))?, next_pieces))
        })
    };
    (node.addr, Batch { entries, id }, answer)
}

fn message(entry: &ExportedEntry) -> pb::RestoreEntry {
    pb::RestoreEntry {
        key: entry.key.slice_ref(client_key(&entry.key)),
        text: entry.value.kind.plain() == ValueKind::Text,
        value: entry.value.data.clone(),
        expire_at_ms: entry.expire_at_ms.unwrap_or(0),
        stale_at_ms: entry.stale_at_ms.unwrap_or(0),
        cost_ms: entry.cost_ms,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(numbers: &[u32]) -> Entries {
        let entry = |n: &u32| ExportedEntry {
            key: n.to_string().into(),
            value: raftcache_core::types::Value { data: "v".into(), kind: ValueKind::Text },
            form: ExportedForm::String,
            expire_at_ms: None,
            stale_at_ms: None,
            cost_ms: 0,
            is_kept: false,
        };
        numbers.iter().map(entry).collect()
    }

    #[test]
    fn every_entry_is_counted_or_sent_again() {
        let (mut restored, mut retries) = (Restored::default(), VecDeque::new());
        let partly = pb::RestoreResponse {
            written: 1,
            present: 1,
            present_at: vec![2],
            unfinished: vec![1, 3],
            unfinished_because: "overloaded".to_owned(),
            ..Default::default()
        };
        let of_old_node = pb::RestoreResponse { present_at: Vec::new(), ..partly.clone() };
        let split = pb::RestoreResponse {
            unfinished: vec![0, 1],
            forgotten_at: vec![2],
            ..Default::default()
        };
        let (id, too_long) =
            (Some(RequestIds::default().issue()), || Err(Status::out_of_range("too long")));
        for (sent, answer, present, in_doubt, failure) in [
            (&[0, 1, 2, 3][..], Ok(partly), &[2][..], &[][..], Some("overloaded")),
            (&[0, 1, 2, 3], Ok(of_old_node), &[], &[0, 2], Some("overloaded")),
            (&[0, 1, 2], Ok(split), &[], &[2], None),
            (&[5, 6, 7], too_long(), &[], &[], None),
            (&[8], too_long(), &[], &[], None),
            (&[4], Err(Status::unavailable("reset")), &[], &[], Some("reset")),
        ] {
            let (present, in_doubt) = (entries(present), entries(in_doubt));
            let left = Uncounted { present, in_doubt, failure: failure.map(str::to_owned) };
            let batch = Batch { entries: entries(sent), id };
            assert_eq!(count(&mut restored, batch, answer, &mut retries), left);
        }
        assert_eq!(retries.pop_back(), Some(Batch { entries: entries(&[4]), id }));
        let others = [&[1, 3][..], &[1, 3], &[0], &[1], &[5], &[6, 7]];
        assert_eq!(retries, others.map(entries).map(Batch::new));
        assert_eq!((restored.written, restored.refused), (1, 1));
        assert!(restored.text().ends_with("1 are LOST: too long (clients.message_max)\n"));
    }
}
