//! The keys of all shards, as one request sees them. Commands go to the data.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::overlay_links::{OverlayLinks, Sharing};
use super::overlay_message::{BROKEN, OverlayTask, TaskResult};
use crate::shard::keyspace::slot_of_position;
use crate::shard::machine::scripts::host::EXCUSED_US_MAX;
use crate::shard::machine::scripts::keys::ScriptKeys;
use crate::shard::machine::step_runner::BESIDE_LOCK;
use crate::testing::mutant::{Safeguard, is_disabled};
use crate::types::commands::SwapDatabases;
use crate::types::slot::slot_of;
use crate::types::{
    Answer, Command, Condition, Database, Keys, Refusal, Reply, RequestLimits, SLOTS, Scan,
    ShardId, Slot, SlotSet, Transaction, TransactionStep, Watch,
};

pub(super) struct HeldKeys<'a, 'b> {
    pub(super) links: &'a mut OverlayLinks<'b>,
    pub(super) budget: RequestLimits,
}

impl HeldKeys<'_, '_> {
    /// Runs steps as if in order. Those between two spanning steps travel together.
    pub(super) fn run_all(
        &mut self,
        steps: Vec<TransactionStep>,
        reply_bytes: &mut usize,
    ) -> Result<Vec<Reply>, Refusal> {
        let (mut replies, mut queued) = (Vec::with_capacity(steps.len()), Vec::new());
        for step in steps {
            if let Some(shard) = self.only_shard(&step)? {
                queued.push((shard, step));
                continue;
            }
            self.run_together(std::mem::take(&mut queued), &mut replies, reply_bytes)?;
            let reply = self.spanning_step(&step, *reply_bytes)?;
            *reply_bytes += reply.payload_bytes();
            replies.push(reply);
        }
        self.run_together(queued, &mut replies, reply_bytes)?;
        Ok(replies)
    }

    /// Runs steps again after `run_all`, which ignores ties, has given the replies `first`. Only a command that may meet a
    /// lock costs a further message.
    pub(super) fn run_around_locks(
        &mut self,
        steps: &[TransactionStep],
        first: &[Reply],
    ) -> Result<Vec<Reply>, Refusal> {
        // Whether a new lock gets its key depends on the commands before it, so this run may differ.
        let acquires = steps.iter().any(|step| matches!(step.write(), Some(Command::Lock(_))));
        let mut replies = Vec::with_capacity(steps.len());
        let (mut end, mut reply_bytes) = (0, 0);
        for command in steps.chunk_by(|_, next| next.is_tied()) {
            let start = end;
            end += command.len();
            if command.len() > 1 && (acquires || first[start..end].contains(&BESIDE_LOCK)) {
                let earlier = steps[replies.len()..start].to_vec();
                replies.extend(self.run_all(earlier, &mut reply_bytes)?);
                if self.has_lock(command)? {
                    replies.resize(end, BESIDE_LOCK);
                }
            }
        }
        let rest = steps[replies.len()..].to_vec();
        replies.extend(self.run_all(rest, &mut reply_bytes)?);
        Ok(replies)
    }

    /// `None` if the step's keys span shards.
    fn only_shard(&mut self, step: &TransactionStep) -> Result<Option<ShardId>, Refusal> {
        let first = self.links.use_slot(slot_of(step.key().ok_or(Refusal::WrongKind)?))?;
        for key in step.other_keys() {
            if self.links.use_slot(slot_of(key))? != first {
                return Ok(None);
            }
        }
        Ok(Some(first))
    }

    fn run_together(
        &mut self,
        steps: Vec<(ShardId, TransactionStep)>,
        replies: &mut Vec<Reply>,
        reply_bytes: &mut usize,
    ) -> Result<(), Refusal> {
        let order: Vec<ShardId> = steps.iter().map(|(shard, _)| *shard).collect();
        let mut parts = BTreeMap::<ShardId, Transaction>::new();
        steps
            .into_iter()
            .for_each(|(shard, step)| parts.entry(shard).or_default().steps.push(step));
        let mut by_shard = BTreeMap::new();
        for (shard, reply) in self.run_parts(parts, *reply_bytes)? {
            let Reply::Transaction(own) = reply else { return Err(BROKEN) };
            by_shard.insert(shard, own.into_iter());
        }
        for shard in order {
            let reply = by_shard.get_mut(&shard).and_then(Iterator::next).ok_or(BROKEN)?;
            *reply_bytes += reply.payload_bytes();
            replies.push(reply);
        }
        let (bytes, bytes_max) = (*reply_bytes as u64, self.budget.reply_bytes as u64);
        if bytes > bytes_max { Err(Refusal::ReplyTooLarge { bytes, bytes_max }) } else { Ok(()) }
    }

