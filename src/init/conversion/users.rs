//! Carries over who may do what: users, `requirepass`, and the commands that `rename-command` hides.

use std::collections::BTreeSet;

use raftcache_base::auth::{DEFAULT_USER, User};
use raftcache_core::acl::{Rights, RuleError, join_selectors};
use raftcache_core::cluster::stored_users::USERS_MAX;

use super::Conversion;
use crate::init::plan::{ADMIN_USER, fits_a_file, new_password};
use crate::init::redis_conf::{self, Directive};

fn is_unknown_name(rule: &[u8]) -> bool {
    Rights::default().apply(rule) == Err(RuleError::UnknownName)
}

/// The rules of a user, as far as they exist here.
#[derive(Default)]
struct Rules {
    kept: Vec<Vec<u8>>,
    /// Those that name a command of a module.
    unknown: Vec<String>,
    limits_databases: bool,
}

impl Rules {
    /// `denials` end the rules and each selector, because any selector can allow a command.
    fn of(words: &[Vec<u8>], denials: &[Vec<u8>]) -> Result<Self, RuleError> {
        let mut rules = Rules::default();
        for rule in join_selectors(words.iter().map(Vec::as_slice))? {
            if let [b'(', inner @ .., b')'] = &rule[..] {
                let words = inner.split(u8::is_ascii_whitespace).filter(|word| rules.keeps(word));
                let words = Vec::from_iter(words.chain(denials.iter().map(Vec::as_slice)));
                rules.kept.push([&b"("[..], &words.join(&b' ')[..], &b")"[..]].concat());
            } else if rules.keeps(&rule) {
                rules.kept.push(rule);
            }
        }
        rules.kept.extend_from_slice(denials);
        Ok(rules)
    }

    fn keeps(&mut self, rule: &[u8]) -> bool {
        match Rights::default().apply(rule) {
            Err(RuleError::UnknownName) => self.unknown.push(rule.escape_ascii().to_string()),
            Err(RuleError::Databases) => self.limits_databases = true,
            _ => return true,
        }
        false
    }
}

