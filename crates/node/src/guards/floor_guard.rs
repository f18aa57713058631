//! Leaves the leading of shards to older builds while the cluster is below the floor: they serve clients, and this node
//! does not.
//!
//! Without such a build, no replica is reluctant. That would only delay elections, and stop the move of a leader's replica.

use std::sync::Arc;
use std::time::Duration;

use raftcache_controller::Controller;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::host::Host;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs until the cluster reaches the floor, or until cancelled.
pub(crate) async fn run(host: Arc<Host>, controller: Controller, cancel: CancellationToken) {
    let set_reluctant = |is_reluctant: bool| {
        for (_, group) in host.registry.all() {
            group.replica().set_below_floor(is_reluctant);
        }
    };
    let watch = async {
        let mut tables = controller.table();
        if tables.wait_for(|table| table.cluster_id != 0).await.is_err() {
            return;
        }
        while !tables.borrow().reaches_floor() {
            set_reluctant(controller.has_older_builds());
            sleep(POLL_INTERVAL).await;
        }
        set_reluctant(false);
    };
    cancel.run_until_cancelled(watch).await;
}
