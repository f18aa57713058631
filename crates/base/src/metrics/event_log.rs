//! A node's copy of the cluster's recent events. See docs/adr/0030-operations.md.

use std::collections::BTreeMap;
use std::net::IpAddr;

use parking_lot::Mutex;
use raftcache_core::types::NodeId;
use serde::{Deserialize, Serialize};

/// A limit for each kind, so that a flood of orders pushes out no election.
pub const EVENTS_OF_KIND_MAX: usize = 200;
const MESSAGE_CHARS_MAX: usize = 400;
/// An order that is repeated within this time only raises a count.
pub const REPEAT_MS: u64 = 60_000;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClusterEventKind {
    Election,
    Node,
    Move,
    Alarm,
    Order,
    /// A kind of a later build.
    #[serde(other)]
    Other,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OrderOutcome {
    Done,
    /// The work continues after the answer.
    Accepted,
    DryRun,
    /// Surely not applied.
    Rejected,
    /// Keys of a batch failed.
    Incomplete,
    /// Also an outcome of a later build.
    #[serde(other)]
    Unknown,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterEvent {
    /// The event's id, equal in all its copies. Below 2^53, so that JavaScript does not round it.
    pub id: u64,
    /// The last occurrence, by the clock of `node`.
    pub time_unix_ms: u64,
    pub kind: ClusterEventKind,
    pub message: String,
    /// The node that recorded the event.
    pub node: NodeId,
    /// Invariant: only `node` raises it.
    pub count: u64,
    /// The sender of an order.
    pub user: Option<String>,
    pub client: Option<IpAddr>,
    /// Only an order has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outcome: Option<OrderOutcome>,
    /// The reason for the outcome, at the last occurrence.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
}

fn bounded(text: &str) -> String {
    match text.char_indices().nth(MESSAGE_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

impl ClusterEvent {
    pub fn new(kind: ClusterEventKind, message: &str, time_unix_ms: u64) -> Self {
        let (id, node) = (rand::random::<u64>() >> 11, NodeId::default());
        ClusterEvent {
            id,
            time_unix_ms,
            kind,
            message: bounded(message),
            node,
            count: 1,
            user: None,
            client: None,
            outcome: None,
            detail: None,
        }
    }

    pub fn with_outcome(self, outcome: OrderOutcome, detail: Option<&str>) -> Self {
        ClusterEvent { outcome: Some(outcome), detail: detail.map(bounded), ..self }
    }

    fn repeats(&self, earlier: &ClusterEvent, repeat_ms: u64) -> bool {
        self.kind == ClusterEventKind::Order
            && self.time_unix_ms.abs_diff(earlier.time_unix_ms) < repeat_ms
            && self.outcome == earlier.outcome
            && (self.node, self.client) == (earlier.node, earlier.client)
            && (&self.user, &self.message) == (&earlier.user, &earlier.message)
    }
}

/// parking_lot: never held across an await.
#[derive(Debug, Default)]
pub struct EventLog(Mutex<KnownEvents>);

#[derive(Debug, Default)]
struct KnownEvents {
    node: NodeId,
    /// Counts the changes of this copy.
    revision: u64,
    /// Each event with the revision of its last change. Invariant: oldest first.
    by_kind: BTreeMap<ClusterEventKind, Vec<(u64, ClusterEvent)>>,
}

impl KnownEvents {
    fn insert(&mut self, event: ClusterEvent) {
        let events = self.by_kind.entry(event.kind).or_default();
        if events.iter().any(|(_, known)| known.id == event.id && known.count >= event.count) {
            return;
        }
        events.retain(|(_, known)| known.id != event.id);
        // A total order, so that all copies drop the same event.
        let rank = |event: &ClusterEvent| (event.time_unix_ms, event.id);
        let at = events.partition_point(|(_, known)| rank(known) < rank(&event));
        self.revision += 1;
        events.insert(at, (self.revision, event));
        if events.len() > EVENTS_OF_KIND_MAX {
            events.remove(0);
        }
    }
}

impl EventLog {
    /// Names the node whose events `record` gets.
    pub fn set_node(&self, node: NodeId) {
        self.0.lock().node = node;
    }

    pub fn record(&self, event: ClusterEvent) {
        self.record_within(event, REPEAT_MS);
    }

    /// An order that had the same outcome within `repeat_ms` only raises a count.
    pub fn record_within(&self, mut event: ClusterEvent, repeat_ms: u64) {
        let mut known = self.0.lock();
        event.node = known.node;
        let mut of_kind = known.by_kind.get(&event.kind).into_iter().flatten();
        if let Some((_, earlier)) = of_kind.rfind(|(_, earlier)| event.repeats(earlier, repeat_ms))
        {
            (event.id, event.count) = (earlier.id, earlier.count.saturating_add(1));
            event.time_unix_ms = event.time_unix_ms.max(earlier.time_unix_ms);
        }
        known.insert(event);
    }

    /// Adds events from another node's copy.
    pub fn merge(&self, events: Vec<ClusterEvent>) {
        let mut known = self.0.lock();
        events.into_iter().for_each(|event| known.insert(event));
    }

    pub fn revision(&self) -> u64 {
        self.0.lock().revision
    }

    /// The events that changed after `revision`, newest first. 0 gives all.
    pub fn since(&self, revision: u64) -> Vec<ClusterEvent> {
        let known = self.0.lock();
        let changed = known.by_kind.values().flatten().filter(|(changed, _)| *changed > revision);
        let mut events = Vec::from_iter(changed.map(|(_, event)| event.clone()));
        events.sort_by_key(|event| std::cmp::Reverse(event.time_unix_ms));
        events
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn order(user: &str, message: &str, time_ms: u64) -> ClusterEvent {
        let event = ClusterEvent::new(ClusterEventKind::Order, message, time_ms);
        ClusterEvent { user: Some(user.to_owned()), ..event }
    }

    #[test]
    fn another_outcome_is_no_repeat_and_its_reason_is_bounded() {
        let (log, reason) = (EventLog::default(), "€".repeat(999));
        log.record(order("ann", "flush", 1).with_outcome(OrderOutcome::Unknown, Some(&reason)));
        log.record(order("ann", "flush", 2).with_outcome(OrderOutcome::Done, None));
        let details = Vec::from_iter(log.since(0).into_iter().map(|event| event.detail));
        assert_eq!(details, [None, Some("€".repeat(MESSAGE_CHARS_MAX) + "…")]);
    }

    #[test]
    fn a_flood_of_orders_is_bounded_and_pushes_out_no_election() {
        let log = EventLog::default();
        log.record(ClusterEvent::new(ClusterEventKind::Election, &"€".repeat(999), 0));
        (1..=500).for_each(|at| log.record(order("ann", &at.to_string(), at)));
        let events = log.since(0);
        assert_eq!((events.len(), events[0].time_unix_ms), (EVENTS_OF_KIND_MAX + 1, 500));
        assert_eq!(events[EVENTS_OF_KIND_MAX].message, "€".repeat(MESSAGE_CHARS_MAX) + "…");
    }

    #[test]
    fn repeats_of_one_user_are_counted_and_copies_come_to_rest() {
        let (log, copy) = (EventLog::default(), EventLog::default());
        for (user, time_ms) in [("ann", 1), ("bob", 2), ("ann", 3), ("ann", 3 + REPEAT_MS)] {
            let sent = log.revision();
            log.record(order(user, "Restore", time_ms));
            copy.merge(log.since(sent));
        }
        assert_eq!(Vec::from_iter(copy.since(0).iter().map(|event| event.count)), [1, 2, 1]);
        let revision = log.revision();
        log.merge(copy.since(0));
        assert_eq!((log.revision(), log.since(0)), (revision, copy.since(0)));
    }
}
