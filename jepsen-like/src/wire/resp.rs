//! Through Redis's protocol, as a plain client that never tries again.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_client::Security;
use raftcache_client::shared::clock::{Instant, now};
use raftcache_client::shared::stream::Stream;
use raftcache_client::shared::task;
use redis::{Cmd, RedisError, Value, cmd, parse_redis_value_async};
use tokio::io::AsyncWriteExt as _;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout_at;

use super::{Answered, Command, Failure, Reply, Script, ScriptMode, beginning};

/// The longest that a reply may be under way after its node has last seen the connection open.
const CROSSING: Duration = Duration::from_millis(500);

/// One connection, opened when it is needed.
#[derive(Debug)]
pub struct Resp {
    address: String,
    security: Security,
    /// For one exchange, connecting included.
    deadline: Duration,
    connection: Option<Open>,
}

#[derive(Debug)]
struct Open(Stream);

/// A connection that has subscribed to a channel. A task reads it all the time.
#[derive(Debug)]
pub struct Subscription {
    payloads: Arc<Mutex<Vec<String>>>,
    reader: JoinHandle<Option<()>>,
}

impl Subscription {
    /// The messages since the last call, and whether the connection has closed after them.
    pub fn take(&self) -> (Vec<String>, bool) {
        let is_closed = self.reader.is_finished();
        (std::mem::take(&mut *self.payloads.lock()), is_closed)
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

/// What a server refuses says so by its first word; the rest is a connection that broke.
fn failure(error: &RedisError) -> Failure {
    let detail = error.detail().unwrap_or_default();
    match error.code() {
        Some("UNKNOWN") => Failure::unknown("UNKNOWN"),
        Some("ERR") if detail.starts_with("the script had no effect") => {
            Failure::rejected("script stopped")
        }
        // A script that raises an error keeps its earlier writes.
        Some(_) if detail.contains("user_script") => Failure::unknown("script error"),
        Some(code) => Failure::rejected(code),
        None if error.is_timeout() => Failure::unknown("timeout"),
        None => Failure::unknown("lost"),
    }
}

impl Open {
    async fn new(address: &str, security: &Security, timeout: Duration) -> Answered<Open> {
        let stream = Stream::connect(address, security, timeout).await;
        let mut open = Open(stream.map_err(|error| Failure::of_connect(&error))?);
        if let Some((user, password)) = security.credentials() {
            let mut auth = cmd("AUTH");
            auth.arg(user).arg(password);
            // No command of the operation has been sent.
            let refused = |failure: Failure| Failure::rejected(format!("AUTH: {}", failure.reason));
            open.exchange(&[auth])
                .await
                .and_then(|mut answers| answers.remove(0))
                .map_err(refused)?;
        }
        Ok(open)
    }

    /// Sends all, and reads as many answers. After an error of its own the connection is of no use.
    async fn exchange(&mut self, commands: &[Cmd]) -> Answered<Vec<Answered<Value>>> {
        let mut answers = Vec::new();
        self.exchange_into(commands, &mut answers).await?;
        Ok(answers)
    }

    /// Adds each answer when it arrives, so that the caller keeps them after an error or a timeout.
    async fn exchange_into(
        &mut self,
        commands: &[Cmd],
        answers: &mut Vec<Answered<Value>>,
    ) -> Answered<()> {
        let lost = |_| Failure::unknown("lost");
        let packed: Vec<u8> = commands.iter().flat_map(Cmd::get_packed_command).collect();
        self.0.write_all(&packed).await.map_err(lost)?;
        self.0.flush().await.map_err(lost)?;
        let mut decoder = Default::default();
        for _ in commands {
            let value = parse_redis_value_async(&mut decoder, &mut self.0).await;
            // An error within a transaction's answers is another matter: its other steps were done.
            answers.push(match value.map_err(|error| failure(&error))? {
                value @ Value::ServerError(_) => {
                    value.extract_error().map_err(|error| failure(&error))
                }
                value => Ok(value),
            });
        }
        Ok(())
    }
}

fn text(value: Value) -> Option<String> {
    match value {
        Value::Nil => None,
        Value::BulkString(bytes) => Some(String::from_utf8_lossy(&bytes).into_owned()),
        Value::SimpleString(text) => Some(text),
        Value::Int(number) => Some(number.to_string()),
        other => Some(format!("{other:?}")),
    }
}

fn strings(value: Value) -> Vec<String> {
    match value {
        Value::Array(items) => items.into_iter().flat_map(strings).collect(),
        other => Vec::from_iter(text(other)),
    }
}

fn is_error(value: &Value) -> bool {
    matches!(value, Value::ServerError(_))
}

/// The reply of one command, or of all from `MULTI` to `EXEC`.
fn item_reply(answers: &[Answered<Value>]) -> Answered<Vec<String>> {
    match answers {
        [] => Err(Failure::unknown("no answer")),
        // After a refused `MULTI`, its commands may have run alone.
        [Err(failure), _, ..] => Err(Failure::unknown(failure.reason.clone())),
        [.., Ok(Value::Array(steps))] if steps.iter().any(is_error) => {
            Err(Failure::unknown("a step failed"))
        }
        [.., last] => last.clone().map(strings),
    }
}

fn number(value: &Value) -> Answered<i64> {
    match value {
        Value::Int(number) => Ok(*number),
        other => Err(Failure::unknown(format!("no number: {other:?}"))),
    }
}

fn of_command(command: &Command) -> Cmd {
    let mut made = cmd(match command {
        Command::Get(_) => "GET",
        Command::Set(..) => "SET",
        Command::Append(..) => "APPEND",
        Command::Increment(..) => "INCRBY",
        Command::Delete(_) => "DEL",
    });
    match command {
        Command::Get(key) | Command::Delete(key) => made.arg(key),
        Command::Set(key, value) | Command::Append(key, value) => made.arg(key).arg(value),
        Command::Increment(key, by) => made.arg(key).arg(*by),
    };
    made
}

/// `EVAL` with the text as `source`, or `EVALSHA` with its digest.
fn of_script(name: &str, source: &str, script: &Script) -> Cmd {
    let suffix = if script.read_only { "_RO" } else { "" };
    let mut made = cmd(&format!("{name}{suffix}"));
    made.arg(source).arg(script.keys.len());
    for arg in script.keys.iter().chain(&script.args) {
        made.arg(arg.as_str());
    }
    made
}

fn reply(command: &Command, value: Value) -> Answered<Reply> {
    Ok(match command {
        Command::Get(_) => Reply::Text(text(value)),
        Command::Set(..) | Command::Append(..) => Reply::Done,
        Command::Increment(..) => Reply::Number(number(&value)?),
        Command::Delete(_) => Reply::Found(number(&value)? > 0),
    })
}

impl Resp {
    /// Connects when it is first used.
    pub fn new(address: &str, security: &Security, deadline: Duration) -> Resp {
        Resp { address: address.to_owned(), security: security.clone(), deadline, connection: None }
    }

    pub(super) fn address(&self) -> &str {
        &self.address
    }

    async fn take_connection(&mut self, ends: Instant) -> Answered<Open> {
        if let Some(open) = self.connection.take() {
            return Ok(open);
        }
        let connect = Box::pin(Open::new(&self.address, &self.security, self.deadline));
        timeout_at(ends, connect).await.map_err(|_| Failure::rejected("connect: timeout"))?
    }

    /// Subscribes on a connection of its own.
    pub async fn subscribe(&self, channel: &str) -> Answered<Subscription> {
        let ends = now() + self.deadline;
        let mut own = Resp::new(&self.address, &self.security, self.deadline);
        let Open(mut stream) = own.take_connection(ends).await?;
        let packed = cmd("SUBSCRIBE").arg(channel).get_packed_command();
        stream.write_all(&packed).await.map_err(|_| Failure::rejected("lost"))?;
        stream.flush().await.map_err(|_| Failure::rejected("lost"))?;
        let ((confirm, confirmed), payloads) =
            (oneshot::channel(), Arc::new(Mutex::new(Vec::new())));
        let (mut confirm, output) = (Some(confirm), Arc::clone(&payloads));
        let reader = task::spawn("jepsen subscriber", async move {
            let mut decoder = Default::default();
            while let Ok(push @ Value::Array(_)) =
                parse_redis_value_async(&mut decoder, &mut stream).await
            {
                match confirm.take() {
                    // The caller may have timed out.
                    Some(confirm) => confirm.send(()).unwrap_or(()),
                    None => output.lock().extend(strings(push).pop()),
                }
            }
        });
        let subscription = Subscription { payloads, reader };
        match timeout_at(ends, confirmed).await {
            Ok(Ok(())) => Ok(subscription),
            _ => Err(Failure::rejected("not subscribed")),
        }
    }

    /// Runs a blocking command, and closes the connection if the reply takes longer than `patience`. No server can save a
    /// reply that crosses the close. So the client closes its own side first, and still takes a reply for `CROSSING`.
    pub async fn call_or_leave(
        &mut self,
        args: &[&str],
        patience: Duration,
    ) -> Answered<Vec<String>> {
        let lost = |_| Failure::unknown("lost");
        let mut open = self.take_connection(now() + self.deadline).await?;
        let packed = Cmd::new().arg(args).get_packed_command();
        open.0.write_all(&packed).await.map_err(lost)?;
        open.0.flush().await.map_err(lost)?;
        let (reply, has_left) = {
            let ((mut input, mut output), mut decoder) =
                (tokio::io::split(&mut open.0), Default::default());
            let mut read = Box::pin(parse_redis_value_async(&mut decoder, &mut input));
            match timeout_at(now() + patience, &mut read).await {
                Ok(reply) => (reply, false),
                Err(_) => {
                    output.shutdown().await.map_err(lost)?;
                    let crossed =
                        timeout_at(now() + CROSSING, read).await.ok().filter(Result::is_ok);
                    (crossed.ok_or_else(|| Failure::unknown("left"))?, true)
                }
            }
        };
        let reply = reply.and_then(Value::extract_error).map_err(|error| failure(&error))?;
        self.connection = (!has_left).then_some(open);
        Ok(strings(reply))
    }

    /// One answer for each command.
    async fn exchange(&mut self, commands: Vec<Cmd>) -> Answered<Vec<Answered<Value>>> {
        let ends = now() + self.deadline;
        let mut open = self.take_connection(ends).await?;
        let answers = timeout_at(ends, open.exchange(&commands)).await;
        let answers = answers.map_err(|_| Failure::unknown("timeout"))??;
        // A node that stops closes the connection behind its refusal.
        let refused = |answer: &Answered<Value>| answer.is_err();
        self.connection = (!answers.iter().any(refused)).then_some(open);
        Ok(answers)
    }

    async fn one(&mut self, command: Cmd) -> Answered<Value> {
        let mut answers = self.exchange(vec![command]).await?;
        answers.pop().unwrap_or_else(|| Err(Failure::unknown("no answer")))
    }

    pub(super) async fn get(&mut self, key: &str) -> Answered<Option<String>> {
        Ok(text(self.one(cmd("GET").arg(key).take()).await?))
    }

    pub(super) async fn set(
        &mut self,
        key: &str,
        value: &str,
        ttl: Option<Duration>,
    ) -> Answered<()> {
        let mut command = cmd("SET").arg(key).arg(value).take();
        if let Some(ttl) = ttl {
            command.arg("PX").arg(ttl.as_millis().to_string());
        }
        self.one(command).await.map(|_| ())
    }

    pub(super) async fn claim(&mut self, key: &str, value: &str) -> Answered<bool> {
        let command = cmd("SET").arg(key).arg(value).arg("NX").take();
        Ok(self.one(command).await? != Value::Nil)
    }

    pub(super) async fn swap(&mut self, key: &str, from: &str, to: &str) -> Answered<bool> {
        let command = cmd("SET").arg(key).arg(to).arg("IFEQ").arg(from).take();
        Ok(self.one(command).await? != Value::Nil)
    }

    /// By `WATCH` and a transaction.
    pub(super) async fn update(
        &mut self,
        key: &str,
        change: impl Fn(Option<String>) -> String,
    ) -> Answered<bool> {
        let watched = vec![cmd("WATCH").arg(key).take(), cmd("GET").arg(key).take()];
        let read = self.exchange(watched).await.map_err(Failure::of_read)?;
        let read: Answered<Vec<Value>> = read.into_iter().collect();
        // Whatever was watched, and was not, ends with the connection.
        let read = read.inspect_err(|_| self.connection = None).map_err(Failure::of_read)?;
        let value = change(read.into_iter().next_back().and_then(text));
        Ok(self.transaction(vec![cmd("SET").arg(key).arg(value).take()]).await?.is_some())
    }

    /// `MGET` of numbers. An absent key counts as 0.
    pub async fn get_numbers(&mut self, keys: &[String]) -> Answered<Vec<i64>> {
        let parse = |value| text(value).as_deref().map_or(0, crate::workloads::number);
        match self.one(cmd("MGET").arg(keys).take()).await.map_err(Failure::of_read)? {
            Value::Array(values) => Ok(values.into_iter().map(parse).collect()),
            other => Err(Failure::rejected(format!("MGET answered {other:?}"))),
        }
    }

    /// Adds to numbers by reading and setting them under `WATCH`. Returns the sums.
    pub async fn add_watched(&mut self, keys: &[String], deltas: &[i64]) -> Answered<Vec<i64>> {
        self.one(cmd("WATCH").arg(keys).take()).await.map_err(Failure::of_read)?;
        let (mut sums, mut set) = (self.get_numbers(keys).await?, cmd("MSET"));
        for ((key, sum), delta) in keys.iter().zip(&mut sums).zip(deltas) {
            *sum = sum.saturating_add(*delta);
            set.arg(key).arg(*sum);
        }
        self.transaction(vec![set]).await?.map(|_| sums).ok_or_else(|| Failure::rejected("aborted"))
    }

    /// Sends writes together, without a transaction. If one fails, the others may have been applied.
    pub async fn pipeline(&mut self, commands: &[Vec<String>]) -> Answered<()> {
        let commands = commands.iter().map(|words| Cmd::new().arg(words).take()).collect();
        let failed = self.exchange(commands).await?.into_iter().find_map(Result::err);
        failed.map_or(Ok(()), |failure| Err(Failure::unknown(failure.reason)))
    }

    /// Sends items together, and returns a reply for each. An item is one command, or all from `MULTI` to `EXEC`. The client
    /// closes the connection after `patience`, and the items without a reply are then unknown.
    pub async fn pipeline_or_leave(
        &mut self,
        items: &[Vec<Vec<String>>],
        patience: Option<Duration>,
    ) -> Answered<Vec<Answered<Vec<String>>>> {
        let commands =
            Vec::from_iter(items.iter().flatten().map(|words| Cmd::new().arg(words).take()));
        let deadline = now() + self.deadline;
        let mut open = self.take_connection(deadline).await?;
        let (ends, why) = patience.map_or((deadline, "timeout"), |wait| (now() + wait, "left"));
        let mut answers = Vec::new();
        let ended = timeout_at(ends, open.exchange_into(&commands, &mut answers)).await;
        if let Err(failure) = ended.unwrap_or_else(|_| Err(Failure::unknown(why))) {
            answers.resize(commands.len(), Err(Failure::unknown(failure.reason)));
        }
        self.connection = answers.iter().all(Result::is_ok).then_some(open);
        Ok(items.iter().map(|item| item_reply(answers.drain(..item.len()).as_slice())).collect())
    }

    /// Nothing, if what was watched has changed.
    async fn transaction(&mut self, commands: Vec<Cmd>) -> Answered<Option<Vec<Value>>> {
        let mut all = vec![cmd("MULTI")];
        all.extend(commands);
        all.push(cmd("EXEC"));
        let answers = self.exchange(all).await?;
        let Some(ended) = answers.into_iter().next_back() else {
            return Err(Failure::unknown("no answer"));
        };
        match ended {
            Ok(Value::Array(values)) => match values.iter().find(|value| is_error(value)) {
                Some(error) => Err(Failure::unknown(format!("a step failed: {error:?}"))),
                None => Ok(Some(values)),
            },
            Ok(Value::Nil) => Ok(None),
            Ok(other) => Err(Failure::unknown(format!("EXEC answered {other:?}"))),
            Err(failure) => {
                self.connection = None;
                Err(failure)
            }
        }
    }

    pub(super) async fn delete(&mut self, key: &str) -> Answered<bool> {
        Ok(number(&self.one(cmd("DEL").arg(key).take()).await?)? > 0)
    }

    pub(super) async fn increment(&mut self, key: &str, by: i64) -> Answered<i64> {
        number(&self.one(cmd("INCRBY").arg(key).arg(by).take()).await?)
    }

    pub(super) async fn atomic(&mut self, commands: &[Command]) -> Answered<Vec<Reply>> {
        let values = self.transaction(commands.iter().map(of_command).collect()).await?;
        let values = values.ok_or_else(|| Failure::rejected("aborted"))?;
        if values.len() != commands.len() {
            return Err(Failure::unknown("other answers than commands"));
        }
        commands.iter().zip(values).map(|(command, value)| reply(command, value)).collect()
    }

    pub(super) async fn call(&mut self, args: &[&str]) -> Answered<Vec<String>> {
        self.one(Cmd::new().arg(args).take()).await.map(strings)
    }

    pub(super) async fn atomic_calls(
        &mut self,
        commands: &[Vec<String>],
    ) -> Answered<Vec<Vec<String>>> {
        let commands = commands.iter().map(|words| Cmd::new().arg(words).take()).collect();
        let values = self.transaction(commands).await?;
        Ok(values.ok_or_else(|| Failure::rejected("aborted"))?.into_iter().map(strings).collect())
    }

    pub(super) async fn script(&mut self, script: &Script, mode: ScriptMode) -> Answered<Vec<i64>> {
        let eval = of_script("EVAL", script.text, script);
        let value = match mode {
            ScriptMode::Eval => self.one(eval).await?,
            ScriptMode::EvalSha => {
                let sha = sha1_smol::Sha1::from(script.text).digest().to_string();
                match self.one(of_script("EVALSHA", &sha, script)).await {
                    Err(failure) if failure.reason == "NOSCRIPT" => self.one(eval).await?,
                    answered => answered?,
                }
            }
            ScriptMode::Multi => {
                let values = self.transaction(vec![eval]).await?;
                let mut values = values.ok_or_else(|| Failure::rejected("aborted"))?;
                values.pop().ok_or_else(|| Failure::unknown("no answer"))?
            }
        };
        match value {
            Value::Array(values) => values.iter().map(number).collect(),
            other => Err(Failure::unknown(format!("a script answered {other:?}"))),
        }
    }

    pub(super) async fn batch(&mut self, commands: &[Command]) -> Vec<Answered<Reply>> {
        match self.exchange(commands.iter().map(of_command).collect()).await {
            Ok(answers) => commands
                .iter()
                .zip(answers)
                .map(|(command, answer)| reply(command, answer?))
                .collect(),
            Err(failure) => vec![Err(failure); commands.len()],
        }
    }

    pub(super) async fn scan(&mut self, prefix: &str) -> Answered<Vec<String>> {
        let (mut keys, mut cursor) = (Vec::new(), "0".to_owned());
        loop {
            let command = cmd("SCAN")
                .arg(&cursor)
                .arg("MATCH")
                .arg(beginning(prefix))
                .arg("COUNT")
                .arg(500)
                .take();
            let Value::Array(mut page) = self.one(command).await? else {
                return Err(Failure::rejected("SCAN answered no page"));
            };
            let (Some(Value::Array(found)), Some(next)) = (page.pop(), page.pop()) else {
                return Err(Failure::rejected("SCAN answered no page"));
            };
            keys.extend(found.into_iter().filter_map(text));
            cursor = text(next).unwrap_or_default();
            if cursor == "0" {
                return Ok(keys);
            }
        }
    }

    /// `READONLY` promises an age and tells none.
    pub(super) async fn bounded(
        &mut self,
        key: &str,
        age: Duration,
    ) -> Answered<(Option<String>, Duration)> {
        let commands = vec![cmd("READONLY"), cmd("GET").arg(key).take(), cmd("READWRITE")];
        let mut answers = self.exchange(commands).await?;
        let read = answers.swap_remove(1);
        // The next command must not be read as this one was.
        if answers.iter().any(Result::is_err) {
            self.connection = None;
        }
        Ok((text(read?), age))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_of_a_script_tells_its_outcome() {
        for (text, expected) in [
            ("ERR the script had no effect: it ran too long", Failure::rejected("script stopped")),
            ("TRYAGAIN the script was not run", Failure::rejected("TRYAGAIN")),
            ("CROSSSLOT the script used a key of slot 7", Failure::rejected("CROSSSLOT")),
            ("NOSCRIPT No matching script. Please use EVAL.", Failure::rejected("NOSCRIPT")),
            ("UNKNOWN the leader changed", Failure::unknown("UNKNOWN")),
            ("ERR wrong script: 5a, on @user_script:2.", Failure::unknown("script error")),
        ] {
            let value = redis::parse_redis_value(format!("-{text}\r\n").as_bytes()).unwrap();
            assert_eq!(failure(&value.extract_error().unwrap_err()), expected, "{text}");
        }
    }
}
