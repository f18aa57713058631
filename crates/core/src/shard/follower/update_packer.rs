//! Packs what a feeder receives from the source into bounded log commands.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::update_record::{SourceStep, SourceUpdate, chain_after, stored_bytes};
use crate::collection::{page_level, validate_page};
use crate::feed::{Content, Cursor, Effect, FeedEvent, ResyncReason};
use crate::shard::pieces::CollectionPiece;
use crate::types::limits::{BATCH_BYTES_MAX, UPDATE_BYTES_MAX};
use crate::types::{Command, Level, Refusal, Replicate, Reply, RoutingEpoch, SlotSet};

/// Most bytes of collections that travel inside their step. A shard holds few uploads, and one script can create
/// thousands of streams.
const INLINE_BYTES_MAX: usize = UPDATE_BYTES_MAX / 4;

/// Where a feeder begins.
#[derive(Clone, Debug)]
pub struct FollowPoint {
    pub role_epoch: RoutingEpoch,
    /// The shard's level. It decides what the source may send.
    pub level: Level,
    /// The slots that the shard serves and has not halted.
    pub slots: SlotSet,
    pub cursor: Cursor,
    pub(in crate::shard) chain: u64,
}

/// Why a feeder must begin again from a new `FollowPoint`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum UpdateError {
    #[error("the shard's role, slots or cursor have changed")]
    Outdated,
    /// The rest of the update was applied.
    #[error("a change could not be applied to its key, so its slot is copied again")]
    Diverged,
    #[error(
        "the shard is full, and a follower does not evict; raise the limit with raftcache eviction set"
    )]
    Full,
    #[error("deadlines cannot be copied: no majority of the clocks agrees here, or at the source")]
    NoWallTime,
    #[error("the source sent a malformed or oversized update")]
    Malformed,
    /// Only the packer finds this.
    #[error(
        "the source has a value that needs a higher level than this cluster has; run raftcache upgrade finish here"
    )]
    LevelTooLow,
}

impl UpdateError {
    /// Reads the reply to a `Replicate`.
    ///
    /// # Errors
    /// Unless the next command may follow.
    pub fn check(reply: &Reply) -> Result<(), UpdateError> {
        use UpdateError::{Diverged, Full, Malformed, NoWallTime, Outdated};
        if *reply == Reply::Done {
            return Ok(());
        }
        let known = [Diverged, Full, NoWallTime, Malformed];
        Err(known.into_iter().find(|error| error.reply() == *reply).unwrap_or(Outdated))
    }

    pub(in crate::shard) fn reply(self) -> Reply {
        match self {
            UpdateError::Outdated => Reply::ConditionFailed { current: None },
            UpdateError::Diverged => Reply::NotFound,
            UpdateError::Full => Reply::Refused(Refusal::OutOfMemory),
            UpdateError::NoWallTime => Reply::Refused(Refusal::NoWallTime),
            UpdateError::Malformed | UpdateError::LevelTooLow => Reply::Refused(Refusal::WrongKind),
        }
    }
}

/// Serves one stream. Each command applies only after all earlier ones, so they may be pipelined.
#[derive(Debug)]
pub struct UpdatePacker {
    cluster_id: u128,
    level: Level,
    slots: SlotSet,
    chain: u64,
    /// The next step's collections that have one page, by digest.
    inline: BTreeMap<u64, Bytes>,
    inline_bytes: usize,
}

impl UpdatePacker {
    pub fn new(point: &FollowPoint) -> Self {
        UpdatePacker {
            cluster_id: point.cursor.cluster_id(),
            level: point.level,
            slots: point.slots.clone(),
            chain: point.chain,
            inline: BTreeMap::new(),
            inline_bytes: 0,
        }
    }

    /// Takes the next piece of a `Content::Tree` of the next step.
    ///
    /// # Errors
    /// `Malformed` or `LevelTooLow`.
    pub fn piece(&mut self, piece: Bytes) -> Result<Vec<Command>, UpdateError> {
        let Ok(CollectionPiece::Page(numbered)) = CollectionPiece::decode(piece) else {
            return Err(UpdateError::Malformed);
        };
        if page_level(&numbered.page) > self.level {
            return Err(UpdateError::LevelTooLow);
        }
        let info = validate_page(&numbered.page).map_err(|_| UpdateError::Malformed)?;
        let inline_bytes = self.inline_bytes + numbered.page.len();
        if info.is_first && info.is_last && inline_bytes <= INLINE_BYTES_MAX {
            self.inline_bytes = inline_bytes;
            self.inline.insert(numbered.digest, numbered.page);
            return Ok(Vec::new());
        }
        self.pack(&SourceUpdate::Page(numbered), 0)
    }

    /// Takes events and the cursor after them. The shard applies all of them at once. `version_epoch` is the highest of
    /// the source cluster. A cursor of another cluster halts all slots.
    ///
    /// # Errors
    /// `Malformed`.
    pub fn step(
        &mut self,
        mut events: Vec<FeedEvent>,
        cursor: &Cursor,
        version_epoch: u32,
    ) -> Result<Vec<Command>, UpdateError> {
        let mut cursor = cursor.clone();
        if cursor.cluster_id() != self.cluster_id {
            let (slots, reason) = (self.slots.clone(), ResyncReason::OtherCluster);
            (events, cursor) =
                (vec![FeedEvent::Halted { slots, reason }], Cursor::new(self.cluster_id));
        }
        let (mut growth, mut inlined) = (0, 0);
        for event in &mut events {
            let (FeedEvent::Change { effect: Effect::Key(effect), .. } | FeedEvent::Listed(effect)) =
                event
            else {
                continue;
            };
            growth += match &effect.content {
                Content::Delta(delta) if delta.base.is_some() => {
                    u64::from(delta.added_bytes).next_multiple_of(16)
                }
                _ => stored_bytes(effect, 0),
            };
            // Many keys may share one digest. Those past the limit are missing at apply, and are listed again.
            if let Content::Tree { digest, .. } = effect.content
                && let Some(page) = self.inline.get(&digest)
                && inlined + page.len() <= INLINE_BYTES_MAX
            {
                inlined += page.len();
                effect.content = Content::Patch(vec![page.clone()]);
            }
        }
        (self.inline, self.inline_bytes) = Default::default();
        self.pack(&SourceUpdate::Step(SourceStep { events, cursor, version_epoch }), growth)
    }

    fn pack(&mut self, update: &SourceUpdate, growth: u64) -> Result<Vec<Command>, UpdateError> {
        let (mut rest, mut commands) = (update.encode(), Vec::new());
        if rest.len() > UPDATE_BYTES_MAX {
            return Err(UpdateError::Malformed);
        }
        while !rest.is_empty() {
            let part = rest.split_to(rest.len().min(BATCH_BYTES_MAX));
            let (is_first, is_last) = (commands.is_empty(), rest.is_empty());
            let growth = if is_last { u32::try_from(growth).unwrap_or(u32::MAX) } else { 0 };
            let replicate = Replicate { after: self.chain, is_first, is_last, growth, part };
            self.chain = chain_after(&replicate);
            commands.push(Command::Replicate(replicate));
        }
        Ok(commands)
    }
}
