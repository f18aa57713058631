//! `raftcache backup restore`: verifies the backup, then imports its keys through the log. The cluster may therefore
//! have any number of shards.

use std::collections::VecDeque;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use raftcache_admin_model::{
    CLOSED_METADATA, DATABASE_METADATA, KEPT_METADATA, REPLACE_METADATA, StatusPage,
};
use raftcache_base::runtime::clock::now;
use raftcache_client::pb;
use raftcache_core::shard::machine::{ExportedEntry, ExportedForm};
use raftcache_core::shard::pieces::PieceSource;
use raftcache_core::types::database::client_key;
use raftcache_core::types::{Database, ShardId, ValueKind};
use serde::Serialize;
use tonic::{Code, Request, Status};

use super::changes::{Changes, Replayed, RestoreTime, exact_utc, replay};
use super::closed_shards::ClosedShards;
use super::connections::{Connections, NodeConnection, REFUSALS, describe};
use super::directory::BackupDirectory;
use super::fit;
use super::key_filter::KeyFilter;
use super::part_batches::{Entries, PartBatches, SORT_LIMITS, choose_temp_dir, request_kind};
use super::reservation::with_reserved;
use super::restore_settings::{RestoredSettings, SettingKind, SettingsPlan};
use super::store::Location;
use super::verify::Inventory;
use crate::cluster_clock;
use crate::connection::target::{Target, denial, refused};
use crate::exit::{Error, after_output};
use crate::interrupt::unless_interrupted;
use crate::progress::Progress;
use crate::render::count_lines;

/// Deadline of one request. The node retries within it, and then says which entries are left.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The command gives up after this long without a restored key.
const STALLED_MAX: Duration = Duration::from_secs(300);
/// Pause after a request that left entries unfinished.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Requests in flight.
const IN_FLIGHT_MAX: usize = 8;

#[derive(Debug, clap::Args)]
pub struct RestoreArgs {
    /// Restore this time from the directory of `backup follow`: one that `backup list` shows, "10m ago", or latest
    #[arg(long, value_name = "TIME")]
    until: Option<RestoreTime>,
    #[command(flatten)]
    filter: KeyFilter,
    /// Restore only the keys of the closed shards, which then open. The other shards stay as they are
    #[arg(long, conflicts_with_all = ["pattern", "database"])]
    closed_only: bool,
    /// Overwrite the keys that exist. Keys that the backup lacks stay
    #[arg(long)]
    replace: bool,
    /// Restore even if the cluster must evict keys to make room
    #[arg(long)]
    allow_eviction: bool,
    /// Restore the saved settings too: all, or some, as in --settings=policy,users
    #[arg(long, value_name = "NAME,...", value_enum, value_delimiter = ',', num_args = 0..=1,
          require_equals = true, default_missing_value = "all")]
    settings: Vec<SettingKind>,
}

/// The result of `raftcache backup restore`, also as JSON. The first four counts add up to the backup's keys.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Restored {
    /// The instant that `--until` has chosen.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until_unix_ms: Option<u64>,
    pub written: u64,
    /// Keys that exist, and stay as they are.
    pub present: u64,
    /// Keys that have expired since the backup.
    pub expired: u64,
    /// Keys that the cluster refuses.
    pub refused: u64,
    /// The reason of one refusal.
    pub why: Option<String>,
    /// Locks in the backup, which are never restored.
    pub locks: u64,
    /// Keys that the cluster evicted meanwhile: restored ones, or its own. With `--closed-only`, those of the closed shards.
    pub evicted: u64,
    /// The closed shards that have opened.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub opened: Vec<ShardId>,
    /// `None` if the backup has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub libraries: Option<RestoredLibraries>,
    /// `None` if they could not be compared.
    pub settings: Option<RestoredSettings>,
}

/// The result of `raftcache backup restore` for the libraries of functions, also as JSON.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct RestoredLibraries {
    pub written: u64,
    pub present: u64,
    /// The reason of each refusal.
    pub refused: Vec<String>,
}

impl Restored {
    fn done(&self) -> u64 {
        self.written + self.present + self.refused
    }

    fn is_complete(&self, allow_eviction: bool) -> bool {
        self.refused == 0
            && self.libraries.as_ref().is_none_or(|all| all.refused.is_empty())
            && self.settings.as_ref().is_none_or(|all| all.lost_scripts == 0)
            && (self.evicted == 0 || allow_eviction)
    }

    fn lose(&mut self, why: String) {
        self.refused += 1;
        self.why = Some(why);
    }

