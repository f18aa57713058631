//! One set of commands, keys and channels. A request must pass one selector as a whole.

use std::fmt;

use super::command_names::{is_absent, is_acl_name, is_within, newer_name, stored_prefix};
use super::denial::{Access, CopyRight};
use crate::redis::command_table;
use crate::redis::pubsub::ChannelKind;
use crate::redis::row::Row;
use crate::text::glob;
use crate::types::limits::RIGHTS_BYTES_MAX;

/// The categories of Redis 7.0 in its order, then those of Redis 8's modules.
#[rustfmt::skip]
pub const CATEGORIES: [&str; 23] = [
    "@keyspace", "@read", "@write", "@set", "@sortedset", "@list", "@hash", "@string", "@bitmap", "@hyperloglog",
    "@geo", "@stream", "@pubsub", "@admin", "@fast", "@slow", "@blocking", "@dangerous", "@connection",
    "@transaction", "@scripting", "@bloom", "@json",
];

/// The category of a name without its `@`, in any case.
pub fn category(name: &[u8]) -> Option<&'static str> {
    CATEGORIES.into_iter().find(|known| known.as_bytes()[1..].eq_ignore_ascii_case(name))
}

/// Why a rule is refused. The texts are those of Redis 7.0 where it has one. None repeats the rule.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RuleError {
    #[error("Syntax error")]
    Syntax,
    #[error("Unknown command or category name in ACL")]
    UnknownName,
    #[error("Allowing first-arg of a subcommand is not supported")]
    ArgumentOfSubcommand,
    #[error(
        "Adding a pattern after the * pattern (or the 'all{0}' flag) is not valid and does not have any effect. \
         Try 'reset{0}' to start with an empty list of {1}"
    )]
    AfterAll(&'static str, &'static str),
    #[error("Unmatched parenthesis in acl selector")]
    Parenthesis,
    #[error("A rule must be UTF-8 text without spaces or control characters")]
    NotText,
    #[error("The rules of a user may have at most {RIGHTS_BYTES_MAX} bytes")]
    TooLong,
    #[error(
        "A user cannot be limited to databases: replace 'db=' and 'resetdbs' with key patterns"
    )]
    Databases,
}

/// What a `+` or `-` rule names.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Commands {
    Category(&'static str),
    /// A command with its subcommands, or one subcommand.
    Named(String),
    /// A command with this first argument, as in `select|1`.
    WithArgument(&'static str, String),
}

impl Commands {
    fn parse(name: &str, allows: bool) -> Result<Self, RuleError> {
        if let Some(known) = name.strip_prefix('@').and_then(|name| category(name.as_bytes())) {
            return Ok(Commands::Category(known));
        }
        if let Some(Ok(newer)) = newer_name(name).map(|name| Self::parse(name, allows)) {
            return Ok(newer);
        }
        // No row has an absent name, so its rule matches nothing.
        if is_acl_name(name) || is_absent(name, allows) {
            return Ok(Commands::Named(name.to_owned()));
        }
        let (command, argument) =
            name.rsplit_once('|').filter(|_| allows).ok_or(RuleError::UnknownName)?;
        match command_table::find(command.as_bytes()) {
            Some(_) if argument.is_empty() => Err(RuleError::Syntax),
            Some(row) if row.subcommands.is_empty() => {
                Ok(Commands::WithArgument(row.name, argument.to_owned()))
            }
            None if is_acl_name(command) => Err(RuleError::ArgumentOfSubcommand),
            _ => Err(RuleError::UnknownName),
        }
    }

    fn include(&self, row: &Row, first_argument: Option<&[u8]>) -> bool {
        match self {
            Commands::Category(category) => row.is_in(category),
            Commands::Named(name) => is_within(row.name, name),
            Commands::WithArgument(name, argument) => {
                row.name == *name
                    && first_argument
                        .is_some_and(|first| first.eq_ignore_ascii_case(argument.as_bytes()))
            }
        }
    }
}

/// By default it allows nothing.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Selector {
    /// Whether a command that no rule names is allowed.
    all_commands: bool,
    /// The last rule that names a command decides. So a category also covers the commands of later builds.
    commands: Vec<(bool, Commands)>,
    keys: Vec<(Access, String)>,
    channels: Vec<String>,
}

