//! Each client writes transactions over its own protocol, and watches those of all clients through the Rust client.
//! [`watch_promises`] has the rules.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_client::{Client, EventKind, WatchEvent, WatchOptions, WatchStream, WatchUpdate};
use rand::RngExt as _;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::timeout;

use super::{Caller, FOREIGN, Kind, Values, Workload, number};
use crate::check::watch_promises::{self, KeyState, Observation, TagKey, WatchStep, odd_value};
use crate::check::{Verdict, judge};
use crate::history::{Error, History};
use crate::wire::Answered;

/// Hash tags: enough that most moves of slots take one along.
pub const TAGS: u32 = 16;
/// How long a step reads its stream.
const READ_TIME: Duration = Duration::from_millis(5);
/// Reads after the last writes, before these are repeated.
const LAST_READS_MAX: u32 = 400;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// What is asked for.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Op {
    /// `{"write": {"tag": 0, "id": 5}}`; the result is the new count.
    Write { tag: u32, id: i64 },
    /// `{"watch": 3}`; the result is the observations of watcher 3.
    Watch(u32),
}

fn step(op: Op, answer: Option<&Value>) -> serde_json::Result<Option<WatchStep>> {
    Ok(match op {
        Op::Write { tag, id } => {
            Some(WatchStep::Write { tag, id, count: answer.map(i64::deserialize).transpose()? })
        }
        Op::Watch(watcher) => {
            answer.map(Vec::deserialize).transpose()?.map(|seen| WatchStep::Watch(watcher, seen))
        }
    })
}

/// # Errors
/// Fails as [`History::by_key`] does.
pub fn check(history: &History) -> Result<Verdict, Error> {
    Ok(judge(&history.by_key(Kind::Watch, step)?, watch_promises::check))
}

/// The hash tag in its braces. It has the slot of its keys.
pub fn hash_tag(tag: u32) -> String {
    format!("{{{tag}}}")
}

/// The tags whose slot `contains_key` accepts.
pub fn tags_where(contains_key: impl Fn(&[u8]) -> bool) -> Vec<u32> {
    (0..TAGS).filter(|tag| contains_key(hash_tag(*tag).as_bytes())).collect()
}

/// The Redis commands of a transaction.
pub fn commands(prefix: &str, tag: u32, id: i64) -> [String; 3] {
    let key = format!("{prefix}{}", hash_tag(tag));
    let odd = match odd_value(id) {
        Some(value) => format!("SET {key}odd {value}"),
        None => format!("DEL {key}odd"),
    };
    [format!("INCR {key}count"), format!("SET {key}id {id}"), odd]
}

/// Parses a key of [`commands`] and its value.
pub fn key_state(prefix: &str, key: &[u8], value: Option<&[u8]>) -> Option<KeyState> {
    let (tag, name) =
        str::from_utf8(key).ok()?.strip_prefix(prefix)?.strip_prefix('{')?.split_once('}')?;
    let key = match name {
        "count" => TagKey::Count,
        "id" => TagKey::Id,
        "odd" => TagKey::Odd,
        _ => return None,
    };
    Some((tag.parse().ok()?, key, value.map(|value| number(&String::from_utf8_lossy(value)))))
}

/// Adds a change to the observations of one message.
pub fn push_change(message: &mut Vec<Observation>, change: KeyState) {
    match message.last_mut() {
        Some(Observation::Changes(changes)) => changes.push(change),
        _ => message.push(Observation::Changes(vec![change])),
    }
}

/// One watch, over a series of streams.
#[derive(Default)]
struct StreamReader {
    prefix: String,
    lists: bool,
    stream: Option<WatchStream>,
    saved_cursor: Option<String>,
    /// The last count that arrived as a change, by tag.
    counts: BTreeMap<u32, i64>,
}

impl StreamReader {
    async fn open(&mut self, client: &Client) -> Answered<Vec<Observation>> {
        let options = WatchOptions::prefix(self.prefix.clone())
            .with_values()
            .progress_every(PROGRESS_INTERVAL);
        let options = if self.lists { options.with_listing() } else { options };
        let (options, observation) = match &self.saved_cursor {
            Some(cursor) => (options.after(cursor), Observation::Resumed),
            None => (options, Observation::Opened { lists: self.lists }),
        };
        let stream = Box::pin(client.watch(options)).await?;
        self.saved_cursor = Some(stream.cursor().to_owned());
        self.stream = Some(stream);
        Ok(vec![observation, Observation::Saved])
    }

