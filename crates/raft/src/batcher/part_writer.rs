//! Logs the commands of a large unit as parts (`codec::part_record`).
//!
//! A part changes nothing that a request can see. So parts bypass the batcher, whose entries pass between them, and
//! every failure here is `Rejected` (INV-5).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;
use prometheus::IntCounter;
use raftcache_base::runtime::heavy;
use raftcache_core::codec::part_record::{ShardEntry, encode_commands, part_bytes};
use raftcache_core::shard::assembly::checksum_with;
use raftcache_core::shard::machine::{EarlierGrowth, Machine};
use raftcache_core::types::limits::BATCH_WRITES_MAX;
use raftcache_core::types::{Command, Error, RequestLimits, Resource, TransactionStep, Write};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use crate::long_work::{ASSEMBLY_SHARES, LongWorkGuard, PartBudget};
use crate::replica::Replica;

/// Large units that wait for their shard's assembly.
const WAITING_UNITS_MAX: usize = 1024;
/// The log also gains capacity when its bound grows, which nothing signals.
const CAPACITY_RECHECK: Duration = Duration::from_millis(100);

const NEVER_CLOSED: &str = "the semaphore is never closed";

/// A leader's access to its shard's assembly.
#[derive(Debug)]
pub(super) struct PartWriter {
    replica: Replica<Machine>,
    /// One permit, held from the first part until the run entry is proposed. Waiters get it in order.
    assembly: Arc<Semaphore>,
    waiting: Semaphore,
    batch_bytes: IntCounter,
}

/// Writes whose commands are applied as parts. Keep it until their run entry is proposed.
pub(super) struct WrittenParts<'a> {
    pub(super) checksum: u64,
    _share: SemaphorePermit<'a>,
    _work: LongWorkGuard,
}

impl PartWriter {
    pub(super) fn new(replica: Replica<Machine>, batch_bytes: IntCounter) -> Self {
        let (assembly, waiting) = (Arc::new(Semaphore::new(1)), Semaphore::new(WAITING_UNITS_MAX));
        PartWriter { replica, assembly, waiting, batch_bytes }
    }

    fn budget(&self) -> &PartBudget {
        self.replica.long_work().parts()
    }

    pub(super) fn is_reserved(&self) -> bool {
        self.assembly.available_permits() == 0
    }

