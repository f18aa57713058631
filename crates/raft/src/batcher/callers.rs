//! Hands the replies of an entry to its callers.

use raftcache_base::pubsub::PendingCommit;
use raftcache_base::runtime::clock::Instant;
use raftcache_base::runtime::task;
use raftcache_base::trace::{EntryTimes, RunShare, RunShares};
use raftcache_core::codec::forward_timing::RunTimes;
use raftcache_core::redis::pubsub::take_messages;
use raftcache_core::types::{Error, Outcome, Reply, Write};
use tokio::sync::oneshot;

use super::long_units::needs_long;
use super::read_results::UnloggedReplies;
use super::script_entry::ScriptOrder;
use crate::beat::EntryInBeat;
use crate::reads::term_check::TermCheck;

pub(super) type UnitSender = oneshot::Sender<Result<UnitReplies, Error>>;

pub(super) enum UnitReplies {
    Final(Vec<Reply>, Option<EntryTimes>, RunShare),
    /// Some replies are `NeedsLong`, so the unit gets its writes back.
    Unfinished(Box<(Vec<Write>, Vec<Reply>, RunShare)>),
    Unlogged(Box<UnloggedReplies>),
}

/// The callers of one entry.
#[derive(Default)]
pub(super) struct Callers {
    /// How many replies each gets.
    pub(super) waiting: Vec<(usize, UnitSender)>,
    /// Set if the entry has scripts.
    pub(super) order: Option<ScriptOrder>,
    /// Set if this node sends the messages of those scripts.
    pub(super) messages: Option<PendingCommit>,
    pub(super) scripts_began: Option<Instant>,
    /// The earliest deadline of the callers with scripts.
    pub(super) scripts_deadline: Option<Instant>,
    /// The writes of a proposed entry, in its order; `None` if it is long.
    pub(super) writes: Option<Vec<Write>>,
    /// Set if their scripts need no entry.
    pub(super) unconfirmed: Option<Box<TermCheck>>,
    /// Set if the node's next beat waits for the entry.
    pub(super) in_beat: Option<EntryInBeat>,
}

fn answer(caller: UnitSender, unit: UnitReplies) {
    // A caller whose deadline passed is gone.
    let _ = caller.send(Ok(unit));
}

impl Callers {
    /// `replies` are those of an entry of `term`.
    pub(super) fn reply(
        self,
        term: u64,
        mut replies: Vec<Reply>,
        times: Option<EntryTimes>,
        mut ran: RunTimes,
    ) {
        let mut writes = self.writes.filter(|_| replies.iter().any(needs_long));
        if let Some(order) = self.order {
            writes = writes.map(|writes| order.by_caller(writes));
            ran = order.add_script_times(ran);
            replies = order.restore(term, replies);
        }
        let (shares, mut first) = (RunShares::new(ran, replies.len()), 0);
        let (mut replies, mut writes) = (replies.into_iter(), writes.map(Vec::into_iter));
        let (mut messages, mut publishers) = (Vec::new(), Vec::new());
        for (count, caller) in self.waiting {
            let mut own: Vec<Reply> = replies.by_ref().take(count).collect();
            let messages_before = messages.len();
            if self.messages.is_some() {
                own.iter_mut().for_each(|reply| take_messages(reply, &mut messages));
            }
            let share = shares.share(first..first + count);
            first += count;
            let unit = match writes.as_mut().map(|writes| Vec::from_iter(writes.take(count))) {
                Some(writes) if own.iter().any(needs_long) => {
                    UnitReplies::Unfinished(Box::new((writes, own, share)))
                }
                _ => match self.unconfirmed.as_deref() {
                    None => UnitReplies::Final(own, times, share),
                    Some(check) => UnitReplies::Unlogged(Box::new(UnloggedReplies {
                        replies: own,
                        share,
                        check: check.clone(),
                    })),
                },
            };
            if messages.len() > messages_before {
                publishers.push((caller, unit));
            } else {
                answer(caller, unit);
            }
        }
        if let Some(commit) = self.messages {
            let receipts = commit.publish(&messages);
            // The next message of a publisher may take another way, and must not overtake these.
            drop(task::spawn("script messages", async move {
                receipts.wait().await;
                publishers.into_iter().for_each(|(caller, unit)| answer(caller, unit));
            }));
        }
    }

    pub(super) fn fail(mut self, error: &Error) {
        if let Some(commit) = self.messages.take_if(|_| error.outcome() == Outcome::Rejected) {
            commit.abort();
        }
        self.release(error);
    }

    /// Answers the callers before their entry is answered.
    pub(super) fn release(&mut self, error: &Error) {
        for (_, caller) in self.waiting.drain(..) {
            // A caller whose deadline passed is gone.
            let _ = caller.send(Err(error.clone()));
        }
    }

    /// Waits until none of them waits any more.
    pub(super) async fn all_left(&mut self) {
        for (_, caller) in &mut self.waiting {
            caller.closed().await;
        }
    }
}
