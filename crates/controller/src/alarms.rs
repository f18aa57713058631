//! Raises alarms and logs each one once. The routing table lists the active alarms.

use std::sync::Arc;

use raftcache_base::runtime::clock::Instant;
use raftcache_core::cluster::machine::ClusterCommand;
use raftcache_core::cluster::machine::alarms::{Alarms, RaiseAlarm};
use raftcache_core::types::Error;

use crate::handle::Controller;

impl Controller {
    /// Raises an alarm, which stays active until an operator acknowledges it. Idempotent.
    ///
    /// # Errors
    /// Fails as `propose` does, or with `InvalidArgument` for an invalid alarm.
    pub async fn raise_alarm(&self, raise: RaiseAlarm, deadline: Instant) -> Result<(), Error> {
        self.propose_for_epoch(ClusterCommand::RaiseAlarm(raise), deadline).await.map(|_| ())
    }

    /// Logs each alarm once for each process.
    pub(crate) async fn log_alarms(&self) {
        let mut tables = self.table();
        let mut logged = 0;
        loop {
            let table = Arc::clone(&tables.borrow_and_update());
            logged = log_new(&table.alarms, logged);
            if tables.changed().await.is_err() {
                return;
            }
        }
    }
}

/// Logs the alarms with an id above `logged`. Returns the highest id logged so far.
fn log_new(alarms: &Alarms, logged: u64) -> u64 {
    let news = alarms.active().iter().filter(|alarm| alarm.id > logged);
    for alarm in news {
        tracing::warn!(
            alarm = alarm.id,
            kind = alarm.kind.name(),
            shard = alarm.shard.0,
            count = alarm.count,
            "alarm: {alarm}; see raftcache alarm list"
        );
    }
    alarms.active().last().map_or(logged, |last| last.id.max(logged))
}
