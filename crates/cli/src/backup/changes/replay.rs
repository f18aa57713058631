//! Replays the changes up to a cut, one shard at a time, and writes the result as a temporary backup. All calls block.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, BufWriter, Read as _, Seek as _, Write as _};

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use raftcache_base::log_backup::replay::ShardReplay;
use raftcache_base::log_backup::{CutShard, LogChunk, ShardLog};
use raftcache_core::shard::follower::incomplete_slots;
use raftcache_core::shard::machine::Machine;
use raftcache_core::shard::snapshot::record::{Chunk, Header};
use raftcache_core::shard::snapshot::restore::MachineRestorer;
use raftcache_core::text::units::size;
use raftcache_core::types::limits::SNAPSHOT_CHUNK_BYTES;
use tempfile::TempDir;

use super::segment::Record;
use super::{Changes, RestorePoint};
use crate::backup::counts::KeyCounts;
use crate::backup::directory::{BackupDirectory, BackupPart};
use crate::backup::manifest::BASE_FILE;
use crate::backup::part_batches::{has_room, temporary_error};
use crate::exit::Error;
use crate::interrupt;
use crate::progress::Progress;

/// The state at a cut. Its files are removed with it.
pub struct Replayed {
    pub directory: BackupDirectory,
    pub temporary: TempDir,
}

/// # Errors
/// If a file is damaged or missing, or the result is not the state that the cluster had; at a signal.
pub fn replay(
    changes: &Changes,
    point: &RestorePoint,
    progress: &mut Progress<'_>,
) -> anyhow::Result<Replayed> {
    // A signal must not leave the keys in a temporary directory.
    interrupt::listen()?;
    let (base, cut) = (&changes.directory, &point.cut);
    let temporary = temporary_directory(changes, point)?;
    let mut directory =
        BackupDirectory::begin(temporary.path(), &base.manifest().cluster_id, cut.unix_ms)?;
    for name in base.manifest().attachments.keys().filter(|name| *name != BASE_FILE) {
        directory.attach(name, &base.attachment(name)?.unwrap_or_default())?;
    }
    let (mut spools, libraries) = split(changes, point, &temporary, progress)?;
    if let Some(payload) =
        libraries.map_or_else(|| base.libraries_payload(), |payload| Ok(Some(payload.into())))?
    {
        directory.set_libraries(&payload)?;
    }
    for (at, number) in cut.shards.iter().zip(1..) {
        progress.show(
            cut.shards.len() + 1 - number,
            format!("replaying shard {number} of {}", cut.shards.len()),
        )?;
        let spool = spools.remove(&at.log).context("the cut names a shard twice")?;
        let machine = replay_shard(changes, at, spool);
        let machine =
            machine.with_context(|| format!("cannot replay {} of {}", at.log, base.location()))?;
        write_part(&mut directory, at.log, machine, cut.unix_ms)?;
    }
    directory.end(cut.unix_ms)?;
    Ok(Replayed { directory, temporary })
}

/// In `TMPDIR`, or else beside a local base, because the container image has no `/tmp`.
fn temporary_directory(changes: &Changes, point: &RestorePoint) -> anyhow::Result<TempDir> {
    let last =
        changes.segments[..point.segments].last().map(|name| changes.header(name)).transpose()?;
    let bytes = changes.directory.manifest().bytes() + last.map_or(0, |header| header.total_bytes);
    let (preferred, location) = (std::env::temp_dir(), changes.directory.location());
    let mut candidates = [&*preferred].into_iter().chain(location.directory());
    let Some(parent) = candidates.find(|dir| has_room(dir, bytes)) else {
        let (size, preferred) = (size::print_rounded(bytes), preferred.display());
        bail!(Error::Unavailable(format!(
            "cannot write {size} to {preferred}; set TMPDIR to a directory with that room"
        )));
    };
    Ok(tempfile::Builder::new()
        .prefix(".raftcache-replay-")
        .tempdir_in(parent)
        .map_err(temporary_error)?)
}

/// The chunks of one log, each behind its length, in a file without a name.
type Spool = BufWriter<File>;

/// Reads the segments once. Returns the chunks of each shard of the cut, and the libraries if they have changed.
fn split(
    changes: &Changes,
    point: &RestorePoint,
    temporary: &TempDir,
    progress: &mut Progress<'_>,
) -> anyhow::Result<(BTreeMap<ShardLog, Spool>, Option<Bytes>)> {
    let (mut spools, mut libraries) = (BTreeMap::new(), None);
    for at in &point.cut.shards {
        spools.insert(
            at.log,
            BufWriter::new(tempfile::tempfile_in(temporary).map_err(temporary_error)?),
        );
    }
    for (done, segment) in changes.open_all(&changes.segments[..point.segments]).enumerate() {
        interrupt::check()?;
        progress.show(
            point.segments - done,
            format!("reading the changes, {} %", 10 * done / point.segments * 10),
        )?;
        for record in segment.read()?.records {
            match record {
                Record::Chunk(log, chunk) => {
                    let Some(spool) = spools.get_mut(&log) else { continue };
                    let length = (chunk.len() as u64).to_le_bytes();
                    spool
                        .write_all(&length)
                        .and_then(|()| spool.write_all(&chunk))
                        .map_err(temporary_error)?;
                }
                Record::Libraries(unix_ms, payload)
                    if (changes.base.cut.unix_ms..=point.cut.unix_ms).contains(&unix_ms) =>
                {
                    libraries = Some(payload);
                }
                Record::Libraries(..) => {}
            }
        }
    }
    Ok((spools, libraries))
}