    fn run_parts(
        &mut self,
        parts: BTreeMap<ShardId, Transaction>,
        mut reply_bytes: usize,
    ) -> Result<Vec<(ShardId, Reply)>, Refusal> {
        if self.links.current.sharing != Sharing::InTurn {
            // The shares of the other shards count as used.
            let left = self.budget.reply_bytes.saturating_sub(reply_bytes);
            reply_bytes += left - left / (self.links.parallel_shards(parts.len()) + 1);
            let task =
                |(shard, transaction)| (shard, OverlayTask::Steps { transaction, reply_bytes });
            return self.links.replies(parts.into_iter().map(task).collect());
        }
        let mut replies = Vec::with_capacity(parts.len());
        for (shard, transaction) in parts {
            let task = OverlayTask::Steps { transaction, reply_bytes };
            let (_, reply) = self.links.replies(vec![(shard, task)])?.pop().ok_or(BROKEN)?;
            if let Reply::Transaction(own) = &reply {
                reply_bytes += own.iter().map(Reply::payload_bytes).sum::<usize>();
            }
            replies.push((shard, reply));
        }
        Ok(replies)
    }

    fn change_all_slots(&mut self, task: &OverlayTask) -> Result<bool, Refusal> {
        self.use_all_slots()?;
        self.links.is_full = true;
        let tasks = self.for_all_shards(task);
        self.links.replies(tasks).map(|_| true)
    }

    fn for_all_shards(&self, task: &OverlayTask) -> Vec<(ShardId, OverlayTask)> {
        self.links.env.all_shards().into_iter().map(|shard| (shard, task.clone())).collect()
    }
}

impl ScriptKeys for HeldKeys<'_, '_> {
    /// Checks only the watches. A step that is too large takes its request back.
    fn check(&mut self, transaction: &Transaction) -> Result<Option<Reply>, Refusal> {
        let (mut parts, mut places) = (BTreeMap::<ShardId, Transaction>::new(), Vec::new());
        for (watch, at) in transaction.watches.iter().zip(0u32..) {
            let shard = self.links.use_slot(slot_of(&watch.key))?;
            parts.entry(shard).or_default().watches.push(watch.clone());
            places.push((shard, at));
        }
        let mut failed = Vec::new();
        for (shard, reply) in self.run_parts(parts, 0)? {
            match reply {
                Reply::Transaction(_) => {}
                Reply::Aborted { watch, current } => {
                    let mut own = places.iter().filter(|(of, _)| *of == shard);
                    failed.push((own.nth(watch as usize).ok_or(BROKEN)?.1, current));
                }
                refused => return Ok(Some(refused)),
            }
        }
        Ok(failed.into_iter().min().map(|(watch, current)| Reply::Aborted { watch, current }))
    }

    /// A lock refuses even a watch that always holds.
    fn has_lock(&mut self, steps: &[TransactionStep]) -> Result<bool, Refusal> {
        let keys = steps.iter().filter_map(TransactionStep::key);
        let watches = keys.map(|key| Watch::new(key.clone(), Condition::Always)).collect();
        match self.check(&Transaction::new(watches, Vec::new()))? {
            None => Ok(false),
            Some(Reply::Refused(Refusal::WrongKind)) => Ok(true),
            Some(Reply::Refused(refusal)) => Err(refusal),
            Some(_) => Err(BROKEN),
        }
    }

    fn step(&mut self, step: TransactionStep, reply_bytes: &mut usize) -> Result<Reply, Refusal> {
        let Some(shard) = self.only_shard(&step)? else {
            return self.run_all(vec![step], reply_bytes)?.pop().ok_or(BROKEN);
        };
        let transaction = Transaction::new(Vec::new(), vec![step]);
        let task = OverlayTask::Steps { transaction, reply_bytes: *reply_bytes };
        let Some((_, Reply::Transaction(mut replies))) =
            self.links.replies(vec![(shard, task)])?.pop()
        else {
            return Err(BROKEN);
        };
        replies.pop().inspect(|reply| *reply_bytes += reply.payload_bytes()).ok_or(BROKEN)
    }

    fn steps(
        &mut self,
        steps: Vec<TransactionStep>,
        take: &mut dyn FnMut(Reply) -> Result<(), Refusal>,
    ) -> Result<(), Refusal> {
        self.run_all(steps, &mut 0)?.into_iter().try_for_each(take)
    }

