//! One row of the command table: all that is known about a command.

use bytes::Bytes;

use super::call::{self, CallRow, ReadFn, WriteFn};
use super::parse::{parse_i64, printable};
use super::plan::{Context, Plan};
use super::server::ServerCommand;
use crate::types::{Level, RespValue};

/// Plans a command whose arity is right. `args[0]` is its name.
pub type Translation = fn(&'static Row, &[Bytes], &Context<'_>) -> Result<Plan, RespValue>;

/// How a command uses a key: the flags of a key specification
/// (<https://redis.io/docs/latest/develop/reference/key-specs/>).
pub type KeyAccess = &'static [&'static str];

/// How a command runs.
#[derive(Clone, Copy, Debug)]
pub enum Run {
    Typed(Translation),
    Call(CallRow),
    Server(ServerCommand),
}

/// Where the keys stand among the arguments. Index 0 is the command's name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyPositions {
    None,
    /// From `first` to `last`, which counts from the end if it is negative.
    Range {
        first: usize,
        last: i32,
        step: usize,
    },
    /// Argument `count_at` says how many keys follow it.
    Counted {
        count_at: usize,
        step: usize,
    },
}

/// One command, or one subcommand of a container. See <https://redis.io/docs/latest/commands/command/>.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    /// In lower case; `object|encoding` for a subcommand.
    pub name: &'static str,
    /// Number of arguments, including the command and subcommand names. A negative arity is a minimum.
    pub arity: i32,
    /// As `COMMAND` lists them.
    pub flags: &'static [&'static str],
    /// It has the flag `write`.
    pub writes: bool,
    pub key_positions: KeyPositions,
    /// For the first key, the second, and so on; the last stands for all further keys.
    pub access: &'static [KeyAccess],
    /// The access of one call, where it depends on the arguments.
    access_of_call: Option<fn(&[Bytes]) -> KeyAccess>,
    /// Its group in `COMMAND DOCS`.
    pub group: &'static str,
    /// One line for `COMMAND DOCS`.
    pub summary: &'static str,
    /// ACL categories besides those that follow from the flags; `None` for that of the group.
    categories: Option<&'static [&'static str]>,
    /// It may stand between `MULTI` and `EXEC`. Commands with long replies may not: a thousand of them would take too
    /// much memory.
    pub in_multi: bool,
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
            key_positions: KeyPositions::None,
            access: &[],
            access_of_call: None,
            group: "",
            summary: "",
            categories: None,
            in_multi: true,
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
        Self::new(name, arity, Run::Call(CallRow::write(id, level, run)))
    }

    /// A call that only reads. A transaction logs it, so the rule for ids holds here too.
    pub(super) const fn read(
        name: &'static str,
        arity: i32,
        id: u16,
        level: Level,
        run: ReadFn,
    ) -> Self {
        Self::new(name, arity, Run::Call(CallRow::read(id, level, run)))
    }

    pub(super) const fn server(name: &'static str, arity: i32, command: ServerCommand) -> Self {
        Self::new(name, arity, Run::Server(command))
    }

    pub(super) const fn flags(mut self, flags: &'static [&'static str]) -> Self {
        let mut at = 0;
        while at < flags.len() {
            self.writes |= matches!(flags[at].as_bytes(), b"write");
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

    pub(super) const fn access_of_call(self, access: fn(&[Bytes]) -> KeyAccess) -> Self {
        Row { access_of_call: Some(access), ..self }
    }

    /// For a call that can make a value longer than its arguments and its keys' values: the longest that it makes, in
    /// bytes, from the arguments besides the keys. Quotas and the limit on work need it before the call runs.
    pub(super) const fn makes_length(self, length: fn(&[Bytes]) -> u64) -> Self {
        let Run::Call(call) = self.run else { panic!("only a call has a length") };
        Row { run: Run::Call(CallRow { length: Some(length), ..call }), ..self }
    }

    pub(super) const fn about(self, group: &'static str, summary: &'static str) -> Self {
        Row { group, summary, ..self }
    }

    pub(super) const fn categories(self, categories: &'static [&'static str]) -> Self {
        Row { categories: Some(categories), ..self }
    }

    pub(super) const fn not_in_multi(self) -> Self {
        Row { in_multi: false, ..self }
    }

    pub(super) const fn subcommands(self, subcommands: &'static [Row]) -> Self {
        Row { subcommands, ..self }
    }
}

impl Row {
    pub fn has_flag(&self, flag: &str) -> bool {
        self.flags.contains(&flag)
    }

