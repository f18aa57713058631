//! One row of the command table: all that is known about a command.

use bytes::Bytes;

use super::blocking_command::BlockingFn;
use super::call::key_calls::{KeyBatchesFn, KeyCallsFn};
use super::call::{self, CallFn, CallRow, ReadFn, TimeUse, WriteFn};
use super::cause::Cause;
pub use super::key_positions::{KeyPositions, StoreOption};
use super::parse::{printable, syntax_error, wrong_arity};
use super::plan::{Context, Plan};
use super::pops::IfAbandoned;
use super::server::ServerCommand;
use super::unsupported;
use crate::types::{CallEffect, Level, RespValue};

/// Plans a command whose arity is right. `args[0]` is its name.
pub type Translation = fn(&'static Row, &[Bytes], &Context<'_>) -> Result<Plan, RespValue>;

/// How a command uses a key: the flags of a key specification
/// (<https://redis.io/docs/latest/develop/reference/key-specs/>).
pub type KeyAccess = &'static [&'static str];

/// The common kinds of [`KeyAccess`].
pub mod access {
    use super::KeyAccess;

    pub const READ: KeyAccess = &["RO", "access"];
    /// Reads a length or a presence, but no data.
    pub const LENGTH: KeyAccess = &["RO"];
    pub const INSERT: KeyAccess = &["RW", "insert"];
    pub const UPDATE: KeyAccess = &["RW", "update"];
    pub const READ_UPDATE: KeyAccess = &["RW", "access", "update"];
    pub const DELETE: KeyAccess = &["RW", "delete"];
    pub const POP: KeyAccess = &["RW", "access", "delete"];
    pub const OVERWRITE: KeyAccess = &["OW", "update"];
}

/// How a command runs.
#[derive(Clone, Copy, Debug)]
pub enum Run {
    Typed(Translation),
    Call(CallRow),
    Server(ServerCommand),
}

/// The replies which prove that a write has changed each of its keys. `CLIENT TRACKING NOLOOP` hides only such changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChangeProof {
    None,
    Status,
    Integer,
    Positive,
}

impl ChangeProof {
    pub fn holds_for(self, reply: &RespValue) -> bool {
        matches!(
            (self, reply),
            (Self::Status, RespValue::Simple(_) | RespValue::Status(_))
                | (Self::Integer, RespValue::Integer(_))
                | (Self::Positive, RespValue::Integer(1..) | RespValue::Bool(true))
        )
    }
}

/// One command, or one subcommand of a container. See <https://redis.io/docs/latest/commands/command/>.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    /// In lower case; `object|encoding` for a subcommand.
    pub name: &'static str,
    /// Number of arguments, including the command and subcommand names. A negative arity is a minimum.
    pub arity: i32,
    /// The command's flags, as `COMMAND` lists them.
    pub flags: &'static [&'static str],
    /// It has the flag `write`.
    pub writes: bool,
    /// It has the flag `blocking`.
    pub blocks: bool,
    /// It has the flag `fast`.
    pub is_fast: bool,
    pub key_positions: KeyPositions,
    /// The reply to a call whose keys cannot be located, from the whole command line. No shard can run such a call.
    pub(super) keys_error: fn(&Row, &[Bytes]) -> RespValue,
    /// For the first key, the second, and so on; the last stands for all further keys.
    pub access: &'static [KeyAccess],
    /// The access of one call, where it depends on the arguments.
    access_of_call: Option<fn(&[Bytes]) -> KeyAccess>,
    pub change_proof: ChangeProof,
    /// Whether `change_proof` does not apply to this command line.
    pub lacks_proof: fn(&[Bytes]) -> bool,
    /// Its group in `COMMAND DOCS`.
    pub group: &'static str,
    /// One line for `COMMAND DOCS`.
    pub summary: &'static str,
    /// Its differences from Redis 7.0, as Markdown for `docs/reference/commands.md`.
    pub note: &'static str,
    /// ACL categories besides those that follow from the flags; `None` for that of the group.
    categories: Option<&'static [&'static str]>,
    /// It may stand between `MULTI` and `EXEC`.
    pub in_multi: bool,
    /// It may join a sequence. Commands that need the eviction order or real versions, which an overlay lacks, may not. Nor may those whose
    /// planning changes or shows the stored code.
    pub in_sequence: bool,
    /// In the order of their names.
    pub subcommands: &'static [Row],
    pub run: Run,
}

