//! Retires replicas whose log is shorter than what they acknowledged: stops them and records them in the data
//! directory, so that they stay stopped after a restart.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use raftcache_controller::HostError;
use raftcache_core::types::{GroupId, LogKey, NodeId};
use raftcache_raft::replication::lost_replicas::{LostReplica, LostReplicas, WHAT_SHORTENED};
use raftcache_storage::shortened_replicas::ShortenedReplicas;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::host::Host;
use crate::metrics::NodeMetrics;

/// Pause between attempts to retire a replica.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Lists the replicas of `node` that were found to be shortened before its start.
pub(crate) fn shortened_earlier(node: NodeId, on_disk: &ShortenedReplicas) -> LostReplicas {
    let shortened = LostReplicas::default();
    for key in on_disk.keys() {
        shortened.report(key, LostReplica { node, why: WHAT_SHORTENED.to_owned() });
    }
    shortened
}

/// Retires each local replica that is reported as shortened. Runs until cancelled.
pub(crate) async fn run(host: Arc<Host>, cancel: CancellationToken) {
    let mut list = host.shortened.subscribe();
    let mut done = BTreeSet::new();
    loop {
        let own: Vec<LogKey> = {
            let list = list.borrow_and_update();
            host.metrics
                .of::<NodeMetrics>()
                .replicas_shortened
                .set(i64::try_from(list.len()).unwrap_or(i64::MAX));
            let own = list.iter().filter(|(_, replica)| replica.node == host.node);
            own.map(|(key, _)| *key).filter(|key| !done.contains(key)).collect()
        };
        for key in own {
            let out = async {
                while let Err(error) = host.retire(key).await {
                    tracing::warn!(replica = %key, %error, "not taken out of service: tried again");
                    sleep(RETRY_PAUSE).await;
                }
            };
            if cancel.run_until_cancelled(out).await.is_none() {
                return;
            }
            done.insert(key);
        }
        match cancel.run_until_cancelled(list.changed()).await {
            Some(Ok(())) => {}
            // Cancelled; the list lives as long as the host.
            Some(Err(_)) | None => return,
        }
    }
}

impl Host {
    /// Stops a local replica and records it. The controller stops its own replica (`ControllerHost::disk_failed`).
    async fn retire(&self, key: LogKey) -> Result<(), HostError> {
        if key.group != GroupId::CONTROLLER {
            self.stop(key).await;
        }
        let shortened_on_disk = Arc::clone(&self.shortened_on_disk);
        let note = self.shard_files.offload(move || shortened_on_disk.lock().insert(key)).await;
        note.map_err(|error| HostError::Failed(crate::host::disk_failed(&error)))
    }

    /// True if this replica must not run any more.
    pub(crate) fn is_shortened(&self, key: LogKey) -> bool {
        self.shortened.subscribe().borrow().contains_key(&key)
    }

    /// Resolves when the local controller replica is found to be shortened.
    pub(crate) async fn controller_shortened(&self) {
        let Some(key) = self.controller_replica().map(|replica| replica.key()) else { return };
        let mut list = self.shortened.subscribe();
        // Cannot fail: the host keeps the list.
        let _listed = list.wait_for(|list| list.contains_key(&key)).await;
    }
}
