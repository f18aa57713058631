//! Writes exported entries into the cluster as they were, by default each only if its key is absent. `backup restore` and
//! `shard recover` both end here (docs/adr/0027-backups.md).
//!
//! The entries take the write path of clients, but the node's `cache.default_ttl` and `limits` do not apply: a cluster can
//! hold a key without expiry (`PERSIST`), with an expiry beyond `limits.ttl_max` (`EXAT`), or with a value above
//! `limits.value_max` (`APPEND`).
//!
//! A collection comes in pieces. The result names the piece that its shard needs next, and the caller sends that.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::shard::machine::{ExportedEntry, ExportedForm};
use raftcache_core::text::units::time::millis;
use raftcache_core::types::commands::fields::{CacheSettings, Limits};
use raftcache_core::types::database::key_in_slot;
use raftcache_core::types::limits::TRANSACTION_BYTES_MAX;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{
    Answer, CallerRequestId, Command, Consistency, Database, Error, Fill, FillAnswer, GetOrFill,
    Inspect, Outcome, Query, Reason, RequestLimits, Resource, ShardAnswer, ShardOp,
};
use xxhash_rust::xxh3::xxh3_128;

use super::import_keys::{
    ImportEffect, ImportForm, ImportWrite, effect, effects, expiry_of, pipeline, remaining_ms,
};
use crate::execute::Inner;
use crate::request::{Operation, Request, Response};
use crate::routing::local_group::LocalGroup;

/// Least pause before refused entries are tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Requests of one import that are in flight at once.
const IN_FLIGHT_MAX: usize = 32;
/// The steps of a piece that replaces a key.
const STEPS_OF_STAGED: usize = 3;

/// Entries to import.
#[derive(Clone, Debug)]
pub struct Import {
    /// The entries, the next to be evicted first. The caller cuts an `ExportedForm::Tree` into pieces.
    pub entries: Vec<ExportedEntry>,
    /// The wall time now, by the clock that the entries' times refer to, milliseconds since the Unix epoch.
    pub now_unix_ms: u64,
    /// Replaces each key that is no lock, at one point. A filled value then loses its soft expiry and its cost.
    pub replaces: bool,
    /// Also writes to closed shards, which the caller is filling.
    pub reaches_closed: bool,
    /// Only for pieces. The import is then one attempt, which the caller repeats as a whole if it fails (INV-6).
    pub request_id: Option<CallerRequestId>,
}

/// The result of an import. Each entry is counted once, or is in `unfinished`, `forgotten_at` or `incomplete`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Imported {
    /// Keys that were written.
    pub written: u64,
    /// Keys that exist, as a value or as a lock, and were left unchanged.
    pub present: u64,
    /// Their positions.
    pub present_at: Vec<u32>,
    /// Keys that will never be accepted.
    pub refused: u64,
    /// The reason for one of them.
    pub refusal: Option<Error>,
    /// Positions of the entries for which time ran out, or whose outcome is unknown. Under a request id: of those that were
    /// not written, and need smaller requests.
    pub unfinished: Vec<u32>,
    /// The reason, unless there is a request id. Its outcome is `Unknown` if that of any entry is.
    pub unfinished_because: Option<Error>,
    /// Positions of the entries that an earlier attempt under the request id may have written.
    pub forgotten_at: Vec<u32>,
    /// Positions of the pieces whose collections are not stored yet, each with the number of the piece that is needed.
    pub incomplete: Vec<(u32, u64)>,
}

/// An entry that is not imported yet.
#[derive(Clone)]
struct QueuedImport {
    position: u32,
    entry: ExportedEntry,
    /// Its shard does not know the time of day, so the expiry is sent as a time to live.
    relative: bool,
    /// Its batch was refused as a whole, perhaps for another entry.
    alone: bool,
    /// The fill token of an earlier attempt. The leader gives no second one while this one is valid.
    token: Option<u64>,
    replaces: bool,
    reaches_closed: bool,
}

type Attempted = Vec<(QueuedImport, Result<ImportEffect, Error>)>;

impl QueuedImport {
    fn all(Import { entries, replaces, reaches_closed, .. }: Import) -> Vec<Self> {
        Vec::from_iter(entries.into_iter().zip(0..).map(|(entry, position)| QueuedImport {
            position,
            entry,
            relative: false,
            alone: false,
            token: None,
            replaces,
            reaches_closed,
        }))
    }

