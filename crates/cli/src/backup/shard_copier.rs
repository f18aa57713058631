//! Copies the shards into a backup, from the nodes that lead them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use raftcache_admin_model::StatusPage;
use raftcache_base::log_backup::Cut;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::task::spawn_blocking;
use raftcache_client::pb;
use raftcache_client::shared::error_detail::detail_of;
use raftcache_core::shard::follower::incomplete_slots;
use raftcache_core::shard::snapshot::record::{Chunk, Header};
use raftcache_core::types::{GroupId, ShardId, SlotSet, Version};
use raftcache_storage::snapshot::files::build_allowance;
use tokio::time::timeout;
use tonic::{Request, Status, Streaming};

use super::connections::{Connections, NodeConnection, describe};
use super::counts::KeyCounts;
use super::directory::{BackupDirectory, BackupPart};
use crate::cluster_clock;
use crate::connection::target::{denial, json};
use crate::exit::Error;
use crate::poll::poll_until;
use crate::progress::Progress;

/// Timeout for the leader's confirmation of its leadership, and for each later chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);
/// The leader writes a snapshot before it sends the first chunk. A large shard gets its `build_allowance` on top.
const FIRST_CHUNK_TIMEOUT: Duration = Duration::from_secs(1_800);
/// Pause after a round that copied nothing.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// The command gives up after this long without progress.
const STALLED_MAX: Duration = Duration::from_secs(300);
/// The shorter limit when a needed node is unreachable from here: waiting rarely helps.
const UNREACHABLE_MAX: Duration = Duration::from_secs(30);
const PER_SHARD_HINT: &str =
    "; --per-shard needs less disk space and resumes, but may copy half a transaction";

/// Why a shard cannot be copied now.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Obstacle {
    text: String,
    /// No address leads to the node that is needed.
    unreachable: bool,
}

impl Obstacle {
    fn of(self, shard: ShardId) -> Self {
        Obstacle { text: format!("shard {}: {}", shard.0, self.text), ..self }
    }
}

impl From<String> for Obstacle {
    fn from(text: String) -> Self {
        Obstacle { text, unreachable: false }
    }
}

/// The time since a backup last made progress.
struct StallTimer {
    progressed_at: Instant,
    unreachable_since: Option<Instant>,
}

impl StallTimer {
    fn start() -> Self {
        StallTimer { progressed_at: now(), unreachable_since: None }
    }

