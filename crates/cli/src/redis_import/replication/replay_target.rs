//! Runs the source's writes in the cluster. A batch is one script under one request id, so it is atomic, in order, and
//! applied once through leader changes (INV-6).

use std::collections::BTreeSet;
use std::fmt::Write as _;

use anyhow::{bail, ensure};
use bytes::Bytes;
use raftcache_client::{self as client, CallReply, Client, Options, Outcome};
use raftcache_core::redis::call::call_errors;
use raftcache_core::types::LimitSetting;
use raftcache_core::types::commands::SourcePolicy;
use raftcache_core::types::limits::SHORT_KEY_BYTES_MAX;

use super::OUTAGE_MAX;
use super::followed_keys::{FollowedKeys, SourceKey};
use super::replay_plan::GuardedWrite;
use super::source_command::SourceWrite;
use crate::connection::target::Target;
use crate::redis_server::connection::command;

const REPLAY_SCRIPT: &str = include_str!("replay.lua");
/// A plain call has only database 0.
const IN_DATABASE_SCRIPT: &str = "redis.call('SELECT', ARGV[1]) return redis.call(unpack(ARGV, 2))";
const SIZES_SCRIPT: &str = "local sizes = {} for at, database in ipairs(ARGV) do \
    redis.call('SELECT', database) sizes[at] = redis.call('DBSIZE') end return sizes";
const DEFAULT_TTL_SCRIPT: &str = "redis.call('SET', KEYS[1], '') \
    local ttl = redis.call('PTTL', KEYS[1]) redis.call('DEL', KEYS[1]) return ttl";
/// Enough to name a batch's shards in most cases. The script runs again for each that it misses.
const DECLARED_KEYS_MAX: usize = 64;
const SLOW_RUNS_MAX: usize = 4;
pub(super) const UNEXPECTED_REPLY: &str = "the cluster's reply has an unexpected form";

pub(super) struct ReplayTarget {
    client: Client,
    source_policy: SourcePolicy,
}

type CallResult = Result<CallReply, client::Error>;

/// The limit at which a shard stopped the script, also after an earlier, lost attempt.
///
/// The client calls that outcome `Unknown`, but no attempt is applied: a shard runs a script only under a new request id,
/// and remembers the stop as the reply for that id (INV-6). A failed interpreter proves neither, and names no limit.
fn stopping_limit(error: &client::Error) -> Option<LimitSetting> {
    LimitSetting::ALL.iter().copied().find(|setting| setting.name() == error.field)
}

/// Whether the request had no effect, and a smaller one may succeed.
fn met_a_limit(error: &client::Error) -> bool {
    let is_of_size =
        ["script_stopped", "too_large", "invalid_argument"].contains(&error.reason.as_str());
    (is_of_size && error.outcome == Outcome::Rejected) || stopping_limit(error).is_some()
}

/// `None` if the script exceeds a limit. It then had no effect.
fn within_limits(result: CallResult) -> anyhow::Result<Option<CallReply>> {
    match result {
        Err(error) if met_a_limit(&error) => Ok(None),
        Ok(CallReply::Error(error)) => {
            ensure!(call_errors::is_of_size(&error), "the cluster answers {error}");
            Ok(None)
        }
        reply => Ok(Some(reply?)),
    }
}

/// For a script that cannot be split. On a busy node, even a short one can run out of time.
async fn repeat_if_slow(
    args: Vec<Bytes>,
    send: &impl AsyncFn(Vec<Bytes>) -> CallResult,
) -> CallResult {
    for _ in 1..SLOW_RUNS_MAX {
        match send(args.clone()).await {
            Err(error) if stopping_limit(&error) == Some(LimitSetting::ScriptTime) => {}
            result => return result,
        }
    }
    send(args).await
}

