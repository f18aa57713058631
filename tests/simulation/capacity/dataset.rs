//! The keys that fill a cluster: who writes them, and the check that every acknowledged one is there.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use parking_lot::Mutex;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::random::Random;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{
    Command, Condition, Expiry, Get, Keep, Outcome, Query, Set, ShardId, Slot, TransactionStep,
    Value, ValueKind,
};
use raftcache_service::{Multi, Operation, Response};
use tokio_util::sync::CancellationToken;

use crate::book::Book;
use crate::client::{Client, Tried};
use crate::cluster::Cluster;
use crate::record::found;

/// How the check names an eviction.
pub const LOST: &str = "acknowledged keys are lost";
/// Virtual time in which a write must be taken, or a read answered, while there is no fault.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Virtual time after which a shard that is still above its quota is taken to stay there.
const OVER_QUOTA: Duration = Duration::from_secs(20);
/// Before a request is sent again: a refusal may take no virtual time.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// Logical bytes of a cache entry beside its value: 64, and a short key.
const ENTRY_OVERHEAD_BYTES: u64 = 80;
/// Keys of one request of the check.
const READ_BATCH: usize = 16;
const OVERWRITERS: usize = 3;

/// How keys are inserted. Nobody pauses between two requests.
#[derive(Clone, Copy)]
pub struct Load {
    writers: usize,
    /// A request has at least one value.
    request_bytes: usize,
}

/// Clients that set one key at a time.
pub const FAST_WRITERS: Load = Load { writers: 16, request_bytes: 0 };
pub const SMALL_BATCHES: Load = Load { writers: 4, request_bytes: 16 * 1024 };
/// The batches of `raftcache backup restore`.
pub const RESTORE: Load = Load { writers: 16, request_bytes: 256 * 1024 };

/// The writes of one key, by their numbers. They are sent one after another.
#[derive(Clone, Default, Debug)]
struct Writes {
    sent: u64,
    /// The newest that was acknowledged.
    acknowledged: Option<u64>,
    /// These may take effect at any time.
    unknown: Vec<u64>,
}

/// Large hash tags, and keys without a tag that spread over all shards.
pub struct Dataset {
    cluster: Arc<Cluster>,
    book: Arc<Book>,
    tags: Vec<String>,
    /// In the order of their insertion.
    keys: Vec<Bytes>,
    value_bytes: usize,
    /// Of each key. Never held across an await.
    writes: Mutex<Vec<Writes>>,
    /// Every other key gets a deadline, far beyond the end of the run.
    pub has_deadlines: bool,
    /// The writes have the mark that a script or a transaction would give them.
    pub is_kept: bool,
}

/// A tag in the last quarter of a shard's slots, which a split gives away.
fn tag_in(table: &RoutingTable, shard: ShardId) -> String {
    let slots = Vec::from_iter(table.owned_by(shard).iter());
    let last = &slots[slots.len() * 3 / 4..];
    let mut tags = (0..).map(|number| format!("{{t{number}}}"));
    tags.find(|tag| last.contains(&slot_of(tag.as_bytes()))).expect("tags reach every slot")
}

impl Dataset {
    /// Keys for `percent` of the room of a node that has the fewest replicas and all tags. Each tag is 1.1 to 1.3 times
    /// the initial quota. There are two tags if every node has every shard, else one.
    pub fn new(cluster: &Arc<Cluster>, book: &Arc<Book>, percent: u64) -> Self {
        let (plan, table) = (&cluster.plan, cluster.table().expect("a node runs"));
        let mut random = Random::new(plan.seed ^ 0xda7a);
        let (shards, quota) = (u64::from(plan.shards), table.formed.bytes_max);
        let replicas_of_node = shards * plan.replicas / plan.nodes;
        let value_bytes = 4096 + 16 * (random.bits() % 256);
        let entry_bytes = value_bytes + ENTRY_OVERHEAD_BYTES;
        let first = random.bits() % shards;
        let owners = first..first + if replicas_of_node == shards { 2 } else { 1 };
        let tags = Vec::from_iter(owners.map(|at| tag_in(&table, ShardId((at % shards) as u16))));
        let mut keys = Vec::new();
        for tag in &tags {
            let count = quota * (110 + random.bits() % 21) / 100 / entry_bytes;
            keys.extend((0..count).map(|number| Bytes::from(format!("{tag}{number}"))));
        }
        let tagged = keys.len();
        let of_node = replicas_of_node * quota * percent / 100 / entry_bytes;
        let untagged = (of_node - tagged as u64) * shards / replicas_of_node;
        keys.extend((0..untagged).map(|number| Bytes::from(format!("plain-{number}"))));
        if plan.seed.is_multiple_of(2) {
            // The tags come last, and take their room from shards that are in use.
            keys.rotate_left(tagged);
        }
        Dataset::of_keys(cluster, book, (tags, keys), value_bytes)
    }

