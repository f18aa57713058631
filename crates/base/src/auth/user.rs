//! One user, and the rules of `ACL SETUSER` that change it.

use bytes::Bytes;
use raftcache_core::acl::{OrderRight, Rights, RuleError, join_selectors};
use raftcache_core::redis::parse::printable;
use raftcache_core::types::commands::ScriptUser;
use raftcache_core::types::limits::{
    PASSWORD_BYTES_MAX, RIGHTS_BYTES_MAX, USER_NAME_BYTES_MAX, USER_PASSWORDS_MAX,
};
use raftcache_core::types::{Error, Reason, RequestId};

use super::password::{PasswordDigest, PasswordHash, Salt};

/// The user of a client that names none.
pub const DEFAULT_USER: &str = "default";

/// Rules about passwords in one change: each may take a hash.
const PASSWORD_RULES_MAX: usize = 2 * USER_PASSWORDS_MAX;
/// The first bytes of every session that `scope` makes.
const SCOPED_MARK: [u8; 4] = [0x9d, 0x3f, 0xc1, 0x75];

/// A change to the users of the cluster. It may hold passwords, so it has no `Debug`.
#[derive(Clone)]
pub enum UserChange {
    /// Creates the user if needed, and applies the rules in order.
    Set {
        name: Bytes,
        rules: Vec<Bytes>,
    },
    Remove {
        names: Vec<String>,
    },
    /// Creates or replaces these users at once.
    Replace {
        users: Vec<User>,
    },
}

impl UserChange {
    /// Whether it sets the rules of `default`.
    pub(super) fn sets_default(&self) -> bool {
        match self {
            UserChange::Set { name, .. } => name == DEFAULT_USER,
            UserChange::Remove { .. } => false,
            UserChange::Replace { users } => users.iter().any(|user| user.name() == DEFAULT_USER),
        }
    }
}

/// Why a user is refused. The text never holds a password.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct UserError(String);

impl From<RuleError> for UserError {
    fn from(error: RuleError) -> Self {
        UserError(error.to_string())
    }
}

impl From<UserError> for Error {
    fn from(error: UserError) -> Self {
        Reason::InvalidArgument { field: "user", problem: error.0 }.into()
    }
}

#[derive(Clone, PartialEq, Debug)]
pub struct User {
    name: String,
    is_enabled: bool,
    /// Every password fits. Invariant: then `passwords` is empty.
    is_nopass: bool,
    passwords: Vec<PasswordHash>,
    rights: Rights,
    /// Invariant: follows from `name` and `rights`.
    for_scripts: ScriptUser,
    /// Invariant: follows from `rights`. That check walks the command table, so no request repeats it.
    may_operate: bool,
}

impl User {
    /// A disabled user without rights.
    ///
    /// # Errors
    /// The name is not allowed.
    pub fn new(name: &[u8]) -> Result<User, UserError> {
        let is_word = |name: &&str| !name.contains(|c: char| c.is_whitespace() || c.is_control());
        let Some(name) = str::from_utf8(name).ok().filter(is_word) else {
            return Err(UserError(
                "Usernames can't contain spaces or null characters, and must be printable UTF-8"
                    .to_owned(),
            ));
        };
        if !(1..=USER_NAME_BYTES_MAX).contains(&name.len()) {
            return Err(UserError(format!(
                "A username has 1 to {USER_NAME_BYTES_MAX} bytes, not {}",
                name.len()
            )));
        }
        let (name, rights) = (name.to_owned(), Rights::default());
        let for_scripts =
            ScriptUser { name: name.clone().into(), rules: rights.to_string().into() };
        Ok(User {
            name,
            is_enabled: false,
            is_nopass: false,
            passwords: Vec::new(),
            rights,
            for_scripts,
            may_operate: false,
        })
    }

    /// The name, without a copy.
    pub fn shared_name(&self) -> bytes::Bytes {
        self.for_scripts.name.clone()
    }

    /// The user `default` until somebody changes it.
    pub fn open_default() -> User {
        User::parse(DEFAULT_USER, "on nopass ~* &* +@all").expect("valid rules")
    }

    /// A new user with rules that are separated by spaces. The text of `rules` takes no hashing.
    ///
    /// # Errors
    /// Fails as `new` and `with_rules` do.
    pub fn parse(name: &str, rules: &str) -> Result<User, UserError> {
        User::new(name.as_bytes())?.with_rules(rules.split_ascii_whitespace().map(str::as_bytes))
    }

