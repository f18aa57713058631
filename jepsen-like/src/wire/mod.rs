//! The same few commands over each protocol. Values are text.

mod grpc;
mod http;
mod resp;

use std::time::Duration;

pub use grpc::Grpc;
pub use http::{Http, NoRoom, TlsRefused, order, page};
use raftcache_client::shared::stream::TlsFailure;
pub use resp::{Resp, Subscription};

use crate::history::Protocol;

/// Begins the reason of a failure that only other TLS settings can fix.
const TLS_REASON: &str = "TLS: ";

/// Runs each argument as a command, and replies with one line of words for each.
const ATOMIC_CALLS: &str = "
    local replies = {}
    for at, line in ipairs(ARGV) do
        local words = {}
        for word in string.gmatch(line, '%S+') do words[#words + 1] = word end
        local reply = redis.call(unpack(words))
        replies[at] = type(reply) == 'table' and table.concat(reply, ' ') or tostring(reply)
    end
    return replies";

/// Why there is no answer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure {
    /// It may have been applied, or may be later.
    pub unknown: bool,
    /// In a word or two.
    pub reason: String,
}

impl Failure {
    /// Surely not applied.
    pub fn rejected(reason: impl Into<String>) -> Failure {
        Failure { unknown: false, reason: reason.into() }
    }

    /// Perhaps applied.
    pub fn unknown(reason: impl Into<String>) -> Failure {
        Failure { unknown: true, reason: reason.into() }
    }

    fn of_connect(error: &std::io::Error) -> Failure {
        match TlsFailure::find(error) {
            Some(failure) => Failure::rejected(format!("{TLS_REASON}{failure}")),
            None if error.kind() == std::io::ErrorKind::TimedOut => {
                Failure::rejected("connect: timeout")
            }
            None => Failure::rejected("connect"),
        }
    }

    /// This failure for an operation that changes nothing, whose outcome is never unknown.
    #[must_use]
    pub fn of_read(self) -> Failure {
        Failure { unknown: false, ..self }
    }
}

/// An answer, or why there is none.
pub type Answered<T> = Result<T, Failure>;

/// One command of several.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Command {
    /// Answers [`Reply::Text`].
    Get(String),
    /// Answers [`Reply::Done`].
    Set(String, String),
    /// Answers [`Reply::Done`].
    Append(String, String),
    /// Answers [`Reply::Number`].
    Increment(String, i64),
    /// Answers [`Reply::Found`].
    Delete(String),
}

impl Command {
    /// Whether it changes nothing.
    pub fn reads(&self) -> bool {
        matches!(self, Command::Get(_))
    }
}

/// What a command answered.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reply {
    /// The value, if the key was there.
    Text(Option<String>),
    /// The sum.
    Number(i64),
    /// Whether the key was there.
    Found(bool),
    /// Nothing to tell.
    Done,
}

impl Reply {
    /// The value of a read.
    pub fn text(self) -> Option<String> {
        match self {
            Reply::Text(text) => text,
            _ => None,
        }
    }
}

/// A Lua script that replies with an array of integers.
#[derive(Clone, Debug)]
pub struct Script {
    pub text: &'static str,
    /// `KEYS`.
    pub keys: Vec<String>,
    /// `ARGV`.
    pub args: Vec<String>,
    /// It is sent with `EVAL_RO` or `EVALSHA_RO`.
    pub read_only: bool,
}

/// How a script is sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ScriptMode {
    Eval,
    /// `EVALSHA`, and `EVAL` after `NOSCRIPT`.
    EvalSha,
    /// `EVAL` between `MULTI` and `EXEC`.
    Multi,
}

/// A connection of one process. It does one thing at a time.
#[derive(Debug)]
pub enum Wire {
    /// See [`Grpc`].
    Grpc(Grpc),
    /// See [`Resp`].
    Resp(Resp),
    /// See [`Http`].
    Http(Http),
}

macro_rules! each {
    ($self:expr, $wire:ident => $call:expr) => {
        match $self {
            Wire::Grpc($wire) => $call.await,
            Wire::Resp($wire) => $call.await,
            Wire::Http($wire) => $call.await,
        }
    };
}

impl Wire {
    /// Which protocol it speaks.
    pub fn protocol(&self) -> Protocol {
        match self {
            Wire::Grpc(_) => Protocol::Grpc,
            Wire::Resp(_) => Protocol::Resp,
            Wire::Http(_) => Protocol::Http,
        }
    }

    /// The node that it asks; nothing if the client chooses.
    pub fn node(&self) -> Option<&str> {
        match self {
            Wire::Grpc(_) => None,
            Wire::Resp(wire) => Some(wire.address()),
            Wire::Http(wire) => Some(wire.address()),
        }
    }