    /// Returns this command, or the subcommand that `args[1]` names.
    ///
    /// # Errors
    /// As Redis says it, if there is no such subcommand or the number of arguments is wrong.
    pub fn resolve(&'static self, args: &[Bytes]) -> Result<&'static Row, RespValue> {
        let found = self.named(args)?;
        if found.has_arity(args.len()) { Ok(found) } else { Err(found.wrong_arity()) }
    }

    /// As `resolve`, without the arity check.
    ///
    /// # Errors
    /// As Redis says it, if there is no such subcommand.
    pub fn named(&'static self, args: &[Bytes]) -> Result<&'static Row, RespValue> {
        let Some(arg) = args.get(1).filter(|_| !self.subcommands.is_empty()) else {
            return Ok(self);
        };
        let named =
            |sub: &&Row| sub.name.as_bytes()[self.name.len() + 1..].eq_ignore_ascii_case(arg);
        self.subcommands.iter().find(named).ok_or_else(|| {
            let (arg, name) = (printable(arg), self.name.to_ascii_uppercase());
            RespValue::error(format!("ERR unknown subcommand '{arg}'. Try {name} HELP."))
        })
    }

    /// Whether it takes this many arguments, including its name.
    pub fn has_arity(&self, args: usize) -> bool {
        let least = self.arity.unsigned_abs() as usize;
        args == least || (self.arity < 0 && args > least)
    }

    /// Redis's error where the number of arguments is wrong.
    pub fn wrong_arity(&self) -> RespValue {
        RespValue::error(format!("ERR wrong number of arguments for '{}' command", self.name))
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
        let (range, step) = match self.key_positions {
            _ if !self.has_arity(args.len()) => (0..0, 1),
            KeyPositions::None => (0..0, 1),
            KeyPositions::Range { first, last, step } => match usize::try_from(last) {
                Ok(last) => (first..(last + 1).min(args.len()), step),
                Err(_) => {
                    (first..(args.len() + 1).saturating_sub(last.unsigned_abs() as usize), step)
                }
            },
            KeyPositions::Counted { count_at, step } => {
                let count = parse_i64(&args[count_at]).ok().and_then(|n| usize::try_from(n).ok());
                let end =
                    count.and_then(|count| count.checked_mul(step)?.checked_add(count_at + 1));
                (count_at + 1..end.filter(|end| *end <= args.len()).unwrap_or(0), step)
            }
        };
        range.step_by(step)
    }

    /// The keys among its arguments; see `key_indices`.
    pub fn keys_of<'a>(&self, args: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> + use<'a> {
        self.key_indices(args).map(|at| &args[at])
    }

    /// Whether argument `at` may be a key, for any number of arguments.
    pub fn has_key_at(&self, at: usize) -> bool {
        match self.key_positions {
            KeyPositions::None => false,
            // With a step of 1, keys cannot be told from the arguments that follow them.
            KeyPositions::Counted { count_at, step } => {
                step > 1 && at > count_at && (at - count_at - 1).is_multiple_of(step)
            }
            KeyPositions::Range { first, last, step } => {
                let within =
                    at >= first && usize::try_from(last).ok().is_none_or(|last| at <= last);
                within && (at - first).is_multiple_of(step)
            }
        }
    }

    /// How it uses the key at place `at` among its own.
    pub fn key_access(&self, at: usize) -> KeyAccess {
        self.access.get(at).or(self.access.last()).copied().unwrap_or_default()
    }

    /// The same in one call.
    pub fn key_access_in(&self, args: &[Bytes], at: usize) -> KeyAccess {
        self.access_of_call.map_or_else(|| self.key_access(at), |access| access(args))
    }

    /// ACL categories (`@string`), each once, in the order of Redis 7.0.
    pub fn acl_categories(&self) -> Vec<&'static str> {
        const ORDER: [&str; 12] = [
            "@keyspace",
            "@write",
            "@read",
            "@string",
            "@bitmap",
            "@admin",
            "@fast",
            "@slow",
            "@dangerous",
            "@connection",
            "@transaction",
            "@scripting",
        ];
        ORDER.into_iter().filter(|category| self.is_in(category)).collect()
    }

    /// Whether it belongs to an ACL category, such as `@read`.
    pub fn is_in(&self, category: &str) -> bool {
        match (category, self.categories) {
            ("@write", _) => self.writes,
            ("@read", _) => self.has_flag("readonly") && self.group != "scripting",
            ("@admin", _) => self.has_flag("admin"),
            ("@fast", _) => self.has_flag("fast"),
            ("@slow", _) => !self.has_flag("fast"),
            ("@dangerous", _) if self.has_flag("admin") => true,
            (other, Some(own)) => own.contains(&other),
            ("@keyspace", None) => self.group == "generic",
            ("@transaction", None) => self.group == "transactions",
            (other, None) => other.strip_prefix('@') == Some(self.group),
        }
    }
}
