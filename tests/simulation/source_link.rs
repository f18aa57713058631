//! The link from a simulated follower cluster to its source.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::task;
use raftcache_service::follow::{LinkStream, SourceAccess, SourceDialer};
use tokio::sync::mpsc;
use tokio::time::{sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::cluster::Cluster;

const ONE_WAY: Duration = Duration::from_millis(40);
const MESSAGES_IN_FLIGHT_MAX: usize = 32;

/// The source, and the token that cuts the present connections. The lock is held briefly.
#[derive(Debug, Default)]
pub struct SimDialer(Mutex<(Weak<Cluster>, CancellationToken)>);

pub fn address(node: u64) -> String {
    format!("n{node}:8080")
}

impl SimDialer {
    pub fn connect(&self, source: &Arc<Cluster>) {
        self.cut();
        *self.0.lock() = (Arc::downgrade(source), CancellationToken::new());
    }

    /// Open connections go silent for good, and new ones are refused.
    pub fn cut(&self) {
        self.0.lock().1.cancel();
    }
}

impl SourceDialer for SimDialer {
    fn open(
        &self,
        addr: &str,
        _: &SourceAccess,
        request: Bytes,
    ) -> BoxFuture<'static, Result<LinkStream, String>> {
        let ((source, cut), addr) = (self.0.lock().clone(), addr.to_owned());
        Box::pin(async move {
            sleep(ONE_WAY).await;
            let source = source.upgrade().filter(|_| !cut.is_cancelled()).ok_or("no route")?;
            let node = source.ids().into_iter().find(|node| address(*node) == addr);
            let life = node.and_then(|node| source.life(node)).ok_or("connection refused")?;
            let (sender, mut receiver) = mpsc::channel(MESSAGES_IN_FLIGHT_MAX);
            let opened = life.serve(async { life.service.replicate(request) }).await;
            let mut messages =
                opened.ok_or("connection reset")?.map_err(|error| error.to_string())?;
            drop(task::spawn("source link", async move {
                let forward = async {
                    while let Some(message) = messages.next().await
                        && sender.send((now() + ONE_WAY, message)).await.is_ok()
                    {
                    }
                };
                tokio::select! {
                    biased;
                    () = sender.closed() => {}
                    () = cut.cancelled() => sender.closed().await,
                    _ = life.serve(forward) => {}
                }
            }));
            let sent = stream::poll_fn(move |context| receiver.poll_recv(context));
            let arrived = sent.then(|(due, message)| async move {
                sleep_until(due).await;
                message.map_err(|error| error.to_string())
            });
            Ok(arrived.boxed())
        })
    }
}
