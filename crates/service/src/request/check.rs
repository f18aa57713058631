//! Validates and prepares an operation before it runs. Each command's own limits are in `types::commands`.

use raftcache_core::cluster::table::LinearizableReads;
use raftcache_core::shard::keyspace::slot_of_position;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::commands::check_scan;
use raftcache_core::types::commands::fields::{CacheSettings, Limits, invalid};
use raftcache_core::types::compression::Codec;
use raftcache_core::types::limits::FLAT_VALUE_BYTES_MAX;
use raftcache_core::types::validate::over_limit;
use raftcache_core::types::{
    Command, Condition, Consistency, Error, Query, RequestLimits, ShardOp, TransactionStep, Write,
};

use crate::request::{Multi, Operation};
use crate::safeguards::ServiceSafeguards as _;

/// `stamp` and `check`, with the node's settings lowered to the cluster's limits.
#[inline]
pub(crate) fn stamp_and_check(
    settings: &Limits,
    cache: &CacheSettings,
    cluster: impl FnOnce() -> RequestLimits,
    operation: &mut Operation,
) -> Result<(), Error> {
    let in_force;
    // No cluster lowers the limits that these two meet.
    let limits = match &*operation {
        Operation::Shard(ShardOp::Read { query: Query::Get(_), .. }) => settings,
        Operation::Shard(ShardOp::Write(Write { command: Command::Set(set), .. }))
            if set.value.data.len() <= FLAT_VALUE_BYTES_MAX
                && matches!(set.condition, Condition::Always)
                && !set.value.kind.is_compressed() =>
        {
            settings
        }
        _ => {
            in_force = settings.within(cluster());
            &in_force
        }
    };
    stamp(limits, cache, operation);
    check(limits, operation)
}

/// Refuses an operation that exceeds a limit.
///
/// # Errors
/// `InvalidArgument` with the field and its limit.
fn check(limits: &Limits, operation: &Operation) -> Result<(), Error> {
    match operation {
        Operation::Shard(ShardOp::Write(write)) => write.command.check(limits),
        Operation::Shard(ShardOp::Read { query, .. }) => check_query(limits, query),
        Operation::Shard(ShardOp::GetOrFill(ask)) => ask.check(limits),
        Operation::Multi(multi) => check_multi(limits, multi),
        Operation::Scan(scan) => check_scan(limits, scan.count, scan.pattern.as_ref()),
        Operation::Keys(keys) => check_scan(limits, 1, keys.pattern.as_ref()),
        Operation::Size { .. } | Operation::Flush { .. } | Operation::KillScripts => Ok(()),
    }
}

/// Copies into an operation the node's settings that applying it depends on.
fn stamp(limits: &Limits, cache: &CacheSettings, operation: &mut Operation) {
    match operation {
        Operation::Shard(ShardOp::Write(write)) => write.command.stamp(limits, cache),
        Operation::Multi(multi) => {
            for step in &mut multi.steps {
                if let TransactionStep::Write(command) = step {
                    command.stamp(limits, cache);
                }
            }
        }
        Operation::Shard(ShardOp::Read { .. } | ShardOp::GetOrFill(_))
        | Operation::Scan(_)
        | Operation::Keys(_)
        | Operation::Size { .. }
        | Operation::Flush { .. }
        | Operation::KillScripts => {}
    }
}

/// Compresses the values of a checked operation.
#[inline]
pub(crate) fn compress(cache: &CacheSettings, operation: &mut Operation) {
    if cache.compression == Codec::Off {
        return;
    }
    match operation {
        Operation::Shard(ShardOp::Write(write)) => cache.compress(&mut write.command),
        Operation::Multi(multi) => cache.compress_steps(&mut multi.steps),
        _ => {}
    }
}

