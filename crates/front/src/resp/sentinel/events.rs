//! The events between two views, as the Sentinel that leads a failover publishes them
//! (<https://redis.io/docs/latest/operate/oss_and_stack/management/sentinel/#pubsub-messages>).
//!
//! A failover is one step here. Its stages are published all the same, because clients listen for different ones.

use std::collections::BTreeSet;
use std::sync::Arc;

use raftcache_core::types::NodeId;

use super::view::{MonitoredNode, SentinelView, sentinel_id};

/// A channel and a message.
pub(in crate::resp) type SentinelEvent = (&'static str, String);

/// A change of node `own`'s view, as its subscribers get it.
#[derive(Debug)]
pub(in crate::resp) struct SentinelChange {
    pub(super) old: Arc<SentinelView>,
    pub(super) new: Arc<SentinelView>,
    pub(super) own: NodeId,
    /// The master names that `events` covers.
    pub(super) names: BTreeSet<String>,
    pub(in crate::resp) events: Vec<SentinelEvent>,
}

impl SentinelChange {
    /// The events under a name that `events` does not cover.
    pub(in crate::resp) fn further_events(&self, name: &str) -> Vec<SentinelEvent> {
        match self.names.contains(name) {
            true => Vec::new(),
            false => between(&self.old, &self.new, self.own, name),
        }
    }
}

/// The events that node `own` publishes for one master name.
pub(super) fn between(
    old: &SentinelView,
    new: &SentinelView,
    own: NodeId,
    name: &str,
) -> Vec<SentinelEvent> {
    let (Some(master), Some(next)) = (old.master(), new.master()) else { return Vec::new() };
    let mut writer = EventWriter { name, master, events: Vec::new() };
    for node in new.nodes.values() {
        let before = old.nodes.get(&node.id);
        if node.id == master.id {
            writer.of_master(change_of_health(master, node).as_slice(), "");
        } else if node.has_data_port() {
            writer.replica_changes(before, node);
        }
        if node.id != own {
            let same = before.filter(|it| it.sentinel_address() == node.sentinel_address());
            if let Some(channel) = same.map_or(Some("+sentinel"), |it| change_of_health(it, node)) {
                writer.of_sentinel(channel, node);
            }
        }
    }
    if master.address() != next.address() {
        writer.failover(new, next, own);
    }
    writer.events
}

fn change_of_health(before: &MonitoredNode, node: &MonitoredNode) -> Option<&'static str> {
    (before.is_up() != node.is_up()).then_some(if node.is_up() { "-sdown" } else { "+sdown" })
}

struct EventWriter<'a> {
    name: &'a str,
    master: &'a MonitoredNode,
    events: Vec<SentinelEvent>,
}

impl<'a> EventWriter<'a> {
    fn replica_changes(&mut self, before: Option<&MonitoredNode>, node: &MonitoredNode) {
        let Some(before) = before.filter(|before| before.address() == node.address()) else {
            return self.of_replica(&["+slave"], node, "");
        };
        if before.is_failed_master && node.is_up() {
            self.of_replica(&["-role-change"], node, " new reported role is master");
            self.of_replica(&["-sdown", "+convert-to-slave"], node, "");
            return self.of_replica(&["+role-change"], node, " new reported role is slave");
        }
        if before.run_id() != node.run_id() {
            self.of_replica(&["+reboot"], node, "");
        }
        self.of_replica(change_of_health(before, node).as_slice(), node, "");
    }

    fn failover(&mut self, view: &SentinelView, next: &'a MonitoredNode, own: NodeId) {
        let former = self.master.id;
        if !view.up().any(|node| node.id == former) {
            self.of_master(&["+odown"], &format!(" #quorum {}/{}", view.up().count(), view.quorum));
        }
        self.events.push(("+new-epoch", view.epoch.to_string()));
        self.of_master(&["+try-failover"], "");
        self.events.push(("+vote-for-leader", format!("{} {}", sentinel_id(own), view.epoch)));
        self.of_master(&["+elected-leader", "+failover-state-select-slave"], "");
        self.of_replica(&["+selected-slave", "+failover-state-send-slaveof-noone"], next, "");
        self.of_replica(&["+failover-state-wait-promotion"], next, "");
        self.of_replica(&["-role-change"], next, " new reported role is master");
        self.of_replica(&["+promoted-slave"], next, "");
        self.of_master(&["+failover-state-reconf-slaves"], "");
        for node in view.replicas().filter(|node| node.is_up() && node.id != former) {
            let stages = ["+slave-reconf-sent", "+slave-reconf-inprog", "+slave-reconf-done"];
            self.of_replica(&stages, node, "");
        }
        self.of_master(&["+failover-end"], "");
        if next.id != own {
            self.of_sentinel("+config-update-from", next);
        }
        let (host, port) = next.address();
        self.events.push(("+switch-master", format!("{} {host} {port}", self.master_words())));
        self.master = next;
        // A former master without a data port is no replica, but node-redis learns of a switch only by `+slave`.
        let is_announced = |node: &&MonitoredNode| {
            node.id != next.id && (node.has_data_port() || node.id == former)
        };
        for node in view.nodes.values().filter(is_announced) {
            self.of_replica(&["+slave"], node, "");
        }
        for node in view.replicas() {
            if !node.is_up() {
                self.of_replica(&["+sdown"], node, "");
            } else if node.id == former {
                self.of_replica(&["+convert-to-slave"], node, "");
                self.of_replica(&["+role-change"], node, " new reported role is slave");
            }
        }
    }

    fn master_words(&self) -> String {
        let (host, port) = self.master.address();
        format!("{} {host} {port}", self.name)
    }

    fn of_master(&mut self, channels: &[&'static str], suffix: &str) {
        let message = format!("master {}{suffix}", self.master_words());
        self.events.extend(channels.iter().map(|channel| (*channel, message.clone())));
    }

    fn of_replica(&mut self, channels: &[&'static str], node: &MonitoredNode, suffix: &str) {
        for channel in channels {
            let (name, (host, port)) = (node.replica_name(), node.address());
            let message = format!("slave {name} {host} {port} @ {}{suffix}", self.master_words());
            self.events.push((*channel, message));
        }
    }

    fn of_sentinel(&mut self, channel: &'static str, node: &MonitoredNode) {
        if let Some((host, port)) = node.sentinel_address() {
            let (id, master) = (sentinel_id(node.id), self.master_words());
            self.events.push((channel, format!("sentinel {id} {host} {port} @ {master}")));
        }
    }
}
