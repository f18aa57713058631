//! Alarms as a node deals with them: shows each once in its log, and tells the controller of one. Which are active
//! stands in the routing table.

use std::sync::Arc;

use raftcache_core::cluster::machine::ClusterCommand;
use raftcache_core::cluster::machine::alarms::{Alarms, RaiseAlarm};
use raftcache_core::types::Error;

use super::handle::Controller;
use crate::runtime::clock::Instant;

impl Controller {
    /// Has the controller keep an alarm until an operator acknowledges it. Telling it again changes
    /// nothing.
    ///
    /// # Errors
    /// As `propose`; `InvalidArgument` for an alarm that cannot be.
    pub async fn raise_alarm(&self, raise: RaiseAlarm, deadline: Instant) -> Result<(), Error> {
        self.changed(ClusterCommand::RaiseAlarm(raise), deadline).await.map(|_| ())
    }

    /// Writes each alarm to the log of this node, once in the life of the process.
    pub(super) async fn keep_alarms(&self) {
        let mut tables = self.table();
        let mut told = 0;
        loop {
            let table = Arc::clone(&tables.borrow_and_update());
            told = tell(&table.alarms, told);
            if tables.changed().await.is_err() {
                return;
            }
        }
    }
}

/// Warns of alarms above the id `told`; answers up to which id it is told now.
fn tell(alarms: &Alarms, told: u64) -> u64 {
    let news = alarms.active().iter().filter(|alarm| alarm.id > told);
    for alarm in news {
        tracing::warn!(
            alarm = alarm.id,
            kind = alarm.kind.name(),
            shard = alarm.shard.0,
            count = alarm.count,
            "alarm: {alarm}; see raftcache alarm list"
        );
    }
    alarms.active().last().map_or(told, |last| last.id.max(told))
}
