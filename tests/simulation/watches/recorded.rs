//! The writers and watchers of the workload `watch` of `raftcache-jepsen`, on simulated nodes.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::feed::{
    Content, Detail, Effect, EffectKind, FeedEvent, Filter, KeyEffect, KeyMatch,
};
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{Outcome, Reply, RespValue, ShardAnswer, SlotSet};
use raftcache_jepsen::check::watch_promises::{KeyState, Observation, WatchStep};
use raftcache_jepsen::history::Timed;
use raftcache_jepsen::workloads::watchers::{
    TAGS, commands, hash_tag, key_state, push_change, tags_where,
};
use raftcache_service::Response;
use raftcache_service::feed::{FeedWatch, WatchOptions, WatchStart, WatchUpdate};
use tokio::time::{sleep, timeout_at};

use crate::book::Book;
use crate::client::{Client, Tried};
use crate::cluster::{Cluster, Life};
use crate::intent::atomic;
use crate::scripts::{eval, redis_steps, reply};

pub const PREFIX: &str = "watched:";
/// Virtual time in which a healthy cluster must bring a watcher up to date.
pub const PATIENCE: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Runs each argument as a command, and returns the first reply.
const RUN_ALL: &str = "
    local replies = {}
    for at, line in ipairs(ARGV) do
        local words = {}
        for word in string.gmatch(line, '%S+') do words[#words + 1] = word end
        replies[at] = redis.call(unpack(words))
    end
    return replies[1]";

pub fn options(start: WatchStart) -> WatchOptions {
    let keys = KeyMatch::Prefix(PREFIX.into());
    let filter = Filter { keys, detail: Detail::Values, ..Filter::default() };
    WatchOptions {
        progress_interval: Duration::from_millis(250),
        ..WatchOptions::new(filter, start)
    }
}

/// A cluster and the history of its watched keys, in virtual microseconds.
pub struct WatchRun {
    pub cluster: Arc<Cluster>,
    pub book: Arc<Book>,
    pub history: RefCell<Vec<Timed<WatchStep>>>,
    /// Leading zeros of each id that is written: they fill rings and queues.
    pub padding: Cell<usize>,
    began: Instant,
}

impl WatchRun {
    pub fn new(cluster: Arc<Cluster>) -> Self {
        WatchRun {
            cluster,
            book: Book::new(),
            history: RefCell::default(),
            padding: Cell::new(0),
            began: now(),
        }
    }

    pub fn client(&self, id: u32) -> Client {
        Client::new(id, Arc::clone(&self.cluster), Arc::clone(&self.book))
    }

    fn time(&self, at: Instant) -> i64 {
        at.saturating_duration_since(self.began).as_micros() as i64
    }

    fn record(&self, process: u32, called: Instant, step: WatchStep) {
        let is_unknown = matches!(step, WatchStep::Write { count: None, .. });
        let returned = if is_unknown { i64::MAX } else { self.time(now()) };
        let at = self.history.borrow().len();
        self.history.borrow_mut().push(Timed {
            step,
            call: self.time(called),
            returned,
            process,
            at,
        });
    }

    /// One transaction, in `MULTI` or in a script. Returns whether it was acknowledged.
    pub async fn write(&self, client: &mut Client, tag: u32) -> bool {
        client.writes += 1;
        let id = i64::from(client.id) * 1_000_000 + (2 * client.writes + client.below(2)) as i64;
        let padded = format!("id {}", "0".repeat(self.padding.get()));
        let lines = commands(PREFIX, tag, id).map(|line| line.replace("id ", &padded));
        let operation = match client.below(4) {
            0 => eval("eval", RUN_ALL, &[&hash_tag(tag)], &lines.each_ref().map(String::as_bytes))
                .into(),
            _ => atomic(lines.iter().flat_map(|line| redis_steps(line)).collect(), Vec::new()),
        };
        let called = now();
        let count = match Box::pin(client.execute(operation, None)).await {
            Tried::Answered(_, response) => Some(count_of(&response)),
            Tried::Failed(error) if error.outcome() == Outcome::Rejected => return false,
            Tried::Failed(_) | Tried::Gone => None,
        };
        self.record(client.id, called, WatchStep::Write { tag, id, count });
        count.is_some()
    }

    /// Gets a write to each tag acknowledged.
    pub async fn write_all(&self, client: &mut Client) {
        let until = now() + PATIENCE;
        for tag in 0..TAGS {
            while !self.write(client, tag).await {
                assert!(now() < until, "liveness: tag {tag} takes no write");
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// A watcher that connects to `node` at its first read.
    pub fn watcher(&self, number: u32, node: u64, lists: bool) -> SimWatcher<'_> {
        SimWatcher {
            run: self,
            number,
            node,
            lists,
            stream: None,
            unsynced_since: None,
            saved_cursor: None,
        }
    }
}

fn count_of(response: &Response) -> i64 {
    if let Response::Multi(answers) = response
        && let Ok(ShardAnswer::Written(Reply::Integer { value, .. })) = answers[0]
    {
        return value;
    }
    match reply(response) {
        RespValue::Integer(count) => count,
        other => panic!("no count: {other:?}"),
    }
}

/// One watch, over a series of streams.
pub struct SimWatcher<'a> {
    run: &'a WatchRun,
    number: u32,
    node: u64,
    lists: bool,
    stream: Option<(Arc<Life>, FeedWatch)>,
    /// When a stream that lists was requested, until it is synced.
    unsynced_since: Option<Instant>,
    /// As text, like a client's.
    saved_cursor: Option<String>,
}

impl SimWatcher<'_> {
    fn record(&self, called: Instant, seen: Vec<Observation>) {
        self.run.record(self.number, called, WatchStep::Watch(self.number, seen));
    }

    pub fn save(&mut self) {
        let Some((_, watch)) = &self.stream else { return };
        self.saved_cursor = Some(watch.cursor().to_string());
        self.record(now(), vec![Observation::Saved]);
    }

    /// Closes the stream. The next read resumes at this node, from the saved cursor.
    pub fn move_to(&mut self, node: u64) {
        (self.node, self.stream) = (node, None);
    }

    /// Resumes at the next node, after the last update.
    pub fn move_on(&mut self) {
        self.save();
        self.move_to(self.node % self.run.cluster.plan.nodes + 1);
    }

    async fn open(&mut self) -> Option<()> {
        let (life, called) = (self.run.cluster.life(self.node)?, now());
        let (start, observation) = match (&self.saved_cursor, self.lists) {
            (Some(cursor), _) => {
                (WatchStart::Cursor(cursor.parse().unwrap()), Observation::Resumed)
            }
            (None, lists) => (WatchStart::Now, Observation::Opened { lists }),
        };
        let options = WatchOptions { list: self.lists, ..options(start) };
        let watch =
            life.serve(life.service.watch(options, called, called + PATIENCE)).await?.ok()?;
        self.stream = Some((life, watch));
        self.unsynced_since = self.lists.then_some(called);
        self.record(called, vec![observation]);
        self.save();
        Some(())
    }

    async fn next(&mut self) -> Option<WatchUpdate> {
        if self.stream.is_none() {
            self.open().await?;
        }
        let (life, watch) = self.stream.as_mut()?;
        Some(life.serve(watch.next()).await?.expect("a watch lasts as long as its node"))
    }

    /// The next update before `until`, from another node if this one fails.
    pub async fn read(&mut self, until: Instant) -> Option<WatchUpdate> {
        while now() < until {
            let Some(update) = timeout_at(until, self.next()).await.ok()? else {
                self.move_on();
                sleep(RETRY_PAUSE).await;
                continue;
            };
            let mut seen = match &update {
                WatchUpdate::Changes(events) => observations(events),
                WatchUpdate::Progress { as_of } => {
                    vec![Observation::Progress(Some(self.run.time(*as_of)))]
                }
            };
            // A synced stream claims as much as a progress mark with the time of its request.
            let is_synced = self.stream.as_ref().is_some_and(|(_, watch)| watch.is_synced());
            if let Some(called) = self.unsynced_since.take_if(|_| is_synced) {
                seen.push(Observation::Progress(Some(self.run.time(called))));
            }
            self.record(now(), seen);
            return Some(update);
        }
        None
    }

    pub async fn read_for(&mut self, time: Duration) {
        let until = now() + time;
        while self.read(until).await.is_some() {}
    }

    /// Reads until a progress mark covers the present.
    pub async fn catch_up(&mut self) {
        let began = now();
        loop {
            match self.read(began + PATIENCE).await {
                Some(WatchUpdate::Progress { as_of }) if as_of > began => return,
                Some(_) => {}
                None => {
                    panic!("liveness: watcher {} at n{} gets no progress", self.number, self.node)
                }
            }
        }
    }
}

fn state_of(effect: &KeyEffect) -> Option<KeyState> {
    match (effect.kind, &effect.content) {
        (EffectKind::Set, Content::String(value)) => {
            key_state(PREFIX, &effect.key, Some(&value.data))
        }
        (EffectKind::Delete, Content::None) => key_state(PREFIX, &effect.key, None),
        _ => None,
    }
}

fn observations(events: &[FeedEvent]) -> Vec<Observation> {
    let tags = |slots: &SlotSet| tags_where(|key| slots.contains(slot_of(key)));
    let mut message = Vec::new();
    for event in events {
        let unexpected = || Observation::Unexpected(format!("{event:?}"));
        match event {
            FeedEvent::Change { effect: Effect::Key(effect), .. } => match state_of(effect) {
                Some(change) => push_change(&mut message, change),
                None => message.push(unexpected()),
            },
            FeedEvent::Listed(effect) => {
                message.push(state_of(effect).map_or_else(unexpected, Observation::Listed))
            }
            FeedEvent::ListingBegan { .. } => {}
            FeedEvent::ListingEnded { slots } => message.push(Observation::Synced(tags(slots))),
            FeedEvent::Resync { slots, .. } => message.push(Observation::Resync(tags(slots))),
            FeedEvent::Change { .. } | FeedEvent::Halted { .. } => message.push(unexpected()),
        }
    }
    message
}
