//! Logs the source's feed in one shard of a follower. Runs at the shard's leader.
//!
//! The cursor is the shard's state. So after any failure the feeder reads it again and opens a new stream.

use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use futures_util::stream::FuturesOrdered;
use parking_lot::Mutex;
use raftcache_admin_model::FeederState;
use raftcache_base::runtime::backoff::Backoff;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::log_limit::LogLimit;
use raftcache_base::runtime::watch;
use raftcache_core::cluster::follow_config::FollowConfig;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::feed::Cursor;
use raftcache_core::shard::follower::{FollowPoint, UpdateError, UpdatePacker, is_long_update};
use raftcache_core::shard::machine::Machine;
use raftcache_core::types::libraries::{
    self, AddPolicy, CopiedLibraries, LibraryChange, LibraryEdit,
};
use raftcache_core::types::{
    self, Command, Level, NodeId, RoutingEpoch, SLOTS, ShardId, Slot, SlotSet, Write,
};
use raftcache_raft::shard_group::ShardGroup;
use tokio::time::sleep;

use super::link_format::{LinkMessage, LinkRequest, LinkStep};
use super::source_connection::SourceConnection;
use crate::control::cluster_control::ClusterControl;
use crate::control::source_dialer::SourceAccess;
use crate::metrics::follow_metrics::FollowMetrics;

