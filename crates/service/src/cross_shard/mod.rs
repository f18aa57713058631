//! The coordinator of requests over several shards (INV-9, docs/adr/0019-cross-shard.md).
//!
//! The [`Coordinator`] pauses the writes of the shards, runs a batch of requests, and commits their effects in two log
//! rounds. It stores nothing: the votes in the shards' logs decide. So two coordinators at once are slow but safe.
//!
//! # From a request to its reply
//!
//! A path starts with its crate and leaves out `src/`. A bare file name is in this folder.
//!
//! 1. **Route.** A request comes here if it cannot be split by shard, or if `resp.cross_shard` makes it atomic
//!    (`front/cross_shard.rs`). Its node sends it to the leader of the cluster's lowest shard that has one, and retries under
//!    one request id (`service/dispatch/dispatcher/spanning.rs`). `MGET` and `EXISTS` rarely need a batch
//!    (`service/dispatch/baseline_reads.rs`). `KEYS` and `DBSIZE` need one beside writes (`service/dispatch/fan_out/listing.rs`).
//! 2. **Queue.** The coordinator queues the request (`coordinator.rs`). The next batch takes it with others (`batch.rs`).
//!    After a batch with a large reply, the small requests go first (`small_requests.rs`).
//! 3. **Hold.** The batch asks each shard's leader for a hold (`holds.rs`, `leaders.rs`, `raft/cross_shard/message.rs`,
//!    `raft/shard_group/participant.rs`). The leader stops proposing and names its log index (`raft/batcher/holds.rs`).
//!    A hold is not logged, and lapses unless the coordinator renews it.
//! 4. **Run.** One thread runs the requests in order (`runner_thread.rs`, `core/shard/machine/cross_shard/batch_runner.rs`).
//!    They write to an overlay of each shard, on a local replica or at the leader (`raft/cross_shard/overlay.rs`). The
//!    overlay checks every limit, because `Finish` cannot refuse.
//! 5. **Prepare.** Each shard logs its effects in a `Prepare` (`commit.rs`). It votes no if any entry other than a part
//!    followed the held index (`core/shard/machine/commands/batch_record.rs`). A prepared shard locks the used slots
//!    (`core/shard/machine/slot_locks.rs`). Their writes and linearizable reads wait (`raft/batcher/turns.rs`,
//!    `raft/shard_group/locked_reads.rs`).
//! 6. **Finish.** The batch commits if all shards have prepared (`core/shard/batch_ledger.rs`). Each shard logs `Finish`,
//!    which applies or drops the effects and unlocks the slots. A batch with only one shard skips this round.
//! 7. **Reply.** The coordinator answers once every shard has committed (`commit.rs`). The slot of a request's first key
//!    remembers the reply for a retry (`core/shard/machine/replies/anchored.rs`).
//!
//! A batch that changes nothing skips steps 5 and 6: its leaders confirm their holds, and log nothing (`unlogged.rs`).
//!
//! A `RENAME` or `COPY` of a large value leaves its batch at step 4. It is queued again once the target shard has the value
//! (`transfers.rs`, `core/shard/machine/commands/value_transfer.rs`).
//!
//! # When a step fails
//!
//! - **A shard grants no hold.** The requests that need it are `Rejected`, and their nodes retry. Later batches refuse that
//!   shard until a probe gets a hold (`health.rs`).
//! - **A vote is missing.** The coordinator asks with `Inquire`, whose log entry makes a late `Prepare` fail. A timeout
//!   never aborts a batch: the outcome of its requests is `Unknown`.
//! - **The coordinator is silent.** A prepared leader collects the votes and finishes (`raft/cross_shard/recovery.rs`).
//! - **A batch stays undecided.** Once it is overdue, its shards grant holds beside it and report its locks. Only the
//!   requests for those slots are refused and retried (`batch.rs`, docs/adr/0019-cross-shard.md).
//! - **A shard loses its majority.** The batch commits if a surviving shard has committed, and aborts once all survivors
//!   have recorded the loss. A retry whose remembered reply may be lost is `Unknown`, and does not run again (`losses.rs`).

mod batch;
mod commit;
mod coordinator;
mod cuts;
mod health;
mod holds;
mod leaders;
mod losses;
mod messages;
mod runner_thread;
mod small_requests;
mod transfers;
mod unlogged;

pub use self::coordinator::Coordinator;
pub(crate) use self::leaders::ShardLeaders;
