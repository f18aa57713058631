//! Every command: what goes through the log ([`Command`]) and what only reads ([`Query`]).
//!
//! Commands come in families, one file each, and a family has the same name on every layer: here what a
//! command is, with its keys, size, limits and bytes; in `core::machine::commands` what it does; in
//! `front::grpc::commands`, `front::resp::commands` and `client` how it is asked for.
//!
//! A new command is a struct in the file of its family and a line in the table below. The compiler then
//! asks for the rest.

mod body;
mod counters;
mod expiry;
pub mod fields;
mod fills;
mod group;
mod keys;
mod locks;
mod migration;
mod scan;
mod strings;
mod transaction;

use bytes::{BufMut, Bytes, BytesMut};
pub use counters::{Increment, IncrementFloat};
pub use expiry::{Expire, ExpireCondition};
pub use fields::{Condition, Expiry, Value, ValueKind};
pub use fills::{Fill, FillAnswer, GetOrFill};
pub use group::{Flush, RaiseVersions, SetLimit};
pub use keys::{CopyKey, Delete, Inspect};
pub use locks::{Lock, Renew, Unlock};
pub use migration::{Manifest, Migrate, MigrationStep, Part};
pub use scan::{Scan, Size, check_scan};
pub use strings::{Append, Get, GetRange, Set, SetRange};
pub use transaction::{Transaction, TransactionStep, Watch};

use self::body::{Body, OVERHEAD_BYTES};
use self::fields::{CacheSettings, Limits, invalid};
use self::transaction::TAG as TRANSACTION;
use crate::types::Error;
use crate::types::wire::{self, get_u8, get_varint, put_varint};

/// What a command answers, for those who must know beforehand how much that can be.
enum Answers {
    /// The value of its key.
    Value,
    /// A few bytes; or values of several keys, bounded by its own rules.
    Outcome,
}

