//! All commands: writes, which go through the log ([`Command`]), and reads ([`Query`]).
//!
//! Commands come in families, one file each, and a family has the same name in every layer. This module defines a
//! command's keys, size, limits and encoding; `shard::machine::commands` applies it; `front::grpc::commands`,
//! `front::resp::commands` and the client crate expose it.
//!
//! A new command is a struct in its family's file and a row in the tables below. Compiler errors then point to the
//! remaining places.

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
pub use group::{Flush, RaiseVersions, SetLevel, SetLimit};
pub use keys::{CopyKey, Delete, Inspect};
pub use locks::{Lock, Renew, Unlock};
pub use migration::{Manifest, Migrate, MigrationStep, Part};
pub use scan::{Scan, Size, check_scan};
pub use strings::{Append, Get, GetRange, Set, SetRange};
pub use transaction::{Transaction, TransactionStep, Watch, level_of};

use self::body::{CommandBody, OVERHEAD_BYTES};
use self::fields::{CacheSettings, Limits, invalid};
use self::transaction::TAG as TRANSACTION;
use crate::types::wire::{self, get_u8, get_varint, put_varint};
use crate::types::{Error, Level};

/// What a command returns, so that the size of its reply can be bounded in advance.
enum Returns {
    /// The value of the command's key.
    Value,
    /// A few bytes; or values of several keys, which the command bounds itself.
    Outcome,
}