/// The constructors and builders that the families write their rows with.
impl Row {
    const fn new(name: &'static str, arity: i32, run: Run) -> Self {
        Row {
            name,
            arity,
            flags: &[],
            writes: false,
            blocks: false,
            is_fast: false,
            keys_error: |_, _| syntax_error(),
            key_positions: KeyPositions::None,
            access: &[],
            access_of_call: None,
            change_proof: ChangeProof::None,
            lacks_proof: |_| false,
            group: "",
            summary: "",
            note: "",
            categories: None,
            in_multi: true,
            in_sequence: true,
            subcommands: &[],
            run,
        }
    }

    pub(super) const fn typed(name: &'static str, arity: i32, plan: Translation) -> Self {
        Self::new(name, arity, Run::Typed(plan))
    }

    /// A call that writes. Logs hold its `id`, so an id is never changed or used again.
    pub(super) const fn write(
        name: &'static str,
        arity: i32,
        id: u16,
        level: Level,
        run: WriteFn,
    ) -> Self {
        Self::new(name, arity, Run::Call(CallRow::new(id, level, CallFn::Write(run))))
    }

    /// A call that only reads. A transaction logs it, so the rule for ids holds here too.
    pub(super) const fn read(
        name: &'static str,
        arity: i32,
        id: u16,
        level: Level,
        run: ReadFn,
    ) -> Self {
        Self::new(name, arity, Run::Call(CallRow::new(id, level, CallFn::Read(run))))
    }

    pub(super) const fn server(name: &'static str, arity: i32, command: ServerCommand) -> Self {
        Self::new(name, arity, Run::Server(command))
    }

