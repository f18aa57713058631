//! An operator who changes shards and drains nodes where the large hash tags are. The orders are those of the front ends.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use raftcache_admin_model::{NodeOrder, SlotsOrder};
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::random::Random;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{NodeId, ShardId, Slot};
use raftcache_front::admin::orders::Perform as _;
use serde_json::{Value, from_value, json};

use super::dataset::usage;
use crate::book::Book;
use crate::cluster::Cluster;

/// Virtual time in which an order must be answered and done, faults included.
const TIMEOUT: Duration = Duration::from_secs(240);
/// Of one attempt.
const DEADLINE: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(100);
/// A refusal for lack of room names the way around it.
const NO_ROOM: &str = "allow_eviction";

/// One order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// One more shard.
    Add,
    /// Splits the shard of a tag.
    Split,
    /// Removes the shard of a tag.
    Remove,
    /// Drains a node that has a tag.
    Drain,
    /// Takes the drained node back.
    Join,
}

/// Gives one order at a time, and counts what it moved.
pub struct Operator {
    cluster: Arc<Cluster>,
    book: Arc<Book>,
    random: Random,
    tags: Vec<Slot>,
    /// The newest that was seen: a node that has just started has an old one.
    table: Arc<RoutingTable>,
    accepted: u64,
    refused: u64,
    /// Times that a tag went to another shard.
    slot_moves: usize,
    /// Times that a drain took a tag to another node.
    replica_moves: usize,
    /// Shards are removed even if their keys do not fit into the others.
    pub forces: bool,
}

impl fmt::Display for Operator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Operator { accepted, refused, slot_moves, replica_moves, .. } = self;
        write!(f, "{accepted} orders done, {refused} refused, {} shards left, ", self.shards())?;
        write!(f, "tags changed their shard {slot_moves} times, {replica_moves} drains moved one")
    }
}

impl Operator {
    pub fn new(cluster: &Arc<Cluster>, book: &Arc<Book>, tags: Vec<Slot>) -> Self {
        Operator {
            cluster: Arc::clone(cluster),
            book: Arc::clone(book),
            random: Random::new(cluster.plan.seed ^ 0x09e4),
            tags,
            table: cluster.table().expect("a node runs"),
            accepted: 0,
            refused: 0,
            slot_moves: 0,
            replica_moves: 0,
            forces: false,
        }
    }

    pub fn shards(&self) -> usize {
        self.table.shards.len()
    }

    pub fn can_drain(&self) -> bool {
        self.cluster.plan.nodes > self.cluster.plan.replicas
    }

    /// A step that keeps the number of shards at `usual` or one more.
    pub fn choose(&mut self, usual: u16) -> Step {
        match self.random.bits() % 2 {
            _ if self.shards() > usize::from(usual) => Step::Remove,
            0 => Step::Add,
            _ => Step::Split,
        }
    }

    /// A cluster that refuses every order evicts nothing, and proves nothing.
    pub fn has_moved_a_tag(&self) -> Result<(), String> {
        let moves = if self.can_drain() { self.replica_moves } else { self.slot_moves };
        if moves == 0 { Err(format!("no tag has moved: {self}")) } else { Ok(()) }
    }

    fn owners(&self) -> Vec<ShardId> {
        self.tags.iter().map(|tag| self.table.owner(*tag).expect("slots are placed")).collect()
    }

    fn nodes_of(&self, shard: ShardId) -> Vec<NodeId> {
        self.table.shards[&shard].all().map(|placed| placed.node).collect()
    }

    /// Gives the order and waits until it is done. False if it is refused for lack of room.
    pub async fn perform(&mut self, step: Step) -> Result<bool, String> {
        let (before, until) = (self.owners(), now() + TIMEOUT);
        let shard = before[self.random.bits() as usize % before.len()];
        let node = self.nodes_of(shard)[0];
        let order = match step {
            Step::Add => json!({ "add": 1 }),
            Step::Split => json!({ "split": shard.0 }),
            Step::Remove if self.forces => json!({ "remove": shard.0, "allow_eviction": true }),
            Step::Remove => json!({ "remove": shard.0 }),
            Step::Drain => json!({ "node": node.0, "change": "drain" }),
            Step::Join => {
                let drained = self.table.draining.iter().next();
                json!({ "node": drained.ok_or("the drain was refused")?.0, "change": "join" })
            }
        };
        let accepted = self.submit(&order, until).await?;
        let is_done = |this: &Self| match step {
            Step::Remove => !this.table.shards.contains_key(&shard),
            Step::Drain => !this.nodes_of(shard).contains(&node),
            Step::Add | Step::Split | Step::Join => true,
        };
        while !self.is_settled() || accepted && !is_done(self) {
            self.poll(until, &format!("{order} has not ended")).await?;
        }
        self.accepted += u64::from(accepted);
        self.refused += u64::from(!accepted);
        self.slot_moves += before.iter().zip(self.owners()).filter(|(a, b)| *a != b).count();
        self.replica_moves += usize::from(accepted && step == Step::Drain);
        Ok(accepted)
    }

    fn is_settled(&self) -> bool {
        let table = &self.table;
        let replicas_move = table.shards.values().any(|shard| shard.replacing.is_some());
        table.slots_to_move() == 0 && table.migrations.is_empty() && !replicas_move
    }

    async fn poll(&mut self, until: Instant, problem: &str) -> Result<(), String> {
        if now() >= until {
            return Err(format!("liveness: {problem} after {TIMEOUT:?}; {}", usage(&self.cluster)));
        }
        tokio::time::sleep(POLL).await;
        if let Some(table) = self.cluster.table().filter(|new| new.epoch > self.table.epoch) {
            self.table = table;
        }
        Ok(())
    }

    /// Repeats the order until it is answered, or the number of shards shows that it was heard.
    async fn submit(&mut self, order: &Value, until: Instant) -> Result<bool, String> {
        let shards = self.shards();
        while self.shards() == shards {
            let answer = Box::pin(self.ask(order)).await;
            self.book.note(format_args!("{order}: {answer:?}"));
            self.poll(until, &format!("{order} is answered {answer:?}")).await?;
            match answer {
                Ok(()) => break,
                Err(why) if why.contains(NO_ROOM) => return Ok(false),
                Err(_) => {}
            }
        }
        Ok(true)
    }

    /// One attempt, at any node that runs.
    async fn ask(&mut self, order: &Value) -> Result<(), String> {
        let id = 1 + self.random.bits() % self.cluster.plan.nodes;
        let life = self.cluster.life(id).ok_or_else(|| format!("n{id} is down"))?;
        let (order, deadline) = (order.clone(), now() + DEADLINE);
        let perform = async {
            if order.get("node").is_some() {
                let order: NodeOrder = from_value(order).unwrap();
                order.perform(&*life.service, deadline).await.map(drop)
            } else {
                let order: SlotsOrder = from_value(order).unwrap();
                order.perform(&*life.service, deadline).await.map(drop)
            }
        };
        tokio::select! {
            biased;
            () = life.dead.cancelled() => Err(format!("n{id} crashed")),
            answer = life.process.task("order", perform) => answer.map_err(|error| error.to_string()),
        }
    }
}
