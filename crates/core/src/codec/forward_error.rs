//! An `Error` inside an answer to forwarded operations: every reason keeps its outcome (INV-5).

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use crate::text::units::time;
use crate::types::commands::StopCause;
use crate::types::commands::fields::{get_option, put_option};
use crate::types::error::ReasonTag;
use crate::types::limits::FIELD_WORK;
use crate::types::reply::reply_record::get_slot;
use crate::types::wire::{self, Error};
use crate::types::{
    Error as Failure, GroupId, Level, LimitSetting, NodeId, Reason, Resource, RoutingEpoch,
};

/// Names that may stand in `Reason::InvalidArgument::field`. They are static strings in memory and text on the wire. A
/// peer's name that this version does not know is folded into the generic one, and stays in the problem's text.
const FIELDS: &[&str] = &[
    "request",
    "key",
    "value",
    "ttl",
    "expiry",
    "condition",
    "version",
    "session",
    "sequence",
    "request_id",
    "deadline",
    "consistency",
    "staleness",
    "limit",
    "command",
    "memory",
    "pattern",
    "count",
    "cursor",
    "operations",
    "delta",
    "offset",
    "owner",
    "token",
    "wait",
    "beta",
    "soft_ttl",
    "cost",
    FIELD_WORK,
];
const FIELD_GENERIC: &str = "request";

/// Appends an error.
pub fn put_error(out: &mut BytesMut, error: &Failure) {
    put_option(out, error.retry_after.map(time::millis));
    put_reason(out, &error.reason);
}

/// Reads an error.
pub fn get_error(input: &mut Bytes) -> Result<Failure, Error> {
    let retry_after = get_option(input, "forward.retry_after")?.map(Duration::from_millis);
    let reason = get_reason(input)?;
    // The node of the client checks all other settings before it forwards.
    let is_work = matches!(reason, Reason::InvalidArgument { field: FIELD_WORK, .. });
    Ok(Failure { reason, retry_after, exceeded: is_work.then_some(LimitSetting::Request) })
}

fn put_reason(out: &mut BytesMut, reason: &Reason) {
    out.put_u8(reason.tag() as u8);
    match reason {
        Reason::InvalidArgument { field, problem } => {
            wire::put_bytes(out, field.as_bytes());
            wire::put_bytes(out, problem.as_bytes());
        }
        Reason::NotLeader { group, leader } => {
            wire::put_varint(out, group.0.into());
            // Node ids begin at 1, so 0 is free for "not known".
            wire::put_varint(out, leader.map_or(0, |node| node.0));
        }
        Reason::NotOwner { epoch } => wire::put_varint(out, epoch.0),
        Reason::NoReplica { node, lost } => {
            wire::put_varint(out, node.0);
            out.put_u8(u8::from(*lost));
        }
        Reason::NoLeader { group } | Reason::ShardClosed { group } => {
            wire::put_varint(out, group.0.into())
        }
        Reason::NoQuorum { group, silent_ms } => {
            wire::put_varint(out, group.0.into());
            wire::put_varint(out, *silent_ms);
        }
        Reason::ResourceExhausted { what, limit } => {
            wire::put_bytes(out, what.text().as_bytes());
            wire::put_varint(out, *limit);
        }
        Reason::Lost { detail }
        | Reason::ReadFailed { detail }
        | Reason::Internal { detail }
        | Reason::UpgradeWaits { detail }
        | Reason::ScriptStopped { detail, .. }
        | Reason::PermissionDenied { detail }
        | Reason::ReadOnly { source_addrs: detail }
        | Reason::StorageFailed { detail } => wire::put_bytes(out, detail.as_bytes()),
        Reason::TooStale { age_ms, staleness_ms_max } => {
            wire::put_varint(out, *age_ms);
            wire::put_varint(out, *staleness_ms_max);
        }
        Reason::TooLarge { bytes, bytes_max } | Reason::ReplyTooLarge { bytes, bytes_max } => {
            wire::put_varint(out, *bytes);
            wire::put_varint(out, *bytes_max);
        }
        Reason::LevelTooLow { needed, level } => {
            wire::put_varint(out, needed.0.into());
            wire::put_varint(out, level.0.into());
        }
        Reason::CrossShard { shards } => wire::put_varint(out, *shards),
        Reason::ForeignKey { slot } => wire::put_varint(out, slot.0.into()),
        Reason::NotReady
        | Reason::Unauthenticated
        | Reason::WrongPassword
        | Reason::ProtectedMode
        | Reason::ScriptNotRun
        | Reason::Stopping
        | Reason::DeadlineBeforePropose
        | Reason::DeadlineAfterPropose
        | Reason::SessionExpired
        | Reason::NotInteger
        | Reason::Overflow
        | Reason::NotFloat
        | Reason::NotFinite
        | Reason::WrongKind
        | Reason::OutdatedToken
        | Reason::OutOfMemory
        | Reason::NoWallTime => {}
    }
}

