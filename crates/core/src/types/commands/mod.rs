//! All commands: writes, which go through the log ([`Command`]), and reads ([`Query`]).
//!
//! Commands come in families, one file each, and a family has the same name in every layer. This module defines a
//! command's keys, size, limits and encoding; `shard::machine::commands` applies it; `front::grpc::commands`,
//! `redis` and the client crate expose it. `internal` has the families that nodes build for themselves.
//!
//! A new Redis command needs nothing here: it is a row in `redis`, and is logged as a [`Call`].

mod body;
pub(super) mod calls;
mod counters;
mod expiry;
pub mod fields;
mod fills;
mod group;
mod internal;
mod keep;
mod keys;
mod locks;
mod operation_kind;
mod restore_piece;
mod scan;
mod scripts;
mod sequence;
mod source_policy;
mod strings;
pub mod tied_steps;
mod transaction;

pub use internal::acknowledge::Acknowledge;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
pub use calls::{Call, CallEffect, CallOrigin};
pub use counters::{Increment, IncrementFloat};
pub use expiry::{Expire, ExpireCondition};
pub use fields::{Condition, Expiry, Value, ValueKind};
pub use fills::{Fill, FillAnswer, GetOrFill, TokenAction};
pub use group::{Flush, FlushTarget, Overdraft, RaiseVersions, SetEviction, SetLevel, SetLimit};
pub use internal::batch_record::{
    AnchoredReply, CommitRecord, Prepare, PrepareBody, PreparedRequest, PreparedWrite, RoomCredit,
};
pub use internal::confirm_pops::ConfirmPops;
pub use internal::feed_lease::{FeedMode, RecordFeed};
pub use internal::following::{FollowedSource, Replicate, ShardRole};
pub use internal::inherit_ids::InheritIds;
pub use internal::last_change::LastChange;
pub use internal::list_locks::{HeldLock, ListLocks};
pub use internal::mark_used::MarkUsed;
pub use internal::migration::{Manifest, Migrate, MigrationStep, Part};
pub use internal::put_back::{PopSource, PopStep, PutBack};
pub use internal::put_value::{PutValue, WholeValue};
pub use internal::swap_databases::SwapDatabases;
pub use internal::value_transfer::{
    NeededTransfer, TransferRoute, TransferValue, ValueOrigin, ValuePage,
};
pub use keep::{Keep, TOKEN_BYTES_MAX, mark_transaction};
pub use keys::{CopyKey, Delete, Inspect};
pub use locks::{Lock, Renew, Unlock};
pub use operation_kind::OperationKind;
pub use restore_piece::RestorePiece;
pub use scan::{Scan, Size, check_scan};
pub use scripts::{Script, ScriptResult, ScriptSender, ScriptSettings, ScriptUser, StopCause};
pub use sequence::PrefixEnd;
pub use source_policy::SourcePolicy;
pub use strings::{Append, Get, GetRange, Set, SetRange};
pub use transaction::{Transaction, TransactionMode, TransactionStep, Watch, level_of};

use self::body::{CommandBody, Extended, OVERHEAD_BYTES};
use self::fields::{CacheSettings, Limits, invalid};
use self::internal::batch_record::BATCH_TAG;
use self::scripts::{RESULT_TAG as SCRIPT_RESULT, TIMED_RESULT_TAG};
use self::transaction::TAG as TRANSACTION;
use crate::types::compression::Codec;
use crate::types::database::key_level;
use crate::types::wire::{self, get_u8, get_varint, put_varint};
use crate::types::{Error, Level};

/// The first byte of an encoded `Command::Call`. The id of its row follows.
pub(crate) const CALL_TAG: u8 = 33;

/// What a command returns, so that the size of its reply can be bounded in advance.
enum Returns {
    /// The value of the command's key.
    Value,
    /// A few bytes; or values of several keys, which the command bounds itself.
    Outcome,
}

