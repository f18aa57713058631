//! The right that a request needs and its user lacks.

use std::fmt;

use crate::redis::row::KeyAccess;
use crate::types::{Error, Reason};

/// What a request does with a key, or a pattern allows. A request with neither, such as `EXISTS`, needs one of the two.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Access {
    pub reads: bool,
    pub writes: bool,
}

impl Access {
    pub const ANY: Access = Access { reads: false, writes: false };
    pub const READ: Access = Access { reads: true, writes: false };
    pub const WRITE: Access = Access { reads: false, writes: true };
    pub const BOTH: Access = Access { reads: true, writes: true };

    /// From the flags of a key specification.
    pub(super) fn of(flags: KeyAccess) -> Self {
        let writes = flags.iter().any(|flag| matches!(*flag, "update" | "insert" | "delete"));
        Access { reads: flags.contains(&"access"), writes }
    }

    pub(super) fn covers(self, needed: Access) -> bool {
        (self.reads || !needed.reads) && (self.writes || !needed.writes)
    }

    /// How a key pattern with this access begins.
    pub(super) fn prefix(self) -> &'static str {
        match self {
            Access::READ => "%R~",
            Access::WRITE => "%W~",
            _ => "~",
        }
    }
}

/// A way to copy all keys, which a user may have without `@admin`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CopyRight {
    Backup,
    Follow,
}

impl CopyRight {
    /// Its name in rules. No rule of Redis has it, and builds of level 2 accept and ignore it.
    pub fn name(self) -> &'static str {
        match self {
            CopyRight::Backup => "sync|backup",
            CopyRight::Follow => "sync|follow",
        }
    }
}

/// A missing right. Its text follows "has no permissions to".
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Denial {
    Command(&'static str),
    /// The key is shortened for messages.
    Key(String),
    /// A channel or a pattern, shortened too.
    Channel(String),
    /// The request covers the whole keyspace.
    AllKeys(Access),
    /// An order to the cluster.
    Admin,
}

impl Denial {
    /// The fields `reason` and `object` of `ACL LOG`.
    pub fn reason_and_object(&self) -> (&'static str, &str) {
        match self {
            Denial::Command(name) => ("command", name),
            Denial::Admin => ("command", "@admin"),
            Denial::Key(key) => ("key", key),
            Denial::Channel(name) => ("channel", name),
            Denial::AllKeys(_) => ("key", "*"),
        }
    }

    pub fn error(&self, user: &str) -> Error {
        Reason::PermissionDenied { detail: format!("User {user} has no permissions to {self}") }
            .into()
    }
}

impl fmt::Display for Denial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Denial::Command(name) => write!(f, "run the '{name}' command"),
            Denial::Key(key) => write!(f, "access the '{key}' key"),
            Denial::Channel(name) => write!(f, "access the '{name}' channel"),
            Denial::AllKeys(access) => write!(f, "access all keys ({}*)", access.prefix()),
            Denial::Admin => f.write_str("give orders to the cluster (@admin)"),
        }
    }
}