async fn replay_in_parts(
    batch: &[GuardedWrite],
    policy: SourcePolicy,
    send: impl AsyncFn(Vec<Bytes>) -> CallResult,
) -> anyhow::Result<BTreeSet<usize>> {
    let (mut failed, mut parts) = (BTreeSet::new(), vec![(0, batch)]);
    while let Some((first, part)) = parts.pop().filter(|(_, part)| !part.is_empty()) {
        let args = replay_call(part, policy)?;
        let result = match part {
            [_] => repeat_if_slow(args, &send).await,
            _ => send(args).await,
        };
        match within_limits(result)? {
            Some(CallReply::Array(places)) => {
                for place in places {
                    let CallReply::Integer(place) = place else { bail!(UNEXPECTED_REPLY) };
                    failed.insert(first + usize::try_from(place)?);
                }
            }
            Some(_) => bail!(UNEXPECTED_REPLY),
            None if part.len() == 1 => failed.extend([first]),
            None => {
                let cost = |at: &usize| (part[*at].continues, at.abs_diff(part.len() / 2));
                let middle = (1..part.len()).min_by_key(cost).unwrap_or(1);
                parts.extend([(first + middle, &part[middle..]), (first, &part[..middle])]);
            }
        }
    }
    Ok(failed)
}

impl ReplayTarget {
    /// Only the client can repeat a request under its id, so it gets all our patience.
    pub async fn connect(target: &Target, source_policy: SourcePolicy) -> anyhow::Result<Self> {
        let options = Options {
            attempts_max: 10_000,
            connections: 1,
            deadline: target.timeout,
            ..Options::new(target.addrs.clone())
        };
        let client = Client::connect_with(options, target.security.clone()).await?;
        Ok(ReplayTarget { client: client.within(OUTAGE_MAX), source_policy })
    }

    /// Each call has a new request id.
    async fn send(&self, args: Vec<Bytes>) -> CallResult {
        Box::pin(self.client.call(args)).await
    }

    pub async fn call(&self, args: Vec<Bytes>) -> anyhow::Result<CallReply> {
        match repeat_if_slow(args, &async |args| self.send(args).await).await? {
            CallReply::Error(error) => bail!("the cluster answers {error}"),
            reply => Ok(reply),
        }
    }

    pub async fn has_default_ttl(&self) -> anyhow::Result<bool> {
        let key = format!("raftcache-import:{:016x}", rand::random::<u64>());
        Ok(self.call(command!["EVAL", DEFAULT_TTL_SCRIPT, "1", key]).await?
            != CallReply::Integer(-1))
    }

    /// Returns the places of the writes that failed. A batch over a limit is split, between transactions if possible.
    pub async fn replay(&self, batch: &[GuardedWrite]) -> anyhow::Result<BTreeSet<usize>> {
        replay_in_parts(batch, self.source_policy, async |args| self.send(args).await).await
    }

    /// Returns the keys that the cluster refuses to delete.
    pub async fn delete<'k>(&self, keys: &'k [SourceKey]) -> anyhow::Result<Vec<&'k SourceKey>> {
        let writes = keys.iter().cloned().map(SourceWrite::delete);
        let batch = Vec::from_iter(writes.map(|write| GuardedWrite {
            write,
            required: Vec::new(),
            continues: false,
        }));
        Ok(self.replay(&batch).await?.into_iter().filter_map(|at| keys.get(at)).collect())
    }

    /// False if the swap exceeds a limit.
    pub async fn swap(&self, a: u32, b: u32) -> anyhow::Result<bool> {
        let swap =
            command!["EVAL", IN_DATABASE_SCRIPT, "0", "0", "SWAPDB", a.to_string(), b.to_string()];
        Ok(within_limits(self.send(swap).await)?.is_some())
    }

    /// Calls `visit` with pages of the cluster's keys that are `followed`.
    pub async fn scan(
        &self,
        followed: &FollowedKeys,
        visit: impl AsyncFn(&[SourceKey]) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut count = command!["EVAL", SIZES_SCRIPT, "0"];
        count.extend(followed.databases().map(|database| Bytes::from(database.to_string())));
        let CallReply::Array(sizes) = self.call(count).await? else { bail!(UNEXPECTED_REPLY) };
        for (database, size) in followed.databases().zip(sizes) {
            if size != CallReply::Integer(0) {
                self.scan_database(followed, database, &visit).await?;
            }
        }
        Ok(())
    }

    async fn scan_database(
        &self,
        followed: &FollowedKeys,
        database: u32,
        visit: &impl AsyncFn(&[SourceKey]) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let in_database = command!["EVAL", IN_DATABASE_SCRIPT, "0", database.to_string()];
        let run = |words: Vec<Bytes>| self.call([in_database.clone(), words].concat());
        let mut cursor = Some(Bytes::from("0"));
        while let Some(at) = cursor {
            let step =
                run(command!["SCAN", at, "MATCH", followed.pattern, "COUNT", "2000"]).await?;
            let CallReply::Array(step) = step else { bail!(UNEXPECTED_REPLY) };
            let [CallReply::Value(next), CallReply::Array(names)] = &step[..] else {
                bail!(UNEXPECTED_REPLY)
            };
            let mut keys = Vec::new();
            for name in names {
                let CallReply::Value(name) = name else { bail!(UNEXPECTED_REPLY) };
                keys.extend(followed.has_slot_of(name).then(|| SourceKey::new(database, name)));
            }
            visit(&keys).await?;
            cursor = (next != "0").then(|| next.clone());
        }
        Ok(())
    }

    /// Deletes the followed keys. `FLUSHDB` would also hit those of other masters and patterns.
    pub async fn clear(&self, followed: &FollowedKeys) -> anyhow::Result<()> {
        self.scan(followed, async |keys| match self.delete(keys).await?.first() {
            Some(key) => {
                bail!("cannot delete \"{}\" in database {}", key.name.escape_ascii(), key.database)
            }
            None => Ok(()),
        })
        .await
    }
}