    /// Opens a stream if there is none, or else reads it for a moment.
    async fn read(&mut self, client: &Client, saves: bool) -> Answered<Vec<Observation>> {
        let Some(mut stream) = self.stream.take() else { return self.open(client).await };
        let mut seen = Vec::new();
        let reading = async {
            loop {
                match stream.message().await {
                    Ok(Some(update)) => seen.extend(self.observations(update)),
                    end => return format!("the stream ended: {end:?}"),
                }
            }
        };
        if let Ok(end) = timeout(READ_TIME, reading).await {
            seen.push(Observation::Unexpected(end));
            return Ok(seen);
        }
        if saves {
            self.saved_cursor = Some(stream.cursor().to_owned());
            seen.push(Observation::Saved);
        }
        self.stream = Some(stream);
        Ok(seen)
    }

    fn observations(&mut self, update: WatchUpdate) -> Vec<Observation> {
        vec![match update {
            WatchUpdate::Events(events) => return self.message(&events),
            WatchUpdate::Interrupted(_) => return Vec::new(),
            WatchUpdate::Progress => Observation::Progress(None),
            WatchUpdate::Synced => Observation::Synced((0..TAGS).collect()),
            WatchUpdate::Resync(resync) => {
                Observation::Resync(tags_where(|key| resync.slots.contains_key(key)))
            }
            other => Observation::Unexpected(format!("{other:?}")),
        }]
    }

    fn message(&mut self, events: &[WatchEvent]) -> Vec<Observation> {
        let mut message = Vec::new();
        for event in events {
            let value = event.value.as_ref().map(raftcache_client::Value::as_bytes);
            match (&event.kind, key_state(&self.prefix, &event.key, value)) {
                (EventKind::Listed, Some(state)) => message.push(Observation::Listed(state)),
                (EventKind::Set, Some(state @ (.., Some(_))))
                | (EventKind::Delete, Some(state @ (.., None))) => {
                    if let (tag, TagKey::Count, Some(count)) = state {
                        self.counts.insert(tag, count);
                    }
                    push_change(&mut message, state);
                }
                _ => message.push(Observation::Unexpected(format!("{event:?}"))),
            }
        }
        message
    }
}

pub struct Clients {
    prefix: String,
    ids: Values,
    /// By process. A step takes its reader out, so the lock is held briefly.
    readers: Mutex<BTreeMap<u32, StreamReader>>,
}

impl Clients {
    /// On keys that begin so.
    pub fn new(name: &str) -> Clients {
        Clients { prefix: format!("{name}:"), ids: Values::default(), readers: Mutex::default() }
    }

    async fn write(&self, caller: &mut Caller, tag: u32) -> Option<i64> {
        let id = self.ids.next();
        let word = |word: &str| word.parse().map_or_else(|_| word.to_owned(), |n| caller.value(n));
        let commands =
            commands(&self.prefix, tag, id).map(|line| line.split(' ').map(word).collect());
        let call = caller.begin(&self.prefix, &Op::Write { tag, id });
        let replies = caller.wire.atomic_calls(&commands).await;
        let count = replies.map(|all| all.concat().first().map_or(FOREIGN, |text| number(text)));
        call.end(&count);
        count.ok()
    }

    async fn read(&self, caller: &mut Caller, watcher: u32, reader: &mut StreamReader) {
        let (call, saves) =
            (caller.begin_grpc(&self.prefix, &Op::Watch(watcher)), caller.chance(30));
        call.end(&reader.read(&caller.client, saves).await);
    }

    /// Writes to every tag. Returns whether all watchers received that.
    async fn reaches_all(
        &self,
        caller: &mut Caller,
        readers: &mut BTreeMap<u32, StreamReader>,
    ) -> bool {
        let mut counts = BTreeMap::new();
        for tag in 0..TAGS {
            counts.extend(self.write(caller, tag).await.map(|count| (tag, count)));
        }
        for _ in 0..LAST_READS_MAX {
            for (watcher, reader) in readers.iter_mut() {
                self.read(caller, *watcher, reader).await;
            }
            if readers.values().all(|reader| reader.counts == counts) {
                return true;
            }
        }
        false
    }
}

impl Workload for Clients {
    async fn step(&self, caller: &mut Caller) {
        let tag = caller.random.random_range(0..TAGS);
        self.write(caller, tag).await;
        let watcher = caller.process;
        let mut reader = self.readers.lock().remove(&watcher).unwrap_or_else(|| StreamReader {
            prefix: self.prefix.clone(),
            lists: caller.number % 2 == 1,
            ..StreamReader::default()
        });
        // The other watchers leave every resume to the client.
        if caller.number % 4 < 2 && caller.chance(5) {
            reader.stream = None;
        }
        self.read(caller, watcher, &mut reader).await;
        self.readers.lock().insert(watcher, reader);
    }

    async fn last(&self, caller: &mut Caller) {
        let mut readers = std::mem::take(&mut *self.readers.lock());
        // A resync may excuse a round. A round that is lost silently shows as a gap before the next one.
        while !self.reaches_all(caller, &mut readers).await {}
        *self.readers.lock() = readers;
    }
}