    /// Only a fill stores a soft expiry and a cost. The cost matters only to a value that is ever refreshed.
    fn needs_fill(&self) -> bool {
        let ExportedEntry { stale_at_ms, expire_at_ms, cost_ms, .. } = self.entry;
        self.entry.form == ExportedForm::String
            && !self.replaces
            && !self.entry.is_kept
            && (stale_at_ms.is_some() || (cost_ms > 0 && expire_at_ms.is_some()))
    }

    fn commands(&self, now_unix_ms: u64) -> Vec<Command> {
        let ExportedEntry { key, value, expire_at_ms, is_kept, .. } = self.entry.clone();
        let form = match self.entry.form {
            ExportedForm::String => ImportForm::String { replaces: self.replaces },
            _ if self.replaces => ImportForm::ReplacingPiece { staging_key: staging_key(&key) },
            _ => ImportForm::Piece,
        };
        let write = ImportWrite { key, value: value.data, form, expire_at_ms, is_kept };
        write.commands(value.kind, self.relative.then_some(now_unix_ms))
    }

    fn fill(&self, token: u64, now_unix_ms: u64) -> Command {
        Command::Fill(Fill {
            key: self.entry.key.clone(),
            value: self.entry.value.clone(),
            soft_ms: self.entry.stale_at_ms.map(|at_ms| remaining_ms(at_ms, now_unix_ms)),
            expiry: expiry_of(self.entry.expire_at_ms, self.relative.then_some(now_unix_ms)),
            cost_ms: self.entry.cost_ms.into(),
            token,
            since: None,
        })
    }

    /// Prepares another attempt after a rejection; false if none can succeed.
    fn prepare_retry(&mut self, error: &Error) -> bool {
        match error.reason {
            Reason::NoWallTime => self.relative = true,
            Reason::OutdatedToken => self.token = None,
            _ if is_transient(error) => {}
            _ if self.alone || self.needs_fill() => return false,
            _ => self.alone = true,
        }
        true
    }
}

fn is_transient(error: &Error) -> bool {
    error.retryable() || error.reason == Reason::DeadlineBeforePropose
}

/// The key under which a collection is uploaded before it replaces `key`. It has the same slot and database.
fn staging_key(key: &[u8]) -> Bytes {
    let name = format!("}}:restore:{:032x}", xxh3_128(key));
    Database::of(key)
        .stored_key([b"{", &key_in_slot(slot_of(key))[..], name.as_bytes()].concat().into())
}

impl Imported {
    /// Counts the result of an attempt. Returns the entry and the error if the entry is to be tried again.
    fn count(
        &mut self,
        mut pending: QueuedImport,
        result: Result<ImportEffect, Error>,
    ) -> Option<(QueuedImport, Error)> {
        match result {
            Ok(ImportEffect::Written) => self.written += 1,
            Ok(ImportEffect::NeedsPiece(number)) => {
                self.incomplete.push((pending.position, number))
            }
            Ok(ImportEffect::Present) | Err(Error { reason: Reason::WrongKind, .. }) => {
                self.present += 1;
                self.present_at.push(pending.position);
            }
            // A second write could undo a delete that followed the first. The caller decides.
            Err(error) if error.outcome() == Outcome::Unknown => {
                self.unfinished.push(pending.position);
                self.unfinished_because = Some(error);
            }
            Err(error) => {
                if pending.prepare_retry(&error) {
                    return Some((pending, error));
                }
                self.refused += 1;
                self.refusal = Some(error);
            }
        }
        None
    }
}

