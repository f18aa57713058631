//! The task that sends this node's report, and tells Sentinel clients when to move.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use raftcache_base::auth::Authenticator;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::transport::{FrameKind, SharedTransport};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::redis::pubsub::ChannelMessage;
use raftcache_core::types::GroupId;

use super::announcer::SentinelAnnouncer;
use super::report::{Fitness, HostPort, ReportDetails, SentinelReport};
use super::{Sentinel, choose_master, live_reports};
use crate::resp::redirect::split_address;
use crate::resp::shared::Resp;

const INTERVAL: Duration = Duration::from_millis(250);
/// While the cluster has no Sentinel clients.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// Connects a node's `Sentinel` to the other nodes.
#[derive(Debug)]
pub struct SentinelMonitor {
    pub sentinel: Arc<Sentinel>,
    pub transport: SharedTransport,
    /// `advertise.resp`.
    pub address: String,
    /// `advertise.resp_sentinel`.
    pub data_address: String,
    /// `advertise.sentinel`.
    pub sentinel_address: String,
    /// Checks `sentinel.password`, if there is one.
    pub auth: Option<Authenticator>,
}

/// An advertised address, in which port 0 stands for the `bound` one.
fn advertised(address: &str, bound: u16) -> HostPort {
    let (host, port) = split_address(address).unwrap_or_default();
    (host.to_owned(), if port == 0 { bound } else { port })
}

/// Resolves when a lost connection may confirm a cut-off. Clients with running commands wait for that.
async fn peer_lost_while_cut_off(resp: &Resp, transport: &SharedTransport) {
    let view = resp.sentinel.port.view();
    if !view.is_cut_off || view.is_cut_off_confirmed {
        return std::future::pending().await;
    }
    loop {
        // Before the check, so that no loss is missed.
        let disconnect = transport.next_disconnect();
        let service = &resp.front.service;
        if view.nodes.values().any(|node| node.is_connected && !service.is_connected(node.id)) {
            return;
        }
        disconnect.await;
    }
}

impl SentinelMonitor {
    /// Sets the Sentinel port's password, and returns the task, which runs until the front end closes. `resp` is the
    /// plain port. The numbers are the ports of `listen.resp_sentinel` and `listen.sentinel`.
    pub(in crate::resp) fn start(
        mut self,
        resp: Arc<Resp>,
        [data_port, sentinel_port]: [Option<u16>; 2],
    ) -> impl Future<Output = ()> {
        if let Some(auth) = self.auth.take() {
            self.sentinel.port.auth.get_or_init(|| auth);
        }
        if let Some(port) = data_port {
            self.sentinel.port.data_port.get_or_init(|| port);
        }
        let announcer = SentinelAnnouncer {
            data_address: data_port.map(|port| advertised(&self.data_address, port)),
            sentinel_address: sentinel_port.map(|port| advertised(&self.sentinel_address, port)),
            data_port,
            last_replica_client: 0,
            may_have_writers: false,
        };
        self.run(resp, announcer)
    }