fn get_reason(input: &mut Bytes) -> Result<Reason, Error> {
    const WHAT: &str = "forward.reason";
    let tag = wire::get_u8(input, WHAT)?;
    let tag = ReasonTag::from_u8(tag).ok_or(Error::Tag { what: WHAT, tag: tag.into() })?;
    let mut number = || wire::get_varint(input, WHAT);
    Ok(match tag {
        ReasonTag::InvalidArgument => invalid_argument(&get_text(input)?, get_text(input)?),
        ReasonTag::NotLeader => {
            let group = get_group(input)?;
            let leader = wire::get_varint(input, WHAT)?;
            Reason::NotLeader { group, leader: (leader != 0).then_some(NodeId(leader)) }
        }
        ReasonTag::NotOwner => Reason::NotOwner { epoch: RoutingEpoch(number()?) },
        ReasonTag::ScriptNotRun => Reason::ScriptNotRun,
        ReasonTag::ForeignKey => Reason::ForeignKey { slot: get_slot(input)? },
        ReasonTag::ScriptStopped => script_stopped(get_text(input)?),
        ReasonTag::NoLeader => Reason::NoLeader { group: get_group(input)? },
        ReasonTag::Unauthenticated => Reason::Unauthenticated,
        ReasonTag::WrongPassword => Reason::WrongPassword,
        ReasonTag::ProtectedMode => Reason::ProtectedMode,
        ReasonTag::PermissionDenied => Reason::PermissionDenied { detail: get_text(input)? },
        ReasonTag::ReadOnly => Reason::ReadOnly { source_addrs: get_text(input)? },
        ReasonTag::NotReady => Reason::NotReady,
        ReasonTag::ResourceExhausted => {
            let what = Resource::from_text(&get_text(input)?);
            Reason::ResourceExhausted { what, limit: wire::get_varint(input, WHAT)? }
        }
        ReasonTag::Stopping => Reason::Stopping,
        ReasonTag::DeadlineBeforePropose => Reason::DeadlineBeforePropose,
        ReasonTag::DeadlineAfterPropose => Reason::DeadlineAfterPropose,
        ReasonTag::Lost => Reason::Lost { detail: get_text(input)? },
        ReasonTag::ReadFailed => Reason::ReadFailed { detail: get_text(input)? },
        ReasonTag::TooStale => Reason::TooStale { age_ms: number()?, staleness_ms_max: number()? },
        ReasonTag::SessionExpired => Reason::SessionExpired,
        ReasonTag::TooLarge => Reason::TooLarge { bytes: number()?, bytes_max: number()? },
        ReasonTag::Internal => Reason::Internal { detail: get_text(input)? },
        ReasonTag::StorageFailed => Reason::StorageFailed { detail: get_text(input)? },
        ReasonTag::NotInteger => Reason::NotInteger,
        ReasonTag::Overflow => Reason::Overflow,
        ReasonTag::NotFloat => Reason::NotFloat,
        ReasonTag::NotFinite => Reason::NotFinite,
        ReasonTag::ReplyTooLarge => {
            Reason::ReplyTooLarge { bytes: number()?, bytes_max: number()? }
        }
        ReasonTag::CrossShard => Reason::CrossShard { shards: number()? },
        ReasonTag::WrongKind => Reason::WrongKind,
        ReasonTag::OutdatedToken => Reason::OutdatedToken,
        ReasonTag::ShardClosed => Reason::ShardClosed { group: get_group(input)? },
        ReasonTag::NoQuorum => {
            let group = get_group(input)?;
            Reason::NoQuorum { group, silent_ms: wire::get_varint(input, WHAT)? }
        }
        ReasonTag::LevelTooLow => Reason::LevelTooLow {
            needed: Level::decode(number()?)?,
            level: Level::decode(number()?)?,
        },
        ReasonTag::UpgradeWaits => Reason::UpgradeWaits { detail: get_text(input)? },
        ReasonTag::OutOfMemory => Reason::OutOfMemory,
        ReasonTag::NoWallTime => Reason::NoWallTime,
        ReasonTag::NoReplica => {
            let node = NodeId(wire::get_varint(input, WHAT)?);
            Reason::NoReplica { node, lost: wire::get_u8(input, WHAT)? != 0 }
        }
    })
}

fn invalid_argument(field: &str, problem: String) -> Reason {
    match FIELDS.iter().copied().find(|known| *known == field) {
        Some(field) => Reason::InvalidArgument { field, problem },
        None => {
            Reason::InvalidArgument { field: FIELD_GENERIC, problem: format!("{field}: {problem}") }
        }
    }
}

/// Only the description of a stop is on the wire. A script has no say in it.
fn script_stopped(detail: String) -> Reason {
    let cause = StopCause::described_by(&detail);
    Reason::ScriptStopped { cause: cause.unwrap_or(StopCause::Fault), detail }
}

fn get_group(input: &mut Bytes) -> Result<GroupId, Error> {
    wire::get_narrow(input, "forward.group").map(GroupId)
}

fn get_text(input: &mut Bytes) -> Result<String, Error> {
    wire::get_text(input, "forward.text")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Refusal;

    #[test]
    fn every_reason_of_the_table_decodes_as_it_was() {
        for reason in Reason::examples() {
            let mut out = BytesMut::new();
            put_reason(&mut out, &reason);
            let mut input = out.freeze();
            assert_eq!(get_reason(&mut input).unwrap(), reason);
            assert!(input.is_empty(), "{reason:?}");
        }
    }

    #[test]
    fn a_refusal_keeps_its_cause_and_its_setting_after_a_hop() {
        let stops = StopCause::ALL.map(|cause| Refusal::ScriptStopped { cause, limit: 5_000 });
        let work = [
            Refusal::TooMuchWork { bytes: 9, bytes_max: 5 },
            Refusal::ValuesTooLarge { bytes_max: 5 },
        ];
        for error in stops.into_iter().chain(work).map(Failure::from) {
            let mut out = BytesMut::new();
            put_error(&mut out, &error);
            assert_eq!(get_error(&mut out.freeze()).unwrap(), error);
        }
    }

    /// A resource that a peer did not recognize would lose its retry rule and its label.
    #[test]
    fn every_resource_is_the_same_after_a_hop() {
        for what in Resource::ALL.iter().copied() {
            let error = Failure::exhausted(what, 7);
            let mut out = BytesMut::new();
            put_error(&mut out, &error);
            assert_eq!(get_error(&mut out.freeze()).unwrap(), error);
        }
        assert_eq!(Resource::from_text("a limit of a newer build"), Resource::Unknown);
    }
}