    /// Parses a user from outside text that should be the result of `User::rules`.
    ///
    /// # Errors
    /// Fails as `parse` does, and if a password would have to be hashed.
    pub fn parse_stored(name: &str, rules: &str) -> Result<User, UserError> {
        let needs_hash = |word: &str| match word.as_bytes() {
            [b'#', hash @ ..] => PasswordHash::parse(hash).is_none(),
            other => matches!(other, [b'>' | b'<' | b'!', ..]),
        };
        if rules.split_ascii_whitespace().any(needs_hash) {
            return Err(UserError("A saved password must be an argon2id hash".to_owned()));
        }
        User::parse(name, rules)
    }

    /// Applies all rules or none. Blocks for each password that it must hash.
    ///
    /// # Errors
    /// The first rule that is refused, or a limit.
    pub fn with_rules<'a>(
        &self,
        words: impl IntoIterator<Item = &'a [u8]>,
    ) -> Result<User, UserError> {
        let rules = join_selectors(words)?;
        if rules.iter().map(Vec::len).sum::<usize>() > 2 * RIGHTS_BYTES_MAX {
            return Err(RuleError::TooLong.into());
        }
        if rules
            .iter()
            .filter(|rule| matches!(rule.first(), Some(b'>' | b'<' | b'#' | b'!')))
            .count()
            > PASSWORD_RULES_MAX
        {
            return Err(UserError(format!(
                "One change may name at most {PASSWORD_RULES_MAX} passwords"
            )));
        }
        // The salt stays, so that rules which are applied again change nothing.
        let salt = self.passwords.first().map_or_else(rand::random, PasswordHash::salt);
        let mut user = self.clone();
        for (rule, number) in rules.iter().zip(1..) {
            user.apply(rule, salt).map_err(|problem| {
                // Any other word may be a password whose `>` is missing.
                let is_right = matches!(rule.first(), Some(b'+' | b'-' | b'~' | b'%' | b'&'))
                    && !rule.contains(&b' ');
                let which = if is_right {
                    format!("'{}'", printable(rule))
                } else {
                    format!("number {number}")
                };
                UserError(format!("Error in ACL SETUSER modifier {which}: {problem}"))
            })?;
        }
        if user.passwords.len() > USER_PASSWORDS_MAX {
            return Err(UserError(format!(
                "A user may have at most {USER_PASSWORDS_MAX} passwords"
            )));
        }
        user.may_operate = user.rights.check_order(OrderRight::OPERATE).is_ok();
        user.for_scripts.rules = format!("{:#}", user.rights).into();
        if user.for_scripts.rules.len() > RIGHTS_BYTES_MAX {
            Err(RuleError::TooLong.into())
        } else {
            Ok(user)
        }
    }

    fn apply(&mut self, rule: &[u8], salt: Salt) -> Result<(), UserError> {
        match &rule.to_ascii_lowercase()[..] {
            // `RESTORE` checks every payload, whatever these flags say.
            b"" | b"sanitize-payload" | b"skip-sanitize-payload" => {}
            b"on" => self.is_enabled = true,
            b"off" => self.is_enabled = false,
            b"nopass" => (self.is_nopass, self.passwords) = (true, Vec::new()),
            b"resetpass" => (self.is_nopass, self.passwords) = (false, Vec::new()),
            b"reset" => *self = User::new(self.name.as_bytes())?,
            [b'>' | b'#', ..] => {
                let hash = self.hash_of(rule, salt)?;
                if !self.passwords.contains(&hash) {
                    self.passwords.push(hash);
                }
                self.is_nopass = false;
            }
            [b'<' | b'!', ..] => {
                let hash = self.hash_of(rule, salt)?;
                if !self.passwords.contains(&hash) {
                    return Err(UserError(
                        "The password you are trying to remove from the user does not exist"
                            .to_owned(),
                    ));
                }
                self.passwords.retain(|other| *other != hash);
            }
            _ => self.rights.apply(rule)?,
        }
        Ok(())
    }

    /// The hash that a rule names: one of the user's if it fits, else a new one.
    fn hash_of(&self, rule: &[u8], salt: Salt) -> Result<PasswordHash, UserError> {
        let text = &rule[1..];
        let digest = match rule[0] {
            _ if text.len() > PASSWORD_BYTES_MAX => {
                return Err(UserError(format!(
                    "A password may have at most {PASSWORD_BYTES_MAX} bytes"
                )));
            }
            b'>' | b'<' => PasswordDigest::of(text),
            _ => match (PasswordHash::parse(text), PasswordDigest::parse(text)) {
                (Some(hash), _) => return Ok(hash),
                (None, Some(digest)) => digest,
                (None, None) => {
                    let text = "The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters";
                    return Err(UserError(text.to_owned()));
                }
            },
        };
        let known = self.passwords.iter().find(|hash| hash.salt() != salt && hash.matches(digest));
        Ok(known.cloned().unwrap_or_else(|| PasswordHash::new(digest, salt)))
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn rights(&self) -> &Rights {
        &self.rights
    }

    /// Whether the rights allow the admin calls that have no twin among Redis's commands.
    pub fn may_operate(&self) -> bool {
        self.may_operate
    }

    pub fn passwords(&self) -> &[PasswordHash] {
        &self.passwords
    }

    pub fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Whether anybody can be this user.
    pub fn is_open(&self) -> bool {
        self.is_enabled && self.is_nopass
    }

    /// `on` or `off`, and `nopass`.
    pub fn flags(&self) -> impl Iterator<Item = &'static str> {
        std::iter::once(if self.is_enabled { "on" } else { "off" })
            .chain(self.is_nopass.then_some("nopass"))
    }

    /// The rules that make this user, as the cluster stores them.
    pub fn rules(&self) -> String {
        format!("{} {:#}", self.login_rules(), self.rights)
    }

    /// The user's line in `ACL LIST`.
    pub fn acl_line(&self) -> String {
        format!("user {} {} {}", self.name, self.login_rules(), self.rights)
    }

    fn login_rules(&self) -> String {
        let hashes: String = self.passwords.iter().map(|hash| format!(" #{hash}")).collect();
        Vec::from_iter(self.flags()).join(" ") + &hashes
    }

    /// What the leader checks a script's commands against; `None` if it allows all.
    pub fn for_scripts(&self) -> Option<ScriptUser> {
        (!self.rights.allows_everything()).then(|| self.for_scripts.clone())
    }

    /// Maps a caller's request id to one that no other user can reach, so that a retry never gets another's reply.
    ///
    /// The ids of `default` stay, unless they look scoped: its retries must be recognised while the first users are
    /// added (INV-6). Logs hold the result, so this mapping never changes.
    pub fn scope(&self, id: RequestId) -> RequestId {
        let mut session = id.session.to_be_bytes();
        if self.name == DEFAULT_USER && !session.starts_with(&SCOPED_MARK) {
            return id;
        }
        let mut hash = ring::digest::Context::new(&ring::digest::SHA256);
        hash.update(&session);
        hash.update(self.name.as_bytes());
        session[..4].copy_from_slice(&SCOPED_MARK);
        session[4..].copy_from_slice(&hash.finish().as_ref()[..12]);
        RequestId { session: u128::from_be_bytes(session), ..id }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHA256_OF_X: &str = "2d711642b726b04401627ca9fbac32f5c8530fb1903cc4db02258717921a4881";

    #[test]
    fn a_password_is_stored_salted_however_it_is_given() {
        let user = User::parse("a", &format!("on #{SHA256_OF_X} >x ~k +get")).unwrap();
        assert!(!user.rules().contains(SHA256_OF_X));
        assert_ne!(user.passwords(), User::parse("b", ">x").unwrap().passwords());
        let stored = User::parse("a", &user.rules()).unwrap();
        assert_eq!(stored, user);
        let [hash] = stored.passwords() else { panic!("one password") };
        assert!(!hash.matches(PasswordDigest::of(b"y")) && hash.matches(PasswordDigest::of(b"x")));
        assert!(stored.with_rules([&b"<x"[..]]).unwrap().passwords().is_empty());
    }

    #[test]
    fn no_error_repeats_a_password() {
        for rule in ["<hunter2", "#hunter2", "hunter2", "(>hunter2)", "(>hunter2", "+get >hunter2"]
        {
            let error = User::open_default().with_rules([rule.as_bytes()]).unwrap_err();
            assert!(!error.to_string().contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn no_user_can_name_the_request_id_of_another() {
        let id = RequestId { session: 7, sequence: 1 };
        let [a, b, default] = ["a", "b", "default"].map(|name| User::parse(name, "").unwrap());
        assert_eq!(default.scope(id), id);
        for other in [b, default] {
            assert_ne!(other.scope(id), a.scope(id));
            assert_ne!(other.scope(a.scope(id)), a.scope(id));
        }
    }
}
