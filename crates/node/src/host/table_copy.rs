//! Keeps a copy of the routing table beside the controller's only replica.
//!
//! If that replica is damaged, no other node may know which replicas hold the keys. The copy can lack the last change, so only an
//! operator starts a controller from it.

use std::sync::Arc;
use std::time::Duration;

use raftcache_base::runtime::watch;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{GroupId, LogKey};
use raftcache_storage::table_file;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::host::Host;

const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Loads the copy, and then keeps it current. Runs until cancelled.
pub(crate) async fn run(
    host: Arc<Host>,
    mut tables: watch::Receiver<Arc<RoutingTable>>,
    cancel: CancellationToken,
) {
    let work = async {
        let storage = Arc::clone(&host.storage);
        let load = move || table_file::load(storage.disk.as_ref(), &storage.data_dir);
        let loaded = host.control_files.offload(load).await;
        let mut may_exist = !matches!(loaded, Ok(None));
        // An unreadable copy is replaced by the next table.
        *host.table_at_start.lock() = loaded.ok().flatten().map(Arc::new);
        loop {
            let table = Arc::clone(&tables.borrow_and_update());
            let is_needed = table.level.has_closing_at_loss()
                && matches!(table.controller[..], [only] if only.node == host.node);
            let mut has_failed = false;
            if table.cluster_id != 0 && (is_needed || may_exist) {
                *host.table_at_start.lock() = None;
                let storage = Arc::clone(&host.storage);
                let update = move || match is_needed {
                    true => table_file::save(storage.disk.as_ref(), &storage.data_dir, &table),
                    false => table_file::remove(storage.disk.as_ref(), &storage.data_dir),
                };
                if let Err(error) = host.control_files.offload(update).await {
                    host.storage.health.reporter().report_transient("files", &error);
                    has_failed = true;
                }
                may_exist = is_needed || has_failed;
            }
            tokio::select! {
                biased;
                () = sleep(RETRY_PAUSE), if has_failed => {}
                changed = tables.changed(), if !has_failed => if changed.is_err() { return },
            }
        }
    };
    cancel.run_until_cancelled(Box::pin(work)).await;
}

impl Host {
    /// The copy, if the node has no table, and the controller's only replica has lost its log. It lists that replica as lost.
    pub(crate) fn table_of_lost_controller(&self) -> Option<RoutingTable> {
        let copy = self.table_at_start.lock().clone()?;
        let replica = copy.controller.first()?.replica;
        self.is_shortened(LogKey { group: GroupId::CONTROLLER, replica }).then(|| {
            let mut table = RoutingTable::clone(&copy);
            table.lost.insert(replica);
            table
        })
    }
}
