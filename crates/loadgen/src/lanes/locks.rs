//! Callers that wait for a lock and release it at once: two unary gRPC calls an operation, on raftcache and on etcd.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::ensure;
use bytes::Bytes;
use raftcache_client::pb::cache_service_client::CacheServiceClient;
use raftcache_client::pb::{LockRequest, Ttl, UnlockRequest, lock_request, unlock_request};
use raftcache_client::shared::channel::Channel;

use self::etcd_pb::lock_client::LockClient;
use super::etcd::grant_lease;
use crate::drive::{Call, Outcome};
use crate::options::{Options, System};
use crate::workload::Op;

#[allow(missing_docs, reason = "generated")]
mod etcd_pb {
    tonic::include_proto!("v3lockpb");
}

/// Locks and leases outlive the run by this much, so that none needs a renewal.
const SPARE_SECONDS: u64 = 30;
const TTL_SECONDS_MAX: u64 = 24 * 3_600;

#[derive(Debug)]
enum Stub {
    Raftcache { client: CacheServiceClient<Channel>, owner: Bytes, ttl: Ttl },
    Etcd { client: LockClient<Channel>, lease: i64 },
}

/// One caller. If all compete for one lock, a turn that follows the caller's own is no handover, and counts as missed.
#[derive(Debug)]
pub struct Contender {
    stub: Stub,
    number: usize,
    /// Makes the keys of each run new, because a run ends with locks held.
    suffix: String,
    /// `None` unless several callers compete for one lock.
    last_holder: Option<Arc<AtomicUsize>>,
}

/// The callers of a run, spread over the channels.
pub async fn contenders(
    system: System,
    channels: &[Channel],
    options: &Options,
) -> anyhow::Result<Vec<Contender>> {
    let seconds = options.warmup.as_secs().saturating_add(options.duration.as_secs());
    let seconds = seconds.saturating_add(SPARE_SECONDS).min(TTL_SECONDS_MAX).cast_signed();
    let last_holder =
        (options.keys == 1 && options.callers > 1).then(|| Arc::new(AtomicUsize::new(usize::MAX)));
    let mut all = Vec::new();
    for (number, channel) in (0..options.callers).zip(channels.iter().cloned().cycle()) {
        let stub = if system == System::Etcd {
            let lease = grant_lease(channel.clone(), seconds).await?;
            Stub::Etcd { client: LockClient::new(channel), lease }
        } else {
            let (owner, ttl) = (format!("bench-{number}").into(), Ttl { seconds, nanos: 0 });
            Stub::Raftcache { client: CacheServiceClient::new(channel), owner, ttl }
        };
        let suffix = format!(":lock:{}:{}", std::process::id(), options.seed);
        all.push(Contender { stub, number, suffix, last_holder: last_holder.clone() });
    }
    Ok(all)
}

impl Contender {
    /// Whether another caller had the lock before.
    async fn take_turn(&mut self, key: Bytes) -> anyhow::Result<bool> {
        let Contender { stub, number, last_holder, .. } = self;
        let note_turn = || {
            last_holder.as_ref().is_none_or(|last| last.swap(*number, Ordering::Relaxed) != *number)
        };
        match stub {
            Stub::Raftcache { client, owner, ttl } => {
                let lock = LockRequest {
                    key_form: Some(lock_request::KeyForm::KeyBytes(key.clone())),
                    owner: owner.clone(),
                    ttl: Some(*ttl),
                    wait: Some(*ttl),
                    ..LockRequest::default()
                };
                let locked = client.lock(lock).await?.into_inner();
                ensure!(locked.held, "the wait for the lock has ended without it");
                let is_handover = note_turn();
                let unlock = UnlockRequest {
                    key_form: Some(unlock_request::KeyForm::KeyBytes(key)),
                    owner: owner.clone(),
                    token: locked.token,
                    ..UnlockRequest::default()
                };
                ensure!(client.unlock(unlock).await?.into_inner().unlocked, "the lock was lost");
                Ok(is_handover)
            }
            Stub::Etcd { client, lease } => {
                let locked = client.lock(etcd_pb::LockRequest { name: key, lease: *lease }).await?;
                let is_handover = note_turn();
                client.unlock(etcd_pb::UnlockRequest { key: locked.into_inner().key }).await?;
                Ok(is_handover)
            }
        }
    }
}

impl Call for Contender {
    async fn call(&mut self, op: Op) -> Outcome {
        let key = [&op.key[..], self.suffix.as_bytes()].concat();
        Outcome::of(self.take_turn(key.into()).await)
    }
}