impl<G: LocalGroup> Inner<G> {
    /// See `Admin::import`. Rejected entries are retried until shortly before the deadline.
    pub(crate) async fn import(&self, import: Import, deadline: Instant) -> Imported {
        let began = now();
        // An attempt that starts later is likely to be cut off by the deadline, with an unknown outcome.
        let retry_until = began + deadline.saturating_duration_since(began) * 3 / 4;
        let (began_unix_ms, mut pending) = (import.now_unix_ms, QueuedImport::all(import));
        let mut imported = Imported::default();
        loop {
            let now_unix_ms = began_unix_ms.saturating_add(millis(now() - began));
            let attempted = self.attempt_all(pending, now_unix_ms, deadline).await;
            let mut last_error = None;
            pending = Vec::new();
            for (entry, result) in attempted {
                if let Some((entry, error)) = imported.count(entry, result) {
                    pending.push(entry);
                    last_error = Some(error);
                }
            }
            let Some(error) = last_error else { return imported };
            let pause = error.retry_after.unwrap_or_default().max(RETRY_PAUSE);
            if now() + pause >= retry_until {
                imported.unfinished.extend(pending.iter().map(|entry| entry.position));
                imported.unfinished_because.get_or_insert(error);
                return imported;
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Imports pieces as one pipeline, because a request id allows a shard only one write. A refusal may concern another
    /// entry, so it only counts for a single one.
    ///
    /// # Errors
    /// If the caller has to repeat the request under the same id.
    pub(crate) async fn import_once(
        &self,
        import: Import,
        mut id: CallerRequestId,
        deadline: Instant,
    ) -> Result<Imported, Error> {
        let (now_unix_ms, mut batch) = (import.now_unix_ms, QueuedImport::all(import));
        let rest = batch.split_off(self.batch_max(&batch).min(batch.len()));
        let unfinished = rest.iter().map(|entry| entry.position).collect();
        let mut imported = Imported { unfinished, ..Imported::default() };
        let mut attempted = self.attempt_sets(batch, now_unix_ms, Some(id), deadline).await;
        if let [(entry, Err(Error { reason: Reason::NoWallTime, .. }))] = &attempted[..] {
            // A replacement is a transaction, and the shard remembers the refusal of its step.
            id.id.session ^= u128::from(entry.replaces);
            let relative = vec![QueuedImport { relative: true, ..entry.clone() }];
            attempted = self.attempt_sets(relative, now_unix_ms, Some(id), deadline).await;
        }
        let is_single = attempted.len() == 1;
        let is_rejected = |error: &Error| error.outcome() == Outcome::Rejected;
        let has_no_effect = attempted.iter().all(|(_, it)| it.as_ref().is_err_and(is_rejected));
        for (entry, result) in attempted {
            let error = match result {
                Err(Error { reason: Reason::SessionExpired, .. }) => {
                    imported.forgotten_at.push(entry.position);
                    continue;
                }
                // An earlier attempt may have written the entry. Only `NoWallTime` proves that none has.
                Err(error)
                    if !is_rejected(&error)
                        || (is_transient(&error) && error.reason != Reason::NoWallTime) =>
                {
                    error
                }
                Err(error) if !is_single && error.reason != Reason::WrongKind => {
                    imported.unfinished.push(entry.position);
                    continue;
                }
                result => match imported.count(QueuedImport { alone: true, ..entry }, result) {
                    Some((_, error)) => error,
                    None => continue,
                },
            };
            return Err(match has_no_effect || !is_rejected(&error) {
                true => error,
                false => Reason::Lost { detail: error.to_string() }.into(),
            });
        }
        Ok(imported)
    }

    /// How many of these entries fit one pipeline.
    fn batch_max(&self, entries: &[QueuedImport]) -> usize {
        let steps_each =
            if entries.iter().any(|entry| entry.replaces) { STEPS_OF_STAGED } else { 1 };
        (self.batch_steps_max() / steps_each).max(1)
    }

    /// The most steps of one pipeline that the node sends for an operator.
    pub(super) fn batch_steps_max(&self) -> usize {
        let options = &self.dispatcher.options;
        let limits = options.limits.within(RequestLimits::SMALL);
        limits.transaction_operations_max.min(options.admission.requests_max)
    }

    /// One attempt for each entry.
    async fn attempt_all(
        &self,
        pending: Vec<QueuedImport>,
        now_unix_ms: u64,
        deadline: Instant,
    ) -> Attempted {
        let batch_max = self.batch_max(&pending);
        let (mut attempts, mut batch, mut plain_bytes) = (Vec::new(), Vec::new(), 0);
        for entry in pending {
            if entry.needs_fill() {
                attempts.push(self.attempt_fill(entry, now_unix_ms, deadline).boxed());
            } else if entry.alone {
                attempts.push(self.attempt_sets(vec![entry], now_unix_ms, None, deadline).boxed());
            } else {
                plain_bytes += entry.entry.value.plain_len();
                batch.push(entry);
            }
            // The check of a batch decompresses its values without a pause.
            if batch.len() == batch_max || plain_bytes >= TRANSACTION_BYTES_MAX {
                plain_bytes = 0;
                let batch = std::mem::take(&mut batch);
                attempts.push(self.attempt_sets(batch, now_unix_ms, None, deadline).boxed());
            }
        }
        if !batch.is_empty() {
            attempts.push(self.attempt_sets(batch, now_unix_ms, None, deadline).boxed());
        }
        stream::iter(attempts).buffered(IN_FLIGHT_MAX).concat().await
    }

    async fn attempt_sets(
        &self,
        batch: Vec<QueuedImport>,
        now_unix_ms: u64,
        request_id: Option<CallerRequestId>,
        deadline: Instant,
    ) -> Attempted {
        let mut writes = Vec::from_iter(batch.iter().map(|entry| entry.commands(now_unix_ms)));
        let reaches_closed = batch.iter().all(|entry| entry.reaches_closed);
        let execute = |operation| {
            let request = Request { request_id, ..Request::internal(operation, deadline) };
            self.execute_request(request, reaches_closed)
        };
        // The largest piece exceeds the limit of a request with several operations.
        let results = if let [only] = &batch[..]
            && only.entry.form == ExportedForm::Piece
            && !only.replaces
        {
            let piece = writes[0].remove(0);
            let answer = execute(piece.into()).await;
            vec![effect(answer.and_then(Response::into_shard))]
        } else {
            let (operation, counts) = pipeline(writes);
            let response = execute(operation).await;
            let results = response.and_then(|response| effects(response, &counts));
            results.unwrap_or_else(|error| vec![Err(error); counts.len()])
        };
        batch.into_iter().zip(results).collect()
    }

    async fn attempt_fill(
        &self,
        mut entry: QueuedImport,
        now_unix_ms: u64,
        deadline: Instant,
    ) -> Attempted {
        let result = self.fill_if_absent(&mut entry, now_unix_ms, deadline).await;
        vec![(entry, result)]
    }

    /// A fill has no condition, but its token is outdated by any write to the key.
    async fn fill_if_absent(
        &self,
        entry: &mut QueuedImport,
        now_unix_ms: u64,
        deadline: Instant,
    ) -> Result<ImportEffect, Error> {
        if entry.token.is_none() {
            entry.token = self.token_if_absent(entry, deadline).await?;
        }
        let Some(token) = entry.token else { return Ok(ImportEffect::Present) };
        let fill = entry.fill(token, now_unix_ms).into();
        effect(self.execute_unchanged(fill, entry.reaches_closed, deadline).await?.into_shard())
    }

    /// A fill token; `None` if the key exists.
    async fn token_if_absent(
        &self,
        QueuedImport { entry, reaches_closed, .. }: &QueuedImport,
        deadline: Instant,
    ) -> Result<Option<u64>, Error> {
        // First, because `GetOrFill` of a stale value would take the token that a client needs to refresh it.
        let inspect = Query::Inspect(Inspect { key: entry.key.clone() });
        let inspect = Operation::read(inspect, Consistency::Linearizable);
        let found =
            self.execute_unchanged(inspect, *reaches_closed, deadline).await?.into_shard()?;
        if matches!(found, ShardAnswer::Read { answer: Answer::Meta(Some(_)), .. }) {
            return Ok(None);
        }
        let ask = GetOrFill { stale_ok: true, ..GetOrFill::new(entry.key.clone()) };
        let answer = self
            .execute_unchanged(ShardOp::GetOrFill(ask).into(), *reaches_closed, deadline)
            .await?;
        let ShardAnswer::Fill(answer) = answer.into_shard()? else {
            return Err(ShardAnswer::mismatch());
        };
        match *answer {
            FillAnswer::Fill { token, found: None, .. } => Ok(Some(token)),
            FillAnswer::Fill { .. } | FillAnswer::Hit(_) | FillAnswer::Stale { .. } => Ok(None),
            // The client that fills the key may fail, so the key does not count as present yet.
            FillAnswer::Busy => Err(Error::exhausted(Resource::KeyFills, 1)),
            FillAnswer::Released => Err(ShardAnswer::mismatch()),
        }
    }

    /// Executes an operation without the node's default TTL, and under no limits but those of the log's format.
    pub(crate) async fn execute_unchanged(
        &self,
        operation: Operation,
        reaches_closed: bool,
        deadline: Instant,
    ) -> Result<Response, Error> {
        self.execute_request(Request::internal(operation, deadline), reaches_closed).await
    }

    async fn execute_request(
        &self,
        request: Request,
        reaches_closed: bool,
    ) -> Result<Response, Error> {
        let RequestLimits { value_bytes: value_max, request_bytes: request_max, .. } =
            RequestLimits::CEILING;
        let limits = Limits { value_max, request_max, ttl_max: Duration::MAX, ..Limits::default() };
        let cache = CacheSettings { default_ttl: Duration::ZERO, ..self.dispatcher.options.cache };
        self.execute_with(request, (&limits, &cache), None, reaches_closed).await
    }
}
