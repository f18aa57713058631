//! The text of a Lua script, and the interface between a shard and the interpreter (docs/adr/0013-scripts.md).

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Command, RespValue};

/// The SHA-1 of a script's text: its name in `EVALSHA`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ScriptSha(pub [u8; 20]);

impl ScriptSha {
    /// No known text has it. See `Script::is_command`.
    pub const COMMAND: Self = ScriptSha([0; 20]);

    pub fn of(text: &[u8]) -> Self {
        ScriptSha(sha1_smol::Sha1::from(text).digest().bytes())
    }

    /// Reads 40 hexadecimal digits, in either case.
    pub fn parse(digits: &[u8]) -> Option<Self> {
        let mut sha = [0; 20];
        hex::decode_to_slice(digits, &mut sha).ok()?;
        Some(ScriptSha(sha))
    }
}

/// 40 hexadecimal digits in lower case.
impl fmt::Display for ScriptSha {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for ScriptSha {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A script as its client sent it, with its shebang line if it has one.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ScriptSource {
    /// Invariant: the SHA-1 of `text`, unless that is left out because an earlier step of the transaction has it.
    pub sha: ScriptSha,
    pub text: Bytes,
}

impl ScriptSource {
    pub fn new(text: Bytes) -> Self {
        ScriptSource { sha: ScriptSha::of(&text), text }
    }
}

/// One run of a script.
#[derive(Clone, Copy, Debug)]
pub struct Invocation<'a> {
    pub source: &'a ScriptSource,
    /// The function to call, if `source` is a library.
    pub function: Option<&'a str>,
    /// `KEYS`.
    pub keys: &'a [Bytes],
    /// `ARGV`.
    pub args: &'a [Bytes],
    /// Called by `EVAL_RO` or `EVALSHA_RO`, or a function with the flag `no-writes`.
    pub read_only: bool,
    /// Memory that the script may allocate.
    pub memory_bytes_max: usize,
    /// Largest reply: the bytes of its strings, and `REPLY_ELEMENT_BYTES` for each element.
    pub reply_bytes_max: usize,
}

/// A function that has run for `SCRIPT_BUSY_MS`, for `FUNCTION STATS`. Peers exchange it in postcard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BusyFunction {
    pub name: String,
    /// The start of its command line.
    pub command: Vec<Bytes>,
    pub ran_ms: u64,
}

/// Redis's text where a read-only command names code that lacks the flag `no-writes`.
pub const WRITE_FLAG_IN_READ_ONLY: &str =
    "ERR Can not execute a script with write flag using *_ro command.";

/// Counted for each element of a script's reply, besides its string.
pub const REPLY_ELEMENT_BYTES: usize = 16;

/// Deepest nesting of a script's reply.
pub const REPLY_DEPTH_MAX: usize = 128;

/// The host ended the script. The script cannot catch this.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Halted;

/// Why a script ended without a reply. Its writes are dropped.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Abort {
    /// The host returned [`Halted`], and knows why.
    Halted,
    /// It needed more than `Invocation::memory_bytes_max`.
    Memory,
    /// Its reply exceeds `Invocation::reply_bytes_max`.
    ReplySize,
    /// A fault of the interpreter, not of the script.
    Internal(String),
}

/// What a running script can reach.
pub trait ScriptHost {
    /// Runs a command; `args[0]` is its name. A command's error is a reply. With `read_only`, writes are errors.
    ///
    /// # Errors
    /// The script must end now.
    fn call(&mut self, args: &[Bytes], read_only: bool) -> Result<RespValue, Halted>;

    /// `redis.acl_check_cmd`: 1 if the script's user may run this command, 0 if not, or an error.
    fn check_rights(&self, args: &[Bytes]) -> RespValue;

    /// Called often while a script computes. It may read a clock.
    ///
    /// # Errors
    /// The script must end now.
    fn poll(&mut self) -> Result<(), Halted>;
}

/// Runs scripts.
pub trait Interpreter {
    /// Runs a script to its reply. An error of the script is a reply, and its earlier writes stay, as in Redis.
    ///
    /// # Errors
    /// The script met a limit, or the host ended it.
    fn run(
        &mut self,
        invocation: Invocation<'_>,
        host: &mut dyn ScriptHost,
    ) -> Result<RespValue, Abort>;

    /// Begins a request, and returns the memory that its scripts get: `bytes_max`, or less if the node lacks that.
    fn grant_memory(&mut self, _command: &Command, bytes_max: usize) -> usize {
        bytes_max
    }

    /// Begins runs that may be discarded (docs/adr/0019-cross-shard.md). Their functions use copies of their libraries.
    fn begin_pass(&mut self) {}

    /// Ends those runs. Unless they are kept, they have logged nothing, and used no random numbers.
    fn end_pass(&mut self, _is_kept: bool) {}

    /// The current request has needed more than its grant. Returns whether a retry can get more.
    fn postpone(&mut self, _command: &Command) -> bool {
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_has_the_name_that_redis_gives_it() {
        let sha = ScriptSha::of(b"return 1");
        let hex = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
        assert_eq!(sha.to_string(), hex);
        assert_eq!(ScriptSha::parse(hex.to_uppercase().as_bytes()), Some(sha));
        assert_eq!(ScriptSha::parse(&hex.as_bytes()[1..]), None);
        assert_eq!(ScriptSha::parse(hex.replace('e', "g").as_bytes()), None);
    }
}