    /// Records a round that copied none of the `missing` slots. Fails if the command should give up.
    fn check(&mut self, obstacle: Obstacle, missing: usize, hint: &str) -> Result<(), Error> {
        let Obstacle { text, unreachable } = obstacle;
        self.unreachable_since = unreachable.then(|| self.unreachable_since.unwrap_or_else(now));
        if self.unreachable_since.is_some_and(|since| now() - since > UNREACHABLE_MAX)
            || now() - self.progressed_at > STALLED_MAX
        {
            let hint = if unreachable { "" } else { hint };
            let text = format!("{missing} slots are missing, run it again: {text}{hint}");
            return Err(Error::Unavailable(text));
        }
        Ok(())
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CopyMode {
    /// One instant of all shards.
    Instant,
    /// One instant, for a command that has no `--per-shard`.
    Export,
    /// One instant, and its cut.
    Base,
    PerShard,
}

/// A backup that is being written.
struct ShardCopier<'a, 'b, 'p> {
    connections: &'b mut Connections<'a>,
    directory: &'b mut BackupDirectory,
    progress: &'b mut Progress<'p>,
    mode: CopyMode,
    cut: Option<Cut>,
    /// The obstacle that was reported last for each shard, so that it is not repeated.
    reported: BTreeMap<ShardId, Obstacle>,
    /// How often a node has refused a snapshot as it does when another backup runs.
    collisions: u32,
}

/// Copies all slots that the directory lacks. Returns the cut of a base.
pub(super) async fn copy_shards(
    connections: &mut Connections<'_>,
    directory: &mut BackupDirectory,
    mode: CopyMode,
    progress: &mut Progress<'_>,
) -> anyhow::Result<Option<Cut>> {
    let reported = BTreeMap::new();
    let mut copier =
        ShardCopier { connections, directory, progress, mode, cut: None, reported, collisions: 0 };
    copier.copy_all().await.map(|()| copier.cut)
}

impl ShardCopier<'_, '_, '_> {
    async fn copy_all(&mut self) -> anyhow::Result<()> {
        if self.mode != CopyMode::PerShard {
            // A snapshot of the instant can be read only once, so a broken connection costs all parts.
            self.connections.outlast_stalls(CHUNK_TIMEOUT);
        }
        // A run that was interrupted while it verified has left all parts, of an earlier time.
        if self.mode != CopyMode::PerShard && self.directory.missing().is_empty() {
            self.directory.restart(cluster_clock::now_ms())?;
        }
        let mut stall = StallTimer::start();
        poll_until(RETRY_PAUSE, async |_| {
            while !self.directory.missing().is_empty() {
                let missing = self.directory.missing().len();
                let obstacle = self.copy_round().await?;
                if self.directory.missing().len() < missing {
                    stall = StallTimer::start();
                    continue;
                }
                let obstacle = obstacle.unwrap_or_else(|| "no shard owns them".to_owned().into());
                stall.check(
                    obstacle,
                    missing,
                    if self.mode == CopyMode::Instant { PER_SHARD_HINT } else { "" },
                )?;
                return Ok(None);
            }
            Ok(Some(()))
        })
        .await
    }

    /// Tries each shard once that owns missing slots. Returns the last obstacle.
    async fn copy_round(&mut self) -> anyhow::Result<Option<Obstacle>> {
        let routing = match self.connections.routing().await {
            Ok(routing) => routing,
            Err(problems) => {
                let text = format!("no node answers ({problems})");
                let left = self.directory.missing().len();
                self.progress.show(left, format!("retrying: {text}"))?;
                return Ok(Some(Obstacle { text, unreachable: true }));
            }
        };
        if self.mode != CopyMode::PerShard {
            let Err(obstacle) = self.copy_instant(&routing).await? else { return Ok(None) };
            let left = self.directory.missing().len();
            self.progress.show(left, format!("retrying {}", obstacle.text))?;
            return Ok(Some(obstacle));
        }
        let (owners, mut last) = (owners(&routing, &self.directory.missing()), None);
        for placement in routing.shards.iter().filter(|shard| owners.contains(&shard.shard_id)) {
            let shard = ShardId(placement.shard_id.try_into().context("bad routing table")?);
            let left = self.directory.missing().len();
            if left == 0 {
                break;
            }
            if !self.reported.contains_key(&shard) {
                self.show_next(shard)?;
            }
            let Err(obstacle) = self.copy_shard(shard, placement).await? else { continue };
            let obstacle = obstacle.of(shard);
            if self.reported.insert(shard, obstacle.clone()).as_ref() != Some(&obstacle) {
                self.progress.show(left, format!("retrying {}", obstacle.text))?;
            }
            last = Some(obstacle);
        }
        Ok(last)
    }

