//! Installs a snapshot without holding two machines (INV-8): drops the old one, then loads the verified file.
//!
//! Meanwhile a *vacant* machine stands in. It keeps the applied id and the log time, owns no slot, and no read of it is
//! answered (`MachineLock::was_vacated`).

use std::io;
use std::sync::Arc;

use raftcache_core::types::LogKey;
use raftcache_storage::snapshot::files::{SnapshotFile, SnapshotFiles};

use crate::apply::applied_machine::SharedMachine;
use crate::apply::state_machine::StateMachine;
use crate::snapshot::install::{FileRestore, log_time_grows};

/// Returns the machine of `file`. After an error the replica has no state, and must stop.
pub(crate) async fn vacate_and_load<M: StateMachine>(
    key: LogKey,
    shared: &SharedMachine<M>,
    files: &Arc<SnapshotFiles>,
    file: Box<SnapshotFile>,
) -> io::Result<Box<M>> {
    let old = shared.vacate();
    files.offload(move || drop(old)).await;
    #[cfg(any(test, feature = "testing"))]
    shared.simulate_long_work().await;
    let machine = Box::new(FileRestore::<M>::new(key, *file, None, None).run(files, None).await?);
    log_time_grows(&shared.read().machine, &*machine).map_err(io::Error::other)?;
    Ok(machine)
}
