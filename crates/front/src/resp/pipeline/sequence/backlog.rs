//! The items of a batch that have not run yet, and which of them form the next request.
//!
//! A *run* is adjacent items of one shard, and costs one round. The coordinator takes any items in two rounds, but with two
//! log entries on every shard. So it gets them only if they have many runs, or if one of them needs it anyway.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use raftcache_core::cluster::follow_config::FollowPhase;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::redis::plan::RenderOne;
use raftcache_core::redis::pops::{may_be_revocable, steps_deliver};
use raftcache_core::redis::pubsub::ChannelMessage;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::limits::BATCH_BYTES_MAX;
use raftcache_core::types::script::ScriptSha;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{Command, Consistency, Script, ShardId, TransactionStep};
use raftcache_service::{Multi, Operation, ShardSpan};

use crate::resp::pipeline::QueuedReply;
use crate::resp::pipeline::parts::fits_request;
use crate::resp::redirect::is_cluster_client;
use crate::resp::session::Session;
use crate::resp::shared::Resp;
use crate::resp::transaction::Exec;
use crate::safeguards::FrontSafeguards as _;

/// Most runs that go in turn, where the coordinator could take them.
const RUNS_MAX: usize = 4;
/// A prefix ends when its log entry is full, so more bytes would only be sent twice.
const SEQUENCE_BYTES_MAX: usize = 2 * BATCH_BYTES_MAX;
/// More adjacent commands than this are worth a round of their own: the leader would run them twice.
const COMMAND_STEPS_MAX: usize = 128;
/// After a short prefix, the next sequence has so many times its items, and at least `ITEMS_MIN`. Otherwise a long
/// pipeline of slow scripts would travel once for each of them.
const ITEMS_GROWTH: usize = 4;
const ITEMS_MIN: usize = 16;

pub(in crate::resp::pipeline) struct Item {
    pub(super) kind: ItemKind,
    /// Its place among the steps of the batch.
    pub(super) steps: Range<usize>,
    /// Its place among the replies. A script or a transaction has the last one, and those before it need no step.
    pub(super) replies: Range<usize>,
}

pub(in crate::resp::pipeline) enum ItemKind {
    /// With the `Pipeline`'s fields of these names.
    Commands {
        reads: Option<Consistency>,
        has_split_command: bool,
    },
    Script(RenderOne),
    /// Its operation lacks the steps.
    Exec(Box<Exec>),
}

/// Where an item runs alone.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Destination {
    Shard(Option<ShardId>),
    /// At several shards in parallel.
    Split,
    Coordinator,
}

pub(super) fn as_script(step: &TransactionStep) -> Option<&Script> {
    if let Some(Command::Script(script)) = step.write() { Some(script) } else { None }
}

/// The bytes that a step adds to a request, which carries each of its `texts` once.
fn added_bytes(step: &TransactionStep, texts: &mut BTreeSet<ScriptSha>) -> usize {
    let repeated = as_script(step).filter(|script| !texts.insert(script.source.sha));
    step.payload_bytes() - repeated.map_or(0, |script| script.source.text.len())
}

impl Item {
    fn is_atomic(&self) -> bool {
        !matches!(self.kind, ItemKind::Commands { .. })
    }

    /// `None` if any shard can run it.
    fn destination(
        &self,
        steps: &[TransactionStep],
        resp: &Resp,
        table: &RoutingTable,
    ) -> Option<Destination> {
        let named =
            steps.iter().filter(|step| !as_script(step).is_some_and(|script| script.is_keyless));
        let mut owners = named.flat_map(TransactionStep::keys).map(|key| table.owner(slot_of(key)));
        let first = owners.next()?;
        Some(match self.kind {
            _ if owners.all(|owner| owner == first) => Destination::Shard(first),
            ItemKind::Commands { has_split_command, .. }
                if steps.iter().all(|step| step.write().is_none())
                    || resp.front.pipeline_span(steps, has_split_command) == ShardSpan::Needed =>
            {
                Destination::Split
            }
            _ => Destination::Coordinator,
        })
    }
}

pub(super) struct Backlog {
    items: VecDeque<Item>,
    /// Invariant: `steps` and `replies` are those of `items`.
    steps: std::vec::IntoIter<TransactionStep>,
    replies: VecDeque<QueuedReply>,
    /// So many first items run alone.
    separated: usize,
    items_max: usize,
    /// So many items run alone after the next `PrefixEnd::RunAlone`.
    next_separated: usize,
    /// The messages of committed scripts that are not published yet.
    pub(super) messages: Vec<ChannelMessage>,
}

