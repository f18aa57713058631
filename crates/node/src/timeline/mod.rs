//! Records the events and the last hour that the console shows. See docs/adr/0030-operations.md.

pub(crate) mod exchange;
mod history_sampler;
mod observer;
mod peers;
mod table_events;

use std::sync::Arc;

use futures_util::future::join4;
use raftcache_base::metrics::event_log::ClusterEventKind;
use raftcache_service::SharedService;
use tokio_util::sync::CancellationToken;

use self::exchange::EventSender;
use crate::host::Host;

/// Records the node's start at once, before a client can give an order. The future runs until cancelled.
pub(crate) fn start(
    host: Arc<Host>,
    service: SharedService,
    cancel: CancellationToken,
) -> impl Future<Output = ()> + Send + 'static {
    host.metrics.events.set_node(host.node);
    let started = format!("{} started, version {}", host.node, env!("CARGO_PKG_VERSION"));
    observer::record(&host, ClusterEventKind::Node, &started);
    async move {
        let mut sender = EventSender::default();
        let all = join4(
            observer::run(&host),
            history_sampler::run(&host, &service),
            exchange::copy_from_peers(&host),
            sender.run(&host),
        );
        cancel.run_until_cancelled(Box::pin(all)).await;
        observer::record(&host, ClusterEventKind::Node, &format!("{} shut down", host.node));
        sender.send(&host).await;
    }
}