fn next_chunk(spool: &mut BufReader<File>) -> io::Result<Option<Bytes>> {
    if spool.fill_buf()?.is_empty() {
        return Ok(None);
    }
    let mut length = [0; 8];
    spool.read_exact(&mut length)?;
    let mut chunk = vec![0; u64::from_le_bytes(length) as usize];
    spool.read_exact(&mut chunk).map(|()| Some(chunk.into()))
}

fn replay_shard(changes: &Changes, at: &CutShard, spool: Spool) -> anyhow::Result<Box<Machine>> {
    let rewound = spool
        .into_inner()
        .map_err(io::Error::from)
        .and_then(|mut file| file.rewind().map(|()| file));
    let mut spool = BufReader::new(rewound.map_err(temporary_error)?);
    let mut shard = ShardReplay::new(load_base(changes, at.log)?);
    while shard.index() != Some(at.index)
        && let Some(chunk) = next_chunk(&mut spool).map_err(temporary_error)?
    {
        interrupt::check()?;
        shard.push(LogChunk::decode(chunk)?, at.index)?;
    }
    let (index, machine) = shard.applied.context("it has no snapshot")?;
    ensure!(index == at.index, "the entries from {} to {} are missing", index + 1, at.index);
    ensure!(
        at.digest.is_none_or(|digest| digest == machine.digest()),
        "the result differs from the cluster's state at index {index}"
    );
    Ok(machine)
}

/// The shard's snapshot in the base, and its index.
fn load_base(changes: &Changes, log: ShardLog) -> anyhow::Result<Option<(u64, Box<Machine>)>> {
    let at = changes.base.cut.shards.iter().find(|at| at.log == log);
    let part = changes.directory.manifest().parts.iter().find(|part| part.shard == log.shard);
    let Some((at, part)) = at.zip(part) else { return Ok(None) };
    let (mut file, mut restorer) = (changes.directory.part_file(part)?, MachineRestorer::new());
    let damaged = || format!("{} is damaged", part.name());
    while let Some(chunk) = file.next_chunk()? {
        interrupt::check()?;
        restorer.push(chunk).with_context(damaged)?;
    }
    let machine = Box::new(restorer.finish().with_context(damaged)?);
    file.check_digest(machine.digest())?;
    Ok(Some((at.index, machine)))
}

fn write_part(
    directory: &mut BackupDirectory,
    log: ShardLog,
    mut machine: Box<Machine>,
    taken_unix_ms: u64,
) -> anyhow::Result<()> {
    let (shard, slots) = (log.shard, machine.ownership().owned().clone());
    let (number, mut writer) = directory.begin_part(shard)?;
    let (mut counts, mut follower) = (KeyCounts::default(), None);
    machine.snapshot_begin();
    while let Some(bytes) = machine.snapshot_chunk(SNAPSHOT_CHUNK_BYTES) {
        interrupt::check()?;
        let mut chunk = Chunk::open(bytes.clone())?;
        if chunk.sequence == 0 {
            Header::decode(&mut chunk.records, chunk.level)?;
        }
        follower = follower.or(counts.add_records(chunk.records, &slots, machine.log_time_ms())?);
        writer.append_chunk(bytes)?;
    }
    if follower.map(incomplete_slots).transpose()?.is_some_and(|some| some.intersects(&slots)) {
        let problem =
            "the follower cluster had copied some slots only in part; choose another time";
        bail!(Error::Usage(format!("{log}: {problem}")));
    }
    let KeyCounts { keys, bytes, .. } = counts;
    let (version, digest) = (machine.version(), machine.digest());
    directory.add(
        BackupPart { shard, number, slots, taken_unix_ms, keys, bytes, version, digest },
        writer,
    )
}

/// Reads every segment, and checks that no log has a hole. Returns the bytes of the changes.
///
/// # Errors
/// Names the first segment that is damaged or missing.
pub fn check_logs(changes: &Changes) -> anyhow::Result<u64> {
    changes.check_none_missing()?;
    let mut ends = BTreeMap::from_iter(changes.base.cut.shards.iter().map(|at| (at.log, at.index)));
    let mut total_bytes = 0;
    for opened in changes.open_all(&changes.segments) {
        interrupt::check()?;
        let (name, segment) = (opened.name, opened.read()?);
        for record in segment.records {
            let Record::Chunk(log, chunk) = record else { continue };
            let end = ends.entry(log).or_default();
            match LogChunk::decode(chunk).with_context(|| format!("{name} is damaged"))? {
                LogChunk::Entries { first_index, entries } => {
                    ensure!(first_index <= *end + 1, "{name} lacks entry {} of {log}", *end + 1);
                    *end = (*end).max(first_index + entries.len() as u64 - 1);
                }
                LogChunk::Snapshot { index, .. } => *end = index.max(*end),
                LogChunk::Purged => {}
            }
        }
        total_bytes = segment.header.total_bytes;
    }
    Ok(total_bytes)
}
