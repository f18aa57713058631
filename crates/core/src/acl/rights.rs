//! The rights of one user: the selectors that its rules have built.

use std::fmt;

use bytes::Bytes;

use super::denial::{Access, CopyRight, Denial};
use super::order_right::OrderRight;
use super::selector::{RuleError, Selector};
use crate::redis::command_table;
use crate::redis::parse::printable;
use crate::redis::pubsub::ChannelKind;
use crate::redis::row::{Row, Run};
use crate::redis::server::ServerCommand;
use crate::types::limits::RIGHTS_BYTES_MAX;

/// By default nothing is allowed. Invariant: `parse` of its text gives the same rights.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Rights {
    root: Selector,
    /// The selectors in parentheses.
    further: Vec<Selector>,
}

impl Rights {
    /// Reads rules that are separated by spaces.
    ///
    /// # Errors
    /// The first rule that is refused.
    pub fn parse(text: &[u8]) -> Result<Self, RuleError> {
        if text.len() > RIGHTS_BYTES_MAX {
            return Err(RuleError::TooLong);
        }
        let mut rights = Rights::default();
        let words = text.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
        join_selectors(words)?.iter().try_for_each(|rule| rights.apply(rule))?;
        Ok(rights)
    }

    /// Applies one rule about commands, keys or channels, or a whole selector.
    ///
    /// # Errors
    /// The rule is refused, and nothing has changed.
    pub fn apply(&mut self, rule: &[u8]) -> Result<(), RuleError> {
        let rule = str::from_utf8(rule).map_err(|_| RuleError::NotText)?;
        if rule.eq_ignore_ascii_case("clearselectors") {
            self.further.clear();
        } else if let Some(inner) = rule.strip_prefix('(').and_then(|rest| rest.strip_suffix(')')) {
            let mut selector = Selector::default();
            for rule in inner.split_ascii_whitespace() {
                // In the user's text, such a rule would end the selector early.
                if rule.ends_with(')') {
                    return Err(RuleError::Parenthesis);
                }
                selector.apply(rule)?;
            }
            self.further.push(selector);
        } else {
            self.root.apply(rule)?;
        }
        Ok(())
    }

    /// The rules outside parentheses, then each selector.
    pub fn selectors(&self) -> impl Iterator<Item = &Selector> {
        std::iter::once(&self.root).chain(&self.further)
    }

    /// Whether every command is allowed on every key.
    pub fn is_unrestricted(&self) -> bool {
        self.root.is_unrestricted()
    }

    /// Checks a resolved Redis command.
    ///
    /// # Errors
    /// The missing right, as for every check.
    pub fn check(&self, row: &'static Row, args: &[Bytes]) -> Result<(), Denial> {
        match row.run {
            Run::Server(ServerCommand::Publish(kind)) => {
                return self.check_channels(row, args, kind, 1);
            }
            Run::Server(ServerCommand::Subscribe(kind)) => {
                return self.check_channels(row, args, kind, args.len());
            }
            Run::Server(ServerCommand::Unsubscribe(kind)) => {
                return self.check_channels(row, args, kind, 0);
            }
            _ => {}
        }
        if self.is_unrestricted() || row.has_flag("no_auth") {
            return Ok(());
        }
        let access = |at| Access::of(row.key_access_in(args, at));
        let keys = || row.keys_of(args).enumerate().map(|(at, key)| (&key[..], access(at)));
        self.check_keys(row, args.get(1).map(|first| &first[..]), keys)?;
        // Read-only users have `+@scripting -script`. They must not replace or stop the code that others run.
        match row.name.strip_prefix("function|") {
            Some(_) if row.writes => self.check_as("set", None),
            Some("kill") => self.check_line(&["script", "kill"]),
            _ => Ok(()),
        }
    }

    /// Whether one selector allows both the command line and reading every key. The patterns of `SORT` need that.
    pub fn reads_all_keys_in(&self, row: &'static Row, args: &[Bytes]) -> bool {
        self.selectors().any(|selector| {
            let mut keys = row.keys_of(args).enumerate();
            selector.has_all_keys(Access::READ)
                && selector.has_command(row, args.get(1).map(|first| &first[..]))
                && keys.all(|(at, key)| selector.has_key(key, Access::of(row.key_access(at))))
        })
    }

    /// Checks a request of another protocol as the command of this name, on at most one key.
    ///
    /// # Errors
    /// The missing right.
    pub fn check_as(&self, name: &'static str, key: Option<(&[u8], Access)>) -> Result<(), Denial> {
        let row = command_table::find(name.as_bytes()).ok_or(Denial::Command(name))?;
        self.check_keys(row, key.map(|(key, _)| key), || key.into_iter())
    }

