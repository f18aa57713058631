//! Serves the frames of `WAIT` and `WAITAOF`.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use raftcache_base::runtime::clock::now;
use raftcache_base::transport::PeerRefusal;
use raftcache_core::types::{Error, Reason};

use super::ShardGroup;
use crate::replica::holders::{HOLDERS_TIMEOUT, HolderCount, HoldersCall, HoldersQuery};

impl ShardGroup {
    /// Serves a `FrameKind::Holders`, from a peer or from this node.
    pub fn serve_holders(self, frame: Bytes) -> BoxFuture<'static, Result<Bytes, PeerRefusal>> {
        Box::pin(async move {
            let call = postcard::from_bytes::<HoldersCall>(&frame);
            match call.map_err(|error| PeerRefusal(error.to_string()))? {
                HoldersCall::Flush(replica) => {
                    self.replica().flush_log(replica).await.map(|()| Bytes::new())
                }
                HoldersCall::Count(query) => {
                    let count = self.count_holders(query).await;
                    let count = count.map_err(|error| PeerRefusal(error.to_string()))?;
                    Ok(postcard::to_vec(&count).expect("numbers always encode").into())
                }
            }
        })
    }

    async fn count_holders(&self, query: HoldersQuery) -> Result<HolderCount, Error> {
        let (replica, deadline) = (self.replica(), now() + HOLDERS_TIMEOUT);
        self.check_leader()?;
        self.check_generation(Some(query.generation))?;
        let index = match query.index {
            // A deposed leader may have another entry there.
            Some(index) if index > replica.applied_index() => return Err(Reason::NotReady.into()),
            Some(index) => index,
            None => {
                // The entries travel during the barrier.
                replica.hurry_all(replica.applied_index());
                self.inner.barrier.pass(deadline).await?;
                replica.applied_index()
            }
        };
        Ok(HolderCount { index, holders: replica.count_holders(index, query, deadline).await })
    }
}