/// Declares an enum of commands. A row is `Variant(Struct) = tag, Returns;`. With `tag or second_tag`, the second tag
/// is written when the struct's `new_ttl_ms` is set, and that time to live precedes the fields. Tags are append only:
/// every log entry ever written must stay readable.
macro_rules! commands {
    (
        $(#[$enum_doc:meta])*
        $enum:ident, $what:literal {
            $($(#[$doc:meta])* $name:ident($body:ident) = $tag:tt $(or $new_tag:tt)?, $returns:ident;)+
        }
        $(unit {
            $($(#[$unit_doc:meta])* $unit:ident = $unit_tag:tt;)+
        })?
    ) => {
        $(#[$enum_doc])*
        #[derive(Clone, PartialEq, Eq, Debug)]
        pub enum $enum {
            $($(#[$doc])* $name($body),)+
            $($($(#[$unit_doc])* $unit,)+)?
        }

        impl $enum {
            /// The kind of operation, for metrics and spans.
            pub fn kind(&self) -> OperationKind {
                match self {
                    $($enum::$name(_) => OperationKind::$name,)+
                    $($($enum::$unit => OperationKind::$unit,)+)?
                }
            }

            /// The name in metrics and logs.
            pub fn name(&self) -> &'static str {
                self.kind().name()
            }

            /// The key, or the first of two; `None` if the command has no key of its own.
            pub fn key(&self) -> Option<&Bytes> {
                match self {
                    $($enum::$name(body) => body.key(),)+
                    $($($enum::$unit => None,)+)?
                }
            }

            /// The second key, which belongs to the same shard.
            pub fn target(&self) -> Option<&Bytes> {
                match self {
                    $($enum::$name(body) => body.target(),)+
                    $($($enum::$unit => None,)+)?
                }
            }

            /// The key whose value is returned, if any. For a transaction, ask its steps.
            pub fn returned_key(&self) -> Option<&Bytes> {
                let returns = match self {
                    $($enum::$name(_) => Returns::$returns,)+
                    $($($enum::$unit => Returns::Outcome,)+)?
                };
                match returns {
                    Returns::Value => self.key(),
                    Returns::Outcome => None,
                }
            }

            /// Bytes of the keys, the value and other variable-length fields.
            pub fn payload_bytes(&self) -> usize {
                match self {
                    $($enum::$name(body) => body.payload_bytes(),)+
                    $($($enum::$unit => 0,)+)?
                }
            }

            /// Upper bound of the encoded size.
            pub fn encoded_bytes(&self) -> usize {
                match self {
                    $($enum::$name(body) => body.encoded_bytes(),)+
                    $($($enum::$unit => OVERHEAD_BYTES,)+)?
                }
            }

            /// Appends the tag and the fields.
            ///
            /// # Panics
            /// If a field exceeds its limit: it could be logged but never decoded.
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
                    $($($enum::$unit => out.put_u8($unit_tag),)+)?
                }
            }

            /// Reads what `encode` wrote; keys and values share the input's buffer.
            ///
            /// # Errors
            /// If the input is malformed, or a field exceeds its limit.
            pub fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
                Ok(match get_u8(input, $what)? {
                    $($tag => $enum::$name(CommandBody::decode(input)?),)+
                    $($($new_tag => {
                        let new_ttl_ms = Some(get_varint(input, "time to live")?);
                        $enum::$name($body { new_ttl_ms, ..CommandBody::decode(input)? })
                    })?)+
                    $($($unit_tag => $enum::$unit,)+)?
                    tag => return Err(wire::Error::Tag { what: $what, tag: u64::from(tag) }),
                })
            }

            /// Checks all limits except those of the keys.
            fn check_body(&self, limits: &Limits) -> Result<(), Error> {
                match self {
                    $($enum::$name(body) => body.check(limits),)+
                    $($($enum::$unit => Ok(()),)+)?
                }
            }

            /// Copies this node's settings into the command before it is proposed.
            pub fn stamp(&mut self, limits: &Limits, cache: &CacheSettings) {
                match self {
                    $($enum::$name(body) => body.stamp(limits, cache),)+
                    $($($enum::$unit => {})+)?
                }
            }
        }
    };
}

commands! {
    /// A write.
    Command, "command" {
        /// Set a key.
        Set(Set) = 1, Outcome;
        /// Delete a key.
        Delete(Delete) = 2, Outcome;
        /// Change the byte limit of the group; the only way it ever changes.
        SetLimit(SetLimit) = 4, Outcome;
        /// Set a key and return its old value.
        GetSet(Set) = 5, Value;
        /// Delete a key and return its old value.
        GetDelete(Delete) = 6, Value;
        /// Change when a key expires. With `Expiry::Keep`, only mark it as recently used.
        Expire(Expire) = 7, Outcome;
        /// Like `Expire`, and return the value.
        GetExpire(Expire) = 8, Value;
        /// Add to an integer.
        Increment(Increment) = 9 or 26, Outcome;
        /// Add to a decimal number.
        IncrementFloat(IncrementFloat) = 10 or 27, Outcome;
        /// Append to a value.
        Append(Append) = 11 or 28, Outcome;
        /// Overwrite part of a value.
        SetRange(SetRange) = 12 or 29, Outcome;
        /// Apply several operations atomically.
        Transaction(Transaction) = TRANSACTION, Outcome;
        /// Acquire a lock.
        Lock(Lock) = 15, Outcome;
        /// Extend a lock.
        Renew(Renew) = 16, Outcome;
        /// Release a lock.
        Unlock(Unlock) = 17, Outcome;
        /// Set a key with a fill token.
        Fill(Fill) = 18, Outcome;
        /// Copy a key to another one, with its deadline.
        Copy(CopyKey) = 24, Outcome;
        /// Like `Copy`, and delete the source.
        Rename(CopyKey) = 25, Outcome;
        /// Remove every key of some slots.
        Flush(Flush) = 14, Outcome;
        /// A step of a migration of slots.
        Migrate(Migrate) = 30, Outcome;
        /// Raise the group's version counter.
        RaiseVersions(RaiseVersions) = 31, Outcome;
        /// Raise the group's level; the only way it ever changes.
        SetLevel(SetLevel) = 32, Outcome;
    }
    unit {
        /// Advance log time only (a read met a deadline between log time and the leader's clock).
        Tick = 3;
    }
}

commands! {
    /// One read of a shard. Reads enter the log only as steps of a transaction.
    Query, "query" {
        /// The value of a key.
        Get(Get) = 1, Value;
        /// A key's metadata: whether it exists, its length, version and deadline.
        Inspect(Inspect) = 2, Outcome;
        /// A part of the value.
        GetRange(GetRange) = 3, Value;
        /// Some keys of the group, in the order of their positions.
        Scan(Scan) = 4, Outcome;
        /// The number of live keys.
        Size(Size) = 5, Outcome;
    }
}

impl Command {
    /// Validates a client's command.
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

    /// The lowest level at which a group applies the command.
    #[inline]
    pub fn level(&self) -> Level {
        match self {
            Command::Set(set) | Command::GetSet(set) => set.condition.level(),
            Command::Delete(delete) | Command::GetDelete(delete) => delete.condition.level(),
            Command::Copy(copy) | Command::Rename(copy) => copy.condition.level(),
            Command::Transaction(transaction) => level_of(&transaction.watches, &transaction.steps),
            Command::Expire(_)
            | Command::GetExpire(_)
            | Command::Increment(_)
            | Command::IncrementFloat(_)
            | Command::Append(_)
            | Command::SetRange(_)
            | Command::Lock(_)
            | Command::Renew(_)
            | Command::Unlock(_)
            | Command::Fill(_)
            | Command::Flush(_)
            | Command::Migrate(_)
            | Command::SetLimit(_)
            | Command::RaiseVersions(_)
            | Command::SetLevel(_)
            | Command::Tick => Level::ONE,
        }
    }

    /// Whether the command may increase the shard's size.
    pub fn may_increase_size(&self) -> bool {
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
            | Command::SetLevel(_)
            | Command::Tick
            | Command::Flush(_) => false,
            Command::Migrate(migrate) => {
                matches!(migrate.step, MigrationStep::Begin | MigrationStep::Stage(_))
            }
            Command::Transaction(transaction) => {
                transaction.steps.iter().any(TransactionStep::may_increase_size)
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

    /// How many versions the command may assign, at least 1. It takes as many positions in a batch.
    pub fn positions(&self) -> usize {
        match self {
            Command::Transaction(transaction) => transaction.steps.len().max(1),
            _ => 1,
        }
    }
}

impl Query {
    /// Validates a client's query.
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
        /// The kind of an operation, as metrics and spans name it.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum OperationKind { $(#[doc = concat!("`", $name, "`.")] $kind),+ }

        impl OperationKind {
            /// All kinds, in the order of `as usize`.
            pub const ALL: &[OperationKind] = &[$(OperationKind::$kind),+];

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
    SetLevel = "set_level",
}

impl OperationKind {
    /// Whether a client can request the operation; only nodes propose the others.
    pub fn is_client_operation(self) -> bool {
        use OperationKind::{Migrate, RaiseVersions, SetLevel, SetLimit, Tick};
        !matches!(self, Tick | SetLimit | Migrate | RaiseVersions | SetLevel)
    }
}