    pub(super) fn try_reserve(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.assembly).try_acquire_owned().ok()
    }

    /// Reserves the assembly. Callers get it in the order of their first polls.
    pub(super) async fn reserve(&self) -> Result<OwnedSemaphorePermit, Error> {
        let full = |_| Error::exhausted(Resource::ShardWrites, WAITING_UNITS_MAX);
        let _waiting = self.waiting.try_acquire().map_err(full)?;
        // A task that has spent tokio's budget would yield before it has a place.
        Ok(tokio::task::unconstrained(Arc::clone(&self.assembly).acquire_owned())
            .await
            .expect(NEVER_CLOSED))
    }

    /// The shard's request limits; `None` if its level has no parts. Migrations also run at such a level.
    pub(super) async fn limits(&self) -> Option<RequestLimits> {
        self.replica.machine_free().await;
        let limits = |machine: &Machine| {
            machine.level().has_large_requests().then(|| machine.request_limits())
        };
        self.replica.with_machine(limits)
    }

    /// Logs the commands of `writes`, which take about `bytes`, and waits until the parts are applied. The assembly must
    /// be reserved. If the future is dropped, the batcher cancels the parts.
    ///
    /// # Errors
    /// This replica does not lead, or not in the same term throughout.
    pub(super) async fn write(
        &self,
        writes: Vec<Write>,
        bytes: usize,
        limits: RequestLimits,
    ) -> Result<(Vec<Write>, WrittenParts<'_>), Error> {
        let own = self.replica.key().replica;
        let Some(leader) = self.replica.leader().filter(|leader| leader.replica == own) else {
            return Err(self.replica.not_leader());
        };
        let shares = bytes.div_ceil(limits.request_bytes / ASSEMBLY_SHARES).min(ASSEMBLY_SHARES);
        let write = async {
            let work = self.replica.begin_long_work();
            let share =
                self.budget().assembled.acquire_many(shares as u32).await.expect(NEVER_CLOSED);
            let (commands, writes) = heavy::run(move || (encode_commands(&writes), writes)).await;
            let checksum = self.propose_parts(commands.clone()).await?;
            heavy::run(move || drop(commands)).await;
            Ok((writes, WrittenParts { checksum, _share: share, _work: work }))
        };
        tokio::select! {
            biased;
            _ = self.replica.leader_changed(Some(leader)) => Err(self.replica.not_leader()),
            written = write => written,
        }
    }

    /// An upper bound of the logical bytes that `writes` add (`Machine::growth`). Pauses for other tasks and for apply.
    pub(super) async fn growth(&self, writes: &[Write]) -> u64 {
        self.replica.machine_free().await;
        if self.replica.with_machine(Machine::is_follower) {
            return self.replica.with_machine(|machine| machine.growth(writes));
        }
        let (mut earlier, mut growth) = (EarlierGrowth::default(), 0);
        for Write { command, .. } in writes {
            let Command::Transaction(transaction) = command else {
                growth += self
                    .replica
                    .with_machine(|machine| machine.growth_after(command, &mut earlier));
                continue;
            };
            for steps in transaction.steps.chunks(BATCH_WRITES_MAX) {
                growth += self.replica.with_machine(|machine| {
                    let commands = steps.iter().filter_map(TransactionStep::write);
                    commands.map(|step| machine.growth_after(step, &mut earlier)).sum::<u64>()
                });
                tokio::task::yield_now().await;
                self.replica.machine_free().await;
            }
        }
        growth
    }

    /// The logical bytes that the long entry of `writes` adds, if it edits record maps and may not fit the shard.
    pub(super) async fn measure_growth(&self, writes: &[Write]) -> Option<u64> {
        self.replica.machine_free().await;
        if !self.replica.with_machine(|machine| machine.needs_growth_probe(writes)) {
            return None;
        }
        let _working = self.replica.begin_long_work();
        // A probe may take all the memory of a request.
        let memory = Arc::clone(&self.budget().prebuilt)
            .acquire_many_owned(ASSEMBLY_SHARES as u32)
            .await
            .expect(NEVER_CLOSED);
        self.replica.machine_free().await;
        let probe = self.replica.with_machine(|machine| machine.growth_probe(writes));
        let writes = writes.to_vec();
        let (growth, _memory) = heavy::run(move || (probe.measure(&writes), memory)).await;
        Some(growth)
    }

    /// Builds the large collections that `writes` restore, while the shard serves other requests. Keep the result until
    /// their entry is applied.
    pub(super) async fn prebuild(&self, writes: &[Write]) -> Option<Box<dyn Send>> {
        self.replica.machine_free().await;
        let builder = self.replica.with_machine(|machine| machine.prebuilder(writes))?;
        let _working = self.replica.begin_long_work();
        let shares = builder.memory_shares(ASSEMBLY_SHARES) as u32;
        let memory = Arc::clone(&self.budget().prebuilt)
            .acquire_many_owned(shares)
            .await
            .expect(NEVER_CLOSED);
        Some(Box::new(heavy::run(move || (builder.build(), memory)).await))
    }

    /// Returns the checksum of the parts.
    async fn propose_parts(&self, mut commands: Bytes) -> Result<u64, Error> {
        let (mut in_flight, mut checksum, mut is_first) = (FuturesOrdered::new(), 0, true);
        loop {
            let permit = tokio::select! {
                biased;
                Some(result) = in_flight.next(), if !in_flight.is_empty() => {
                    // Whatever became of the part, no run entry follows it.
                    self.replica.conclude(result).map_err(|_| self.replica.not_leader())?;
                    continue;
                }
                permit = self.admit_part(), if !commands.is_empty() => permit,
                else => return Ok(checksum),
            };
            let bytes = commands.split_to(part_bytes().min(commands.len()));
            checksum = checksum_with(checksum, &bytes);
            let payload = ShardEntry::Part { is_first, bytes }.encode();
            is_first = false;
            self.batch_bytes.inc_by(payload.len() as u64);
            let answer = self.replica.submit(payload).await?;
            in_flight.push_back(async move {
                let _permit = permit;
                answer.await
            });
        }
    }

    async fn admit_part(&self) -> SemaphorePermit<'_> {
        while !self.replica.log_has_capacity() {
            let _elapsed = tokio::time::timeout(CAPACITY_RECHECK, self.replica.log_shrunk()).await;
        }
        self.budget().in_flight.acquire().await.expect(NEVER_CLOSED)
    }

    /// Proposes to drop parts whose writer has left. Only for the batcher, which calls it again a second later.
    pub(super) async fn cancel_abandoned(&self) {
        if self.replica.is_leader()
            && self.replica.with_machine(Machine::assembled_bytes) > 0
            && let Some(_reserved) = self.try_reserve()
            && let Err(error) = self.replica.submit(ShardEntry::Cancel.encode()).await
        {
            tracing::debug!(replica = %self.replica.key(), %error, "parts were not cancelled");
        }
    }
}
