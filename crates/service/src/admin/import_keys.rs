//! Writes a batch of `raftcache import`. It can overwrite keys, so it is one attempt under the caller's
//! request id, and the caller retries (INV-6).

use std::time::Duration;

use bytes::Bytes;
use raftcache_base::runtime::clock::Instant;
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
    /// `kind` is that of a string's value. With `now_unix_ms`, deadlines become TTLs.
    pub(super) fn commands(self, kind: ValueKind, now_unix_ms: Option<u64>) -> Vec<Command> {
        let ImportWrite { key, value, form, expire_at_ms, is_kept } = self;
        let expiry = expiry_of(expire_at_ms, now_unix_ms);
        let restore = |key, piece| {
            let piece = now_unix_ms.into_iter().fold(piece, CollectionPiece::dated);
            Command::RestorePiece(RestorePiece { key, piece, expiry, is_kept })
        };
        match form {
            ImportForm::String { replaces } => {
                let condition = if replaces { Condition::Always } else { Condition::IfAbsent };
                let value = Value { data: value, kind };
                vec![Command::Set(Set { key, value, expiry, condition, keep: is_kept.into() })]
            }
            ImportForm::Piece => vec![restore(key, value)],
            // The last two change nothing until the last piece has made the staging key.
            ImportForm::ReplacingPiece { staging_key } => vec![
                restore(staging_key.clone(), value),
                // The rename fails if the key is a lock.
                Command::Rename(CopyKey {
                    key: staging_key.clone(),
                    to: key,
                    condition: Condition::Always,
                }),
                Command::Delete(Delete { key: staging_key, condition: Condition::Always }),
            ],
        }
    }
}

/// With `now_unix_ms`, the deadline becomes a TTL.
pub(super) fn expiry_of(expire_at_ms: Option<u64>, now_unix_ms: Option<u64>) -> Expiry {
    match (expire_at_ms, now_unix_ms) {
        (None, _) => Expiry::Never,
        (Some(at_ms), None) => Expiry::AtMs(at_ms),
        (Some(at_ms), Some(now_ms)) => Expiry::AfterMs(remaining_ms(at_ms, now_ms)),
    }
}

/// At least 1: commands refuse a time to live of 0.
pub(super) fn remaining_ms(at_ms: u64, now_unix_ms: u64) -> u64 {
    at_ms.saturating_sub(now_unix_ms).max(1)
}

/// One pipeline for the commands of several writes, and the number of steps of each write.
pub(super) fn pipeline(writes: Vec<Vec<Command>>) -> (Operation, Vec<usize>) {
    let counts = writes.iter().map(Vec::len).collect();
    let steps = writes.into_iter().flatten().map(TransactionStep::Write).collect();
    (Operation::Multi(Multi { steps, ..Multi::default() }), counts)
}

/// The effect of each write of a `pipeline`: its first error, or else that of its first step.
pub(super) fn effects(
    response: Response,
    counts: &[usize],
) -> Result<Vec<Result<ImportEffect, Error>>, Error> {
    let answers = match response {
        Response::Multi(answers) if answers.len() == counts.iter().sum::<usize>() => answers,
        _ => return Err(ShardAnswer::mismatch()),
    };
    let mut left = &answers[..];
    let effects = counts.iter().map(|steps| {
        let own = left.split_off(..*steps).expect("each step has an answer");
        effect(own.iter().find(|answer| answer.is_err()).unwrap_or(&own[0]).clone())
    });
    Ok(effects.collect())
}

pub(super) fn effect(answer: Result<ShardAnswer, Error>) -> Result<ImportEffect, Error> {
    match answer? {
        ShardAnswer::Written(Reply::Set { .. }) => Ok(ImportEffect::Written),
        ShardAnswer::Written(Reply::ConditionFailed { .. }) => Ok(ImportEffect::Present),
        ShardAnswer::Written(Reply::Integer { value, .. }) => {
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
        let commands = |write: ImportWrite| write.commands(ValueKind::Bytes, now_unix_ms);
        let (operation, counts) = pipeline(writes.into_iter().map(commands).collect());
        let options = &self.dispatcher.options;
        // As for `EXPIREAT` and `PERSIST`.
        let limits = Limits { ttl_max: Duration::MAX, ..options.limits };
        let cache = CacheSettings { default_ttl: Duration::ZERO, ..options.cache };
        let request = Request { request_id, ..Request::internal(operation, deadline) };
        effects(self.execute_with(request, (&limits, &cache), None, false).await?, &counts)
    }
}