    /// Counts the answer to a request. Adds the entries that have to be sent again to `retries`, and returns the reason
    /// if the request failed.
    fn count(
        &mut self,
        mut entries: Entries,
        answer: Result<pb::RestoreResponse, Status>,
        retries: &mut VecDeque<Entries>,
    ) -> Option<String> {
        match answer {
            Ok(answer) => {
                self.written += answer.written;
                self.present += answer.present;
                if answer.refused > 0 {
                    self.refused += answer.refused;
                    self.why = Some(answer.refusal);
                }
                if answer.unfinished.is_empty() {
                    return None;
                }
                let left = answer.unfinished.iter().filter_map(|at| entries.get(*at as usize));
                retries.push_back(left.cloned().collect());
                Some(answer.unfinished_because)
            }
            // The message is longer than the node's `clients.message_max`.
            Err(status) if status.code() == Code::OutOfRange => {
                if entries.len() > 1 {
                    let second = entries.split_off(entries.len() / 2);
                    retries.extend([entries, second]);
                } else {
                    self.lose(format!("{} (clients.message_max)", status.message()));
                }
                None
            }
            Err(status) => {
                retries.push_back(entries);
                Some(describe(&status))
            }
        }
    }

    fn text(&self) -> String {
        let Restored { written, present, expired, refused, why, locks, evicted, libraries, .. } =
            self;
        let mut text = format!("restored {written} keys");
        text += &self
            .until_unix_ms
            .map_or("\n".to_owned(), |unix_ms| format!(" as of {}\n", exact_utc(unix_ms)));
        if written + present + expired + refused + locks == 0 {
            text += "the backup has no key, or none that --match and --database choose\n";
        }
        text += &count_lines(&[
            (*present, "were there already and stay as they are"),
            (*expired, "have expired since the backup"),
            (*locks, "locks are not restored: they may have other owners by now"),
            (*evicted, "keys were EVICTED meanwhile"),
        ]);
        if let Some(why) = why {
            text += &format!("{refused} are LOST: {why}\n");
        }
        self.opened.iter().for_each(|shard| text += &format!("{shard} is open again\n"));
        if let Some(RestoredLibraries { written, present, refused }) = libraries {
            text += &format!(
                "restored {written} libraries of functions; {present} were there already\n"
            );
            refused.iter().for_each(|why| text += &format!("a library is LOST: {why}\n"));
        }
        text + &self.settings.as_ref().map(RestoredSettings::text).unwrap_or_default()
    }
}

/// Restores the absent keys from the backup in `dir` and writes the counts. Exit code 1 if the cluster permanently
/// refuses keys, or evicts without `allow_eviction`.
///
/// # Errors
/// If the cluster is a follower, or the backup is incomplete, damaged or too large; no key was written then. If the
/// import stalls; the command can then be repeated.
pub async fn run_restore(
    target: &Target,
    dir: &Location,
    args: RestoreArgs,
) -> anyhow::Result<ExitCode> {
    let mut progress = Progress::on_stderr();
    let Some(time) = args.until else {
        let directory = BackupDirectory::open(dir)?;
        if directory.manifest().is_base() {
            eprintln!(
                "warning: this restores only the base; --until latest adds the changes since"
            );
        }
        let connections = writable_cluster(target).await?;
        return Box::pin(restore(target, connections, directory, args, progress)).await;
    };
    // First, because "10m ago" counts from the cluster's time.
    let connections = writable_cluster(target).await?;
    let (changes, point) = Changes::find(dir, time)?;
    let Replayed { directory, temporary: _temporary } =
        replay(&changes, &point, &mut progress).context("nothing was restored")?;
    unless_interrupted(Box::pin(restore(target, connections, directory, args, progress))).await
}

async fn writable_cluster(target: &Target) -> anyhow::Result<Connections<'_>> {
    let connections = Connections::discover(target).await?;
    // A follower would take the settings, but refuse every key.
    if connections.is_follower() {
        let problem =
            "the cluster is a read-only follower; raftcache follow promote makes it writable";
        return Err(Error::Usage(format!("{problem} (nothing was restored)")).into());
    }
    Ok(connections)
}