    pub fn of_keys(
        cluster: &Arc<Cluster>,
        book: &Arc<Book>,
        (tags, keys): (Vec<String>, Vec<Bytes>),
        value_bytes: u64,
    ) -> Self {
        let writes = Mutex::new(vec![Writes::default(); keys.len()]);
        let (cluster, book) = (Arc::clone(cluster), Arc::clone(book));
        Dataset {
            cluster,
            book,
            tags,
            keys,
            value_bytes: value_bytes as usize,
            writes,
            has_deadlines: false,
            is_kept: false,
        }
    }

    pub fn len(&self) -> usize {
        self.keys.len()
    }

    pub fn tag_slots(&self) -> Vec<Slot> {
        self.tags.iter().map(|tag| slot_of(tag.as_bytes())).collect()
    }

    fn client(&self, number: usize) -> Client {
        Client::new(200 + number as u32, Arc::clone(&self.cluster), Arc::clone(&self.book))
    }

    fn value(&self, key: usize, write: u64) -> Bytes {
        [(key as u64).to_be_bytes(), write.to_be_bytes()]
            .concat()
            .repeat(self.value_bytes / 16)
            .into()
    }

    /// Writes keys with one request. Returns those that were not acknowledged.
    async fn write(
        &self,
        client: &mut Client,
        keys: &[usize],
        condition: &Condition,
    ) -> Vec<usize> {
        let set = |key: &usize| {
            let writes = &mut self.writes.lock()[*key];
            writes.sent += 1;
            let value = Value { data: self.value(*key, writes.sent), kind: ValueKind::Bytes };
            let expires = self.has_deadlines && key.is_multiple_of(2);
            let expiry = if expires { Expiry::AfterMs(1 << 32) } else { Expiry::Never };
            let (key, condition) = (self.keys[*key].clone(), condition.clone());
            let keep = if self.is_kept { Keep::Always } else { Keep::ByWrite };
            Command::Set(Set { key, value, expiry, condition, keep })
        };
        let operation = match keys {
            [one] => Operation::from(set(one)),
            _ => batch(keys.iter().map(set).map(TransactionStep::Write)),
        };
        let failures: Vec<Option<Outcome>> = match client.execute(operation, None).await {
            Tried::Answered(_, Response::Multi(results)) => results
                .into_iter()
                .map(|result| result.err().map(|error| error.outcome()))
                .collect(),
            Tried::Answered(..) => vec![None],
            Tried::Failed(error) => vec![Some(error.outcome()); keys.len()],
            Tried::Gone => vec![Some(Outcome::Unknown); keys.len()],
        };
        assert_eq!(failures.len(), keys.len());
        let mut failed = Vec::new();
        for (key, failure) in keys.iter().zip(failures) {
            let writes = &mut self.writes.lock()[*key];
            match failure {
                None => writes.acknowledged = Some(writes.sent),
                Some(Outcome::Rejected) => {}
                Some(_) => writes.unknown.push(writes.sent),
            }
            failed.extend(failure.map(|_| *key));
        }
        failed
    }

    /// Writes each of these keys until it is acknowledged: a leader may reject a write while it waits for room.
    pub async fn insert(&self, keys: Range<usize>, load: Load) -> Result<(), String> {
        let keys = Vec::from_iter(keys);
        let requests = Mutex::new(keys.chunks((load.request_bytes / self.value_bytes).max(1)));
        let writer = async |number| {
            let mut client = self.client(number);
            loop {
                let Some(request) = requests.lock().next() else { return Ok(()) };
                let until = now() + TIMEOUT;
                let mut left = self.write(&mut client, request, &Condition::Always).await;
                while let Some(key) = left.first() {
                    if now() >= until {
                        let key = &self.keys[*key];
                        return Err(format!("liveness: {key:?} was not written in {TIMEOUT:?}"));
                    }
                    tokio::time::sleep(RETRY_PAUSE).await;
                    left = self.write(&mut client, &left, &Condition::Always).await;
                }
            }
        };
        try_join_all((0..load.writers).map(writer)).await.map(drop)
    }

    /// Overwrites random keys until it is stopped. Only keys that are present: a write must not hide an eviction.
    pub async fn overwrite(&self, stop: &CancellationToken) {
        let writer = async |number: usize| {
            let mut client = self.client(number);
            let own = Vec::from_iter((number..self.len()).step_by(OVERWRITERS));
            while !stop.is_cancelled() {
                tokio::time::sleep(Duration::from_millis(1 + client.below(200))).await;
                let _at_work = self.book.rest.read().await;
                let key = own[client.below(own.len() as u64) as usize];
                self.write(&mut client, &[key], &Condition::IfPresent).await;
            }
        };
        join_all((0..OVERWRITERS).map(writer)).await;
    }

