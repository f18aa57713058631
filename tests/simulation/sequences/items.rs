//! The items of a client's pipelines, and the record of their replies.
//!
//! A client has its own keys: a queue of jobs, and journals. An item appends its number to journals, and returns lengths
//! of journals.

use raftcache_core::types::ShardId;
use raftcache_core::types::slot::slot_of;

use super::redis_client::{RedisClient, Values, eval, multi};
use crate::cluster::Cluster;

/// The first journals are lists.
pub const LISTS: usize = 3;
/// The others are strings.
pub const JOURNALS: usize = LISTS + 2;
/// Of a number in a string.
pub const DIGITS: usize = 5;
pub const JOBS: usize = 500;

/// Every script begins so.
const PUSH: &str = "local length = redis.call('RPUSH', KEYS[1], ARGV[1])";
pub const WRITES_MAX: usize = 64;

/// The fields are journals.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Item {
    Write(usize),
    Read(usize),
    Script(usize),
    /// A script that writes the first journal, and reads the second.
    TwoKeys(usize, usize),
    /// A script that writes the first journal, and reads the second without declaring it.
    Undeclared(usize, usize),
    /// A script that raises an error after its write, which stays.
    Failing(usize),
    /// A script that exceeds `limits.script_writes_max`.
    Stopped(usize),
    /// A `MULTI` that writes two different journals, the first with a script if its number is even.
    Multi(usize, usize),
    /// A `MULTI` whose watched key has changed.
    Doomed(usize),
    Pop,
    /// A script that also pops a job.
    PopScript(usize),
}

impl Item {
    /// The journals whose lengths begin the reply.
    pub fn observed(self) -> Vec<usize> {
        match self {
            Item::Read(one) => vec![one],
            Item::TwoKeys(one, other) | Item::Undeclared(one, other) => vec![one, other],
            _ => self.written(),
        }
    }

    pub fn written(self) -> Vec<usize> {
        use Item::*;
        match self {
            Read(_) | Pop => Vec::new(),
            Multi(one, other) => vec![one, other],
            Write(one) | Script(one) | TwoKeys(one, _) | Undeclared(one, _) => vec![one],
            Failing(one) | Stopped(one) | Doomed(one) | PopScript(one) => vec![one],
        }
    }

    pub fn pops(self) -> bool {
        matches!(self, Item::Pop | Item::PopScript(_))
    }
}

/// All that one client has sent and heard, over one connection at a time.
pub struct Transcript {
    pub journals: Vec<String>,
    pub queue: String,
    /// By number, each with its reply if that has arrived.
    pub items: Vec<(Item, Option<Values>)>,
    /// The lengths of all journals at one instant, as another connection saw them.
    pub snapshots: Vec<Values>,
    /// The number of the item whose reply comes next.
    awaited: usize,
}

impl Transcript {
    /// Gives the journals to the shards in turn, and fills the queue.
    pub async fn new(cluster: &Cluster, client: u64) -> Self {
        let table = cluster.table().unwrap();
        let key = |journal: usize| {
            let shard = ShardId(journal as u16 % cluster.plan.shards);
            let mut names = (0..1_000).map(|at| format!("journal:{client}:{journal}:{at}"));
            names.find(|name| table.owner(slot_of(name.as_bytes())) == Some(shard)).unwrap()
        };
        let journals = (0..JOURNALS).map(key).collect();
        let queue = format!("queue:{client}");
        let jobs = Vec::from_iter((0..JOBS).map(|job| job.to_string())).join(" ");
        RedisClient::to(cluster, 1).must(&[format!("RPUSH {queue} {jobs}")]).await;
        Transcript { journals, queue, items: Vec::new(), snapshots: Vec::new(), awaited: 0 }
    }

    /// The command that reads a journal's length.
    pub fn read(&self, journal: usize) -> String {
        format!("{} {}", if journal >= LISTS { "STRLEN" } else { "LLEN" }, self.journals[journal])
    }

    fn lines(&self, number: usize) -> Vec<String> {
        let Transcript { journals, queue, .. } = self;
        let write = |journal: usize| {
            let name = if journal >= LISTS { "APPEND" } else { "RPUSH" };
            format!("{name} {} {number:0DIGITS$}", journals[journal])
        };
        let script = |keys: &[&String], rest: &str| {
            let names = Vec::from_iter(keys.iter().map(|key| key.as_str())).join(" ");
            eval(&format!("{PUSH} {rest}"), &format!("{} {names} {number}", keys.len()))
        };
        let push = |journal: usize| script(&[&journals[journal]], "return length");
        let reading = |keys: &[&String], journal: usize| {
            let line = script(keys, "return {length, redis.call(ARGV[2], ARGV[3])}");
            format!("{line} {}", self.read(journal))
        };
        let line = match self.items[number].0 {
            Item::Write(one) => write(one),
            Item::Read(one) => self.read(one),
            Item::Script(one) => push(one),
            Item::TwoKeys(one, other) => reading(&[&journals[one], &journals[other]], other),
            Item::Undeclared(one, other) => reading(&[&journals[one]], other),
            Item::Failing(one) => script(&[&journals[one]], "error({err = 'DELIBERATE failure'})"),
            Item::Stopped(one) => {
                script(&[&journals[one]], &format!("for _ = 0, {WRITES_MAX} do {PUSH} end"))
            }
            Item::Multi(one, other) => {
                let first = if number.is_multiple_of(2) { push(one) } else { write(one) };
                return multi([first, write(other)]);
            }
            Item::Doomed(one) => return multi([write(one)]),
            Item::Pop => format!("LPOP {queue}"),
            Item::PopScript(one) => {
                script(&[&journals[one], queue], "return {length, redis.call('LPOP', KEYS[2])}")
            }
        };
        vec![line]
    }

    /// Sends the items in one write. Earlier items get no more replies. `None` if the node is gone.
    pub async fn send(&mut self, client: &mut RedisClient, items: &[Item]) -> Option<()> {
        self.awaited = self.items.len();
        self.items.extend(items.iter().map(|item| (*item, None)));
        let lines = Vec::from_iter((self.awaited..self.items.len()).flat_map(|at| self.lines(at)));
        client.send(&lines).await
    }

    /// Records the reply to the next item. `None` if the node is gone.
    pub async fn receive_one(&mut self, client: &mut RedisClient) -> Option<()> {
        // `MULTI` and its queued commands. If one is refused, so is `EXEC`.
        for _ in 1..self.lines(self.awaited).len() {
            client.reply().await?;
        }
        self.items[self.awaited].1 = Some(client.reply().await?);
        self.awaited += 1;
        Some(())
    }

    /// Records the remaining replies. `None` if the node is gone.
    pub async fn receive(&mut self, client: &mut RedisClient) -> Option<()> {
        while self.awaited < self.items.len() {
            self.receive_one(client).await?;
        }
        Some(())
    }

    /// Sends the items, and records their replies. `None` if the node is gone.
    pub async fn run(&mut self, client: &mut RedisClient, items: &[Item]) -> Option<()> {
        self.send(client, items).await?;
        self.receive(client).await
    }
}