    /// Reads a key.
    pub async fn get(&mut self, key: &str) -> Answered<Option<String>> {
        each!(self, wire => wire.get(key)).map_err(Failure::of_read)
    }

    /// Sets a key, for a while if `ttl` is given.
    pub async fn set(&mut self, key: &str, value: &str, ttl: Option<Duration>) -> Answered<()> {
        each!(self, wire => wire.set(key, value, ttl))
    }

    /// Sets a key that is not there; whether it was not.
    pub async fn claim(&mut self, key: &str, value: &str) -> Answered<bool> {
        each!(self, wire => wire.claim(key, value))
    }

    /// Sets a key to `to` if it is `from`; whether it was. Nobody else may ever set it to `from` again.
    pub async fn swap(&mut self, key: &str, from: &str, to: &str) -> Answered<bool> {
        each!(self, wire => wire.swap(key, from, to))
    }

    /// Reads a key and sets it to what `change` makes of it, unless somebody else was faster; whether
    /// nobody was.
    pub async fn update(
        &mut self,
        key: &str,
        change: impl Fn(Option<String>) -> String + Send,
    ) -> Answered<bool> {
        each!(self, wire => wire.update(key, change))
    }

    /// Deletes a key; whether it was there.
    pub async fn delete(&mut self, key: &str) -> Answered<bool> {
        each!(self, wire => wire.delete(key))
    }

    /// Adds to a number, once however often it is tried.
    pub async fn increment(&mut self, key: &str, by: i64) -> Answered<i64> {
        each!(self, wire => wire.increment(key, by))
    }

    /// Does all at one moment.
    pub async fn atomic(&mut self, commands: &[Command]) -> Answered<Vec<Reply>> {
        let answered = each!(self, wire => wire.atomic(commands));
        if commands.iter().all(Command::reads) {
            answered.map_err(Failure::of_read)
        } else {
            answered
        }
    }

    /// Runs a Redis command. Returns the strings and numbers of its reply in order, and none for nil.
    pub async fn call(&mut self, args: &[&str]) -> Answered<Vec<String>> {
        each!(self, wire => wire.call(args))
    }

    /// Runs Redis commands at one moment: in `MULTI`, or in a script where the protocol has none. The first argument of
    /// each is its key. No argument or element has a space.
    pub async fn atomic_calls(&mut self, commands: &[Vec<String>]) -> Answered<Vec<Vec<String>>> {
        if let Wire::Resp(wire) = self {
            return wire.atomic_calls(commands).await;
        }
        let count = commands.len().to_string();
        let lines: Vec<String> = commands.iter().map(|words| words.join(" ")).collect();
        let mut args = vec!["EVAL", ATOMIC_CALLS, &count];
        args.extend(commands.iter().map(|words| &words[1]).chain(&lines).map(String::as_str));
        let replies = self.call(&args).await?;
        Ok(replies
            .iter()
            .map(|line| line.split_whitespace().map(str::to_owned).collect())
            .collect())
    }

    /// Runs a script. Only a Redis connection can.
    pub async fn script(&mut self, script: &Script, mode: ScriptMode) -> Answered<Vec<i64>> {
        let Wire::Resp(wire) = self else { return Err(Failure::rejected("scripts need RESP")) };
        let answered = wire.script(script, mode).await;
        if script.read_only { answered.map_err(Failure::of_read) } else { answered }
    }

    /// Does each by itself, and answers each by itself.
    pub async fn batch(&mut self, commands: &[Command]) -> Vec<Answered<Reply>> {
        let answers = each!(self, wire => wire.batch(commands));
        let end = |(answer, command): (Answered<Reply>, &Command)| {
            if command.reads() { answer.map_err(Failure::of_read) } else { answer }
        };
        answers.into_iter().zip(commands).map(end).collect()
    }

    /// Every key of which the name begins so.
    pub async fn scan(&mut self, prefix: &str) -> Answered<Vec<String>> {
        each!(self, wire => wire.scan(prefix)).map_err(Failure::of_read)
    }

    /// Reads a key from any replica that is not older than `age`; how old it may be.
    pub async fn bounded(
        &mut self,
        key: &str,
        age: Duration,
    ) -> Answered<(Option<String>, Duration)> {
        each!(self, wire => wire.bounded(key, age)).map_err(Failure::of_read)
    }
}

/// A pattern for every key that begins so.
fn beginning(prefix: &str) -> String {
    let mut pattern = String::new();
    for c in prefix.chars() {
        if matches!(c, '*' | '?' | '[' | ']' | '\\') {
            pattern.push('\\');
        }
        pattern.push(c);
    }
    pattern.push('*');
    pattern
}
