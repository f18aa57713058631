//! Through the Rust client, which speaks gRPC and tries again under its request ids.

use std::time::Duration;

use bytes::Bytes;
use raftcache_client::{
    Batch, CallReply, Client, Consistency, Done, Error, Expiry, Found, GetOptions, Only, Outcome,
    ScanOptions, SetOptions, Transacted, Watch,
};

use super::{Answered, Command, Failure, Reply, beginning};

#[derive(Clone, Debug)]
pub struct Grpc(pub Client);

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure { unknown: error.outcome == Outcome::Unknown, reason: error.reason }
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn of_found(found: Found) -> String {
    text(found.value.as_bytes())
}

fn only(only: Only) -> SetOptions {
    SetOptions { only, ..SetOptions::default() }
}

fn batch(commands: &[Command]) -> Batch {
    let mut batch = Batch::new();
    for command in commands {
        match command {
            Command::Get(key) => batch.get(key),
            Command::Set(key, value) => batch.set(key, value.as_str()),
            Command::Append(key, value) => batch.append(key, value.as_str()),
            Command::Increment(key, by) => batch.increment(key, *by),
            Command::Delete(key) => batch.delete(key),
        };
    }
    batch
}

fn reply(done: Result<Done, Error>) -> Answered<Reply> {
    Ok(match done? {
        Done::Get(read) => Reply::Text(read.found.map(of_found)),
        Done::Increment(counted) => Reply::Number(counted.value),
        Done::Delete(deleted) => Reply::Found(deleted.found),
        _ => Reply::Done,
    })
}

fn strings(reply: CallReply) -> Answered<Vec<String>> {
    let items = match reply {
        CallReply::Value(bytes) => return Ok(vec![text(&bytes)]),
        CallReply::Integer(number) => return Ok(vec![number.to_string()]),
        CallReply::Null => Vec::new(),
        CallReply::Array(items) => items,
        CallReply::Map(pairs) => pairs.into_iter().flat_map(|(key, value)| [key, value]).collect(),
        // If it has acted all the same, the checker finds the effect.
        other => return Err(Failure::rejected(format!("{other:?}"))),
    };
    Ok(items.into_iter().map(strings).collect::<Answered<Vec<_>>>()?.concat())
}

impl Grpc {
    pub(super) async fn call(&mut self, args: &[&str]) -> Answered<Vec<String>> {
        strings(self.0.call(args).await?)
    }

    pub(super) async fn get(&mut self, key: &str) -> Answered<Option<String>> {
        Ok(self.0.get(key).await?.map(of_found))
    }

    pub(super) async fn set(
        &mut self,
        key: &str,
        value: &str,
        ttl: Option<Duration>,
    ) -> Answered<()> {
        let expiry = ttl.map_or(Expiry::Never, Expiry::After);
        self.0.set_with(key, value, SetOptions { expiry, ..SetOptions::default() }).await?;
        Ok(())
    }

    pub(super) async fn claim(&mut self, key: &str, value: &str) -> Answered<bool> {
        Ok(self.0.set_with(key, value, only(Only::IfAbsent)).await?.applied)
    }

    pub(super) async fn swap(&mut self, key: &str, from: &str, to: &str) -> Answered<bool> {
        let from = Only::IfValue(Bytes::copy_from_slice(from.as_bytes()));
        Ok(self.0.set_with(key, to, only(from)).await?.applied)
    }

    pub(super) async fn update(
        &mut self,
        key: &str,
        change: impl Fn(Option<String>) -> String,
    ) -> Answered<bool> {
        let found = self.0.get(key).await?;
        let condition =
            found.as_ref().map_or(Only::IfAbsent, |found| Only::IfVersion(found.version));
        let value = change(found.map(of_found));
        Ok(self.0.set_with(key, value, only(condition)).await?.applied)
    }

    pub(super) async fn delete(&mut self, key: &str) -> Answered<bool> {
        Ok(self.0.delete(key).await?.found)
    }

    pub(super) async fn increment(&mut self, key: &str, by: i64) -> Answered<i64> {
        Ok(self.0.increment(key, by).await?.value)
    }

    pub(super) async fn atomic(&mut self, commands: &[Command]) -> Answered<Vec<Reply>> {
        match self.0.atomic(&batch(commands), &[]).await? {
            Transacted::Done(steps) => steps.into_iter().map(reply).collect(),
            Transacted::Aborted { .. } | Transacted::ConditionFailed { .. } => {
                Err(Failure::rejected("aborted"))
            }
        }
    }

    /// Sets a key while the lock is held under this token; whether it was.
    pub async fn store(
        &mut self,
        lock: &str,
        token: u64,
        key: &str,
        value: &str,
    ) -> Answered<bool> {
        let mut batch = Batch::new();
        batch.set(key, value);
        match self.0.atomic(&batch, &[Watch::new(lock, token)]).await? {
            Transacted::Done(steps) => {
                steps.into_iter().map(reply).collect::<Answered<Vec<Reply>>>()?;
                Ok(true)
            }
            Transacted::Aborted { .. } | Transacted::ConditionFailed { .. } => Ok(false),
        }
    }

    pub(super) async fn batch(&mut self, commands: &[Command]) -> Vec<Answered<Reply>> {
        self.0.batch(&batch(commands)).await.into_iter().map(reply).collect()
    }

    pub(super) async fn scan(&mut self, prefix: &str) -> Answered<Vec<String>> {
        let pattern = Some(Bytes::from(beginning(prefix)));
        let options = ScanOptions { pattern, count: 500, ..ScanOptions::default() };
        let keys = self.0.scan(options).all().await?;
        Ok(keys.iter().map(|key| text(key)).collect())
    }

    pub(super) async fn bounded(
        &mut self,
        key: &str,
        age: Duration,
    ) -> Answered<(Option<String>, Duration)> {
        let consistency = Consistency::Bounded(age);
        let read = self.0.get_with(key, GetOptions { consistency }).await?;
        Ok((read.found.map(of_found), read.age))
    }
}
