//! Reads and changes the libraries of functions (docs/adr/0013-scripts.md), and finds a busy function.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::join_all;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::transport::FrameKind;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::libraries::{self, Libraries, LibraryChange};
use raftcache_core::types::script::BusyFunction;
use raftcache_core::types::{Consistency, Database, Error, GroupId, Reason, RoutingEpoch};

use super::{Inner, Service};
use crate::api::LibraryStore;
use crate::request::Caller;
use crate::routing::local_group::LocalGroup;

/// `FUNCTION STATS` leaves out a node that takes longer.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

#[async_trait]
impl<G: LocalGroup> LibraryStore for Service<G> {
    async fn libraries(&self, deadline: Instant) -> Result<Arc<Libraries>, Error> {
        let _permit = self.inner.admit_keyless(None, now(), deadline).await?;
        self.inner.libraries_in_force(deadline).await.map(|table| Arc::clone(&table.libraries))
    }

    async fn change_libraries(
        &self,
        change: LibraryChange,
        deadline: Instant,
    ) -> Result<Result<(), libraries::Error>, Error> {
        let inner = &*self.inner;
        let bytes = match &change {
            LibraryChange::Add(added, _) => added.iter().map(libraries::Library::bytes).sum(),
            LibraryChange::Delete(_) => 0,
        };
        let _bytes = inner.admit_code(bytes)?;
        let _permit = inner.admit_keyless(None, now(), deadline).await?;
        let _turn = inner.scripts.library_changes.enter(deadline).await?;
        loop {
            let table = inner.libraries_in_force(deadline).await?;
            if let Some(source) = &table.follow.role.source {
                return Err(Reason::ReadOnly { source_addrs: source.name.clone() }.into());
            }
            let edit = match table.libraries.plan(&change, inner.dispatcher.node) {
                Ok(edit) if !edit.is_empty() => edit,
                planned => return Ok(planned.map(drop)),
            };
            // A read of all shards. While one is down, the edit would block the library's calls on the others.
            let (scope, caller) = (Database::ZERO.into(), Caller::internal(deadline));
            inner.dispatcher.size(scope, Consistency::Linearizable, caller).await?;
            if let Some(epoch) = inner.control.edit_libraries(edit, deadline).await? {
                let is_in_force = inner.wait_in_force(epoch, deadline).await;
                return if is_in_force {
                    Ok(Ok(()))
                } else {
                    Err(Reason::DeadlineAfterPropose.into())
                };
            }
        }
    }

    async fn function_stats(
        &self,
        deadline: Instant,
    ) -> Result<(Arc<Libraries>, Option<BusyFunction>), Error> {
        let inner = &*self.inner;
        let _permit = inner.admit_keyless(None, now(), deadline).await?;
        // A busy function delays an edit, so this does not wait for one.
        let table = inner.current_table(deadline).await?;
        let (kind, until) = (FrameKind::BusyFunction, deadline.min(now() + PEER_TIMEOUT));
        let mut calls = Vec::new();
        for peer in table.nodes.keys().filter(|node| **node != inner.dispatcher.node) {
            calls.push(inner.dispatcher.router.transport.call(
                *peer,
                GroupId::CONTROLLER,
                kind,
                Bytes::new(),
                until,
            ));
        }
        let reports =
            join_all(calls).await.into_iter().flatten().chain([self.report_busy_functions()]);
        let busy = reports.flat_map(|report| postcard::from_bytes::<Vec<BusyFunction>>(&report));
        Ok((Arc::clone(&table.libraries), busy.flatten().max_by_key(|function| function.ran_ms)))
    }
}

impl<G: LocalGroup> Service<G> {
    /// The answer to a `BusyFunction` frame.
    pub fn report_busy_functions(&self) -> Bytes {
        let groups =
            self.registry().all().into_iter().filter_map(|(_, group)| group.busy_function());
        let all = Vec::from_iter(groups.chain(self.inner.dispatcher.coordinator.busy_function()));
        postcard::to_vec(&all).expect("plain data into a vector cannot fail").into()
    }
}

impl<G: LocalGroup> Inner<G> {
    async fn current_table(&self, deadline: Instant) -> Result<Arc<RoutingTable>, Error> {
        let _turn = self.scripts.writes.enter(deadline).await?;
        self.control.current_table(deadline).await
    }

    /// A table whose libraries were in force at some point of this call.
    async fn libraries_in_force(&self, deadline: Instant) -> Result<Arc<RoutingTable>, Error> {
        let table = self.current_table(deadline).await?;
        if self.wait_in_force(table.libraries.epoch, deadline).await {
            return Ok(table);
        }
        let detail = "a shard has not yet logged the last change of libraries".to_owned();
        Err(Reason::ReadFailed { detail }.into())
    }

    /// False if the deadline comes first, or a forced controller, which may lack the edit of `epoch`.
    async fn wait_in_force(&self, epoch: RoutingEpoch, deadline: Instant) -> bool {
        let router = &self.dispatcher.router;
        let lineage = router.table().lineage();
        let is_in_force = |table: &RoutingTable| table.libraries_in_force >= epoch;
        let table = router.wait_for_table(&is_in_force, deadline).await;
        table.is_ok_and(|table| table.lineage() == lineage)
    }
}
