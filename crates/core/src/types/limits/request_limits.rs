//! How large one request may be (INV-8).
//!
//! Levels 1 and 2 have constants. From level 3 on, the controller decides the limits, and apply reads them from the log.
//! Decoders know no level, and use `RequestLimits::CEILING`.

use super::{
    FLAT_VALUE_BYTES_MAX, ORDINARY_ENTRY_STEPS_MAX, ORDINARY_MEMORY_BYTES_MAX,
    TRANSACTION_BYTES_MAX, TRANSACTION_REPLY_BYTES_MAX, TRANSACTION_WORK_BYTES_MAX,
};
use crate::types::Level;

/// A request may have one step for this many bytes of its limit.
const BYTES_PER_STEP: usize = 128;
/// A request may touch this many times its limit.
const WORK_FACTOR: usize = 16;
/// A request may allocate this many times its limit: a value is built beside its operands, or beside its log record.
const MEMORY_FACTOR: usize = 2;

/// The limits on one command, transaction or script.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RequestLimits {
    /// Longest string value. Only edits can build one above `request_bytes`.
    pub value_bytes: usize,
    /// Keys, values and arguments together; also the writes of a script.
    pub request_bytes: usize,
    /// Values in the replies of a request that goes through the log.
    pub reply_bytes: usize,
    /// Steps of a transaction, and keys of a call or script.
    pub steps: usize,
    /// Stored bytes that the request touches.
    pub work_bytes: usize,
    /// Bytes that the request allocates besides its arguments and replies, over all its steps and shards.
    pub memory_bytes: usize,
}

impl RequestLimits {
    /// The limits of levels 1 and 2. At level 3, a request within them takes the fast path.
    pub const SMALL: Self = RequestLimits {
        value_bytes: FLAT_VALUE_BYTES_MAX,
        request_bytes: TRANSACTION_BYTES_MAX,
        reply_bytes: TRANSACTION_REPLY_BYTES_MAX,
        steps: ORDINARY_ENTRY_STEPS_MAX,
        work_bytes: TRANSACTION_WORK_BYTES_MAX,
        // No limit. Sums cannot overflow.
        memory_bytes: usize::MAX / 4,
    };
    /// The limits from level 3 on, until the nodes have reported theirs. Part of the rules of apply.
    pub const DEFAULT: Self = Self::new(64 << 20, 128 << 20);
    pub const CEILING: Self = Self::new(512 << 20, 1 << 30);

    /// The limits that follow from two sizes. None that `SMALL` has is below its value there.
    pub const fn new(value_bytes: usize, request_bytes: usize) -> Self {
        let request_bytes = larger(request_bytes, Self::SMALL.request_bytes);
        RequestLimits {
            value_bytes: larger(value_bytes, Self::SMALL.value_bytes),
            request_bytes,
            reply_bytes: larger(request_bytes, Self::SMALL.reply_bytes),
            steps: request_bytes / BYTES_PER_STEP,
            work_bytes: larger(request_bytes.saturating_mul(WORK_FACTOR), Self::SMALL.work_bytes),
            memory_bytes: larger(request_bytes.saturating_mul(MEMORY_FACTOR), value_bytes)
                .saturating_add(ORDINARY_MEMORY_BYTES_MAX),
        }
    }

    /// The limits in force at `level`.
    #[inline]
    pub fn at(self, level: Level) -> Self {
        if level.has_large_requests() { self } else { Self::SMALL }
    }
}

const fn larger(a: usize, b: usize) -> usize {
    if a > b { a } else { b }
}
