//! Keeps the view of the Sentinel port current, and moves its clients when the view changes.

use std::sync::Arc;

use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::table::RoutingTable;
use tokio_util::sync::CancellationToken;

use super::events::{self, SentinelChange};
use super::report::{HostPort, ReportDetails, SentinelReport};
use super::view::SentinelView;
use crate::resp::clients::Client;
use crate::resp::shared::Resp;

pub(super) struct SentinelAnnouncer {
    pub(super) data_address: Option<HostPort>,
    pub(super) sentinel_address: Option<HostPort>,
    /// The port of `listen.resp_sentinel`.
    pub(super) data_port: Option<u16>,
    /// Clients up to this id may have been told that this node is a replica.
    pub(super) last_replica_client: u64,
}

impl SentinelAnnouncer {
    /// Whether some node has a port for Sentinel clients. The others then vote too.
    pub(super) fn is_needed(&self, resp: &Resp) -> bool {
        let reports = resp.sentinel.reports.lock();
        let mut details = reports.values().filter_map(|(report, _)| report.details.as_ref());
        self.data_address.is_some()
            || self.sentinel_address.is_some()
            || details.any(|details| details.sentinel_address.is_some())
    }

    /// Updates the view, and returns the details for this node's `report`.
    pub(super) fn update(
        &mut self,
        resp: &Resp,
        table: &RoutingTable,
        report: &SentinelReport,
    ) -> ReportDetails {
        let (port, at) = (&resp.sentinel.port, now());
        let addresses = ReportDetails {
            data_address: self.data_address.clone(),
            sentinel_address: self.sentinel_address.clone(),
            run_id: resp.clients.run_id.clone(),
            ..ReportDetails::default()
        };
        let mut reports = resp.sentinel.reports.lock().clone();
        reports.insert(
            resp.node,
            (SentinelReport { details: Some(addresses.clone()), ..report.clone() }, at),
        );
        let old = port.view();
        let mut new = SentinelView::clone(&old);
        new.observe(reports, table, |node| resp.front.service.is_connected(node), at);
        new.decide(resp.node, table, at);
        let new = Arc::new(new);
        if old.is_cut_off && !new.is_cut_off {
            *port.cut_off.lock() = CancellationToken::new();
        }
        // First, because clients react to an event or a closed connection with a question.
        port.views.send_replace(Arc::clone(&new));
        self.close_connections(resp, &old, &new);
        publish(resp, &old, &new);
        ReportDetails {
            candidate: new.candidate(),
            master: new.master().map(|master| master.id),
            epoch: new.epoch,
            is_cut_off: new.is_cut_off,
            names: port.names.lock().clone(),
            ..addresses
        }
    }

    fn close_connections(&mut self, resp: &Resp, old: &SentinelView, new: &SentinelView) {
        resp.sentinel.port.departure.follow(new);
        if new.is_cut_off && !old.is_cut_off {
            resp.sentinel.port.cut_off.lock().cancel();
            tracing::warn!("no quorum: closed connections, so that Sentinel clients move");
        }
        if !old.has_master_role(resp.node) {
            self.last_replica_client = resp.clients.total();
        }
        let leads = |view: &SentinelView| view.master().map(|master| master.id == resp.node);
        if let (Some(false), Some(true), Some(port)) = (leads(old), leads(new), self.data_port) {
            // StackExchange.Redis reads a server's role from `INFO` when it connects. Unlike in Redis, the clients of a
            // former master still write here, so the others stay and no reply is dropped.
            resp.clients.drain(|client: &Client| {
                client.id <= self.last_replica_client
                    && client.is_at_port(port)
                    && client.inspect(|state| state.has_read_info)
            });
        }
    }
}

fn publish(resp: &Resp, old: &Arc<SentinelView>, new: &Arc<SentinelView>) {
    // Most updates change nothing, whatever the name.
    if events::between(old, new, resp.node, "").is_empty() {
        return;
    }
    let mut names = resp.sentinel.port.names.lock().clone();
    let listed = resp.sentinel.listed_names.iter();
    names.extend(listed.map(|name| String::from_utf8_lossy(name).into_owned()));
    let events = names.iter().flat_map(|name| events::between(old, new, resp.node, name)).collect();
    let change = SentinelChange {
        old: Arc::clone(old),
        new: Arc::clone(new),
        own: resp.node,
        names,
        events,
    };
    // Sending fails only if there is no subscriber.
    drop(resp.sentinel.port.events.send(Arc::new(change)));
}
