//! Dispatches frames from peers.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use raftcache_base::transport::{FrameKind, Handler, PeerRefusal};
use raftcache_controller::{Controller, MoveAlarm};
use raftcache_core::types::{GroupId, NodeId};
use raftcache_front::metrics::status_counters;
use raftcache_raft::cross_shard;
use raftcache_raft::shard_group::ShardGroup;
use raftcache_service::key_census::KeyReport;
use raftcache_service::{NodeStatus, Registry, SharedService, TOP_TAG};

use crate::host::{Host, owner_survey};
use crate::timeline::exchange;

/// Routes each frame to a replica, the service or the controller.
pub struct PeerHandler {
    pub(crate) registry: Registry<ShardGroup>,
    pub(crate) service: SharedService,
    pub(crate) controller: Controller,
    pub(crate) host: std::sync::Arc<Host>,
    pub(crate) move_alarm: MoveAlarm,
}

impl Handler for PeerHandler {
    fn cluster_id(&self) -> u128 {
        self.controller.cluster_id()
    }

    fn handle(
        &self,
        from: NodeId,
        group: GroupId,
        kind: FrameKind,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerRefusal>> {
        match kind {
            FrameKind::Append
            | FrameKind::Vote
            | FrameKind::PreVote
            | FrameKind::Suspicion
            | FrameKind::EarlyVote
            | FrameKind::TransferLeader
            | FrameKind::Confirm
            | FrameKind::Applied
            | FrameKind::Snapshot => self.raft(from, group, kind, payload),
            FrameKind::Forward => self.service.handle_forward(from, group, payload),
            FrameKind::Pops => self.service.handle_pops(group, payload),
            FrameKind::CrossShard => cross_shard::serve(self.registry.get(group), group, payload),
            FrameKind::Hello
            | FrameKind::Control
            | FrameKind::Table
            | FrameKind::Level
            | FrameKind::Script
            | FrameKind::FollowSecret
            | FrameKind::Users => {
                let controller = self.controller.clone();
                Box::pin(async move { controller.handle(from, kind, payload).await })
            }
            FrameKind::Relay => self.host.relay.serve(self, from, group, payload),
            FrameKind::Sentinel => {
                Box::pin(std::future::ready(self.host.sentinel.receive(from, &payload)))
            }
            FrameKind::Clients => self.host.client_peers.handle(from, payload),
            FrameKind::LowSpace => {
                Box::pin(std::future::ready(self.host.peer_space.receive(from, payload)))
            }
            FrameKind::Lag => Box::pin(std::future::ready(Ok(self.host.lag.report()))),
            FrameKind::LongWork => {
                self.service.busy_shards().on_announced(group);
                Box::pin(std::future::ready(Ok(Bytes::new())))
            }
            FrameKind::Clock => Box::pin(std::future::ready(Ok(self.host.cluster_clock.answer()))),
            FrameKind::WaitCheck | FrameKind::WaitNotices | FrameKind::WaitRenewals => {
                let waiters = self.service.waiters().expect("a node's service has waiters");
                waiters.handle(from, group, kind, payload)
            }
            FrameKind::Holders => match self.registry.get(group) {
                Some(shard) => shard.serve_holders(payload),
                None => absent(group),
            },
            FrameKind::Feed => self.service.feed_hub().handle(group, payload),
            FrameKind::HotKeys => {
                Box::pin(std::future::ready(Ok(self.service.hot_keys().report())))
            }
            FrameKind::Turns => Box::pin(std::future::ready(Ok(self.service.report_turns()))),
            FrameKind::BusyFunction => {
                Box::pin(std::future::ready(Ok(self.service.report_busy_functions())))
            }
            FrameKind::Broadcast | FrameKind::Publish | FrameKind::Census => {
                let broker = self.service.broker().cloned().expect("a node's service has a broker");
                broker.handle(from, kind, payload)
            }
            FrameKind::MoveProgress => {
                Box::pin(std::future::ready(Ok(self.move_alarm.progress().report())))
            }
            FrameKind::Status => self.serve_status(payload),
        }
    }
}

impl PeerHandler {
    fn serve_status(&self, payload: Bytes) -> BoxFuture<'static, Result<Bytes, PeerRefusal>> {
        if payload == owner_survey::QUESTION {
            let host = std::sync::Arc::clone(&self.host);
            return Box::pin(async move { Ok(owner_survey::answer(&host).await) });
        }
        if !payload.starts_with(TOP_TAG) {
            return Box::pin(std::future::ready(self.status(&payload)));
        }
        let service = std::sync::Arc::clone(&self.service);
        Box::pin(async move { service.serve_top(&payload[TOP_TAG.len()..]).await })
    }

    fn status(&self, payload: &[u8]) -> Result<Bytes, PeerRefusal> {
        if let Some(payload) = payload.strip_prefix(exchange::TAG) {
            return exchange::serve(&self.host, payload);
        }
        if payload == KeyReport::REQUEST {
            let report = KeyReport::new(&self.host.replicas(), &self.host.metrics);
            let json = serde_json::to_vec(&report);
            return json.map(Bytes::from).map_err(|error| PeerRefusal(error.to_string()));
        }
        let counters = (payload == NodeStatus::WITH_COUNTERS)
            .then(|| status_counters::read(&self.host.metrics));
        let status = serde_json::to_vec(&self.service.status().with_counters(counters));
        status.map(Bytes::from).map_err(|error| PeerRefusal(error.to_string()))
    }

    fn raft(
        &self,
        from: NodeId,
        group: GroupId,
        kind: FrameKind,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerRefusal>> {
        let served = if group == GroupId::CONTROLLER {
            self.host.controller_replica().map(|replica| replica.serve_frame(from, kind, payload))
        } else {
            self.registry.get(group).map(|shard| shard.serve_frame(from, kind, payload))
        };
        served.unwrap_or_else(|| absent(group))
    }
}

fn absent(group: GroupId) -> BoxFuture<'static, Result<Bytes, PeerRefusal>> {
    Box::pin(std::future::ready(Err(PeerRefusal(format!("{group} does not run here")))))
}
