//! Idempotency keys: how a shard recognises the retry of a write (INV-6).

use std::num::NonZeroU32;
use std::time::Duration;

use bytes::Bytes;

use super::ids::RequestId;
use super::limits::{DEADLINE_MS_MAX, SESSION_IDLE_MS_MAX};
use super::wire;

/// How many times faster a group's age may advance than the caller's clock.
const AGE_RATE_MAX: u64 = 2;
/// How far the age may advance between the caller's clock reading and the proposal: a request is in transit for at most
/// its deadline.
const AGE_ON_THE_WAY_MS_MAX: u64 = AGE_RATE_MAX * DEADLINE_MS_MAX;

// A retry within the deadline never reaches back further than replies are remembered.
const _: () = assert!(2 * AGE_ON_THE_WAY_MS_MAX < SESSION_IDLE_MS_MAX);

/// A hash of the operation that an id names. A shard remembers an id with a fingerprint by itself, and refuses it for
/// another operation (`shard::replies::caller_ids`). An id without one relies on the window of its session.
pub type Fingerprint = NonZeroU32;

pub(crate) fn get_fingerprint(input: &mut Bytes) -> Result<Fingerprint, wire::Error> {
    let what = "fingerprint";
    Fingerprint::new(wire::get_u32(input, what)?).ok_or(wire::Error::Malformed { what })
}

/// A request id from a caller, and whether the operation is a retry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CallerRequestId {
    pub id: RequestId,
    pub sent: Sent,
    pub fingerprint: Option<Fingerprint>,
}

impl From<RequestId> for CallerRequestId {
    fn from(id: RequestId) -> Self {
        CallerRequestId { id, sent: Sent::Unspecified, fingerprint: None }
    }
}

/// Whether an operation was sent before under its request id.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Sent {
    First,
    /// A retry; the first attempt was this long ago.
    Before {
        /// Milliseconds, rounded up.
        ms: u64,
    },
    /// The caller does not say. Treated as a retry within the lifetime of a request id (`SESSION_IDLE_MS_MAX`).
    #[default]
    Unspecified,
}

impl Sent {
    /// The value for a retry that is sent `time` later.
    #[must_use]
    pub fn again_after(self, time: Duration) -> Sent {
        let later_ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX).saturating_add(1);
        match self {
            Sent::First => Sent::Before { ms: later_ms },
            Sent::Before { ms } => Sent::Before { ms: ms.saturating_add(later_ms) },
            Sent::Unspecified => Sent::Unspecified,
        }
    }

    /// Upper bound of how far a group's age has advanced since the first attempt; `None` for the first attempt.
    pub fn age_ms_max(self) -> Option<u64> {
        match self {
            Sent::First => None,
            Sent::Before { ms } => {
                Some(ms.saturating_mul(AGE_RATE_MAX).saturating_add(AGE_ON_THE_WAY_MS_MAX))
            }
            // A session that was dropped as idle was last used longer ago than this.
            Sent::Unspecified => Some(SESSION_IDLE_MS_MAX - 1),
        }
    }
}

/// Who assigned a request id. Each origin has its own memory of replies, so neither evicts the other's.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Origin {
    /// A node, for its own retries.
    Node,
    /// A caller.
    Caller,
}

/// Identifies a write across its retries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct IdempotencyKey {
    pub id: RequestId,
    /// The part of the request, as the index of its first operation. 0 for a whole request.
    pub part: u16,
    pub origin: Origin,
    /// Upper bound of how far the group's age has advanced since the first attempt, milliseconds; `None` for the first
    /// attempt.
    pub age_ms_max: Option<u64>,
    /// Invariant: only for `Origin::Caller`. Level 6.
    pub fingerprint: Option<Fingerprint>,
}

impl From<RequestId> for IdempotencyKey {
    /// The first attempt of a node's whole request.
    fn from(id: RequestId) -> Self {
        IdempotencyKey { id, part: 0, origin: Origin::Node, age_ms_max: None, fingerprint: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retry_tells_how_much_age_may_have_passed() {
        assert_eq!(Sent::First.age_ms_max(), None);
        assert_eq!(Sent::Before { ms: 0 }.age_ms_max(), Some(120_000));
        assert_eq!(Sent::Before { ms: 1_500 }.age_ms_max(), Some(123_000));
        assert_eq!(Sent::Before { ms: u64::MAX }.age_ms_max(), Some(u64::MAX));
        assert_eq!(Sent::Unspecified.age_ms_max(), Some(599_999));
    }
}