    async fn run(self, resp: Arc<Resp>, mut announcer: SentinelAnnouncer) {
        let mut had_quorum = false;
        while !resp.cancel.is_cancelled() {
            let table = resp.front.table();
            let mut report = self.report(&resp, &table);
            let updates_view = announcer.is_needed(&resp);
            if updates_view {
                report.details = Some(announcer.update(&resp, &table, &report));
            } else if report.is_used {
                let master = choose_master(resp.node, &live_reports(&resp), &table);
                report.details = Some(ReportDetails { master, ..ReportDetails::default() });
            }
            self.sentinel.record(resp.node, self.sentinel.report_for(resp.node, &report));
            let has_quorum = report.fitness != Fitness::NoQuorum;
            if self.sentinel.was_master.load(Ordering::Relaxed) && had_quorum && !has_quorum {
                // Such a client asks again only when it reconnects, and its connection looks like any other.
                let closed = resp.clients.close_writers(resp.port);
                tracing::warn!(
                    closed,
                    "no quorum: closed connections, so that Sentinel clients move"
                );
            }
            had_quorum = has_quorum;
            let reports = live_reports(&resp);
            let master = choose_master(resp.node, &reports, &table);
            self.sentinel.set_master(updates_view, master);
            if let Some(node) = master {
                if report.is_used {
                    let mut chosen = self.sentinel.chosen_nodes.lock();
                    chosen.retain(|earlier| table.nodes.contains_key(earlier));
                    chosen.insert(node);
                }
                let new = reports[&node].host_and_port();
                let named = std::mem::replace(
                    &mut *self.sentinel.named_masters.lock(),
                    [new.clone()].into(),
                );
                for old in named {
                    if old != new && report.is_used {
                        self.publish_switch(&resp, &old, &new).await;
                    }
                }
            }
            let is_idle = !report.is_frequent() && report.fitness == Fitness::Ready;
            let next = now() + if is_idle { IDLE_INTERVAL } else { INTERVAL };
            let pause = async {
                if table.reaches_floor() {
                    self.send(&resp, &table, &report, next).await;
                }
                tokio::time::sleep_until(next).await;
            };
            tokio::select! {
                biased;
                () = resp.cancel.cancelled() => {}
                () = pause => {}
                () = self.sentinel.port.changed.notified() => {}
                // A view that is not updated would show the same loss again and again.
                () = peer_lost_while_cut_off(&resp, &self.transport), if updates_view => {}
            }
        }
    }

    fn report(&self, resp: &Resp, table: &RoutingTable) -> SentinelReport {
        let service = &resp.front.service;
        let served = table.active_shards().filter(|shard| service.has_quorum(*shard)).count();
        // If most nodes are on this side, no other side serves the missing shards' clients better.
        let is_in_majority = || 2 * live_reports(resp).len() > table.nodes.len();
        let fitness = match served {
            _ if service.is_ready() => match self.sentinel.is_slow() {
                true => Fitness::NotReady,
                false => Fitness::Ready,
            },
            0 => Fitness::NoQuorum,
            _ if served == table.active_shards().count() || is_in_majority() => Fitness::NotReady,
            _ => Fitness::NoQuorum,
        };
        let (host, port) = advertised(&self.address, resp.port);
        SentinelReport {
            fitness,
            is_used: self.sentinel.is_used.load(Ordering::Relaxed),
            has_named_receiver: false,
            host,
            port,
            details: None,
        }
    }

    async fn send(
        &self,
        resp: &Resp,
        table: &RoutingTable,
        report: &SentinelReport,
        deadline: Instant,
    ) {
        let (group, mut calls) = (GroupId::CONTROLLER, Vec::new());
        for peer in table.nodes.keys().filter(|peer| **peer != resp.node) {
            calls.push(self.transport.call(
                *peer,
                group,
                FrameKind::Sentinel,
                self.sentinel.report_for(*peer, report).encode(),
                deadline,
            ));
        }
        // A peer that misses this report gets the next.
        drop(tokio::time::timeout_at(deadline, join_all(calls)).await);
    }

    /// Each node tells its own subscribers, as each Sentinel does.
    async fn publish_switch(&self, resp: &Resp, old: &str, new: &str) {
        let Some(broker) = resp.front.service.broker() else { return };
        let mut names = self.sentinel.listed_names.clone();
        names.extend(self.sentinel.asked_names.lock().iter().cloned());
        let message = |name: Bytes| ChannelMessage {
            is_sharded: false,
            channel: Bytes::from_static(b"+switch-master"),
            payload: [&name[..], old.as_bytes(), new.as_bytes()].join(&b' ').into(),
            retry_id: None,
        };
        let messages = Vec::from_iter(names.into_iter().map(message));
        broker.publish_here(&messages, |_, _| true).await;
    }
}
