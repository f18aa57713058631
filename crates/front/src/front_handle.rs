//! The task of a front end, and its graceful shutdown.

use std::time::Duration;

use raftcache_base::runtime::task::spawn;
use raftcache_core::section;
use raftcache_core::text::units::time;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::FrontLimits;

section! {
    /// How a node stops on SIGTERM: section `shutdown`.
    #[derive(Copy)]
    pub struct Shutdown {
        /// Time for which the node reports "not ready" before it starts to stop, so that load balancers notice.
        #[serde(with = "time")]
        unready: Duration = time::ms(0), time::ms(0)..=time::secs(60);
        /// With durability `memory`: longest wait for other nodes to rebuild their replicas, if a shard or the
        /// controller would lose its majority without this node. The node keeps serving meanwhile. `0` disables the
        /// wait.
        #[serde(with = "time")]
        heal_timeout: Duration = time::secs(60), time::ms(0)..=time::secs(3600);
        /// Time limit for transferring leaderships.
        #[serde(with = "time")]
        hand_over: Duration = time::secs(5), time::ms(0)..=time::secs(60);
        /// The node stops waiting for a client that is idle for this time. Until then, new gRPC and HTTP requests are
        /// rejected with `stopping`. A Redis connection that is never idle is served for this time.
        #[serde(with = "time")]
        quiet: Duration = time::secs(1), time::ms(0)..=time::secs(60);
        /// Time limit for finishing requests in flight.
        #[serde(with = "time")]
        drain: Duration = time::secs(10), time::ms(0)..=time::secs(600);
    }
}

/// Why a front end ended before it was told to.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The gRPC server failed.
    #[error("grpc front end: {0}")]
    Grpc(#[from] tonic::transport::Error),
    /// The HTTP server failed.
    #[error("http front end: {0}")]
    Http(#[from] std::io::Error),
}

/// A running front end: `None` if its task panicked.
pub type FrontHandle = JoinHandle<Option<Result<(), Error>>>;

/// A token that is cancelled `shutdown.quiet` after `cancel`. Until then a stopping front end reads on: a client
/// that has sent a request must hear that it was not served, and not only that the connection is gone.
pub(crate) fn quiet_after(cancel: &CancellationToken, limits: &FrontLimits) -> CancellationToken {
    let (cancel, over) = (cancel.clone(), CancellationToken::new());
    let (token, quiet) = (over.clone(), limits.shutdown.quiet.min(limits.shutdown.drain));
    drop(spawn("quiet", async move {
        cancel.cancelled().await;
        tokio::time::sleep(quiet).await;
        over.cancel();
    }));
    token
}

/// Ends when a stopping front end has waited long enough.
pub(crate) async fn grace(cancel: &CancellationToken, limits: FrontLimits, protocol: &'static str) {
    cancel.cancelled().await;
    tokio::time::sleep(limits.shutdown.drain).await;
    tracing::warn!(protocol, waited = ?limits.shutdown.drain, "stopped with requests in flight");
}
