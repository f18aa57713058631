//! Blocking commands, for all protocols (docs/adr/0023-blocking.md).
//!
//! A blocked client waits at its own node, and the leaders of its keys tell that node when to send an ordinary pop. Waits
//! are not replicated. Only the log decides who gets an element, so a lost or wrong wake-up costs only time. [`Waiters`]
//! holds a node's part of both sides.
//!
//! # From `BLPOP` to its reply
//!
//! A path starts with its crate and leaves out `src/`. A bare file name is in this folder.
//!
//! 1. **Parse.** The front end finds the keys and the timeout (`core/redis/blocking_command.rs`), and drives one [`Waiter`]
//!    (`front/resp/pipeline/block.rs` for Redis clients, `front/generic_call.rs` for the others).
//! 2. **Check.** The waiter checks its keys at their leaders (`waiter.rs`). A remote leader
//!    gets a peer frame (`core/types/waiting.rs`, `core/codec/wait_frames.rs`, `node/handler.rs`).
//! 3. **Queue.** The leader queues the waiter by age (`wait_list.rs`). It reads the keys only after that, so it misses no
//!    change (`waiters.rs`). A place expires unless its node renews it (`waiters/renewals.rs`). After a failed renewal,
//!    the waiters' checks fill the queues of a new leader.
//! 4. **Wake.** Apply reports a changed key (`raft/key_watches.rs`). A waiter has its turn if the key holds more elements
//!    than all older waiters want. The leader then sends a notice to the waiter's node (`waiters.rs`). It
//!    does so as soon as a push is queued, if the waiter has all its keys in one shard and no caller's request id. Such a
//!    waiter pops at once. Another waiter on several keys first finds its key by a check without a barrier.
//! 5. **Pop.** [`Waiter::next`] returns the pop, and the front end runs it like any write
//!    (`service/dispatch/dispatcher.rs`). The shard remembers the reply (`core/shard/machine/replies/pops.rs`). If
//!    another client was faster or the push failed, [`Waiter::finish`] resumes the wait. Under a caller's request id it
//!    replies nil instead, because an id has only one reply.
//! 6. **Deliver.** The front end confirms the delivery of the reply (`front/resp/pipeline/pop_delivery.rs`,
//!    `base/caller/delivery.rs`). The node then lets the shard forget the reply
//!    (`service/dispatch/acknowledger.rs`). A gRPC caller with a request id acknowledges the reply with a receipt
//!    (`front/grpc/receipts.rs`).
//!
//! `XREAD` waits in the same way, but ends with a read, so its waiters take nothing from each other.
//!
//! A wait for a lock takes the same steps, with a `Lock` in place of the pop (`waiter/lock_attempts.rs`). An `Unlock` that is
//! queued wakes the first waiter, as does the lock's removal or expiry (`waiters/locks.rs`). The leader makes every other `Lock`
//! give way to that waiter (`raft/key_watches/locks.rs`).
//!
//! # When no element reaches the client
//!
//! - **The timeout passes.** The reply is nil, but only after a linearizable read has found the keys empty (INV-1).
//! - **The elements expire before the pop.** The reply is nil
//!   (`core/shard/machine/expired/queues.rs`).
//! - **The node stops, or a shard is silent for `OUTAGE_MAX`.** The wait ends with a `Rejected` error.
//! - **The client leaves while it waits.** Dropping the waiter gives up its places.
//! - **The client leaves during the pop, or the outcome is `Unknown`.** The node logs `PutBack`
//!   (`service/dispatch/abandoned_pops.rs`, `core/redis/pops.rs`). The shard adds the elements of the remembered reply
//!   again (`core/shard/machine/commands/put_back.rs`), unless the key was deleted since
//!   (`core/shard/replies/popped_keys.rs`). A pop under a caller's request id is never put back, because a retry can
//!   fetch its reply (INV-6).
//!
//! # What a client can observe
//!
//! - Clients that wake together pop in any order. `$` in `XREAD` is fixed when the wait begins.
//! - A key of another type counts as empty. A consumer gets `WRONGTYPE`, or `NOGROUP` if its group is gone.
//! - A consumer checks for unread entries, so an `XGROUP SETID` that moves the group back wakes it, unlike in Redis.
//!   It gets fewer entries than `COUNT` if more would exceed a limit. Under a caller's request id, that is an error.
//! - At a node with 32 or more blocked clients, a timeout of 1 s or more ends up to 100 ms late, as in Redis. A command
//!   that repeats one that has just timed out there may see the types of its keys up to 1 s late.
//! - Revoked rights give `NOPERM` within about a second, before any pop.
//! - Admission, rate limits, latency metrics and the slow log count only the pop or the final read.

mod step_results;
mod wait_list;
mod waiter;
mod waiters;

pub use waiter::{WaitOptions, WaitStep, Waiter};
pub use waiters::Waiters;

#[cfg(test)]
mod tests;
