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
    /// This node has been the master since it last sent its clients away.
    pub(super) may_have_writers: bool,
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
            self.last_replica_client = resp.clients.ids.last();
        }
        let leads = |view: &SentinelView| view.master().map(|master| master.id == resp.node);
        self.may_have_writers |= leads(new) == Some(true);
        if let Some(port) = self.data_port
            && resp.sentinel.is_slow_replica(resp.node)
            && std::mem::take(&mut self.may_have_writers)
        {
            // Many libraries ask for the master only when they connect. By now no Sentinel names this node.
            let closed = resp.clients.drain(|client| client.is_at_port(port));
            tracing::info!(closed, "slow node: closed connections, so that Sentinel clients move");
        }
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use raftcache_core::types::NodeId;

    use super::*;
    use crate::resp::clients::Endpoints;
    use crate::resp::sentinel::report::Fitness;
    use crate::resp::tests::cluster_port;

    const DATA_PORT: u16 = 27101;

    /// For 4 s, node 1 has this fitness, and the others name `master`.
    async fn listen(announcer: &mut SentinelAnnouncer, resp: &Resp, own: Fitness, master: u64) {
        let master = Some(NodeId(master));
        let report = |fitness| SentinelReport {
            fitness,
            is_used: true,
            has_named_receiver: false,
            host: String::new(),
            port: 1,
            details: Some(ReportDetails { master, candidate: master, ..ReportDetails::default() }),
        };
        for _ in 0..16 {
            (2..=3).for_each(|peer| resp.sentinel.record(NodeId(peer), report(Fitness::Ready)));
            announcer.update(resp, &resp.front.table(), &report(own));
            tokio::time::advance(Duration::from_millis(250)).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_master_closes_its_sentinel_clients_once_when_no_node_names_it() {
        let (resp, _) = cluster_port(&[1, 2, 3], &[1, 2, 3]);
        let connect = |port: u16| {
            let (peer, local) = (([127, 0, 0, 1], 1).into(), Some(([127, 0, 0, 1], port).into()));
            resp.clients.add(Endpoints { peer, local, fd: 0 }, &resp.cancel)
        };
        let announcer = &mut SentinelAnnouncer {
            data_address: Some((String::new(), DATA_PORT)),
            sentinel_address: None,
            data_port: Some(DATA_PORT),
            last_replica_client: 0,
            may_have_writers: false,
        };
        listen(announcer, &resp, Fitness::Ready, 1).await;
        let (writer, plain) = (connect(DATA_PORT), connect(7001));
        resp.sentinel.set_slow(true);
        listen(announcer, &resp, Fitness::NotReady, 1).await;
        assert!(!writer.client.closing.is_cancelled(), "a Sentinel would send it back");
        listen(announcer, &resp, Fitness::NotReady, 2).await;
        assert!(writer.client.closing.is_cancelled() && !plain.client.closing.is_cancelled());
        let reader = connect(DATA_PORT);
        listen(announcer, &resp, Fitness::NotReady, 2).await;
        assert!(!reader.client.closing.is_cancelled(), "it has chosen a replica");
    }
}
