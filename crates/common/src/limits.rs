//! Limits that both sides of the public protocol enforce. `types::limits` in the core crate has the other limits, and
//! the assertions that relate them.

/// Longest string that is stored in one piece, bytes. Below level 3 no value is longer. From level 3 on, a longer
/// string is stored in pages, up to `limits.value_max`.
pub const VALUE_BYTES_MAX: usize = 1024 * 1024;
/// Most bytes of values that the reads of one request, or of one RESP command, may return. Further reads are refused: a
/// short request must not make a node hold gibibytes.
pub const READS_REPLY_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Replies remembered for one session.
pub const SESSION_REPLIES_MAX: usize = 128;
/// Largest gRPC message at a front end, bytes.
pub const MESSAGE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Requests in flight on one `Pipeline` stream.
pub const PIPELINE_IN_FLIGHT_MAX: usize = 1024;
/// Deadline of a request that sets none, milliseconds.
pub const DEADLINE_MS_DEFAULT: u64 = 5_000;
/// Longest deadline of a request, milliseconds; a longer one is shortened to this.
pub const DEADLINE_MS_MAX: u64 = 60_000;