async fn restore(
    target: &Target,
    mut connections: Connections<'_>,
    directory: BackupDirectory,
    RestoreArgs { until, filter, closed_only, replace, allow_eviction, settings }: RestoreArgs,
    mut progress: Progress<'_>,
) -> anyhow::Result<ExitCode> {
    let closed = ClosedShards::find(target, &filter, replace).await?;
    let filter =
        if closed_only { filter.within(closed.slots(&mut connections).await?) } else { filter };
    let directory = directory.filtered(filter);
    let temp_dir = choose_temp_dir(&std::env::temp_dir(), &directory, SORT_LIMITS);
    let inventory = Inventory::verify(&directory, &mut progress).await?;
    let node = connections.first(&connections.all_addrs(), accepts_restore).await;
    let node =
        node.map_err(|problems| Error::Unavailable(format!("no node can restore ({problems})")))?;
    let plan = SettingsPlan::new(&connections, &directory, &settings).await?;
    if let Some(plan) = &plan {
        plan.before_keys(&connections, &node, allow_eviction).await?;
    }
    let (before, reserved) = match allow_eviction {
        true => (fit::check(&node, Vec::new()).await?, None),
        false => fit::check_backup(&node, &directory, &inventory, replace).await?,
    };
    if !allow_eviction {
        inventory.check_collections(before.collection_bytes_max)?;
    }
    fit::refuse_shortage(&before)?;
    // Without `--settings`, the first change to the cluster. Every check comes before it.
    let raise = target.request(pb::VersionsRaiseRequest { above: inventory.version.0 });
    node.admin().versions_raise(raise).await.map_err(|status| refused(&status, "restored"))?;
    let until_unix_ms = until.map(|_| directory.manifest().begun_unix_ms);
    let restored = Restored { until_unix_ms, locks: inventory.counts.locks, ..Restored::default() };
    let mode = ImportMode { replace, reaches_closed: !closed.is_empty() };
    let mut importer =
        Importer { connections: &connections, node: node.clone(), mode, progress, restored };
    let work = Box::pin(importer.import_all(&directory, &inventory, temp_dir.as_deref()));
    match reserved {
        Some(bytes) => {
            let recheck = async { fit::refuse_shortage(&fit::check(&node, bytes.clone()).await?) };
            with_reserved(&connections, bytes.clone(), recheck, work).await?;
        }
        None => work.await?,
    }
    let Importer { mut restored, progress, .. } = importer;
    drop(progress);
    let check = async |node: NodeConnection, _| {
        fit::check(&node, Vec::new()).await.map_err(|error| error.to_string())
    };
    let after = connections.first(&connections.all_addrs(), check).await.map_err(|problems| {
        Error::Unavailable(format!(
            "all keys were sent, but no node says whether any was evicted ({problems})"
        ))
    })?;
    let mut evicted = after.usage.evicted_since(&before.usage);
    evicted.retain(|shard, _| !closed_only || closed.contains(*shard));
    restored.evicted = evicted.into_values().sum();
    restored.expired = inventory.counts.keys.saturating_sub(restored.done());
    if let Some(plan) = plan {
        let rest = plan.after_keys(&connections).await;
        restored.settings =
            Some(rest.with_context(|| restored.text() + "stopped at the settings")?);
    }
    let is_complete = restored.is_complete(allow_eviction);
    restored.opened =
        closed.open(&connections, is_complete).await.with_context(|| restored.text())?;
    after_output(target.show(&restored, Restored::text), is_complete)
}

/// The metadata of every batch.
#[derive(Clone, Copy, Default)]
struct ImportMode {
    replace: bool,
    reaches_closed: bool,
}

/// Sends batches to one node, and changes to another when that one fails.
struct Importer<'a, 'p> {
    connections: &'a Connections<'a>,
    node: NodeConnection,
    mode: ImportMode,
    progress: Progress<'p>,
    restored: Restored,
}

impl Importer<'_, '_> {
    async fn import_all(
        &mut self,
        directory: &BackupDirectory,
        inventory: &Inventory,
        temp_dir: Option<&Path>,
    ) -> anyhow::Result<()> {
        let parts = &directory.manifest().parts;
        for code in &inventory.libraries {
            self.import_library(code, parts.len()).await?;
        }
        for (part, at) in parts.iter().zip(1..) {
            let left = parts.len() + 1 - at;
            self.progress.show(left, format!("part {at} of {}", parts.len()))?;
            let scanner = directory.scan(part).await.with_context(|| self.stopped())?;
            let sorted = PartBatches::sort(scanner, SORT_LIMITS, temp_dir.map(Path::to_owned));
            let batches = sorted.await.with_context(|| self.stopped())?;
            self.import_part(batches, left).await?;
        }
        Ok(())
    }

    fn stopped(&self) -> String {
        format!("stopped after {} keys", self.restored.written)
    }

