//! Two shards, and one slot that is written, migrates and is lost.

use super::rules::FeedRule;

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Mark {
    Nothing,
    Change,
    Moved(u8),
    Owned(u8),
}

/// A log entry, and the state of a replica that has applied it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Applied {
    pub mark: Mark,
    /// The number of the slot's last change.
    pub content: u8,
    pub serves: bool,
    pub epoch: u8,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct ShardLog {
    pub generation: u8,
    pub entries: Vec<Applied>,
    /// The first entry in the ring.
    pub floor: usize,
    /// The version epoch in the routing table.
    placed_epoch: u8,
}

impl ShardLog {
    fn new(generation: u8, epoch: u8, content: u8, serves: bool) -> Self {
        let entries = vec![Applied { mark: Mark::Nothing, content, serves, epoch }];
        ShardLog { generation, entries, floor: 1, placed_epoch: epoch }
    }

    fn head(&self) -> Applied {
        self.entries[self.entries.len() - 1]
    }

    fn append(&mut self, mark: Mark, change: impl FnOnce(&mut Applied)) {
        let mut entry = Applied { mark, ..self.head() };
        change(&mut entry);
        self.entries.push(entry);
    }
}

/// A migration, from its fence on.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Transfer {
    from: usize,
    at_fence: Applied,
    is_committed: bool,
    has_evicted: bool,
    is_fence_recorded: bool,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub enum SourceStep {
    Write,
    Fence,
    EvictFenced,
    Unfence,
    Own {
        evicts: bool,
    },
    Drop,
    /// The ring starts empty, as after a snapshot.
    LoseRing(usize),
    NewGeneration(usize),
    /// Other slots bring a higher version epoch.
    RaiseEpoch(usize),
}

/// How often each step may still happen.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct StepsLeft {
    pub changes: u8,
    pub migrations: u8,
    pub ring_losses: u8,
    pub generations: u8,
    pub epochs: u8,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct SourceCluster {
    pub shards: [ShardLog; 2],
    /// The number of the last change that clients can see. A loss counts as one.
    pub latest: u8,
    /// The number of the last loss, or 0.
    pub lost_at: u8,
    owner: usize,
    transfer: Option<Transfer>,
    left: StepsLeft,
}

fn spend(left: &mut u8) -> Option<()> {
    left.checked_sub(1).map(|rest| *left = rest)
}

impl SourceCluster {
    pub fn new(left: StepsLeft) -> Self {
        let shards = [true, false].map(|serves| ShardLog::new(1, 0, 0, serves));
        SourceCluster { shards, latest: 0, lost_at: 0, owner: 0, transfer: None, left }
    }

    /// `None` if the step is impossible now.
    pub fn step(&mut self, step: SourceStep, without: Option<FeedRule>) -> Option<()> {
        match step {
            SourceStep::Write if self.shards[self.owner].head().serves => {
                spend(&mut self.left.changes)?;
                self.change(Mark::Change);
            }
            SourceStep::Fence if self.transfer.is_none() => {
                spend(&mut self.left.migrations)?;
                self.shards[self.owner].append(Mark::Nothing, |entry| entry.serves = false);
                self.transfer = Some(Transfer {
                    from: self.owner,
                    at_fence: self.shards[self.owner].head(),
                    is_committed: false,
                    has_evicted: false,
                    is_fence_recorded: true,
                });
            }
            SourceStep::Write | SourceStep::Fence => return None,
            SourceStep::EvictFenced => {
                spend(&mut self.left.changes)?;
                let transfer = self.transfer.as_mut()?;
                match without == Some(FeedRule::HoldBack) {
                    true => {
                        self.shards[transfer.from].append(Mark::Change, |entry| entry.content += 1)
                    }
                    false => transfer.has_evicted = true,
                }
            }
            SourceStep::Unfence => self.unfence(without)?,
            SourceStep::Own { evicts } => self.own(evicts, without)?,
            SourceStep::Drop => {
                let transfer = self.transfer.take().filter(|transfer| transfer.is_committed)?;
                self.shards[transfer.from].append(Mark::Moved(self.left.migrations), |_| {});
            }
            SourceStep::LoseRing(shard) => {
                spend(&mut self.left.ring_losses)?;
                self.shards[shard].floor = self.shards[shard].entries.len();
                if let Some(transfer) = &mut self.transfer {
                    transfer.is_fence_recorded &= transfer.from != shard;
                }
            }
            SourceStep::NewGeneration(shard) => self.new_generation(shard, without)?,
            SourceStep::RaiseEpoch(shard) => {
                spend(&mut self.left.epochs)?;
                self.shards[shard].placed_epoch += 1;
                self.shards[shard].append(Mark::Nothing, |entry| entry.epoch += 1);
            }
        }
        Some(())
    }

    /// Changes the slot at its owner, which serves it afterwards.
    fn change(&mut self, mark: Mark) {
        self.latest += 1;
        self.shards[self.owner]
            .append(mark, |entry| (entry.content, entry.serves) = (self.latest, true));
    }

    fn unfence(&mut self, without: Option<FeedRule>) -> Option<()> {
        let transfer = self.transfer.take().filter(|transfer| !transfer.is_committed)?;
        match (transfer.has_evicted, transfer.is_fence_recorded) {
            (true, true) => self.change(Mark::Change),
            (true, false) => self.change(Mark::Nothing),
            (false, _) => {
                self.shards[self.owner].append(Mark::Nothing, |entry| entry.serves = true)
            }
        }
        if !transfer.is_fence_recorded && without != Some(FeedRule::UnfenceFloor) {
            self.shards[self.owner].floor = self.shards[self.owner].entries.len();
        }
        Some(())
    }

    fn own(&mut self, evicts: bool, without: Option<FeedRule>) -> Option<()> {
        let transfer = self.transfer.as_mut().filter(|transfer| !transfer.is_committed)?;
        transfer.is_committed = true;
        let (Applied { content, epoch, .. }, placed) =
            (transfer.at_fence, self.shards[self.owner].placed_epoch);
        self.owner = 1 - self.owner;
        let target = &mut self.shards[self.owner];
        target.placed_epoch = target.placed_epoch.max(placed);
        target.append(Mark::Owned(self.left.migrations), |entry| {
            (entry.content, entry.serves, entry.epoch) = (content, true, entry.epoch.max(epoch));
        });
        if evicts {
            spend(&mut self.left.changes)?;
            self.change(if without == Some(FeedRule::OwnEffects) {
                Mark::Nothing
            } else {
                Mark::Change
            });
        }
        Some(())
    }

    fn new_generation(&mut self, shard: usize, without: Option<FeedRule>) -> Option<()> {
        spend(&mut self.left.generations)?;
        match self.transfer {
            Some(transfer) if transfer.from == shard => self.transfer = None,
            Some(transfer) if !transfer.is_committed => self.unfence(without)?,
            _ => {}
        }
        if shard == self.owner {
            self.latest += 1;
            self.lost_at = self.latest;
        }
        let ShardLog { generation, placed_epoch, .. } = self.shards[shard];
        self.shards[shard] =
            ShardLog::new(generation + 1, placed_epoch + 1, self.latest, shard == self.owner);
        Some(())
    }
}