impl Selector {
    pub(super) fn apply(&mut self, rule: &str) -> Result<(), RuleError> {
        if rule.contains(|c: char| c.is_whitespace() || c.is_control()) {
            return Err(RuleError::NotText);
        }
        let lower = rule.to_ascii_lowercase();
        match lower.as_str() {
            "allcommands" | "+@all" => (self.all_commands, self.commands) = (true, Vec::new()),
            "nocommands" | "-@all" => (self.all_commands, self.commands) = (false, Vec::new()),
            "allkeys" | "~*" => self.keys = vec![(Access::BOTH, "*".to_owned())],
            "resetkeys" => self.keys.clear(),
            "allchannels" | "&*" => self.channels = vec!["*".to_owned()],
            "resetchannels" => self.channels.clear(),
            // Valkey saves it for every user without a limit. To ignore a limit would grant more than the rule does.
            "alldbs" => {}
            _ if lower == "resetdbs" || lower.starts_with("db=") => {
                return Err(RuleError::Databases);
            }
            _ if rule.starts_with(['~', '%']) => self.add_keys(rule)?,
            _ if rule.starts_with('&') => self.add_channels(&rule[1..])?,
            _ if rule.starts_with(['+', '-']) => {
                let allows = rule.starts_with('+');
                let commands = Commands::parse(&lower[1..], allows)?;
                self.commands.retain(|(_, earlier)| *earlier != commands);
                self.commands.push((allows, commands));
            }
            _ => return Err(RuleError::Syntax),
        }
        Ok(())
    }

    fn add_keys(&mut self, rule: &str) -> Result<(), RuleError> {
        let (letters, pattern) = rule.split_once('~').ok_or(RuleError::Syntax)?;
        let access = match letters.to_ascii_uppercase().as_str() {
            "" | "%RW" | "%WR" => Access::BOTH,
            "%R" => Access::READ,
            "%W" => Access::WRITE,
            _ => return Err(RuleError::Syntax),
        };
        if self.has_all_keys(Access::BOTH) {
            return Err(RuleError::AfterAll("keys", "patterns"));
        }
        match self.keys.iter_mut().find(|(_, known)| known == pattern) {
            Some((known, _)) if *known == access => {}
            Some((known, _)) => *known = Access::BOTH,
            None => self.keys.push((access, pattern.to_owned())),
        }
        // The text of a selector must parse again, and no pattern may follow `~*`.
        if self.has_all_keys(Access::BOTH) { self.apply("~*") } else { Ok(()) }
    }

    fn add_channels(&mut self, pattern: &str) -> Result<(), RuleError> {
        if self.has_all_channels() {
            return Err(RuleError::AfterAll("channels", "channels"));
        }
        if !self.channels.iter().any(|known| known == pattern) {
            self.channels.push(pattern.to_owned());
        }
        Ok(())
    }

    fn decide(&self, applies: impl Fn(&(bool, Commands)) -> bool) -> bool {
        let last = self.commands.iter().rfind(|rule| applies(rule));
        last.map_or(self.all_commands, |(allows, _)| *allows)
    }

    pub(super) fn has_command(&self, row: &Row, first_argument: Option<&[u8]>) -> bool {
        self.decide(|(_, commands)| commands.include(row, first_argument))
    }

    /// Orders have the categories of Redis's `CLUSTER FAILOVER`, but only `+@admin` and `+@all` grant them.
    pub(super) fn has_orders(&self) -> bool {
        self.decide(|rule| {
            matches!(
                rule,
                (_, Commands::Category("@admin"))
                    | (false, Commands::Category("@dangerous" | "@slow"))
            )
        })
    }