fn replay_call(batch: &[GuardedWrite], policy: SourcePolicy) -> anyhow::Result<Vec<Bytes>> {
    let (mut counts, mut declared, mut words) = (String::new(), BTreeSet::new(), Vec::new());
    for GuardedWrite { write, required, .. } in batch {
        let SourceWrite { database, fields, args, .. } = write;
        let lexical = write.lexical_set_at.unwrap_or(0);
        write!(counts, "{database} {} {} {} {lexical},", required.len(), fields.len(), args.len())?;
        words.extend(required.iter().chain(fields).chain(args).cloned());
        let names =
            write.keys().map(|key| &key.name).filter(|name| name.len() <= SHORT_KEY_BYTES_MAX);
        declared.extend(names.take(DECLARED_KEYS_MAX - declared.len()));
    }
    let mut call = command!["EVAL", REPLAY_SCRIPT, declared.len().to_string()];
    call.extend(declared.into_iter().cloned());
    call.extend([Bytes::from(counts), Bytes::from(policy.name())]);
    call.extend(words);
    Ok(call)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    /// Replays writes to the keys `a` to `d`. The first three calls fail. Returns the keys of the other calls.
    async fn applied_after(field: &str, message: &str) -> anyhow::Result<Vec<Bytes>> {
        let error = client::Error {
            outcome: Outcome::Unknown,
            reason: "lost".to_owned(),
            message: message.to_owned(),
            field: field.to_owned(),
            operation: None,
            retry_after: None,
            attempts: 2,
        };
        let batch = ["a", "b", "c", "d"].map(|name| GuardedWrite {
            write: SourceWrite::delete(SourceKey::new(0, &name.into())),
            required: Vec::new(),
            continues: false,
        });
        let (errors, applied) = (RefCell::new(vec![error; 3]), RefCell::new(Vec::new()));
        let send = async |args: Vec<Bytes>| {
            if let Some(error) = errors.borrow_mut().pop() {
                return Err(error);
            }
            let keys: usize = crate::redis_import::parse_number(&args[2]).unwrap();
            assert!(keys < batch.len());
            applied.borrow_mut().extend_from_slice(&args[3..3 + keys]);
            Ok(CallReply::Array(Vec::new()))
        };
        assert!(replay_in_parts(&batch, SourcePolicy::default(), send).await?.is_empty());
        Ok(applied.take())
    }

    #[tokio::test]
    async fn a_batch_that_is_stopped_after_a_lost_attempt_is_applied_once_in_parts() {
        let applied = applied_after("limits.script_time_max", "no answer").await;
        assert_eq!(applied.unwrap(), ["a", "b", "c", "d"]);
    }

    #[tokio::test]
    async fn a_batch_that_may_have_been_applied_is_not_sent_again() {
        for field in ["", "value"] {
            assert!(applied_after(field, "the script had no effect: it failed").await.is_err());
        }
    }
}