    /// Sends a library until it is counted.
    async fn import_library(&mut self, code: &Bytes, parts_left: usize) -> anyhow::Result<()> {
        let began = now();
        loop {
            let request =
                request_in(Database::ZERO, pb::RestoreLibraryRequest { code: code.clone() });
            let answer = self.node.admin().restore_library(request).await;
            let (counts, addr) = (self.restored.libraries.get_or_insert_default(), &self.node.addr);
            match answer {
                Ok(answer) if answer.get_ref().written => counts.written += 1,
                Ok(_) => counts.present += 1,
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

    /// Imports all batches in their order. `parts_left` is for the progress bar.
    async fn import_part(
        &mut self,
        mut batches: PartBatches,
        parts_left: usize,
    ) -> anyhow::Result<()> {
        while !batches.is_done() {
            for _ in self.import(std::iter::from_fn(|| batches.next_batch()), parts_left).await? {
                self.restored.lose("the shard found a collection damaged".to_owned());
            }
            if let Some(entry) = batches.next_tree().await.with_context(|| self.stopped())?
                && let ExportedForm::Tree(tree) = &entry.form
            {
                self.import_pieces(&entry, PieceSource::new(tree.clone()), parts_left).await?;
            }
        }
        Ok(())
    }

    /// Sends the pieces that the shard asks for, until the key is counted.
    async fn import_pieces(
        &mut self,
        entry: &ExportedEntry,
        mut pieces: PieceSource,
        parts_left: usize,
    ) -> anyhow::Result<()> {
        let mut needed = Some(0);
        while let Some(number) = needed.take() {
            match pieces.piece(number) {
                Ok(piece) => {
                    let batch = std::iter::once(vec![entry.with_piece(piece)]);
                    needed = self.import(batch, parts_left).await?.pop();
                }
                Err(error) => self.restored.lose(error.to_string()),
            }
        }
        Ok(())
    }

    /// Sends each batch until it is answered. Returns the numbers of the pieces that incomplete collections need.
    async fn import(
        &mut self,
        mut batches: impl Iterator<Item = Entries>,
        parts_left: usize,
    ) -> anyhow::Result<Vec<u64>> {
        let mut needed = Vec::new();
        let (mut in_flight, mut retries) = (FuturesUnordered::new(), VecDeque::new());
        let mut progressed_at = now();
        loop {
            while in_flight.len() < IN_FLIGHT_MAX
                && let Some(entries) = retries.pop_front().or_else(|| batches.next())
            {
                in_flight.push(send(self.node.clone(), entries, self.mode));
            }
            let Some((addr, entries, answer)) = in_flight.next().await else { return Ok(needed) };
            let answer = answer.map(|(counts, next_pieces)| {
                needed.extend(next_pieces);
                counts
            });
            if let Some(denial) = answer.as_ref().err().and_then(|status| denial(&addr, status)) {
                return Err(anyhow::Error::from(denial).context(self.stopped()));
            }
            let done = self.restored.done();
            let failure = self.restored.count(entries, answer, &mut retries);
            if self.restored.done() > done {
                progressed_at = now();
            }
            let Some(failure) = failure else { continue };
            if now() - progressed_at > STALLED_MAX {
                let written = self.restored.written;
                let text = format!("stopped after {written} keys, run it again: {addr}: {failure}");
                return Err(Error::Unavailable(text).into());
            }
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
async fn accepts_restore(node: NodeConnection, _: StatusPage) -> Result<NodeConnection, String> {
    match send(node.clone(), Vec::new(), ImportMode::default()).await.2 {
        Ok(_) => Ok(node),
        // Every node would deny it. The next call ends the command with that error.
        Err(status) if status.code() == Code::PermissionDenied => Ok(node),
        Err(status) => Err(describe(&status)),
    }
}

/// A request whose keys belong to this database.
pub(super) fn request_in<T>(database: Database, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(REQUEST_TIMEOUT);
    if database != Database::ZERO {
        request.metadata_mut().insert(DATABASE_METADATA, u16::from(database.number()).into());
    }
    request
}

/// Returns the node's address and the entries with the answer: the counts, and the pieces that are needed next.
async fn send(
    node: NodeConnection,
    entries: Entries,
    mode: ImportMode,
) -> (String, Entries, Result<(pb::RestoreResponse, Vec<u64>), Status>) {
    let now_unix_ms = cluster_clock::now_ms();
    let message =
        pb::RestoreRequest { entries: entries.iter().map(message).collect(), now_unix_ms };
    let (database, is_string) = entries.first().map_or((Database::ZERO, true), request_kind);
    let mut request = request_in(database, message);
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
    (node.addr, entries, answer)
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
            unfinished: vec![1, 3],
            unfinished_because: "overloaded".to_owned(),
            ..Default::default()
        };
        let failure = restored.count(entries(&[0, 1, 2, 3]), Ok(partly), &mut retries);
        assert_eq!(failure.as_deref(), Some("overloaded"));
        let lost = Err(Status::unavailable("reset"));
        assert_eq!(restored.count(entries(&[4]), lost, &mut retries).as_deref(), Some("reset"));
        let too_long = || Err(Status::out_of_range("too long"));
        assert_eq!(restored.count(entries(&[5, 6, 7]), too_long(), &mut retries), None);
        assert_eq!(restored.count(entries(&[8]), too_long(), &mut retries), None);
        assert_eq!(retries, [entries(&[1, 3]), entries(&[4]), entries(&[5]), entries(&[6, 7])]);
        assert_eq!((restored.written, restored.present, restored.refused), (1, 1, 1));
        assert!(restored.text().ends_with("1 are LOST: too long (clients.message_max)\n"));
    }
}