    /// Whether the last rule that names this command denies it. A command without a row is in `@admin` alone.
    pub(super) fn denies(&self, name: &str, row: Option<&Row>) -> bool {
        let last = self.commands.iter().rfind(|(_, commands)| match (commands, row) {
            (_, Some(row)) => commands.include(row, None),
            (Commands::Category(category), None) => *category == "@admin",
            (Commands::Named(named), None) => is_within(name, named),
            (Commands::WithArgument(..), None) => false,
        });
        last.is_some_and(|(allows, _)| !allows)
    }

    /// Whether a rule denies this command by its name.
    pub(super) fn denies_by_name(&self, name: &str) -> bool {
        self.commands.iter().any(|rule| matches!(rule, (false, Commands::Named(it)) if it == name))
    }

    /// Only a rule with its exact name grants the right.
    pub(super) fn names(&self, right: CopyRight) -> bool {
        let last = self.commands.iter().rfind(|rule| match rule {
            (true, Commands::Named(name)) => name == right.name(),
            (false, Commands::Named(name)) => is_within(right.name(), name),
            (false, Commands::Category("@admin" | "@dangerous" | "@slow")) => true,
            _ => false,
        });
        last.is_some_and(|(allows, _)| *allows)
    }

    pub(super) fn has_key(&self, key: &[u8], needed: Access) -> bool {
        let matches = |pattern: &str| pattern == "*" || glob::matches(pattern.as_bytes(), key).0;
        self.keys.iter().any(|(access, pattern)| access.covers(needed) && matches(pattern))
    }

    pub(super) fn has_all_keys(&self, needed: Access) -> bool {
        self.keys.iter().any(|(access, pattern)| access.covers(needed) && pattern == "*")
    }

    /// A pattern needs a rule with the same text, as in Redis.
    pub(super) fn has_channel(&self, kind: ChannelKind, name: &[u8]) -> bool {
        let allows = |rule: &String| match kind {
            ChannelKind::Pattern => rule.as_bytes() == name,
            ChannelKind::Plain | ChannelKind::Sharded => glob::matches(rule.as_bytes(), name).0,
        };
        self.has_all_channels() || self.channels.iter().any(allows)
    }

    pub(super) fn has_all_channels(&self) -> bool {
        self.channels == ["*"]
    }

    pub(super) fn is_unrestricted(&self) -> bool {
        self.all_commands && self.commands.is_empty() && self.has_all_keys(Access::BOTH)
    }

    /// The field `commands` of `ACL GETUSER`.
    pub fn command_rules(&self) -> String {
        self.spelled_command_rules(false)
    }

    fn spelled_command_rules(&self, is_stored: bool) -> String {
        let prefix = |name: &str| if is_stored { stored_prefix(name) } else { "" };
        let sign = |allows: bool| if allows { '+' } else { '-' };
        let rules = self.commands.iter().map(|(allows, commands)| match commands {
            Commands::Category(name) => format!(" {}{}{name}", sign(*allows), prefix(name)),
            Commands::Named(name) => format!(" {}{}{name}", sign(*allows), prefix(name)),
            Commands::WithArgument(name, argument) => {
                format!(" +{}{name}|{argument}", prefix(name))
            }
        });
        format!("{}@all{}", sign(self.all_commands), rules.collect::<String>())
    }

    /// Its field `keys`.
    pub fn key_rules(&self) -> String {
        Vec::from_iter(
            self.keys.iter().map(|(access, pattern)| format!("{}{pattern}", access.prefix())),
        )
        .join(" ")
    }

    /// Its field `channels`.
    pub fn channel_rules(&self) -> String {
        Vec::from_iter(self.channels.iter().map(|pattern| format!("&{pattern}"))).join(" ")
    }
}

/// Formats the selector as `ACL LIST` does. The alternate form (`{:#}`) is the one to store and to send to other nodes.
impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reset = if self.has_all_channels() { "" } else { "resetchannels" };
        for rules in [&self.key_rules(), reset, &self.channel_rules()] {
            if !rules.is_empty() {
                write!(f, "{rules} ")?;
            }
        }
        f.write_str(&self.spelled_command_rules(f.alternate()))
    }
}
