//! Runs the server for Redis clients: one task a connection.

use std::sync::Arc;

use raftcache_core::types::NodeId;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::budget::BufferBudget;
use super::connection::RespConnection;
use super::shared::Resp;
use crate::front::front_end::FrontEnd;
use crate::front::front_handle::quiet_after;
use crate::front::socket::listen::Listener;
use crate::front::{FrontHandle, FrontLimits};
use crate::metrics::Metrics;
use crate::runtime::clock::SystemClock;
use crate::runtime::task::spawn;
use crate::service::Execute;

/// Serves Redis clients on `listener` until `cancel` is cancelled. Then each connection answers the commands
/// it is working on, refuses those that are on their way, and ends; those that come in within
/// `shutdown.quiet` as well. The task ends with the last of them or when the grace has passed.
pub fn serve_resp<S: Execute>(
    listener: TcpListener,
    service: Arc<S>,
    limits: FrontLimits,
    node: NodeId,
    metrics: &Arc<Metrics>,
    cancel: CancellationToken,
) -> FrontHandle {
    let port = listener.local_addr().map_or(0, |address| address.port());
    let quiet = quiet_after(&cancel, &limits);
    let mut listener =
        Listener::new(listener, "resp", None, limits.clients, metrics, quiet.clone())
            .keeping_quiet();
    let resp = Arc::new(Resp {
        front: FrontEnd::new(service, limits, metrics),
        node,
        clients: Arc::default(),
        budget: BufferBudget::new(limits.resp.buffers_size_max, metrics),
        metrics: Arc::clone(metrics),
        clock: Arc::new(SystemClock),
        port,
        cancel,
    });
    spawn("resp front end", async move {
        let connections = TaskTracker::new();
        loop {
            let (socket, address) = tokio::select! {
                biased;
                () = quiet.cancelled() => break,
                accepted = listener.next() => accepted,
            };
            let connected = RespConnection::new(Arc::clone(&resp), socket, address);
            drop(spawn("resp connection", connections.track_future(connected.serve())));
        }
        drop(listener);
        connections.close();
        let grace = limits.shutdown.drain;
        if tokio::time::timeout(grace, connections.wait()).await.is_err() {
            let open = connections.len();
            tracing::warn!(
                protocol = "resp",
                open,
                "stopped with connections that take no answers"
            );
        }
        Ok(())
    })
}