impl Backlog {
    pub(super) fn new(
        items: VecDeque<Item>,
        steps: Vec<TransactionStep>,
        replies: VecDeque<QueuedReply>,
    ) -> Self {
        let steps = steps.into_iter();
        Backlog {
            items,
            steps,
            replies,
            separated: 0,
            items_max: usize::MAX,
            next_separated: 1,
            messages: Vec::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Removes the first item. Its replies go to `queue`, and its steps to `take_step`.
    pub(super) fn pop(
        &mut self,
        queue: &mut VecDeque<QueuedReply>,
        take_step: impl FnMut(TransactionStep),
    ) -> Option<Item> {
        let item = self.items.pop_front()?;
        self.steps.by_ref().take(item.steps.len()).for_each(take_step);
        queue.extend(self.replies.drain(..item.replies.len()));
        self.separated = self.separated.saturating_sub(1);
        Some(item)
    }

    /// Makes each of the first `count` items run alone.
    pub(super) fn separate(&mut self, count: usize) {
        self.separated = count;
    }

    /// The first item must run alone. If that recurs, ever more items do, so that few of them pay for a sequence in vain.
    pub(super) fn on_run_alone(&mut self) {
        self.separated = self.next_separated;
        self.next_separated = self.next_separated.saturating_mul(ITEMS_GROWTH);
    }

    /// A shard has run `done` of the `count` items of a sequence.
    pub(super) fn on_prefix(&mut self, done: usize, count: usize) {
        let least = if done < count { ITEMS_MIN } else { self.items_max };
        self.items_max = least.max(ITEMS_GROWTH * done);
        if done > RUNS_MAX {
            self.next_separated = 1;
        }
    }

    /// The request for the first `count` items.
    pub(super) fn sequence(&self, count: usize) -> Operation {
        let item_lengths = Vec::from_iter(self.items.range(..count).map(|item| item.steps.len()));
        let steps = self.steps.as_slice()[..item_lengths.iter().sum()].to_vec();
        Operation::Multi(Multi::sequence(steps, item_lengths))
    }

    /// The name of that request in the slow log and in spans: the command of its first script, if it has one.
    pub(super) fn command(&self, count: usize) -> &'static str {
        let mut items = self.items.range(..count);
        let script = items.find(|item| matches!(item.kind, ItemKind::Script(_)));
        script.map_or("exec", |item| {
            self.replies[item.replies.end - 1 - self.items[0].replies.start].command
        })
    }

    /// How many items the next request takes. 0 if the client has left, and the first may pop.
    pub(super) fn next_count(&self, resp: &Resp, session: &Session, has_left: bool) -> usize {
        let first = &self.items[0];
        if has_left {
            return usize::from(!steps_deliver(self.steps_of(first), first.is_atomic()));
        }
        if self.separated > 0 || self.items.len() == 1 {
            return 1;
        }
        let table = resp.front.table();
        // A follower cluster refuses even the writes that would have no effect, which an overlay does not.
        if table.follow.phase != FollowPhase::None {
            return 1;
        }
        if table.has_one_active_shard() {
            return self.joinable(session).count().max(1);
        }
        let may_coordinate =
            !is_cluster_client(resp, session) && resp.front.command_span() == ShardSpan::Whole;
        let mut items = self.joinable(session).enumerate();
        let (mut runs, mut first_run) = (0, 1);
        let mut needs_coordinator = false;
        let mut last = None;
        while let Some((at, item)) = items.next() {
            let destination = item.destination(self.steps_of(item), resp, &table);
            // No shard runs anything together with commands that are split.
            let is_apart = at > 0 && [last, destination].contains(&Some(Destination::Split));
            if at == 0 || is_apart || last.zip(destination).is_some_and(|(a, b)| a != b) {
                runs += 1;
                last = None;
            }
            last = destination.or(last);
            needs_coordinator |= destination == Some(Destination::Coordinator);
            match runs {
                1 => first_run = at + 1,
                _ if !may_coordinate => break,
                _ if runs > RUNS_MAX || needs_coordinator => return at + 1 + items.count(),
                _ => {}
            }
        }
        first_run
    }

    /// The first items, as far as one sequence can have them.
    fn joinable(&self, session: &Session) -> impl Iterator<Item = &Item> {
        let mut texts = BTreeSet::new();
        let (mut weight, mut bytes) = (0, 0);
        self.items.iter().take(self.items_max).take_while(move |item| {
            for step in self.steps_of(item) {
                weight += step.weight();
                bytes += added_bytes(step, &mut texts);
            }
            bytes <= SEQUENCE_BYTES_MAX
                && fits_request(&session.limits, weight, bytes)
                && self.may_join(item, session)
        })
    }

    fn may_join(&self, item: &Item, session: &Session) -> bool {
        let steps = self.steps_of(item);
        if let ItemKind::Commands { reads, .. } = item.kind
            && (steps.len() > COMMAND_STEPS_MAX
                || reads.is_some_and(|reads| reads != Consistency::Linearizable))
        {
            return false;
        }
        // This node sends those messages, and the leader would send the messages of later items before them.
        if matches!(&item.kind, ItemKind::Exec(exec) if !exec.messages.is_empty()) {
            return false;
        }
        let first = item.replies.start - self.items[0].replies.start;
        let mut replies = self.replies.range(first..first + item.replies.len());
        let large = session.large_reply_script.filter(|_| matches!(item.kind, ItemKind::Script(_)));
        let runs_alone =
            |script: &Script| script.uses_all_keys() || large == Some(script.source.sha);
        !steps.is_empty()
            && replies.all(|reply| reply.silent == session.is_silent() && reply.in_sequence)
            && !steps.iter().filter_map(as_script).any(runs_alone)
            // Nothing of a sequence's result is put back, so a client that leaves would lose its job.
            && (!may_be_revocable(steps, item.is_atomic()) || is_disabled(Safeguard::PopsRunAlone))
    }

    fn steps_of(&self, item: &Item) -> &[TransactionStep] {
        let first = item.steps.start - self.items[0].steps.start;
        &self.steps.as_slice()[first..first + item.steps.len()]
    }
}