    /// Copies all shards as of one instant, or none.
    async fn copy_instant(
        &mut self,
        routing: &pb::RoutingResponse,
    ) -> anyhow::Result<Result<(), Obstacle>> {
        // First, so that no snapshots are written in vain.
        let (owners, mut leaders) = (owners(routing, &SlotSet::all()), Vec::new());
        for placement in routing.shards.iter().filter(|shard| owners.contains(&shard.shard_id)) {
            let shard = ShardId(placement.shard_id.try_into().context("bad routing table")?);
            match self.leader(shard, placement).await {
                Ok(leader) => leaders.push((shard, leader)),
                Err(obstacle) => return Ok(Err(obstacle.of(shard))),
            }
        }
        let (began, collisions, shards) = (now(), self.collisions, leaders.len());
        let (_, (node, _)) = leaders.first().context("bad routing table")?;
        let begun_unix_ms = cluster_clock::now_ms();
        let backup_id = match self.begin(node).await? {
            Ok(backup_id) => backup_id,
            Err(status) => return Ok(Err(problem_of(node, &status)?.into())),
        };
        self.directory.restart(begun_unix_ms)?;
        let mut failure = Obstacle::from("after a move of slots".to_owned());
        for (shard, leader) in leaders {
            self.show_next(shard)?;
            let Err(obstacle) = self.copy_from(shard, leader, Some(backup_id)).await? else {
                continue;
            };
            failure = obstacle.of(shard);
            // After a move, the node may never have had the snapshot.
            if self.collisions > collisions
                && let Ok(current) = self.connections.routing().await
                && snapshot_node(&current, shard) != snapshot_node(routing, shard)
            {
                self.collisions = collisions;
                failure = Obstacle::from("its slots or its leader have moved".to_owned()).of(shard);
                // If the shard was empty at the instant, the others have all slots.
                if snapshot_node(&current, shard).is_none() {
                    continue;
                }
            }
            break;
        }
        if self.directory.missing().is_empty() {
            return Ok(Ok(()));
        }
        let copied = self.directory.manifest().parts.len();
        self.directory.discard_parts()?;
        if self.collisions > collisions {
            let copy_time = (now() - began).mul_f64(shards as f64 / copied.max(1) as f64);
            let pause = collision_pause(copy_time, collisions);
            let text = format!("waiting {} s: another backup may be running", pause.as_secs());
            self.progress.show(self.directory.missing().len(), text)?;
            tokio::time::sleep(pause).await;
        }
        Ok(Err(failure))
    }

    /// Has the leaders take their snapshots, and returns the backup's id.
    async fn begin(&mut self, node: &NodeConnection) -> anyhow::Result<Result<u64, Status>> {
        if self.mode != CopyMode::Base {
            let begun = node.admin().backup_begin(timed(pb::BackupBeginRequest {})).await;
            return Ok(begun.map(|begun| begun.into_inner().backup_id));
        }
        let begun = node.admin().backup_cut(timed(pb::BackupCutRequest { snapshots: true })).await;
        self.cut = begun.as_ref().ok().map(|begun| json(&begun.get_ref().json)).transpose()?;
        Ok(begun.map(|begun| begun.into_inner().backup_id))
    }

    fn show_next(&mut self, shard: ShardId) -> anyhow::Result<()> {
        let left = self.directory.missing().len();
        self.progress.show(left, format!("{left} slots left, shard {} is next", shard.0))?;
        Ok(())
    }

    /// Copies the missing slots of a shard from its leader.
    async fn copy_shard(
        &mut self,
        shard: ShardId,
        placement: &pb::RoutingShard,
    ) -> anyhow::Result<Result<(), Obstacle>> {
        match self.leader(shard, placement).await {
            Ok(leader) => self.copy_from(shard, leader, None).await,
            Err(obstacle) => Ok(Err(obstacle)),
        }
    }

    async fn copy_from(
        &mut self,
        shard: ShardId,
        (leader, shard_bytes): (NodeConnection, u64),
        backup: Option<u64>,
    ) -> anyhow::Result<Result<(), Obstacle>> {
        let (mut admin, shard_id) = (leader.admin(), u32::from(shard.0));
        // From a leader, because a change of libraries is acknowledged only after all leaders have it.
        if self.directory.manifest().parts.is_empty() {
            match admin.backup_libraries(timed(pb::BackupLibrariesRequest {})).await {
                Ok(answer) => self.directory.set_libraries(&answer.get_ref().payload)?,
                Err(status) => {
                    return Ok(Err(
                        format!("{}: {}", leader.addr, problem_of(&leader, &status)?).into()
                    ));
                }
            }
        }
        let opened = match backup {
            Some(backup_id) => {
                admin.backup_read(timed(pb::BackupReadRequest { backup_id, shard_id })).await
            }
            None => admin.backup(timed(pb::BackupRequest { shard_id })).await,
        };
        let copied = match opened {
            Ok(chunks) => {
                write_part(chunks.into_inner(), shard, shard_bytes, self.directory).await?
            }
            Err(status) => {
                self.collisions += u32::from(is_collision(&status));
                Err(problem_of(&leader, &status)?)
            }
        };
        Ok(copied.map_err(|problem| format!("{}: {problem}", leader.addr).into()))
    }