    fn look_up(
        &mut self,
        keys: Vec<Bytes>,
        field: Option<&[u8]>,
    ) -> Result<Vec<Option<Bytes>>, Refusal> {
        let (mut order, mut parts) =
            (Vec::with_capacity(keys.len()), BTreeMap::<ShardId, Vec<Bytes>>::new());
        for key in keys {
            let shard = self.links.use_slot(slot_of(&key))?;
            parts.entry(shard).or_default().push(key);
            order.push(shard);
        }
        let (field, mut by_shard) = (field.map(Bytes::copy_from_slice), BTreeMap::new());
        let task = |(shard, keys)| (shard, OverlayTask::LookUp { keys, field: field.clone() });
        for (shard, result) in self.links.ask(parts.into_iter().map(task).collect())? {
            let TaskResult::Values(values) = result else { return Err(BROKEN) };
            by_shard.insert(shard, values.into_iter());
        }
        order
            .iter()
            .map(|shard| by_shard.get_mut(shard).and_then(Iterator::next).ok_or(BROKEN))
            .collect()
    }

    fn was_slow(&self) -> bool {
        true
    }

    fn waited_us(&self) -> u64 {
        self.links.waited_us
    }

    fn excused_us(&self) -> u64 {
        let spent_us = self.links.speculation.as_ref().map_or(0, |own| own.spent_us());
        self.links.current.excused_us.min(EXCUSED_US_MAX.saturating_sub(spent_us))
    }

    fn is_exact(&self) -> bool {
        self.links.is_exact()
    }

    fn poll_speculation(&mut self) -> Result<(), Refusal> {
        self.links.poll_speculation()
    }

    fn end_speculation(&mut self) -> Result<(), Refusal> {
        self.links.speculation.as_mut().map_or(Ok(()), |own| own.end())
    }

    fn use_slot_of(&mut self, key: &Bytes) -> Result<(), Refusal> {
        let slot = slot_of(key);
        let shard = self.links.use_slot(slot)?;
        self.links.ask(vec![(shard, OverlayTask::Open { slot, id: None })]).map(drop)
    }

    fn use_all_slots(&mut self) -> Result<bool, Refusal> {
        if self.links.current.has_all_slots {
            return Ok(true);
        }
        let (mut held, tasks) = (SlotSet::empty(), self.for_all_shards(&OverlayTask::OwnedSlots));
        for (shard, result) in self.links.ask(tasks)? {
            let TaskResult::Owned(owned) = result else { return Err(BROKEN) };
            held.insert_all(&owned);
            self.links.current.slots.entry(shard).or_default().insert_all(&owned);
        }
        // INV-9: a slot may be between two shards, or at one that the routing does not know yet.
        let missing = (0..SLOTS).find(|slot| !held.contains(Slot(*slot)));
        if let Some(slot) = missing.filter(|_| !is_disabled(Safeguard::AllSlotsHeld)) {
            return Err(Refusal::ForeignKey { slot });
        }
        self.links.current.has_all_slots = true;
        Ok(true)
    }

    /// A page ends where the first shard's does.
    fn scan(&mut self, scan: &Scan) -> Result<Keys, Refusal> {
        let task = OverlayTask::Scan(Box::new(scan.clone()));
        let tasks = match self.links.current.has_all_slots {
            _ if scan.first > scan.last => Vec::new(),
            true => self.for_all_shards(&task),
            false => vec![(self.links.use_slot(slot_of_position(scan.last))?, task)],
        };
        let (mut found, mut next) = (Vec::new(), None::<u32>);
        for (_, reply) in self.links.replies(tasks)? {
            let Answer::Keys(page) = answer_of(reply)? else { return Err(BROKEN) };
            next = next.into_iter().chain(page.next).min();
            found.extend(page.positions.into_iter().zip(page.keys));
        }
        found.retain(|(position, _)| next.is_none_or(|next| *position < next));
        let (positions, keys) = found.into_iter().unzip();
        Ok(Keys { keys, positions, next })
    }

    fn size(&mut self, database: Database) -> Result<u64, Refusal> {
        let tasks = self.for_all_shards(&OverlayTask::Size(database));
        let sizes =
            self.links.replies(tasks)?.into_iter().map(|(_, reply)| match answer_of(reply) {
                Ok(Answer::Size(keys)) => Ok(keys),
                _ => Err(BROKEN),
            });
        sizes.sum()
    }

    fn flush(&mut self, database: Option<Database>) -> Result<bool, Refusal> {
        self.change_all_slots(&OverlayTask::Flush(database))
    }

    fn swap(&mut self, swap: SwapDatabases) -> Result<bool, Refusal> {
        self.change_all_slots(&OverlayTask::Swap(swap))
    }
}

fn answer_of(reply: Reply) -> Result<Answer, Refusal> {
    if let Reply::Read(answer) = reply { Ok(*answer) } else { Err(BROKEN) }
}
