//! Proposes an edit of the libraries of functions, from any node.

use futures_util::future::join_all;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::transport::FrameKind;
use raftcache_core::cluster::machine::{ClusterCommand, ClusterReply};
use raftcache_core::text::units::time::millis;
use raftcache_core::types::libraries::LibraryEdit;
use raftcache_core::types::{Error, Reason, RoutingEpoch};

use crate::handle::Controller;
use crate::messages::{TableRequest, encode};
use crate::propose::epoch_of;
use crate::timing::HELLO_TIMEOUT;

impl Controller {
    /// Returns the epoch of the edit; `None` if the libraries or the cluster's role had changed, and it was not applied.
    ///
    /// # Errors
    /// Fails as `propose` does, or with `Lost` if another edit hides the outcome.
    pub async fn edit_libraries(
        &self,
        edit: LibraryEdit,
        deadline: Instant,
    ) -> Result<Option<RoutingEpoch>, Error> {
        let command = ClusterCommand::EditLibraries(edit.clone());
        let proposed = self.propose_to_leader(&command, deadline).await?;
        let epoch = match proposed.reply {
            ClusterReply::AlreadyDecided { .. } if !proposed.repeated => return Ok(None),
            ClusterReply::AlreadyDecided { epoch } => {
                let table = self.wait_for_table(epoch, deadline).await?;
                if !table.libraries.result_from(&edit) {
                    // Applying it a second time could undo the other change (INV-5).
                    let detail = "another change of libraries came at the same time".to_owned();
                    return Err(Reason::Lost { detail }.into());
                }
                table.libraries.epoch
            }
            reply => epoch_of(reply)?,
        };
        self.spread_libraries(epoch, deadline).await;
        Ok(Some(epoch))
    }

    /// Gives connected peers a moment to get the edit, so that a controller that is forced on any of them has it. Each
    /// answers with the next table, which the shards' reports cause. The edit stands without their answers.
    async fn spread_libraries(&self, epoch: RoutingEpoch, deadline: Instant) {
        let wait = HELLO_TIMEOUT.min(deadline.saturating_duration_since(now()) / 2);
        let (request, until) =
            (encode(&TableRequest { epoch, wait_ms: millis(wait) }), now() + wait);
        let mut calls = Vec::new();
        for peer in self.known_peers().into_iter().filter(|peer| self.is_connected(*peer)) {
            calls.push(self.call_peer(peer, FrameKind::Table, request.clone(), until));
        }
        join_all(calls).await;
    }
}