    pub(super) const fn flags(mut self, flags: &'static [&'static str]) -> Self {
        let mut at = 0;
        while at < flags.len() {
            self.writes |= matches!(flags[at].as_bytes(), b"write");
            self.blocks |= matches!(flags[at].as_bytes(), b"blocking");
            self.is_fast |= matches!(flags[at].as_bytes(), b"fast");
            at += 1;
        }
        Row { flags, ..self }
    }

    /// Its first argument is its only key.
    pub(super) const fn key(self, access: &'static [KeyAccess]) -> Self {
        self.keys(1, 1, 1, access)
    }

    pub(super) const fn keys(
        self,
        first: usize,
        last: i32,
        step: usize,
        access: &'static [KeyAccess],
    ) -> Self {
        Row { key_positions: KeyPositions::Range { first, last, step }, access, ..self }
    }

    pub(super) const fn counted_keys(
        self,
        count_at: usize,
        step: usize,
        access: &'static [KeyAccess],
    ) -> Self {
        Row { key_positions: KeyPositions::Counted { count_at, step }, access, ..self }
    }

    pub(super) const fn destination_and_counted_keys(self, access: &'static [KeyAccess]) -> Self {
        Row { key_positions: KeyPositions::DestinationAndCounted, access, ..self }
    }

    pub(super) const fn stream_keys(self, access: &'static [KeyAccess]) -> Self {
        Row { key_positions: KeyPositions::Streams, access, ..self }
    }

    /// It reads its first argument, and overwrites the key that `store` finds.
    pub(super) const fn source_and_store(self, store: &'static StoreOption) -> Self {
        let access = &[access::READ, access::OVERWRITE];
        Row { key_positions: KeyPositions::SourceAndStore(store), access, ..self }
    }

    pub(super) const fn keys_error(self, keys_error: fn(&Row, &[Bytes]) -> RespValue) -> Self {
        Row { keys_error, ..self }
    }

    pub(super) const fn access_of_call(self, access: fn(&[Bytes]) -> KeyAccess) -> Self {
        Row { access_of_call: Some(access), ..self }
    }

    /// For a call that can make a value longer than its arguments and its keys' values: the longest that it makes, in
    /// bytes, from the arguments besides the keys. Quotas and the limit on work need it before the call runs.
    pub(super) const fn makes_length(self, length: fn(&[Bytes]) -> u64) -> Self {
        Row { run: Run::Call(CallRow { length: Some(length), ..self.call() }), ..self }
    }

    /// For a call that often adds more to a record map than its arguments suggest: those logical bytes. Each call asks for
    /// that much quota, and one that adds even more needs a long entry.
    pub(super) const fn grows_by(self, bytes: fn(&[Bytes]) -> u64) -> Self {
        self.makes_length(bytes)
    }

    /// For a released call that gained options: the level that its arguments besides the keys need. The record carries
    /// that level, and the function reads it from `View::call_level`.
    pub(super) const fn level_of_options(self, level: fn(&[Bytes]) -> Level) -> Self {
        Row { run: Run::Call(CallRow { level_of_options: Some(level), ..self.call() }), ..self }
    }

    /// For a call with the effect `Loads`. Quotas need the size of its value before it runs.
    pub(super) const fn loads(self, bytes: call::LoadedBytesFn) -> Self {
        Row { run: Run::Call(CallRow { loaded_bytes: Some(bytes), ..self.call() }), ..self }
            .effect(CallEffect::Loads)
    }

    /// The log holds the effect with each call. The default suits only a read of collections.
    pub(super) const fn effect(self, effect: CallEffect) -> Self {
        Row { run: Run::Call(CallRow { effect, ..self.call() }), ..self }
    }

    /// The cause of a call's changes, which names their keyspace events. Without one, its function calls `Db::set_cause`.
    pub(super) const fn cause(self, cause: Cause) -> Self {
        Row { run: Run::Call(CallRow { cause: Some(cause), ..self.call() }), ..self }
    }

    /// For a call on one collection that charges no work, memory or reply, and does not ask for the wall time. It returns
    /// a number, a status or a short error, and adds at most one element and one number for each argument.
    ///
    /// From `level` on, its transactions may skip their trial. That is a rule of apply, so pass the open level.
    pub(super) const fn bounded(self, level: Level) -> Self {
        Row { run: Run::Call(CallRow { bounded_from: Some(level), ..self.call() }), ..self }
    }

    pub(super) const fn time_use(self, time_use: TimeUse) -> Self {
        Row { run: Run::Call(CallRow { time_use, ..self.call() }), ..self }
    }

    /// What happens to a pop or move whose client leaves.
    pub(super) const fn if_abandoned(self, if_abandoned: IfAbandoned) -> Self {
        Row { run: Run::Call(CallRow { if_abandoned, ..self.call() }), ..self }
    }

    /// For a call with the flag `blocking`.
    pub(super) const fn blocking(self, form: BlockingFn) -> Self {
        Row { run: Run::Call(CallRow { blocking: Some(form), ..self.call() }), ..self }
    }

    /// The call as calls on single keys, if its keys span shards. Pops and reads of streams have a default.
    pub(super) const fn key_calls(self, form: KeyCallsFn) -> Self {
        Row { run: Run::Call(CallRow { key_calls: Some(form), ..self.call() }), ..self }
    }

    /// The call as batches of calls on single keys, if its keys span shards. It saves a round trip for each key.
    pub(super) const fn key_batches(self, form: KeyBatchesFn) -> Self {
        Row { run: Run::Call(CallRow { key_batches: Some(form), ..self.call() }), ..self }
    }

    const fn call(&self) -> CallRow {
        *self.as_call().expect("only a call row declares this")
    }

    /// The replies that prove a change, for `CLIENT TRACKING NOLOOP`.
    pub(super) const fn proof(self, change_proof: ChangeProof) -> Self {
        Row { change_proof, ..self }
    }

    pub(super) const fn no_proof_if(self, lacks_proof: fn(&[Bytes]) -> bool) -> Self {
        Row { lacks_proof, ..self }
    }

    pub(super) const fn about(self, group: &'static str, summary: &'static str) -> Self {
        Row { group, summary, ..self }
    }

    /// A difference from Redis. Also the level of a typed or server row, if it is above the minimum level.
    pub(super) const fn note(self, note: &'static str) -> Self {
        Row { note, ..self }
    }

    pub(super) const fn categories(self, categories: &'static [&'static str]) -> Self {
        Row { categories: Some(categories), ..self }
    }

    pub(super) const fn not_in_multi(self) -> Self {
        Row { in_multi: false, ..self }
    }

    pub(super) const fn not_in_sequence(self) -> Self {
        Row { in_sequence: false, ..self }
    }

    pub(super) const fn subcommands(self, subcommands: &'static [Row]) -> Self {
        Row { subcommands, ..self }
    }
}

impl Row {
    pub const fn as_call(&self) -> Option<&CallRow> {
        match &self.run {
            Run::Call(call) => Some(call),
            Run::Typed(_) | Run::Server(_) => None,
        }
    }

    /// Whether it runs a script that may write. Redis does not give such a command the flag `write`.
    pub fn runs_writing_script(&self) -> bool {
        self.has_flag("no_mandatory_keys") && !self.has_flag("readonly")
    }

    pub fn has_flag(&self, flag: &str) -> bool {
        self.flags.contains(&flag)
    }