    /// The leader, and the logical bytes that it holds.
    async fn leader(
        &self,
        shard: ShardId,
        placement: &pb::RoutingShard,
    ) -> Result<(NodeConnection, u64), Obstacle> {
        let leads = async |node: NodeConnection, page: StatusPage| {
            let replicas = &page.status.replicas;
            match replicas.iter().find(|replica| replica.group == GroupId::of_shard(shard)) {
                Some(replica) if replica.role == "leader" => Ok((node, replica.bytes)),
                _ => Err(format!("node {} does not lead it", page.status.node.0)),
            }
        };
        let addrs = self.connections.addrs_of(&placement.replicas);
        let found = self.connections.first(&addrs, leads).await;
        found.map_err(|problems| match placement.leader {
            0 => format!("no leader found ({problems})").into(),
            node => {
                let hint = "if it has another address from here, add that to --addr";
                let text = format!("cannot reach its leader, node {node}; {hint} ({problems})");
                Obstacle { text, unreachable: true }
            }
        })
    }
}

fn timed<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(CHUNK_TIMEOUT);
    request
}

/// Whether the node serves another backup, or no longer has this one's snapshot.
fn is_collision(status: &Status) -> bool {
    detail_of(status)
        .is_some_and(|detail| matches!(&*detail.reason, "resource_exhausted" | "read_failed"))
}

/// The node that a backup's snapshot of the shard would begin on: its leader, or `None` if it has no slots.
fn snapshot_node(routing: &pb::RoutingResponse, shard: ShardId) -> Option<u64> {
    let id = u32::from(shard.0);
    let placement = routing.shards.iter().find(|placement| placement.shard_id == id)?;
    routing.slots.iter().any(|range| range.shard_id == id).then_some(placement.leader)
}

/// A new attempt replaces the snapshots of the other backup, so it waits until that one has probably ended.
fn collision_pause(copy_time: Duration, earlier_collisions: u32) -> Duration {
    let backoff = Duration::from_secs(1 << earlier_collisions.min(6));
    copy_time.max(backoff).min(STALLED_MAX / 4).mul_f64(rand::random_range(1.0..2.0))
}

/// Fails if the user lacks the right: no retry helps then.
fn problem_of(node: &NodeConnection, status: &Status) -> anyhow::Result<String> {
    denial(&node.addr, status).map_or_else(|| Ok(describe(status)), |denial| Err(denial.into()))
}

/// The shards that own some of these slots.
fn owners(routing: &pb::RoutingResponse, slots: &SlotSet) -> BTreeSet<u32> {
    let owner = |slot: u32| {
        let at = routing.slots.partition_point(|range| range.last < slot);
        routing.slots.get(at).map(|range| range.shard_id)
    };
    slots.iter().filter_map(|slot| owner(slot.0.into())).collect()
}