/// Each line is a command: its name, what it carries, its tag in the log, what it answers; `or` a second tag
/// under which a time to live for a key that it makes comes first. Tags are append only: what was written
/// once must be read for ever.
macro_rules! commands {
    (
        $(#[$enum_doc:meta])*
        $enum:ident, $what:literal {
            $($(#[$doc:meta])* $name:ident($body:ident) = $tag:tt $(or $new_tag:tt)?, $answers:ident;)+
        }
        $(alone {
            $($(#[$alone_doc:meta])* $alone:ident = $alone_tag:tt;)+
        })?
    ) => {
        $(#[$enum_doc])*
        #[derive(Clone, PartialEq, Eq, Debug)]
        pub enum $enum {
            $($(#[$doc])* $name($body),)+
            $($($(#[$alone_doc])* $alone,)+)?
        }

        impl $enum {
            /// Which operation it is, for metrics and spans.
            pub fn kind(&self) -> OperationKind {
                match self {
                    $($enum::$name(_) => OperationKind::$name,)+
                    $($($enum::$alone => OperationKind::$alone,)+)?
                }
            }

            /// Its name in metrics and logs.
            pub fn name(&self) -> &'static str {
                self.kind().name()
            }

            /// The key it works on, the first if there are two; `None` if it is not about one key.
            pub fn key(&self) -> Option<&Bytes> {
                match self {
                    $($enum::$name(body) => body.key(),)+
                    $($($enum::$alone => None,)+)?
                }
            }

            /// The other key it works on, of the same shard; `None` for what is about one key.
            pub fn target(&self) -> Option<&Bytes> {
                match self {
                    $($enum::$name(body) => body.target(),)+
                    $($($enum::$alone => None,)+)?
                }
            }

            /// The key whose value it answers, if it does (a transaction's are its steps').
            pub fn shown_key(&self) -> Option<&Bytes> {
                let answers = match self {
                    $($enum::$name(_) => Answers::$answers,)+
                    $($($enum::$alone => Answers::Outcome,)+)?
                };
                match answers {
                    Answers::Value => self.key(),
                    Answers::Outcome => None,
                }
            }

            /// Bytes of keys and value, or of what else has a length of its own.
            pub fn payload_bytes(&self) -> usize {
                match self {
                    $($enum::$name(body) => body.payload_bytes(),)+
                    $($($enum::$alone => 0,)+)?
                }
            }

            /// Upper bound of the encoded size.
            pub fn encoded_bytes(&self) -> usize {
                match self {
                    $($enum::$name(body) => body.encoded_bytes(),)+
                    $($($enum::$alone => OVERHEAD_BYTES,)+)?
                }
            }

            /// Appends it.
            ///
            /// # Panics
            /// If it is past a limit: it could be logged and never read again.
            pub fn encode(&self, out: &mut BytesMut) {
                match self {
                    $($enum::$name(body) => {
                        $(if let Some(ttl_ms) = body.new_ttl_ms {
                            out.put_u8($new_tag);
                            put_varint(out, ttl_ms);
                        } else)? {
                            out.put_u8($tag);
                        }
                        body.encode(out);
                    })+
                    $($($enum::$alone => out.put_u8($alone_tag),)+)?
                }
            }

            /// Reads what `encode` wrote; keys and values share the input's buffer.
            ///
            /// # Errors
            /// If the bytes are none of its, or past a limit.
            pub fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
                Ok(match get_u8(input, $what)? {
                    $($tag => $enum::$name(Body::decode(input)?),)+
                    $($($new_tag => {
                        let new_ttl_ms = Some(get_varint(input, "time to live")?);
                        $enum::$name($body { new_ttl_ms, ..Body::decode(input)? })
                    })?)+
                    $($($alone_tag => $enum::$alone,)+)?
                    tag => return Err(wire::Error::Tag { what: $what, tag: u64::from(tag) }),
                })
            }

            /// Its own limits; those of its keys aside.
            fn check_body(&self, limits: &Limits) -> Result<(), Error> {
                match self {
                    $($enum::$name(body) => body.check(limits),)+
                    $($($enum::$alone => Ok(()),)+)?
                }
            }

            /// Writes into it what the log is to know of this node's settings.
            pub fn stamp(&mut self, limits: &Limits, cache: &CacheSettings) {
                match self {
                    $($enum::$name(body) => body.stamp(limits, cache),)+
                    $($($enum::$alone => {})+)?
                }
            }
        }
    };
}

commands! {
    /// What a write does.
    Command, "command" {
        /// Set a key.
        Set(Set) = 1, Outcome;
        /// Delete a key.
        Delete(Delete) = 2, Outcome;
        /// Change the byte limit of the group; the only way it ever changes.
        SetLimit(SetLimit) = 4, Outcome;
        /// Set a key and answer the value it had.
        GetSet(Set) = 5, Value;
        /// Delete a key and answer the value it had.
        GetDelete(Delete) = 6, Value;
        /// Change when a key ends, or with `Expiry::Keep` only make it the most recent one.
        Expire(Expire) = 7, Outcome;
        /// The same, and answer the value.
        GetExpire(Expire) = 8, Value;
        /// Add to a whole number.
        Increment(Increment) = 9 or 26, Outcome;
        /// Add to a decimal number.
        IncrementFloat(IncrementFloat) = 10 or 27, Outcome;
        /// Put bytes behind a value.
        Append(Append) = 11 or 28, Outcome;
        /// Put bytes over a part of a value.
        SetRange(SetRange) = 12 or 29, Outcome;
        /// Several operations as one.
        Transaction(Transaction) = TRANSACTION, Outcome;
        /// Take a lock.
        Lock(Lock) = 15, Outcome;
        /// Hold a lock for longer.
        Renew(Renew) = 16, Outcome;
        /// Give a lock back.
        Unlock(Unlock) = 17, Outcome;
        /// Set a key that its caller was asked to fill.
        Fill(Fill) = 18, Outcome;
        /// Copy a key to another one, with its deadline.
        Copy(CopyKey) = 24, Outcome;
        /// The same, and the first one is gone.
        Rename(CopyKey) = 25, Outcome;
        /// Remove every key of some slots.
        Flush(Flush) = 14, Outcome;
        /// A step of a migration of slots.
        Migrate(Migrate) = 30, Outcome;
        /// Give higher versions from now on.
        RaiseVersions(RaiseVersions) = 31, Outcome;
    }
    alone {
        /// Advance log time only (a read met a deadline between log time and the leader's clock).
        Tick = 3;
    }
}

commands! {
    /// One read of a shard. Reads never enter the log, but for those inside a transaction.
    Query, "query" {
        /// The value of a key.
        Get(Get) = 1, Value;
        /// All but the value: whether the key exists, its length, version and deadline.
        Inspect(Inspect) = 2, Outcome;
        /// A part of the value.
        GetRange(GetRange) = 3, Value;
        /// Some keys of the group, in the order of their positions.
        Scan(Scan) = 4, Outcome;
        /// How many keys are alive.
        Size(Size) = 5, Outcome;
    }
}

impl Command {
    /// Refuses what a client may not ask for.
    ///
    /// # Errors
    /// `InvalidArgument` with the field and its limit.
    pub fn check(&self, limits: &Limits) -> Result<(), Error> {
        let Some(key) = self.key() else {
            return invalid("command", format!("{} is no operation of a client", self.name()));
        };
        limits.check_key(key)?;
        self.target().map_or(Ok(()), |target| limits.check_key(target))?;
        self.check_body(limits)
    }

    /// Whether a shard may hold more for it afterwards.
    pub fn may_add(&self) -> bool {
        match self {
            Command::Delete(_)
            | Command::GetDelete(_)
            | Command::Expire(_)
            | Command::GetExpire(_)
            | Command::Renew(_)
            | Command::Unlock(_)
            | Command::Rename(_)
            | Command::SetLimit(_)
            | Command::RaiseVersions(_)
            | Command::Tick
            | Command::Flush(_) => false,
            Command::Migrate(migrate) => {
                matches!(migrate.step, MigrationStep::Begin | MigrationStep::Stage(_))
            }
            Command::Transaction(transaction) => {
                transaction.steps.iter().any(TransactionStep::may_add)
            }
            Command::Set(_)
            | Command::GetSet(_)
            | Command::Increment(_)
            | Command::IncrementFloat(_)
            | Command::Append(_)
            | Command::SetRange(_)
            | Command::Lock(_)
            | Command::Fill(_)
            | Command::Copy(_) => true,
        }
    }

    /// How many versions it may give: its share of the positions of a batch, at least 1.
    pub fn positions(&self) -> usize {
        match self {
            Command::Transaction(transaction) => transaction.steps.len().max(1),
            _ => 1,
        }
    }
}

impl Query {
    /// Refuses what a client may not ask for.
    ///
    /// # Errors
    /// `InvalidArgument` with the field and its limit.
    pub fn check(&self, limits: &Limits) -> Result<(), Error> {
        self.key().map_or(Ok(()), |key| limits.check_key(key))?;
        self.check_body(limits)
    }
}

macro_rules! kinds {
    ($($kind:ident = $name:literal,)+) => {
        /// Which operation it is, as metrics and spans name it.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum OperationKind { $(#[doc = concat!("`", $name, "`.")] $kind),+ }

        impl OperationKind {
            /// Every one, in the order of `as usize`.
            pub const ALL: &[OperationKind] = &[$(OperationKind::$kind),+];

            /// Its name.
            pub fn name(self) -> &'static str {
                match self {
                    $(OperationKind::$kind => $name,)+
                }
            }
        }
    };
}

kinds! {
    Get = "get",
    Set = "set",
    Delete = "delete",
    Inspect = "inspect",
    GetRange = "get_range",
    GetSet = "get_set",
    GetDelete = "get_delete",
    Expire = "expire",
    GetExpire = "get_expire",
    Increment = "increment",
    IncrementFloat = "increment_float",
    Append = "append",
    SetRange = "set_range",
    Multi = "multi",
    Transaction = "transaction",
    Scan = "scan",
    Size = "size",
    Flush = "flush",
    Copy = "copy",
    Rename = "rename",
    Lock = "lock",
    Renew = "renew",
    Unlock = "unlock",
    GetOrFill = "get_or_fill",
    Fill = "fill",
    Tick = "tick",
    SetLimit = "set_limit",
    Migrate = "migrate",
    RaiseVersions = "raise_versions",
}

impl OperationKind {
    /// Whether a client can ask for it; the rest only nodes put into the log.
    pub fn is_of_clients(self) -> bool {
        use OperationKind::{Migrate, RaiseVersions, SetLimit, Tick};
        !matches!(self, Tick | SetLimit | Migrate | RaiseVersions)
    }
}
