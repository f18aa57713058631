//! Large requests and long entries, from level 3 on (docs/adr/0015-large-requests.md).
//!
//! A request may carry many megabytes, or take seconds to apply. It must neither exhaust a node's memory (INV-8) nor
//! delay heartbeats. So it reserves memory first, travels in small pieces, and runs outside the async runtime. A *long
//! entry* is a log entry that has the shard's request limits, instead of the small budgets of an ordinary entry.
//!
//! # From the socket to the reply
//!
//! A path starts with its crate and leaves out `src/`. A bare file name is in this folder.
//!
//! 1. **Reserve.** A request above 4 MiB reserves `LargeRequestMemory` (`base/spare_memory.rs`) before the front end
//!    buffers it (`front/resp/connection/large_input.rs`, `front/grpc/large_messages.rs`,
//!    `front/http/request/body.rs`).
//! 2. **Parse.** The request's future moves to a blocking thread (`front/heavy_polls.rs`). The front end checks the
//!    request against the limits in force (`core/types/limits/in_force.rs`).
//! 3. **Forward.** If another node leads the shard, a frame above 8 MiB travels there in fragments
//!    (`base/transport/fragments.rs`). That node counts the request against its own memory
//!    (`service/dispatch/forwarded.rs`).
//! 4. **Log the parts.** A write that is too large for one entry reserves the shard's one assembly
//!    (`raft/batcher/long_units.rs`). The leader logs its commands as parts of 256 KiB (`raft/batcher/part_writer.rs`,
//!    `core/codec/part_record.rs`). A part only stores bytes (`core/shard/assembly.rs`), so small writes pass between
//!    the parts. A long entry with their checksum follows: the *run entry*.
//! 5. **Apply.** A node applies one long entry at a time, on a blocking thread (`raft/apply/state_store.rs`,
//!    `raft/long_work.rs`). The machine joins the parts and runs their commands (`entries.rs`). It stores a string
//!    above 1 MiB as a tree (`paged_strings.rs`).
//! 6. **Wait.** Meanwhile the shard's other requests wait (`raft/apply/machine_lock.rs`), and heartbeats and status
//!    read a summary (`raft/apply/summary.rs`). The node announces its long work, so that all nodes extend the default
//!    deadlines of the waiting requests (`service/routing/busy_shards.rs`).
//! 7. **Reply.** The shard remembers a large reply until it is acknowledged or overdue
//!    (`core/shard/replies/large_reply.rs`, `core/shard/machine/replies/large.rs`). On its way to the client, the reply
//!    counts against a reply budget (`base/reply_budget.rs`).
//!
//! # Small requests with much work
//!
//! - **A write** that exceeds the budgets of an ordinary entry gets `NeedsLong` before it has any effect
//!   (`requests.rs`). The leader proposes it again as a long entry (`raft/batcher/long_units.rs`), which continues at
//!   step 5. Some steps of a transfer need a long entry too (`transfers.rs`).
//! - **A flush** with much work stays an ordinary entry, which each replica applies as in step 5
//!   (`core/shard/machine/commands/flush.rs`).
//! - **A `RESTORE`** of a large collection is built before its entry takes the lock (`prebuild.rs`).
//! - **A read** needs no entry. It takes handles on its values under the machine's lock
//!   (`core/shard/machine/read/late_answer.rs`). It then reserves memory, and builds its whole reply on a blocking
//!   thread (`raft/reads/late_answers.rs`, `raft/replica/large_reply.rs`).
//!
//! # When a step fails
//!
//! - **The memory does not become free in time.** The request is `Rejected`. A Redis connection stays open.
//! - **The leader changes before the run entry is proposed.** The write is `Rejected` (INV-5). The first entry of the
//!   new term drops the parts (`entries.rs`).
//! - **The caller leaves between two parts.** The leader logs an entry that drops them (`raft/batcher/part_writer.rs`).
//! - **The request exceeds a limit on work or memory.** Every replica refuses it alike, because the limits come from
//!   the log (`core/shard/machine/budgets/mod.rs`).

mod entries;
mod paged_strings;
pub(super) mod prebuild;
pub(super) mod requests;
mod transfers;