    /// Returns this command, or the subcommand that `args[1]` names.
    ///
    /// # Errors
    /// Redis's error if there is no such subcommand or the number of arguments is wrong.
    pub fn resolve(&'static self, args: &[Bytes]) -> Result<&'static Row, RespValue> {
        let found = self.named(args)?;
        if found.has_arity(args.len()) { Ok(found) } else { Err(found.wrong_arity()) }
    }

    /// Returns this command, or the subcommand that `args[1]` names, without the arity check.
    ///
    /// # Errors
    /// Redis's error if there is no such subcommand.
    pub fn named(&'static self, args: &[Bytes]) -> Result<&'static Row, RespValue> {
        let Some(arg) = args.get(1).filter(|_| !self.subcommands.is_empty()) else {
            return Ok(self);
        };
        let named =
            |sub: &&Row| sub.name.as_bytes()[self.name.len() + 1..].eq_ignore_ascii_case(arg);
        self.subcommands.iter().find(named).ok_or_else(|| {
            let (arg, name) = (printable(arg), self.name.to_ascii_uppercase());
            unsupported::refusal(format!("{name}|{arg}").as_bytes()).unwrap_or_else(|| {
                RespValue::error(format!("ERR unknown subcommand '{arg}'. Try {name} HELP."))
            })
        })
    }

    /// Whether it takes this many arguments, including its name.
    pub fn has_arity(&self, args: usize) -> bool {
        let least = self.arity.unsigned_abs() as usize;
        args == least || (self.arity < 0 && args > least)
    }

    /// Redis's error where the number of arguments is wrong.
    pub fn wrong_arity(&self) -> RespValue {
        wrong_arity(self.name)
    }

    /// Plans a resolved command.
    ///
    /// # Errors
    /// Redis's exact error for invalid arguments; our own for arguments over a limit, and for a server command.
    #[inline]
    pub fn plan(&'static self, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
        match &self.run {
            Run::Typed(plan) => plan(self, args, context),
            Run::Call(call) => call::plan(self, call, args, context),
            Run::Server(_) => {
                Err(RespValue::error(format!("ERR '{}' needs a Redis connection", self.name)))
            }
        }
    }

    /// The indices of its keys; none if the number of arguments or of keys is wrong.
    pub fn key_indices(&self, args: &[Bytes]) -> impl Iterator<Item = usize> + use<> {
        let positions =
            if self.has_arity(args.len()) { &self.key_positions } else { &KeyPositions::None };
        positions.indices(args)
    }

    /// Whether a command line of this row splits into `keys` keys and these `others`. A logged call is checked so
    /// before its function indexes the arguments.
    pub(super) fn takes(&self, keys: usize, others: &[Bytes]) -> bool {
        keys > 0
            && self.has_arity(1 + keys + others.len())
            && self.key_positions.takes(keys, others)
    }

    /// The keys among its arguments; see `key_indices`.
    pub fn keys_of<'a>(&self, args: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> + use<'a> {
        self.key_indices(args).map(|at| &args[at])
    }

    /// Whether argument `at` may be a key, for any number of arguments.
    pub fn has_key_at(&self, at: usize) -> bool {
        self.key_positions.has_key_at(at)
    }

    /// How it uses the key at place `at` among its own.
    pub fn key_access(&self, at: usize) -> KeyAccess {
        self.access.get(at).or(self.access.last()).copied().unwrap_or_default()
    }

    /// How a call with these `args` uses the key at place `at` among its keys.
    pub fn key_access_in(&self, args: &[Bytes], at: usize) -> KeyAccess {
        self.access_of_call.map_or_else(|| self.key_access(at), |access| access(args))
    }

    /// ACL categories (`@string`), each once, in the order of Redis 7.0.
    pub fn acl_categories(&self) -> Vec<&'static str> {
        const ORDER: [&str; 23] = [
            "@keyspace",
            "@write",
            "@read",
            "@set",
            "@sortedset",
            "@list",
            "@hash",
            "@string",
            "@bitmap",
            "@hyperloglog",
            "@geo",
            "@stream",
            "@pubsub",
            "@admin",
            "@fast",
            "@slow",
            "@blocking",
            "@dangerous",
            "@connection",
            "@transaction",
            "@scripting",
            "@bloom",
            "@json",
        ];
        ORDER.into_iter().filter(|category| self.is_in(category)).collect()
    }

    /// Whether it belongs to an ACL category, such as `@read`.
    pub fn is_in(&self, category: &str) -> bool {
        match (category, self.categories) {
            ("@write", _) => self.writes,
            ("@read", _) => self.has_flag("readonly") && self.group != "scripting",
            ("@fast", _) => self.is_fast,
            ("@slow", _) => !self.is_fast,
            ("@admin" | "@dangerous", _) if self.has_flag("admin") => true,
            ("@blocking", _) => self.blocks,
            ("@pubsub", _) if self.has_flag("pubsub") => true,
            (other, Some(own)) => own.contains(&other),
            ("@keyspace", None) => self.group == "generic",
            ("@sortedset", None) => self.group == "sorted-set",
            ("@transaction", None) => self.group == "transactions",
            (other, None) => other.strip_prefix('@') == Some(self.group),
        }
    }
}