/// Turns linearizable reads into lease reads if this node uses them. Otherwise they use the read index.
pub(crate) fn choose_read_mode(reads: LinearizableReads, operation: &mut Operation) {
    if let Operation::Multi(multi) = operation {
        keep_transaction_linearizable(multi);
    }
    if reads == LinearizableReads::Quorum {
        return;
    }
    let consistency = match operation {
        Operation::Shard(ShardOp::Read { consistency, .. })
        | Operation::Multi(Multi { consistency, .. })
        | Operation::Size { consistency, .. } => consistency,
        Operation::Scan(scan) => &mut scan.consistency,
        Operation::Keys(keys) => &mut keys.consistency,
        Operation::Shard(ShardOp::Write(_) | ShardOp::GetOrFill(_))
        | Operation::Flush { .. }
        | Operation::KillScripts => return,
    };
    if *consistency == Consistency::Linearizable {
        *consistency = Consistency::Lease;
    }
}

/// A transaction that only reads is linearizable too, whatever its caller allows for other reads (INV-9).
fn keep_transaction_linearizable(multi: &mut Multi) {
    let is_weak = multi.consistency.any_replica() || multi.consistency == Consistency::Unconfirmed;
    if is_weak && !multi.is_pipeline() && !is_disabled(Safeguard::ReadTransactionsAtLeader) {
        multi.consistency = Consistency::Linearizable;
    }
}

fn check_query(limits: &Limits, query: &Query) -> Result<(), Error> {
    if let Query::Scan(scan) = query
        && slot_of_position(scan.first) != slot_of_position(scan.last)
    {
        let (first, last) = (scan.first, scan.last);
        return invalid("cursor", format!("positions {first} and {last} are not of one slot"));
    }
    query.check(limits)
}