const PAUSE_FIRST: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// How often a feeder looks whether its shard has got its role and slots.
const IDLE_INTERVAL: Duration = Duration::from_millis(50);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Without events the cursor is logged this often, so that it stays within the source's rings.
const CURSOR_INTERVAL: Duration = Duration::from_secs(1);
/// A stream for some slots ends after this long, even if they have not caught up.
const TURN_MAX: Duration = Duration::from_secs(2);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// A move or an election outdates a stream. Only more failures in a row are reported.
const OUTDATED_MAX: u32 = 4;
/// The stream with this slot also carries the libraries of functions.
const LIBRARIES_SLOT: Slot = Slot(0);

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("{addr}: {problem}")]
    Link { addr: String, problem: String },
    #[error("the stored credentials are unreadable; run raftcache follow start again")]
    Credentials,
    #[error("the source's libraries: {0}")]
    Libraries(#[from] libraries::Error),
    #[error(transparent)]
    Update(#[from] UpdateError),
    #[error(transparent)]
    Cluster(#[from] types::Error),
}

/// A feeder's part of its shard's status.
#[derive(Clone, Debug, Default)]
pub(super) struct FeederReport {
    pub(super) state: FeederState,
    pub(super) problem: Option<String>,
    /// These slots have every write that the source acknowledged before this instant.
    pub(super) fresh: Option<(SlotSet, Instant)>,
}

pub(super) struct Feeder {
    pub(super) node: NodeId,
    pub(super) tables: watch::Receiver<Arc<RoutingTable>>,
    pub(super) shard: ShardId,
    pub(super) group: ShardGroup,
    pub(super) config: FollowConfig,
    pub(super) control: Arc<dyn ClusterControl>,
    pub(super) metrics: FollowMetrics,
    /// Held for moments.
    pub(super) report: Arc<Mutex<FeederReport>>,
}

/// The state that outlasts a stream.
struct Redial {
    access: Option<SourceAccess>,
    backoff: Backoff,
    /// Greetings of other clusters since the last one of the source.
    foreign_greetings: usize,
    /// After `Full`, the slots of each shard of the source get a stream in turn. The deletes of one may free the memory
    /// that another waits for, and a common stream would stop before them each time.
    turns: Vec<SlotSet>,
}

impl Feeder {
    /// Runs until it is dropped. Each shard begins with another address, and each stream takes the next one.
    pub(super) async fn run(&self) {
        let backoff = Backoff::new(PAUSE_FIRST, PAUSE_MAX);
        let mut redial = Redial { access: None, backoff, foreign_greetings: 0, turns: Vec::new() };
        let warnings = LogLimit::new(WARNING_INTERVAL);
        for addr in self.config.addrs.iter().cycle().skip(self.shard.0.into()) {
            let point = self.starting_point().await;
            let turn = redial.turns.pop();
            match self.attempt(addr, &point, turn.as_ref(), &mut redial).await {
                Ok(()) | Err(Error::Update(UpdateError::Full)) if turn.is_some() => continue,
                Ok(()) => {}
                Err(Error::Update(UpdateError::Outdated))
                    if redial.backoff.taken() < OUTDATED_MAX => {}
                Err(error) => {
                    if warnings.allows(()) {
                        tracing::warn!(shard = self.shard.0, %error, "cannot follow the source; will retry");
                    }
                    self.metrics.failures.inc();
                    let is_full = matches!(error, Error::Update(UpdateError::Full));
                    if is_full {
                        redial.turns = point.cursor.slots_by_shard();
                    }
                    let mut report = self.report.lock();
                    report.state =
                        if is_full { FeederState::Full } else { FeederState::Connecting };
                    report.problem = Some(error.to_string());
                }
            }
            sleep(redial.backoff.pause()).await;
        }
    }

    async fn starting_point(&self) -> FollowPoint {
        loop {
            match self.group.replica().with_machine(Machine::follow_point) {
                Some(point) if point.role_epoch != self.config.role.epoch => {}
                // A shard that had no quorum reaches the floor after the table.
                Some(point) if point.level < Level::FLOOR => {}
                Some(point) if point.slots.is_empty() => self.report_progress(&point, Some(now())),
                Some(point) => return point,
                None => {}
            }
            sleep(IDLE_INTERVAL).await;
        }
    }

    /// Reads one stream. With `only`, it has just those slots, and ends once they have caught up.
    async fn attempt(
        &self,
        addr: &str,
        point: &FollowPoint,
        only: Option<&SlotSet>,
        redial: &mut Redial,
    ) -> Result<(), Error> {
        let broken = |problem| Error::Link { addr: addr.to_owned(), problem };
        let access = match &mut redial.access {
            Some(access) => access,
            none => {
                let stored =
                    self.control.follow_secret(point.role_epoch, now() + CALL_TIMEOUT).await?;
                none.insert(SourceAccess::decode(&stored).ok_or(Error::Credentials)?)
            }
        };
        let request = self.link_request(point, only);
        let turn_ends = now() + TURN_MAX;
        let opened = SourceConnection::open(self.control.dialer()?, addr, access, &request).await;
        let (mut connection, source) = opened.map_err(broken)?;
        let mut packer = StreamPacker { packer: UpdatePacker::new(point), logged: None };
        if source.cluster_id != point.cursor.cluster_id() {
            // One reused address must not halt the shard while the others reach the source.
            redial.foreign_greetings += 1;
            if redial.foreign_greetings >= self.config.addrs.len() {
                self.log(packer.packer.step(Vec::new(), &Cursor::new(source.cluster_id), 0)?)
                    .await?;
            }
            return Err(broken("belongs to another cluster than the source".to_owned()));
        }
        redial.foreign_greetings = 0;
        while let Some(received) = connection.receive().await.map_err(broken)? {
            self.metrics.received_bytes.inc_by(received.bytes);
            // Pages alone are no success: their step may fail each time.
            let has_step =
                received.messages.iter().any(|message| matches!(message, LinkMessage::Step(_)));
            self.copy_libraries(&received.messages).await?;
            self.log(packer.pack(received.messages)?).await?;
            if !self.group.replica().with_machine(|machine| machine.is_followed_from(point)) {
                break;
            }
            if only.is_some() {
                if received.as_of.is_some() || (has_step && now() >= turn_ends) {
                    break;
                }
            } else if has_step {
                redial.backoff.reset();
                self.report_progress(point, received.as_of);
            }
        }
        Ok(())
    }

    /// Asks for the shard's slots, or `only` some, in the newest format of its level.
    fn link_request(&self, point: &FollowPoint, only: Option<&SlotSet>) -> LinkRequest {
        let bytes_per_second =
            self.config.rate.saturating_mul(point.slots.len() as u64) / u64::from(SLOTS);
        let slots = point.slots.intersection(only.unwrap_or(&point.slots));
        let cursor = point.cursor.restrict(&slots);
        let libraries_after = match slots.contains(LIBRARIES_SLOT) {
            true => self.copied_epoch(&self.tables.borrow()),
            // No libraries.
            false => RoutingEpoch(u64::MAX),
        };
        let has_kept_keys = point.level.has_kept_keys();
        LinkRequest { slots, cursor, bytes_per_second, libraries_after, has_kept_keys }
    }

    /// The source's routing epoch whose libraries `table` has; 0 if they are not of this source.
    fn copied_epoch(&self, table: &RoutingTable) -> RoutingEpoch {
        let copied = table.libraries.copied.filter(|copied| copied.since == self.config.role.since);
        copied.map_or(RoutingEpoch(0), |copied| copied.source_epoch)
    }

    /// Gives the controller the last libraries among these messages.
    async fn copy_libraries(&self, messages: &[LinkMessage]) -> Result<(), Error> {
        let last = messages.iter().rfind(|message| matches!(message, LinkMessage::Libraries(..)));
        let Some(LinkMessage::Libraries(source_epoch, libraries)) = last else { return Ok(()) };
        let table = self.control.current_table(now() + CALL_TIMEOUT).await?;
        if self.copied_epoch(&table) >= *source_epoch {
            return Ok(());
        }
        let change = LibraryChange::Add(libraries.clone(), AddPolicy::Flush);
        let copied =
            Some(CopiedLibraries { since: self.config.role.since, source_epoch: *source_epoch });
        let edit = LibraryEdit { copied, ..table.libraries.plan(&change, self.node)? };
        let edited = self.control.edit_libraries(edit, now() + CALL_TIMEOUT).await?;
        edited.map(drop).ok_or(UpdateError::Outdated.into())
    }

    /// Proposes the commands at once, up to each long one. Returns the first failure in their order: it causes the later ones.
    async fn log(&self, commands: Vec<Command>) -> Result<(), Error> {
        for run in commands.split_inclusive(is_long_update) {
            let (mut writes, deadline) = (FuturesOrdered::new(), now() + CALL_TIMEOUT);
            for command in run {
                writes.push_back(self.group.write(vec![Write::from(command.clone())], deadline));
            }
            while let Some(replies) = writes.try_next().await? {
                replies.iter().try_for_each(UpdateError::check)?;
            }
        }
        Ok(())
    }

    fn report_progress(&self, point: &FollowPoint, as_of: Option<Instant>) {
        let mut report = self.report.lock();
        (report.state, report.problem) = (FeederState::Streaming, None);
        if let Some(as_of) = as_of {
            report.fresh = Some((point.slots.clone(), as_of));
        }
    }
}

/// Packs the messages of one stream, and skips most steps without events.
struct StreamPacker {
    packer: UpdatePacker,
    /// The cursor, the version epoch and the time of the last packed step.
    logged: Option<(Cursor, u32, Instant)>,
}

impl StreamPacker {
    fn pack(&mut self, messages: Vec<LinkMessage>) -> Result<Vec<Command>, UpdateError> {
        let mut commands = Vec::new();
        for message in messages {
            match message {
                LinkMessage::Greeting(_) => return Err(UpdateError::Malformed),
                LinkMessage::Piece(piece) => commands.extend(self.packer.piece(piece)?),
                LinkMessage::Libraries(..) => {}
                LinkMessage::Step(step) if self.can_skip(&step) => {}
                LinkMessage::Step(LinkStep { events, cursor, version_epoch, .. }) => {
                    commands.extend(self.packer.step(events, &cursor, version_epoch)?);
                    self.logged = Some((cursor, version_epoch, now()));
                }
            }
        }
        Ok(commands)
    }

    fn can_skip(&self, step: &LinkStep) -> bool {
        let Some((cursor, version_epoch, at)) = &self.logged else { return false };
        step.events.is_empty()
            && step.version_epoch == *version_epoch
            && (at.elapsed() < CURSOR_INTERVAL || step.cursor == *cursor)
    }
}