    fn check_keys<'k, K: Iterator<Item = (&'k [u8], Access)>>(
        &self,
        row: &'static Row,
        first_argument: Option<&[u8]>,
        keys: impl Fn() -> K,
    ) -> Result<(), Denial> {
        // A write that names no key is a flush. Redis would let it remove the keys of every user.
        let writes_all = row.writes && row.access.is_empty();
        let mut denial = Denial::Command(row.name);
        for selector in
            self.selectors().filter(|selector| selector.has_command(row, first_argument))
        {
            denial = match keys().find(|(key, access)| !selector.has_key(key, *access)) {
                Some((key, _)) => Denial::Key(printable(key)),
                None if writes_all && !selector.has_all_keys(Access::WRITE) => {
                    Denial::AllKeys(Access::WRITE)
                }
                None => return Ok(()),
            };
        }
        Err(denial)
    }

    /// Checks a command whose first `count` arguments are channels.
    fn check_channels(
        &self,
        row: &'static Row,
        args: &[Bytes],
        kind: ChannelKind,
        count: usize,
    ) -> Result<(), Denial> {
        let (mut denial, first_argument) =
            (Denial::Command(row.name), args.get(1).map(|first| &first[..]));
        for selector in
            self.selectors().filter(|selector| selector.has_command(row, first_argument))
        {
            match args.iter().skip(1).take(count).find(|name| !selector.has_channel(kind, name)) {
                Some(name) => denial = Denial::Channel(printable(name)),
                None => return Ok(()),
            }
        }
        Err(denial)
    }

    /// Whether any selector allows a channel or a pattern.
    pub fn has_channel(&self, kind: ChannelKind, name: &[u8]) -> bool {
        self.selectors().any(|selector| selector.has_channel(kind, name))
    }

    /// Whether every command is allowed on every key and every channel.
    pub fn allows_everything(&self) -> bool {
        self.is_unrestricted() && self.root.has_all_channels()
    }

    /// Checks an admin call. One selector must allow all of it.
    ///
    /// # Errors
    /// The missing right.
    pub fn check_order(&self, right: OrderRight) -> Result<(), Denial> {
        self.check_order_on(right, None)
    }

    /// `check_order` for a call on one key. The same selector must allow the call and the key.
    ///
    /// # Errors
    /// The missing right.
    pub fn check_order_on(
        &self,
        right: OrderRight,
        key: Option<(&[u8], Access)>,
    ) -> Result<(), Denial> {
        let mut denial = Denial::Admin;
        for selector in self.selectors().filter(|selector| selector.has_orders()) {
            let denied_twin = right.twins().find(|(name, row)| selector.denies(name, *row));
            let lacking = right.all_keys.filter(|access| !selector.has_all_keys(*access));
            denial = match (denied_twin, lacking) {
                (Some((name, _)), _) => Denial::Command(name),
                (None, Some(access)) => Denial::AllKeys(access),
                (None, None) => match key {
                    Some((key, access)) if !selector.has_key(key, access) => {
                        Denial::Key(printable(key))
                    }
                    _ => return Ok(()),
                },
            };
        }
        Err(denial)
    }

    /// Whether a selector that reads all keys grants this right by its name.
    pub fn names(&self, right: CopyRight) -> bool {
        self.selectors()
            .any(|selector| selector.names(right) && selector.has_all_keys(Access::READ))
    }

    /// Checks a request of another protocol as a command line without keys.
    ///
    /// # Errors
    /// The missing right.
    pub fn check_line(&self, words: &[&'static str]) -> Result<(), Denial> {
        let line = Vec::from_iter(words.iter().copied().map(Bytes::from));
        let row = command_table::resolve(&line).and_then(Result::ok);
        self.check(row.ok_or(Denial::Command(words[0]))?, &line)
    }

    /// Whether `MONITOR` may show another client's command: the user could read all the data in it.
    pub fn may_observe(&self, row: &Row, args: &[Bytes]) -> bool {
        use ServerCommand::{Discard, Exec, Multi, Publish, Subscribe, Unsubscribe};
        let reads_all = || self.selectors().any(|selector| selector.has_all_keys(Access::READ));
        match row.run {
            Run::Server(Multi | Exec | Discard) => true,
            Run::Server(Publish(kind)) => self.has_channel(kind, &args[1]),
            Run::Server(Subscribe(kind) | Unsubscribe(kind)) => {
                args[1..].iter().all(|name| self.has_channel(kind, name))
            }
            // The arguments of a script may be meant for keys that it does not declare.
            _ if row.group == "scripting" || row.keys_of(args).next().is_none() => reads_all(),
            _ => row.keys_of(args).all(|key| self.has_key(key, Access::READ)),
        }
    }

    /// Whether any pattern gives this access to a key.
    pub fn has_key(&self, key: &[u8], access: Access) -> bool {
        self.selectors().any(|selector| selector.has_key(key, access))
    }
}

/// Formats the rights as `ACL LIST` does. The alternate form (`{:#}`) is the one to store and to send to other nodes.
impl fmt::Display for Rights {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.root.fmt(f)?;
        self.further.iter().try_for_each(|selector| {
            f.write_str(" (")?;
            selector.fmt(f)?;
            f.write_str(")")
        })
    }
}

/// Makes one rule of each selector that spans several words.
///
/// # Errors
/// A selector is not closed.
pub fn join_selectors<'a>(
    words: impl IntoIterator<Item = &'a [u8]>,
) -> Result<Vec<Vec<u8>>, RuleError> {
    let is_open = |rule: &[u8]| rule.starts_with(b"(") && !rule.ends_with(b")");
    let mut rules: Vec<Vec<u8>> = Vec::new();
    for word in words {
        match rules.last_mut() {
            Some(selector) if is_open(selector) => selector.extend(b" ".iter().chain(word)),
            _ => rules.push(word.to_vec()),
        }
    }
    if rules.last().is_some_and(|rule| is_open(rule)) {
        Err(RuleError::Parenthesis)
    } else {
        Ok(rules)
    }
}
