//! The state that the Redis connections of one port share. All data ports have the same clients, budget and relay.

use std::sync::Arc;

use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::clock::{Instant, SharedClock, now};
use raftcache_core::types::{Level, NodeId};
use tokio_util::sync::CancellationToken;

use super::budget::BufferBudgets;
use super::change_relay::ChangeRelay;
use super::clients::Clients;
use super::master_scan::ScanPasses;
use super::resp_options::Redirect;
use super::sentinel::Sentinel;
use crate::front_end::FrontEnd;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RespPortKind {
    /// `listen.resp`, and the Unix socket.
    Plain,
    /// `listen.resp_cluster`, where the node acts as a master of Redis Cluster.
    Cluster,
    /// `listen.sentinel`, where the node acts as a Redis Sentinel.
    Sentinel,
    /// `listen.resp_sentinel`, to which the Sentinel port sends its clients.
    SentinelData,
}

pub(super) struct Resp {
    pub(super) front: FrontEnd,
    pub(super) node: NodeId,
    pub(super) clients: Arc<Clients>,
    pub(super) budget: BufferBudgets,
    pub(super) relay: Arc<ChangeRelay>,
    pub(super) sentinel: Arc<Sentinel>,
    pub(super) scan_passes: Arc<ScanPasses>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) clock: SharedClock,
    pub(super) port: u16,
    pub(super) kind: RespPortKind,
    pub(super) cancel: CancellationToken,
}

impl Resp {
    /// Whether this port presents a Redis without cluster support.
    pub(super) fn is_standalone(&self) -> bool {
        self.is_standalone_at(self.front.service.level())
    }

    /// Whether this port presents a Redis without cluster support while the cluster has `level`.
    pub(super) fn is_standalone_at(&self, level: Level) -> bool {
        let options = &self.front.limits.resp;
        match self.kind {
            RespPortKind::Cluster => false,
            RespPortKind::Sentinel | RespPortKind::SentinelData => true,
            RespPortKind::Plain if options.sets_standalone => options.standalone,
            // Only cluster clients can follow `MOVED`.
            RespPortKind::Plain => {
                options.standalone
                    && options.redirect != Redirect::Moved
                    && level.has_standalone_port()
            }
        }
    }

    /// The deadline of a call to the store of scripts. It is the longest while the cluster can only be slow (INV-10).
    pub(super) fn store_deadline(&self, usual: Instant) -> Instant {
        match self.front.service.has_all_quorums() {
            true => usual.max(now() + self.front.limits.clients.deadline_max),
            false => usual,
        }
    }

    /// The durability of the shards, as the configuration names it.
    pub(super) fn durability(&self) -> &str {
        self.clients.durability.get_or_init(|| self.front.service.status().durability)
    }

    /// The server mode that `INFO` and `HELLO` report.
    pub(super) fn mode(&self) -> &'static str {
        if self.is_standalone() { "standalone" } else { "cluster" }
    }
}