impl Conversion<'_> {
    pub(super) fn access(&mut self) -> Result<(), String> {
        let denials = self.renamed_commands()?;
        let has_open_default = self.users(&denials)?;
        self.password(has_open_default, &denials)
    }

    /// Returns the rules that deny them. A new name is a secret, and a later line may rename it again.
    fn renamed_commands(&mut self) -> Result<Vec<Vec<u8>>, String> {
        let mut denials = Vec::new();
        for line in self.take_all("rename-command") {
            let [old, new] = line.exact_values()? else {
                return Err(line.error("expected a command, and its new name or \"\""));
            };
            let denial = [&b"-"[..], &old.to_ascii_lowercase()[..]].concat();
            if is_unknown_name(&denial) {
                self.left.push(line.error("there is no such command here"));
            } else if !old.eq_ignore_ascii_case(new) {
                let name = old.to_ascii_uppercase().escape_ascii().to_string();
                self.carried.push(format!(
                    "rename-command {name}: denied to all users but {ADMIN_USER}. Deny it to users that you add"
                ));
                self.left.extend((!new.is_empty()).then(|| {
                    format!("the new name of {name}: run the command as {ADMIN_USER} instead")
                }));
                denials.push(denial);
            }
        }
        // In Redis, no client can bring such a command back.
        if !denials.is_empty() {
            denials.push(b"-acl|setuser".to_vec());
            self.left.push(format!(
                "ACL SETUSER: only {ADMIN_USER} may run it, because it could allow a renamed command"
            ));
        }
        Ok(denials)
    }

    /// Returns whether an ACL leaves the user `default` without a password, which overrides `requirepass` in Redis.
    fn users(&mut self, denials: &[Vec<u8>]) -> Result<bool, String> {
        let (mut lines, mut has_open_default) = (self.take_all("user"), false);
        if let Some(line) = self.take("aclfile") {
            let file = line.named_file()?;
            lines.extend(redis_conf::read_acl_file(&file)?);
            has_open_default = true;
            self.carried.push(format!("aclfile: read from {file:?}"));
        }
        if let Some(line) = lines.get(USERS_MAX) {
            return Err(line.error(format!("a cluster has at most {USERS_MAX} users")));
        }
        let channels = self.choice("acl-pubsub-default", &["resetchannels", "allchannels"])?;
        let open = User::open_default().with_rules(denials.iter().map(Vec::as_slice));
        let open = open.map_err(|why| format!("rename-command: {why}"))?;
        let mut names = BTreeSet::from([ADMIN_USER.to_owned()]);
        for line in lines {
            let user = self.user(&line, channels, denials)?;
            let name = user.name();
            if !names.insert(name.to_owned()) {
                return Err(line.error(format!("the name {name} is taken")));
            }
            // `CONFIG REWRITE` and `ACL SAVE` write this line for a user that nobody has changed.
            if name == DEFAULT_USER && user.rules() == open.rules() {
                has_open_default = true;
                continue;
            }
            if user.is_open() {
                self.left.push(format!("nopass of the user {name}: it admits nobody until you run raftcache user passwd for it"));
            }
            if user.is_enabled() && !user.rules().contains(" &") {
                self.carried.push(format!(
                    "the user {name} has no channel, as from Redis 7 on; Redis 6 gave it &*"
                ));
            }
            self.plan.users.push(user);
        }
        if !self.plan.users.is_empty() {
            let names = Vec::from_iter(self.plan.users.iter().map(User::name));
            self.carried
                .push(format!("users, with their passwords and rights: {}", names.join(", ")));
        }
        Ok(has_open_default)
    }

    fn user(
        &mut self,
        line: &Directive,
        channels: &str,
        denials: &[Vec<u8>],
    ) -> Result<User, String> {
        let (name, words) = line.exact_values()?.split_first().expect("a line has a value");
        let rules = Rules::of(words, denials).map_err(|why| line.error(why))?;
        let user = User::new(name)
            .and_then(|user| user.with_rules([channels.as_bytes()]))
            .and_then(|user| user.with_rules(rules.kept.iter().map(Vec::as_slice)))
            .and_then(|user| user.with_rules(rules.limits_databases.then_some(&b"off"[..])));
        let user = user.map_err(|why| line.error(why))?;
        let name = user.name();
        self.left.extend((!rules.unknown.is_empty()).then(|| {
            format!("{} of the user {name}: there is no such command here", rules.unknown.join(" "))
        }));
        self.left.extend(rules.limits_databases.then(|| {
            format!(
                "the databases of the user {name}: IT IS OFF, because it would reach all of them. Limit its keys, and \
                 run ACL SETUSER {name} on"
            )
        }));
        Ok(user)
    }

    fn password(&mut self, has_open_default: bool, denials: &[Vec<u8>]) -> Result<(), String> {
        let line = self.take("requirepass");
        if self.plan.defines_default_user() {
            self.left.extend(
                line.map(|_| {
                    "requirepass: the rules of the user default win, as in Redis".to_owned()
                }),
            );
            return Ok(());
        }
        let Some(line) = line else {
            self.left.push("access without a password: clients need the new one".to_owned());
            return self.default_user(None, denials);
        };
        self.carried.push("requirepass: the password of the user default".to_owned());
        if has_open_default {
            self.left.push("access without a password: in Redis, the ACL overrides requirepass. Clients now need it".to_owned());
        }
        self.default_user(Some(line.value()?), denials).map_err(|why| line.error(why))
    }

    /// `auth.password_file` gives all rights, and holds one line. Anything else needs rules.
    pub(super) fn default_user(
        &mut self,
        password: Option<&[u8]>,
        denials: &[Vec<u8>],
    ) -> Result<(), String> {
        if denials.is_empty() && password.is_none_or(fits_a_file) {
            self.plan.password = password.map(Vec::from);
            return Ok(());
        }
        let password =
            password.unwrap_or_else(|| self.plan.default_password.insert(new_password()));
        let login = [&b">"[..], password].concat();
        let user =
            User::open_default().with_rules([&login].into_iter().chain(denials).map(Vec::as_slice));
        self.plan.users.push(user.map_err(|why| why.to_string())?);
        Ok(())
    }
}