    /// Writes each key that was never acknowledged, once, with this pause.
    pub async fn offer(&self, pause: Duration, stop: &CancellationToken) {
        let writer = async |number: usize| {
            let mut client = self.client(number);
            for key in (number..self.len()).step_by(FAST_WRITERS.writers) {
                if self.writes.lock()[key].acknowledged.is_none() && !stop.is_cancelled() {
                    tokio::time::sleep(pause).await;
                    let _at_work = self.book.rest.read().await;
                    self.write(&mut client, &[key], &Condition::Always).await;
                }
            }
        };
        join_all((0..FAST_WRITERS.writers).map(writer)).await;
    }

    /// Writes and reads random keys until it is stopped, the first keys most often.
    pub async fn churn(&self, stop: &CancellationToken) {
        let mut client = self.client(0);
        while !stop.is_cancelled() {
            tokio::time::sleep(Duration::from_millis(1 + client.below(100))).await;
            let _at_work = self.book.rest.read().await;
            let keys = [(); 4].map(|()| client.below(self.len() as u64) as usize);
            self.write(&mut client, &keys, &Condition::Always).await;
            let get =
                |key: &usize| Query::Get(Get { key: self.keys[key * key / self.len()].clone() });
            client.execute(batch(keys.iter().map(get).map(TransactionStep::Read)), None).await;
        }
    }

    async fn read(
        &self,
        client: &mut Client,
        keys: &[usize],
    ) -> Result<Vec<Option<Bytes>>, String> {
        let get =
            |key: &usize| TransactionStep::Read(Query::Get(Get { key: self.keys[*key].clone() }));
        let until = now() + TIMEOUT;
        while now() < until {
            let tried = client.execute(batch(keys.iter().map(get)), None).await;
            if let Tried::Answered(_, Response::Multi(results)) = tried
                && let Ok(answers) = results.into_iter().collect::<Result<Vec<_>, _>>()
            {
                assert_eq!(answers.len(), keys.len());
                return Ok(answers
                    .iter()
                    .map(|one| Some(found(one)?.value.data.clone()))
                    .collect());
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Err(format!("liveness: {:?} was not read in {TIMEOUT:?}", self.keys[keys[0]]))
    }

    /// A move may leave a shard above its quota, and such a shard evicts later or never. The check must come after that.
    async fn wait_for_quotas(&self) {
        let is_over = || {
            let table = self.cluster.table().expect("a node runs");
            self.cluster.replicas().iter().any(|replica| {
                let placement = replica.group.shard().and_then(|shard| table.shards.get(&shard));
                placement.is_some_and(|placement| replica.bytes > placement.quota.bytes_max)
            })
        };
        let until = now() + OVER_QUOTA;
        while is_over() && now() < until {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Every acknowledged key has its newest acknowledged value, or that of a write with an unknown outcome. Call it
    /// while nobody writes; `after` names what happened last.
    pub async fn verify(&self, after: &str) -> Result<(), String> {
        self.wait_for_quotas().await;
        let writes = self.writes.lock().clone();
        let keys = Vec::from_iter((0..self.len()).filter(|at| writes[*at].acknowledged.is_some()));
        let (mut client, mut lost) = (self.client(0), Vec::new());
        for request in keys.chunks(READ_BATCH) {
            for (key, value) in request.iter().zip(self.read(&mut client, request).await?) {
                let (name, writes) = (&self.keys[*key], &writes[*key]);
                let mut allowed = writes.acknowledged.iter().chain(&writes.unknown);
                match value {
                    None => lost.push(name),
                    Some(value) if allowed.any(|write| self.value(*key, *write) == value) => {}
                    Some(value) => {
                        let begins = &value[..value.len().min(16)];
                        return Err(format!("after {after}: {name:?} is {begins:?}: {writes:?}"));
                    }
                }
            }
        }
        let Some(first) = lost.first() else {
            let (seed, at_ms) = (self.cluster.plan.seed, self.book.now_ms());
            let epoch = self.cluster.table().map_or(0, |table| table.epoch.0);
            println!("seed {seed}, {at_ms} ms, epoch {epoch}: no key is lost after {after}");
            return Ok(());
        };
        let (lost, all, usage) = (lost.len(), keys.len(), usage(&self.cluster));
        Err(format!("after {after}: {lost} of {all} {LOST}, first {first:?}; {usage}"))
    }
}

fn batch(steps: impl Iterator<Item = TransactionStep>) -> Operation {
    Operation::Multi(Multi { steps: steps.collect(), ..Multi::default() })
}

/// What each shard holds and may hold, for the message of a failure.
pub fn usage(cluster: &Cluster) -> String {
    let leaders =
        cluster.replicas().into_iter().filter(|of| of.role == "leader" && of.bytes_max > 0);
    let mut shards = Vec::from_iter(
        leaders
            .map(|of| format!("{}: {} of {} KiB", of.group, of.bytes / 1024, of.bytes_max / 1024)),
    );
    shards.sort();
    shards.join(", ")
}
