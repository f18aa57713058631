//! Runs scripts on stored keys. A script is the one call of gRPC that reaches every database, and many keys at once.

use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use raftcache_client::{CallReply, Client, Options, Outcome};
use raftcache_core::types::Database;
use raftcache_core::types::database::client_key;
use tokio::sync::OnceCell;

use crate::connection::target::Target;
use crate::exit;
use crate::redis_server::connection::command;

/// The client retries a call for this long, under one request id.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
pub(crate) const UNEXPECTED: &str = "the node's reply has an unexpected form";
/// Runs a command whose reply is an array. Leaves out the last items once it has 512 KiB.
const READ_PAGE: &str = "
local function bytes(item)
  if type(item) ~= 'table' then return type(item) == 'string' and #item + 32 or 32 end
  local sum = 32
  for _, inner in ipairs(item) do sum = sum + bytes(inner) end
  return sum
end
local items, total = redis.call(ARGV[2], KEYS[1], unpack(ARGV, 3)), 0
for at, item in ipairs(items) do
  total = total + bytes(item)
  if total > 524288 then items[at + 1] = nil break end
end
return items";

/// The cluster will not run this call, for example because the user lacks a right. Other calls may succeed.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Refused(pub String);

impl Refused {
    /// Separates a refusal from the errors that end the command.
    pub fn split<T>(result: anyhow::Result<T>) -> anyhow::Result<Result<T, Refused>> {
        result.map(Ok).or_else(|error| error.downcast::<Refused>().map(Err))
    }
}

/// Connects at its first call.
#[derive(Clone, Debug)]
pub(crate) struct ScriptRunner {
    target: Target,
    client: Arc<OnceCell<Client>>,
}

impl ScriptRunner {
    pub fn new(target: &Target) -> Self {
        ScriptRunner { target: target.clone(), client: Arc::default() }
    }

    /// Runs a command in database 0. Its own error is `Refused`.
    pub fn call(&self, words: Vec<Bytes>) -> BoxFuture<'_, anyhow::Result<CallReply>> {
        async move {
            let Target { addrs, timeout, security, .. } = &self.target;
            let connect = || {
                let options = Options {
                    deadline: *timeout,
                    connections: 1,
                    attempts_max: 10_000,
                    ..Options::new(addrs.clone())
                };
                Client::connect_with(options, security.clone())
            };
            let client = self.client.get_or_try_init(connect).await?.within(CALL_TIMEOUT);
            match client.call(words).await {
                Ok(CallReply::Error(text)) => bail!(Refused(text)),
                Err(error)
                    if error.outcome == Outcome::Rejected
                        && exit::of_reason(&error.reason) != exit::UNAVAILABLE =>
                {
                    bail!(Refused(error.message))
                }
                reply => Ok(reply?),
            }
        }
        .boxed()
    }

    /// Runs a script that only reads. The keys are of one database, and `args` begin at `ARGV[2]`.
    pub async fn read(
        &self,
        script: &str,
        keys: &[Bytes],
        args: Vec<Bytes>,
    ) -> anyhow::Result<CallReply> {
        self.call(eval("EVAL_RO", script, keys, args)).await
    }

    /// Runs a script as `read` does, with its writes applied once.
    pub async fn write(
        &self,
        script: &str,
        keys: &[Bytes],
        args: Vec<Bytes>,
    ) -> anyhow::Result<CallReply> {
        self.call(eval("EVAL", script, keys, args)).await
    }

    /// Runs a command that only reads. The key comes after the first of its `words`.
    pub async fn read_key(&self, key: &Bytes, words: Vec<Bytes>) -> anyhow::Result<CallReply> {
        let script = "return redis.call(ARGV[2], KEYS[1], unpack(ARGV, 3))";
        self.read(script, std::slice::from_ref(key), words).await
    }

    /// The first items of a reply of `read_key`: at least one if it has any, and not much more than a page.
    pub async fn read_page(
        &self,
        key: &Bytes,
        words: Vec<Bytes>,
    ) -> anyhow::Result<Vec<CallReply>> {
        items(self.read(READ_PAGE, std::slice::from_ref(key), words).await?)
    }
}

fn eval(verb: &str, script: &str, keys: &[Bytes], args: Vec<Bytes>) -> Vec<Bytes> {
    let script = format!("if ARGV[1] ~= '0' then redis.call('select', ARGV[1]) end {script}");
    let mut words = command![verb, script, keys.len().to_string()];
    words.extend(keys.iter().map(|key| Bytes::copy_from_slice(client_key(key))));
    words.push(Database::of(&keys[0]).to_string().into());
    words.extend(args);
    words
}

pub(crate) fn items(reply: CallReply) -> anyhow::Result<Vec<CallReply>> {
    let CallReply::Array(items) = reply else { bail!(UNEXPECTED) };
    Ok(items)
}
