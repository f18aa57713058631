//! Admits a request at its origin. A Redis client waits here (INV-10). Other callers wait in their front end, or are refused.

use raftcache_base::runtime::clock::now;
use raftcache_core::types::{Error, Resource};
use tokio::sync::SemaphorePermit;

use super::Inner;
use crate::admission::Permit;
use crate::request::Request;
use crate::retries::room_wait::RoomWait;
use crate::routing::local_group::LocalGroup;

impl<G: LocalGroup> Inner<G> {
    /// Also returns the bytes of the request's payload.
    #[inline]
    pub(super) fn admit(&self, request: &Request) -> Result<(Permit<'_>, usize), Error> {
        let Request { operation, arrived, is_redis, .. } = request;
        let bytes = operation.payload_bytes();
        let permit = match *is_redis {
            true => self.admission.admit_unlimited()?,
            false => {
                // Paced reads bound the delay. Refused callers would retry, and use up both turns.
                let arrived = if self.turns.paces_reads() { now() } else { *arrived };
                self.admission.admit_arrived(operation.weight(), bytes, arrived)?
            }
        };
        Ok((permit, bytes))
    }

    /// Admits a script or a library of `bytes`. These have some room of their own, which other requests cannot fill.
    pub(super) fn admit_code(
        &self,
        bytes: usize,
    ) -> Result<(Permit<'_>, Option<SemaphorePermit<'_>>), Error> {
        match self.scripts.loading_bytes.try_acquire_many(u32::try_from(bytes).unwrap_or(u32::MAX))
        {
            Ok(own) => Ok((self.admission.admit_unlimited()?, Some(own))),
            Err(_) => Ok((self.admission.admit(1, bytes)?, None)),
        }
    }

    /// Admits a write that adds data while the process exceeds its memory limit.
    pub(super) async fn admit_growth(&self, request: &mut Request) -> Result<(), Error> {
        let shortage = &self.dispatcher.shortage;
        if !request.is_redis || !shortage.is_new() {
            return self.admission.admit_growth();
        }
        let began = now();
        let mut wait = RoomWait::new(&self.metrics.waits, Resource::Memory);
        while self.admission.is_memory_exceeded() && shortage.is_new() {
            wait.pause().await;
        }
        request.deadline += now() - began;
        self.admission.admit_growth().inspect(|()| shortage.end())
    }
}
