//! A watcher or a follower: the cursor of the slot, and a copy that checks each event.

use super::rules::{
    CURRENT_START, FeedRule, IN_ORDER, LAST_COPY, NO_NEEDLESS_RESYNC, TRUE_PROGRESS,
};
use super::source_cluster::{Applied, Mark, SourceCluster};

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum Stage {
    #[default]
    Unstarted,
    Reading,
    Moved(u8),
    TooOld,
    Halted,
}

/// The replica that answers. The read is confirmed if it has applied the whole log.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Asked {
    pub shard: usize,
    pub applied: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Consumer {
    pub is_follower: bool,
    pub stage: Stage,
    pub shard: usize,
    pub generation: u8,
    pub next: usize,
    pub epoch: u8,
    pub is_listing: bool,
    /// The number of the last change in the copy.
    pub copy: Option<u8>,
    pub broken: Option<&'static str>,
}

impl Consumer {
    /// One request and its reply; `None` if nothing follows from it.
    pub fn ask(
        &mut self,
        source: &SourceCluster,
        asked: Asked,
        without: Option<FeedRule>,
    ) -> Option<()> {
        let log = &source.shards[asked.shard];
        let is_confirmed = asked.applied == log.entries.len();
        let is_lost = matches!(self.stage, Stage::Reading | Stage::TooOld)
            && source.shards[self.shard].generation != self.generation
            && without != Some(FeedRule::Generations);
        match self.stage {
            Stage::Halted => return None,
            Stage::Reading if !is_lost => self.read(source, asked, without)?,
            Stage::Moved(migration) => {
                let may_answer = is_confirmed || without == Some(FeedRule::ConfirmedSearch);
                (may_answer && asked.shard != self.shard).then_some(())?;
                let takes_any = without == Some(FeedRule::OwnedOfItsMigration);
                let is_wanted = |at: &usize| matches!(log.entries[*at].mark, Mark::Owned(id) if id == migration || takes_any);
                match (log.floor..asked.applied).find(is_wanted) {
                    Some(at) => self.continue_at(source, asked.shard, at),
                    None => self.give_up(source),
                }
            }
            Stage::Unstarted | Stage::TooOld | Stage::Reading => {
                let head = log.entries[asked.applied - 1];
                let may_answer = is_confirmed || without == Some(FeedRule::ConfirmedStart);
                (may_answer && head.serves).then_some(())?;
                let has_other_epoch = self.stage != Stage::Unstarted
                    && head.epoch != self.epoch
                    && without != Some(FeedRule::VersionEpochs);
                if self.is_follower && (is_lost || has_other_epoch) {
                    self.stage = Stage::Halted;
                } else {
                    self.continue_at(source, asked.shard, asked.applied);
                    self.start(source, head);
                }
            }
        }
        Some(())
    }

    /// A follower lists the slot. A watcher continues from now.
    fn start(&mut self, source: &SourceCluster, head: Applied) {
        self.require(head.content == source.latest, CURRENT_START);
        (self.epoch, self.is_listing) = (head.epoch, self.is_follower);
        if !self.is_listing {
            self.store(source, head.content);
        }
    }

    fn continue_at(&mut self, source: &SourceCluster, shard: usize, next: usize) {
        (self.stage, self.shard, self.next) = (Stage::Reading, shard, next);
        self.generation = source.shards[shard].generation;
    }

    fn give_up(&mut self, source: &SourceCluster) {
        let has_cause = source.shards.iter().any(|log| log.floor > 1 || log.generation > 1);
        self.require(has_cause, NO_NEEDLESS_RESYNC);
        self.stage = Stage::TooOld;
    }

    fn read(
        &mut self,
        source: &SourceCluster,
        asked: Asked,
        without: Option<FeedRule>,
    ) -> Option<()> {
        let log = (asked.shard == self.shard).then_some(&source.shards[self.shard])?;
        if self.next > asked.applied {
            self.next = (without == Some(FeedRule::WaitBehind)).then_some(asked.applied)?;
        } else if self.next < log.floor {
            match without == Some(FeedRule::Floor) {
                true => self.next = log.floor,
                false => self.give_up(source),
            }
        } else if self.next < asked.applied {
            let entry = log.entries[self.next];
            self.next += 1;
            match entry.mark {
                Mark::Change if !self.is_listing || without == Some(FeedRule::ListingBoundary) => {
                    self.apply_change(source, entry.content);
                }
                Mark::Moved(migration) => self.stage = Stage::Moved(migration),
                Mark::Change | Mark::Owned(_) | Mark::Nothing => {}
            }
        } else {
            let head = log.entries[asked.applied - 1];
            if head.serves || without == Some(FeedRule::ServedEpoch) {
                self.epoch = head.epoch;
            }
            if head.serves && self.is_listing {
                self.is_listing = false;
                self.require(self.copy <= Some(head.content), IN_ORDER);
                self.store(source, head.content);
            }
            let is_fresh = head.serves || without == Some(FeedRule::ServedProgress);
            if is_fresh && !self.is_listing && asked.applied == log.entries.len() {
                self.require(self.copy == Some(source.latest), TRUE_PROGRESS);
            }
        }
        Some(())
    }

    pub fn apply_change(&mut self, source: &SourceCluster, content: u8) {
        self.require(self.copy.map(|last| last + 1) == Some(content), IN_ORDER);
        self.store(source, content);
    }

    fn store(&mut self, source: &SourceCluster, content: u8) {
        let crosses_loss =
            self.copy.is_some_and(|last| last < source.lost_at && source.lost_at <= content);
        self.require(!(self.is_follower && crosses_loss), LAST_COPY);
        self.copy = Some(content);
    }

    fn require(&mut self, holds: bool, promise: &'static str) {
        self.broken = self.broken.or((!holds).then_some(promise));
    }
}