/// Writes a snapshot into a new part. The inner error is one that a retry may overcome.
async fn write_part(
    mut chunks: Streaming<pb::BackupChunk>,
    shard: ShardId,
    shard_bytes: u64,
    directory: &mut BackupDirectory,
) -> anyhow::Result<Result<(), String>> {
    let damaged = || format!("shard {}: the node sent a damaged snapshot", shard.0);
    let first_timeout = FIRST_CHUNK_TIMEOUT + build_allowance(shard_bytes);
    let mut bytes = match next_chunk(&mut chunks, first_timeout).await {
        Ok(bytes) => bytes,
        Err(problem) => return Ok(Err(problem)),
    };
    let taken_unix_ms = cluster_clock::now_ms();
    let mut chunk = Chunk::open(bytes.clone()).with_context(damaged)?;
    let header = Header::decode(&mut chunk.records, chunk.level).with_context(damaged)?;
    let slots = header.ownership.owned().intersection(&directory.missing());
    if slots.is_empty() {
        return Ok(Err("the missing slots are moving".to_owned()));
    }
    let (number, mut writer) = directory.begin_part(shard)?;
    let (mut counts, mut follower) = (KeyCounts::default(), None);
    loop {
        let item =
            counts.add_records(chunk.records, &slots, header.log_time_ms).with_context(damaged)?;
        follower = follower.or(item);
        // Elsewhere, so that the connection answers pings while the store is slow.
        writer = spawn_blocking(move || writer.append_chunk(bytes).map(|()| writer)).await??;
        if chunk.last {
            break;
        }
        bytes = match next_chunk(&mut chunks, CHUNK_TIMEOUT).await {
            Ok(bytes) => bytes,
            Err(problem) => return Ok(Err(problem)),
        };
        chunk = Chunk::open(bytes.clone()).with_context(damaged)?;
    }
    let incomplete = follower.map(incomplete_slots).transpose().with_context(damaged)?;
    if incomplete.is_some_and(|incomplete| incomplete.intersects(&slots)) {
        // Not retried here: each attempt costs a snapshot, and the source may be gone.
        let text = format!(
            "shard {}: the follower has copied some slots only in part; run it again after the copy or a promotion",
            shard.0
        );
        return Err(Error::Unavailable(text).into());
    }
    let (KeyCounts { keys, bytes, .. }, digest) = (counts, header.digest);
    let version = Version(header.version);
    let part = BackupPart { shard, number, slots, taken_unix_ms, keys, bytes, version, digest };
    directory.add(part, writer)?;
    // The node takes one backup at a time: the next request must not overtake the end of this stream.
    Ok(match timeout(CHUNK_TIMEOUT, chunks.message()).await {
        Ok(Ok(Some(_))) => Err("the node sent more than the snapshot".to_owned()),
        // The part is complete, however the stream ends.
        Ok(Ok(None) | Err(_)) | Err(_) => Ok(()),
    })
}

async fn next_chunk(
    chunks: &mut Streaming<pb::BackupChunk>,
    within: Duration,
) -> Result<Bytes, String> {
    match timeout(within, chunks.message()).await {
        Ok(Ok(Some(message))) => Ok(message.chunk),
        Ok(Ok(None)) => Err("the snapshot was cut short".to_owned()),
        Ok(Err(status)) => Err(describe(&status)),
        Err(_) => Err(format!("no data came for {} s", within.as_secs())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_backup_without_progress_fails_after_five_minutes() {
        for (per_shard, unreachable_s, limit_s, hint) in [
            (false, 0..0, 300, PER_SHARD_HINT),
            (true, 0..0, 300, ""),
            (false, 10..40, 300, PER_SHARD_HINT),
            (false, 10..50, 40, ""),
        ] {
            let (mut stall, began) = (StallTimer::start(), now());
            let rounds = poll_until(RETRY_PAUSE, async |_| {
                assert!(began.elapsed() < 2 * STALLED_MAX, "it never gives up");
                let unreachable = unreachable_s.contains(&began.elapsed().as_secs());
                let obstacle = Obstacle { text: "why".to_owned(), unreachable };
                Ok(stall.check(obstacle, 7, if per_shard { "" } else { PER_SHARD_HINT }).err())
            });
            let error = rounds.await.unwrap();
            assert!(matches!(error, Error::Unavailable(_)), "{error:?}");
            assert_eq!(error.to_string(), format!("7 slots are missing, run it again: why{hint}"));
            assert_eq!(began.elapsed().as_secs(), limit_s);
        }
    }
}