/// Declares an enum of commands. A row is `Variant(Struct) = tag, Returns;`. With `tag or second_tag`, the second tag
/// is written when the struct's `Extended::extension` is set. Tags are append only:
/// every log entry ever written must stay readable.
macro_rules! commands {
    (
        $(#[$enum_doc:meta])*
        $enum:ident, $what:literal {
            $($(#[$doc:meta])* $name:ident($body:ty) = $tag:tt $(or $new_tag:tt)?, $returns:ident;)+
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

            /// The key, or the first of several; `None` if the command has no key of its own.
            pub fn key(&self) -> Option<&Bytes> {
                match self {
                    $($enum::$name(body) => body.key(),)+
                    $($($enum::$unit => None,)+)?
                }
            }

            /// The keys after the first. They belong to the same shard.
            pub fn other_keys(&self) -> &[Bytes] {
                match self {
                    $($enum::$name(body) => body.other_keys(),)+
                    $($($enum::$unit => &[],)+)?
                }
            }

            /// All its own keys. For a transaction, ask its steps.
            pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
                self.key().into_iter().chain(self.other_keys())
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
                        $(if let Some(extension) = body.extension() {
                            out.put_u8($new_tag);
                            put_varint(out, extension);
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
                        let extension = get_varint(input, $what)?;
                        let mut body: $body = CommandBody::decode(input)?;
                        body.extend(extension)?;
                        $enum::$name(body)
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
        Set(Set) = 1 or 100, Outcome;
        /// Delete a key.
        Delete(Delete) = 2, Outcome;
        /// Change the byte limit of the group; the only way it ever changes.
        SetLimit(SetLimit) = 4, Outcome;
        /// Set a key and return its old value.
        GetSet(Set) = 5 or 101, Value;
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
        /// Remove the keys of some slots.
        Flush(Flush) = 14 or 37, Outcome;
        /// A step of a migration of slots.
        Migrate(Migrate) = 30, Outcome;
        /// Raise the group's version counter.
        RaiseVersions(RaiseVersions) = 31, Outcome;
        /// Raise the group's level; the only way it ever changes.
        SetLevel(SetLevel) = 32, Outcome;
        /// A Redis command that writes, by its row in the command table.
        Call(Arc<Call>) = CALL_TAG, Outcome;
        /// Run a script. The leader logs a `ScriptResult` in its place.
        Script(Box<Script>) = 34, Outcome;
        /// The writes and the reply of a script, or of a transaction with scripts.
        ScriptResult(Box<ScriptResult>) = SCRIPT_RESULT or TIMED_RESULT_TAG, Outcome;
        /// Change the eviction policy and the limit in entries.
        SetEviction(SetEviction) = 38, Outcome;
        /// Free the remembered replies of pops.
        Acknowledge(Acknowledge) = 39, Outcome;
        /// Restore a piece of a collection.
        RestorePiece(RestorePiece) = 40 or 102, Outcome;
        /// Start or continue to record the change feed.
        RecordFeed(RecordFeed) = 41, Outcome;
        /// Make the group a follower of another cluster, or end that.
        SetRole(Box<ShardRole>) = 42, Outcome;
        /// A part of an update from that cluster.
        Replicate(Replicate) = 43, Outcome;
        /// Take back a pop whose reply reached nobody.
        PutBack(Box<PutBack>) = 50, Outcome;
        /// A step in the commit of a cross-shard batch.
        CrossShard(Box<CommitRecord>) = BATCH_TAG, Outcome;
        /// Store the result of a command whose keys span shards.
        PutValue(Box<PutValue>) = 56 or 103, Outcome;
        /// Exchange the keys of two databases.
        SwapDatabases(SwapDatabases) = 57, Outcome;
        /// A step of a large value on its way to another shard.
        TransferValue(Box<TransferValue>) = 70, Outcome;
        /// Keep delivered pops from being put back.
        ConfirmPops(ConfirmPops) = 80, Outcome;
        /// Take over request ids of an earlier generation.
        InheritIds(Box<InheritIds>) = 81, Outcome;
    }
    unit {
        /// Advance log time only (a read met a deadline between log time and the leader's clock).
        Tick = 3;
        /// End the shard's busy script. The leader answers it: `Done`, or `NotFound` if there is none.
        KillScript = 36;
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
        Scan(Scan) = 4 or 7, Outcome;
        /// The number of live keys.
        Size(Size) = 5 or 8, Outcome;
        /// A Redis command that only reads, by its row in the command table.
        Call(Arc<Call>) = 6, Outcome;
        /// The log index of the last change of some keys.
        LastChange(Arc<LastChange>) = 9, Outcome;
        /// A key's metadata, for `STRLEN` and `OBJECT ENCODING`. Unlike `Inspect`, it ends the key's idle time, and has
        /// the encoding of a collection at every level.
        Length(Inspect) = 10, Outcome;
        /// The seconds since a key's last use, as `Answer::Size`; `Answer::Meta(None)` if it is absent. Only a leader
        /// knows them, so no log holds this query.
        IdleTime(Inspect) = 11, Outcome;
        /// Tells the leader which keys a follower has served.
        MarkUsed(MarkUsed) = 12, Outcome;
        /// A page of the held locks, with their owners.
        ListLocks(Box<ListLocks>) = 13, Outcome;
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
        self.other_keys().iter().try_for_each(|key| limits.check_key(key))?;
        self.check_body(limits)
    }

    /// The lowest level at which a group applies the command.
    #[inline]
    pub fn level(&self) -> Level {
        match self {
            Command::Set(set) | Command::GetSet(set) => {
                set.condition.level().max(key_level(&set.key)).max(set.value.kind.level())
            }
            Command::Fill(fill) => key_level(&fill.key).max(fill.value.kind.level()),
            Command::Delete(Delete { key, condition })
            | Command::GetDelete(Delete { key, condition }) => {
                condition.level().max(key_level(key))
            }
            Command::Copy(copy) | Command::Rename(copy) => {
                copy.condition.level().max(key_level(&copy.key)).max(key_level(&copy.to))
            }
            Command::Transaction(transaction) if transaction.is_sequence() => Level::SEQUENCES,
            Command::Transaction(transaction) => {
                level_of(&transaction.watches, &transaction.steps).max(transaction.mode.level())
            }
            Command::Call(call) => level_with_keys(call.level, &call.keys),
            Command::Script(script) if script.is_command() || script.is_function => {
                level_with_keys(Level::THREE, &script.keys)
            }
            Command::Script(script) => level_with_keys(Level::TWO, &script.keys),
            Command::RestorePiece(piece) => key_level(&piece.key).max(Level::TWO),
            Command::ScriptResult(result) if result.time_us.is_some() => Level::FOUR,
            Command::CrossShard(record) if record.body().is_some_and(PrepareBody::is_extended) => {
                Level::FOUR
            }
            Command::ScriptResult(_)
            | Command::KillScript
            | Command::Acknowledge(_)
            | Command::RecordFeed(_)
            | Command::SetRole(_)
            | Command::Replicate(_) => Level::TWO,
            Command::SetEviction(settings) => settings.level(),
            Command::Lock(lock) if lock.has_role() => Level::LOCK_WAITS,
            Command::Expire(Expire { key, .. })
            | Command::GetExpire(Expire { key, .. })
            | Command::Increment(Increment { key, .. })
            | Command::IncrementFloat(IncrementFloat { key, .. })
            | Command::Append(Append { key, .. })
            | Command::SetRange(SetRange { key, .. })
            | Command::Lock(Lock { key, .. })
            | Command::Renew(Renew { key, .. })
            | Command::Unlock(Unlock { key, .. }) => key_level(key),
            Command::ConfirmPops(_) => Level::POP_CONFIRMATIONS,
            Command::InheritIds(_) => Level::CALLER_IDS,
            Command::TransferValue(_) => Level::VALUE_TRANSFERS,
            Command::PutValue(put) if put.value.base().is_some() => Level::VALUE_TRANSFERS,
            Command::PutBack(_)
            | Command::CrossShard(_)
            | Command::PutValue(_)
            | Command::SwapDatabases(_) => Level::THREE,
            Command::Flush(flush) => flush.target.level(),
            Command::Migrate(_)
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
            | Command::KillScript
            | Command::Acknowledge(_)
            | Command::ConfirmPops(_)
            | Command::InheritIds(_)
            | Command::RecordFeed(_)
            | Command::SetEviction(_)
            | Command::SetRole(_)
            | Command::SwapDatabases(_)
            | Command::Flush(_) => false,
            // It returns what a pop has freed, and no limit may refuse that.
            Command::PutBack(_) => false,
            Command::CrossShard(record) => record.body().is_some_and(|body| body.growth_bytes > 0),
            Command::PutValue(put) => put.value != WholeValue::Absent,
            Command::TransferValue(step) => matches!(**step, TransferValue::Receive { .. }),
            // A listing, a flush or a swap.
            Command::Script(script) if script.is_command() && script.is_keyless => false,
            Command::Script(script) => !script.read_only,
            Command::Call(call) => call.effect.may_increase_size(),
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
            | Command::RestorePiece(_)
            | Command::ScriptResult(_)
            | Command::Replicate(_)
            | Command::Copy(_) => true,
        }
    }

    /// The scripts of the command: itself, or steps of its transaction.
    pub fn scripts(&self) -> impl Iterator<Item = &Script> {
        let steps = match self {
            Command::Transaction(transaction) => &transaction.steps[..],
            _ => &[],
        };
        let commands = std::iter::once(self).chain(steps.iter().filter_map(TransactionStep::write));
        commands.filter_map(|command| match command {
            Command::Script(script) => Some(&**script),
            _ => None,
        })
    }

    /// The calls of the command: itself, or steps of its transaction.
    pub fn calls(&self) -> impl Iterator<Item = &Call> {
        let (own, steps) = match self {
            Command::Call(call) => (Some(&**call), &[][..]),
            Command::Transaction(transaction) => (None, &transaction.steps[..]),
            _ => (None, &[][..]),
        };
        own.into_iter().chain(steps.iter().filter_map(TransactionStep::call))
    }

    pub fn has_script(&self) -> bool {
        self.scripts().next().is_some()
    }

    /// How many versions are set aside for the command, at least 1. It takes as many positions in a batch. Calls and
    /// scripts that write more take further versions as they go.
    pub fn positions(&self) -> usize {
        match self {
            Command::Transaction(transaction) => transaction.steps.len().max(1),
            _ => 1,
        }
    }
}

impl CacheSettings {
    /// Compresses the whole values that a checked command stores.
    pub fn compress(&self, command: &mut Command) {
        match command {
            _ if self.compression == Codec::Off => {}
            Command::Set(Set { value, .. })
            | Command::GetSet(Set { value, .. })
            | Command::Fill(Fill { value, .. })
                if value.data.len() >= self.compression_size_min =>
            {
                value.compress(self.compression);
            }
            Command::Transaction(transaction) => self.compress_steps(&mut transaction.steps),
            _ => {}
        }
    }

    pub fn compress_steps(&self, steps: &mut [TransactionStep]) {
        for step in steps {
            if let TransactionStep::Write(command) = step {
                self.compress(command);
            }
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

    /// Whether the query ends the idle time of its keys. As in Redis, `TTL`, `TYPE` and `EXISTS` do not.
    #[inline]
    pub fn is_use(&self) -> bool {
        matches!(self, Query::Get(_) | Query::GetRange(_) | Query::Call(_) | Query::Length(_))
    }

    /// The lowest level at which a group answers the query.
    #[inline]
    pub fn level(&self) -> Level {
        match self {
            Query::Call(call) => level_with_keys(call.level, &call.keys),
            Query::LastChange(_) => Level::THREE,
            Query::ListLocks(_) => Level::LOCK_LISTS,
            Query::Length(_) | Query::IdleTime(_) | Query::MarkUsed(_) => Level::IDLE_TIMES,
            Query::Get(Get { key })
            | Query::Inspect(Inspect { key })
            | Query::GetRange(GetRange { key, .. }) => key_level(key),
            Query::Scan(Scan { key_type: Some(of), .. }) => of.level().max(Level::TWO),
            Query::Scan(Scan { database, .. }) | Query::Size(Size { database, .. }) => {
                database.level()
            }
        }
    }
}

/// The lowest level from `least` on that has these stored keys.
fn level_with_keys(least: Level, keys: &[Bytes]) -> Level {
    keys.iter().map(|key| key_level(key)).fold(least, Level::max)
}

/// Makes `new_ttl_ms` the extension of these commands.
macro_rules! extended_by_ttl {
    ($($body:ty),+) => {$(
        impl Extended for $body {
            fn extension(&self) -> Option<u64> {
                self.new_ttl_ms
            }

            fn extend(&mut self, ttl_ms: u64) -> Result<(), wire::Error> {
                self.new_ttl_ms = Some(ttl_ms);
                Ok(())
            }
        }
    )+};
}

extended_by_ttl!(Increment, IncrementFloat, Append, SetRange);
