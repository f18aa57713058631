//! Writes a batch of `raftcache import`. Unlike a restore it can overwrite keys, so it is one attempt under the caller's
//! request id, and the caller retries (INV-6).

use std::time::Duration;

use bytes::Bytes;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::shard::pieces::CollectionPiece;
use raftcache_core::types::commands::fields::{CacheSettings, Limits};
use raftcache_core::types::{
    CallerRequestId, Command, Condition, CopyKey, Delete, Error, Expiry, Reply, RestorePiece, Set,
    ShardAnswer, TransactionStep, Value, ValueKind,
};

use crate::execute::Inner;
use crate::request::{Multi, Operation, Request, Response};
use crate::routing::local_group::LocalGroup;

/// Keys to import.
#[derive(Debug)]
pub struct ImportBatch {
    pub writes: Vec<ImportWrite>,
    pub request_id: Option<CallerRequestId>,
    /// For shards that do not know the wall time: deadlines become TTLs, counted from this time.
    pub now_unix_ms: Option<u64>,
}

/// One key of an `ImportBatch`.
#[derive(Debug)]
pub struct ImportWrite {
    /// The stored key, which names the database.
    pub key: Bytes,
    pub value: Bytes,
    pub form: ImportForm,
    pub expire_at_ms: Option<u64>,
    /// If it is a string, it is kept.
    pub is_kept: bool,
}

/// What the value of an `ImportWrite` is, and whether it replaces a key.
#[derive(Debug)]
pub enum ImportForm {
    String {
        replaces: bool,
    },
    /// An encoded `CollectionPiece` of an absent key.
    Piece,
    /// The collection is uploaded under this key of the same slot, and renamed in the transaction of its last piece.
    ReplacingPiece {
        staging_key: Bytes,
    },
}

/// What a shard did with an `ImportWrite`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ImportEffect {
    Written,
    Present,
    NeedsPiece(u64),
}

impl ImportWrite {
    /// Returns the number of added steps.
    fn add_steps(self, now_unix_ms: Option<u64>, steps: &mut Vec<TransactionStep>) -> usize {
        let (ImportWrite { key, value, form, expire_at_ms, is_kept }, before) = (self, steps.len());
        let expiry = match (expire_at_ms, now_unix_ms) {
            (None, _) => Expiry::Never,
            (Some(at_ms), None) => Expiry::AtMs(at_ms),
            (Some(at_ms), Some(now_ms)) => Expiry::AfterMs(at_ms.saturating_sub(now_ms).max(1)),
        };
        let restore = |key, piece| {
            let piece = now_unix_ms.into_iter().fold(piece, CollectionPiece::dated);
            Command::RestorePiece(RestorePiece { key, piece, expiry, is_kept })
        };
        let mut add = |command| steps.push(TransactionStep::Write(command));
        match form {
            ImportForm::String { replaces } => {
                let condition = if replaces { Condition::Always } else { Condition::IfAbsent };
                let value = Value { data: value, kind: ValueKind::Bytes };
                add(Command::Set(Set { key, value, expiry, condition, keep: is_kept.into() }));
            }
            ImportForm::Piece => add(restore(key, value)),
            ImportForm::ReplacingPiece { staging_key } => {
                add(restore(staging_key.clone(), value));
                replace_by_staged(staging_key, key).into_iter().for_each(add);
            }
        }
        steps.len() - before
    }
}

/// The steps behind each piece of a replacing collection. They change nothing until the last piece has made `staging`.
pub(super) fn replace_by_staged(staging: Bytes, key: Bytes) -> [Command; 2] {
    // The rename fails if the key is a lock.
    [
        Command::Rename(CopyKey { key: staging.clone(), to: key, condition: Condition::Always }),
        Command::Delete(Delete { key: staging, condition: Condition::Always }),
    ]
}

/// `answers` are those of one write's steps.
fn effect(answers: &[Result<ShardAnswer, Error>]) -> Result<ImportEffect, Error> {
    if let Some(error) = answers.iter().find_map(|answer| answer.as_ref().err()) {
        return Err(error.clone());
    }
    match answers.first() {
        Some(Ok(ShardAnswer::Written(Reply::Set { .. }))) => Ok(ImportEffect::Written),
        Some(Ok(ShardAnswer::Written(Reply::ConditionFailed { .. }))) => Ok(ImportEffect::Present),
        Some(Ok(ShardAnswer::Written(Reply::Integer { value, .. }))) => {
            Ok(ImportEffect::NeedsPiece(value.cast_unsigned()))
        }
        _ => Err(ShardAnswer::mismatch()),
    }
}

impl<G: LocalGroup> Inner<G> {
    /// See `Admin::import_keys`.
    pub(crate) async fn import_keys(
        &self,
        batch: ImportBatch,
        deadline: Instant,
    ) -> Result<Vec<Result<ImportEffect, Error>>, Error> {
        let ImportBatch { writes, request_id, now_unix_ms } = batch;
        if writes.is_empty() {
            return Ok(Vec::new());
        }
        let mut steps = Vec::with_capacity(writes.len());
        let counts = Vec::from_iter(
            writes.into_iter().map(|write| write.add_steps(now_unix_ms, &mut steps)),
        );
        let options = &self.dispatcher.options;
        // As for `EXPIREAT` and `PERSIST`.
        let limits = Limits { ttl_max: Duration::MAX, ..options.limits };
        let cache = CacheSettings { default_ttl: Duration::ZERO, ..options.cache };
        let request = Request {
            operation: Operation::Multi(Multi { steps, ..Multi::default() }),
            request_id,
            arrived: now(),
            deadline,
            extension_s: 0,
            span: Default::default(),
            trace: 0,
            is_redis: false,
            recipient: None,
            budget: Default::default(),
        };
        let Response::Multi(answers) =
            self.execute_with(request, (&limits, &cache), None, false).await?
        else {
            return Err(ShardAnswer::mismatch());
        };
        let mut left = &answers[..];
        Ok(counts.into_iter().map(|n| effect(left.split_off(..n).unwrap_or_default())).collect())
    }
}