fn check_multi(limits: &Limits, multi: &Multi) -> Result<(), Error> {
    let operations =
        multi.steps.iter().map(TransactionStep::weight).sum::<usize>().max(multi.watches().len());
    let operations_max = limits.transaction_operations_max;
    if operations > operations_max {
        let problem = format!("are {operations}, at most {operations_max}");
        return Err(over_limit("operations", &problem, limits.operations_setting()));
    }
    let mut bytes = 0;
    for watch in multi.watches() {
        watch.check(limits)?;
        bytes += watch.payload_bytes();
    }
    for step in &multi.steps {
        match step {
            TransactionStep::Write(Command::Fill(_)) => {
                return invalid("operations", "fill goes alone".to_owned());
            }
            TransactionStep::Write(command) => command.check(limits)?,
            TransactionStep::Read(query) if query.key().is_none() => {
                return invalid("operations", format!("{} is not about one key", query.name()));
            }
            TransactionStep::Read(query) => query.check(limits)?,
        }
        bytes += step.payload_bytes();
    }
    let bytes_max = limits.transaction_size_max;
    if bytes > bytes_max {
        let problem = format!("have {bytes} bytes, at most {bytes_max}");
        return Err(over_limit("operations", &problem, limits.transaction_size_setting()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use raftcache_core::types::limits::{KEY_BYTES_MAX, TTL_MS_MAX};
    use raftcache_core::types::{
        Expire, ExpireCondition, Expiry, Increment, Reason, Set, Value, ValueKind,
    };

    use super::*;

    #[test]
    fn an_unconfirmed_read_stays_so_in_each_read_mode() {
        for reads in [LinearizableReads::Quorum, LinearizableReads::Lease] {
            let consistency = Consistency::Unconfirmed;
            let mut operation = Operation::Multi(Multi { consistency, ..Multi::default() });
            choose_read_mode(reads, &mut operation);
            assert!(
                matches!(operation, Operation::Multi(multi) if multi.consistency == consistency)
            );
        }
    }

    #[test]
    fn a_value_is_compressed_only_with_a_codec() {
        for compression in [Codec::Off, Codec::Lz4] {
            let cache = CacheSettings { compression, ..CacheSettings::default() };
            let mut operation = set(1, vec![0; 1_000], ValueKind::Bytes, Expiry::Never);
            compress(&cache, &mut operation);
            assert_eq!(operation.payload_bytes() < 1_000, compression == Codec::Lz4);
        }
    }

    fn set(key: usize, value: Vec<u8>, kind: ValueKind, expiry: Expiry) -> Operation {
        let value = Value { data: value.into(), kind };
        let key = Bytes::from(vec![b'k'; key]);
        let condition = Condition::Always;
        Command::Set(Set::new(key, value, expiry, condition)).into()
    }

    fn field(operation: &Operation) -> Option<&'static str> {
        let (settings, cache) = (&Limits::default(), &CacheSettings::default());
        match stamp_and_check(settings, cache, || RequestLimits::SMALL, &mut operation.clone())
            .err()?
            .reason
        {
            Reason::InvalidArgument { field, .. } => Some(field),
            other => panic!("{other}"),
        }
    }

    #[test]
    fn each_limit_names_its_field() {
        let (bytes, never) = (ValueKind::Bytes, Expiry::Never);
        assert_eq!(field(&set(1, vec![], bytes, never)), None);
        assert_eq!(field(&set(0, vec![], bytes, never)), None);
        assert_eq!(field(&set(KEY_BYTES_MAX, vec![], bytes, never)), None);
        assert_eq!(field(&set(KEY_BYTES_MAX + 1, vec![], bytes, never)), Some("key"));
        assert_eq!(field(&set(1, vec![0; FLAT_VALUE_BYTES_MAX], bytes, never)), None);
        assert_eq!(field(&set(1, vec![0; FLAT_VALUE_BYTES_MAX + 1], bytes, never)), Some("value"));
        assert_eq!(field(&set(1, vec![0xff], ValueKind::Text, never)), Some("value"));
        assert_eq!(field(&set(1, vec![], bytes, Expiry::AfterMs(0))), Some("ttl"));
        assert_eq!(field(&set(1, vec![], bytes, Expiry::AfterMs(TTL_MS_MAX))), None);
        assert_eq!(field(&set(1, vec![], bytes, Expiry::AfterMs(TTL_MS_MAX + 1))), Some("ttl"));
    }

    /// Every protocol comes through here, alone and in transactions.
    #[test]
    fn what_is_written_without_a_time_to_live_gets_the_default() {
        let key = || Bytes::from_static(b"k");
        let value = || Value { data: Bytes::new(), kind: ValueKind::Bytes };
        let condition = Condition::Always;
        let set = |expiry| Set::new(key(), value(), expiry, condition.clone());
        let increment = |new_ttl_ms| Increment { key: key(), delta: 1, new_ttl_ms };
        let persist =
            Expire { key: key(), expiry: Expiry::Never, condition: ExpireCondition::IfSome };
        let cases = [
            (Command::Set(set(Expiry::Never)), Command::Set(set(Expiry::AfterMs(5)))),
            (Command::GetSet(set(Expiry::Never)), Command::GetSet(set(Expiry::AfterMs(5)))),
            (Command::Set(set(Expiry::Keep)), Command::Set(set(Expiry::KeepOrAfterMs(5)))),
            (Command::Set(set(Expiry::AtMs(7))), Command::Set(set(Expiry::AtMs(7)))),
            (Command::Increment(increment(None)), Command::Increment(increment(Some(5)))),
            (Command::Expire(persist.clone()), Command::Expire(persist)),
        ];
        let of = |default_ttl_ms| CacheSettings {
            default_ttl: Duration::from_millis(default_ttl_ms),
            ..CacheSettings::default()
        };
        for (asked, logged) in cases {
            assert_eq!(stamped(&asked, &of(0)), [asked.clone(), asked.clone()], "0 is none");
            assert_eq!(stamped(&asked, &of(5)), [logged.clone(), logged]);
        }
    }

    /// The command alone, and as a step of several.
    fn stamped(command: &Command, cache: &CacheSettings) -> [Command; 2] {
        let steps = vec![TransactionStep::Write(command.clone())];
        let several = Operation::Multi(Multi::transaction(Vec::new(), steps));
        [command.clone().into(), several].map(|mut operation| {
            stamp(&Limits::default(), cache, &mut operation);
            match operation {
                Operation::Shard(ShardOp::Write(write)) => write.command,
                Operation::Multi(multi) => match &multi.steps[..] {
                    [TransactionStep::Write(command)] => command.clone(),
                    other => panic!("{other:?}"),
                },
                other => panic!("{other:?}"),
            }
        })
    }
}
