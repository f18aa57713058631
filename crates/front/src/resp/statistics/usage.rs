//! How often each command was called, and how long it took: `INFO commandstats` and `LATENCY HISTOGRAM`.

use std::time::Duration;

use raftcache_base::metrics::time_ledger::Effort;
use raftcache_core::redis::command_table;
use raftcache_core::redis::row::Run;

/// The number of latency buckets. As in Redis, the last one ends at about a second, and also counts all slower calls.
const BUCKETS: usize = 21;
/// About the time that a command of constant cost runs.
const CHEAP_NS: u64 = 2_000;

/// What is counted of one command.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(in crate::resp) struct Calls {
    /// Executed, successfully or not.
    pub(in crate::resp) calls: u64,
    /// From dispatch to reply. The commands of a batch share its time equally.
    pub(in crate::resp) time: Duration,
    /// The time that they ran in the shards.
    ran_ns: u64,
    /// Their equal share of the time in which no command of their batch ran.
    waited_ns: u64,
    /// Refused before anything was done: a wrong number of arguments, `MOVED`.
    pub(in crate::resp) rejected: u64,
    /// The calls that ran and were answered with an error.
    pub(in crate::resp) failed: u64,
    /// Calls by their time. Bucket `n` ends at 2^n microseconds.
    buckets: [u64; BUCKETS],
}

impl Calls {
    fn add(&mut self, other: &Calls) {
        self.calls += other.calls;
        self.time += other.time;
        self.ran_ns = self.ran_ns.saturating_add(other.ran_ns);
        self.waited_ns = self.waited_ns.saturating_add(other.waited_ns);
        self.rejected += other.rejected;
        self.failed += other.failed;
        for (own, other) in self.buckets.iter_mut().zip(&other.buckets) {
            *own = own.wrapping_add(*other);
        }
    }

    pub(in crate::resp) fn effort(&self) -> Effort {
        Effort { calls: self.calls, ran_ns: self.ran_ns, waited_ns: self.waited_ns }
    }

    /// The bound of the bucket that holds this quantile.
    pub(in crate::resp) fn quantile_us(&self, thousandths: u64) -> u64 {
        let rank = (self.calls * thousandths).div_ceil(1_000);
        self.cumulative().find(|(_, count)| *count >= rank).map_or(0, |(bound_us, _)| bound_us)
    }

    /// For each bucket with calls, its bound in microseconds and the number of calls up to that bound.
    pub(in crate::resp) fn cumulative(&self) -> impl Iterator<Item = (u64, u64)> {
        let used = self.buckets.iter().enumerate().filter(|(_, count)| **count > 0);
        used.scan(0, |total, (bucket, count)| {
            *total += count;
            Some((1 << bucket, *total))
        })
    }
}

/// The commands of one connection, or of all: few at a time, so that a search is short.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(in crate::resp) struct Usage {
    commands: Vec<(&'static str, Calls)>,
    /// The run times of the running batch that belong to one command. They count when their calls do.
    long_runs_ns: Vec<(&'static str, u64)>,
}

/// What a batch has counted of one command. The fields are those of [`Calls`].
#[derive(Debug, Default)]
pub(in crate::resp) struct BatchCalls {
    pub(in crate::resp) calls: u64,
    pub(in crate::resp) rejected: u64,
    pub(in crate::resp) failed: u64,
}

/// The commands of the running batch, whose time is not known yet.
#[derive(Debug, Default)]
pub(in crate::resp) struct BatchUsage {
    commands: Vec<(&'static str, BatchCalls)>,
    /// The time that its blocking commands have waited.
    excluded: Duration,
}

/// The counts of a command, by its name in the table.
#[inline]
fn counts_of<'a, T: Default>(
    commands: &'a mut Vec<(&'static str, T)>,
    command: &'static str,
) -> &'a mut T {
    let is_named = |name: &str| std::ptr::eq(name, command) || name == command;
    let at = commands.iter().position(|(name, _)| is_named(name)).unwrap_or_else(|| {
        commands.push((command, T::default()));
        commands.len() - 1
    });
    &mut commands[at].1
}

/// Whether the cost of a command does not grow with the data.
fn is_cheap(command: &str) -> bool {
    let row = command_table::find(command.as_bytes());
    row.is_none_or(|row| row.is_fast || row.name == "set" || matches!(row.run, Run::Server(_)))
}

impl BatchUsage {
    /// A shard runs the batch as one operation. So the time beyond `CHEAP_NS` a call goes to the commands that can be costly,
    /// if there are any. Returns the time for all calls to share.
    fn blame_costly(&self, usage: &mut Usage, calls: u64, ran_ns: u64) -> u64 {
        let costly = || self.commands.iter().filter(|(name, _)| !is_cheap(name));
        let shared_ns = ran_ns.min(calls * CHEAP_NS);
        let costly_calls = costly().map(|(_, own)| own.calls).sum();
        let Some(each_ns) = (ran_ns - shared_ns).checked_div(costly_calls) else { return ran_ns };
        for (name, own) in costly() {
            let counted = usage.of(name);
            counted.ran_ns = counted.ran_ns.saturating_add(each_ns * own.calls);
        }
        shared_ns
    }

    pub(in crate::resp) fn of(&mut self, command: &'static str) -> &mut BatchCalls {
        counts_of(&mut self.commands, command)
    }

    /// Leaves a wait out of the batch's time.
    pub(in crate::resp) fn exclude(&mut self, waited: Duration) {
        self.excluded += waited;
    }
}

impl Usage {
    /// What is counted of a command, by its name in the table.
    pub(in crate::resp) fn of(&mut self, command: &'static str) -> &mut Calls {
        counts_of(&mut self.commands, command)
    }

    /// The calls of all commands.
    pub(in crate::resp) fn calls(&self) -> u64 {
        self.commands.iter().map(|(_, calls)| calls.calls).sum()
    }

    pub(in crate::resp) fn on_long_run(&mut self, command: &'static str, ns: u64) {
        let sum = counts_of(&mut self.long_runs_ns, command);
        *sum = sum.saturating_add(ns);
    }

    /// Takes over what a batch counted, and leaves it empty. Its calls share `time` equally. They ran for
    /// `ran_ns` of it, besides the long runs.
    pub(in crate::resp) fn take_batch(
        &mut self,
        batch: &mut BatchUsage,
        time: Duration,
        mut ran_ns: u64,
    ) {
        let time = time.saturating_sub(std::mem::take(&mut batch.excluded));
        let time_ns = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        let calls = batch.commands.iter().map(|(_, own)| own.calls).sum::<u64>().max(1);
        let each_us = time_ns / calls / 1_000;
        let bucket = (each_us.next_power_of_two().ilog2() as usize).min(BUCKETS - 1);
        let mut waited_ns = time_ns.saturating_sub(ran_ns);
        while let Some((name, ns)) = self.long_runs_ns.pop() {
            waited_ns = waited_ns.saturating_sub(ns);
            let counted = self.of(name);
            counted.ran_ns = counted.ran_ns.saturating_add(ns);
        }
        if batch.commands.len() > 1 && ran_ns > calls * CHEAP_NS {
            ran_ns = batch.blame_costly(self, calls, ran_ns);
        }
        while let Some((name, own)) = batch.commands.pop() {
            let counted = self.of(name);
            counted.calls += own.calls;
            counted.rejected += own.rejected;
            counted.failed += own.failed;
            counted.buckets[bucket] += own.calls;
            counted.time += Duration::from_nanos(time_ns.saturating_mul(own.calls) / calls);
            counted.ran_ns = counted.ran_ns.saturating_add(ran_ns / calls * own.calls);
            counted.waited_ns = counted.waited_ns.saturating_add(waited_ns / calls * own.calls);
        }
    }

    /// The sum over all commands.
    pub(in crate::resp) fn effort(&self) -> Effort {
        let mut sum = Effort::default();
        self.commands.iter().for_each(|(_, calls)| sum += calls.effort());
        sum
    }

    pub(in crate::resp) fn add(&mut self, other: &Usage) {
        for (name, calls) in &other.commands {
            self.of(name).add(calls);
        }
    }

    /// Takes over what another counted, and leaves it empty.
    pub(in crate::resp) fn take(&mut self, other: &mut Usage) {
        self.add(other);
        other.commands.clear();
    }

    /// In the order of the names.
    pub(in crate::resp) fn sorted(mut self) -> Vec<(&'static str, Calls)> {
        self.commands.sort_unstable_by_key(|(name, _)| *name);
        self.commands
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_that_came_together_share_their_time() {
        let (mut usage, mut batch) = (Usage::default(), BatchUsage::default());
        batch.of("set").calls += 3;
        batch.of("get").calls += 1;
        batch.of("get").failed += 1;
        batch.of("del").rejected += 1;
        batch.exclude(Duration::from_micros(100));
        usage.take_batch(&mut batch, Duration::from_micros(500), 0);
        let mut all = Usage::default();
        all.of("get").calls += 1;
        all.take(&mut usage);
        assert_eq!(usage, Usage::default());
        let us = Duration::from_micros;
        let up_to_128_us = |count| std::array::from_fn(|at| if at == 7 { count } else { 0 });
        let expected = [
            ("del", Calls { rejected: 1, ..Calls::default() }),
            (
                "get",
                Calls {
                    calls: 2,
                    failed: 1,
                    time: us(100),
                    waited_ns: 100_000,
                    buckets: up_to_128_us(1),
                    ..Calls::default()
                },
            ),
            (
                "set",
                Calls {
                    calls: 3,
                    time: us(300),
                    waited_ns: 300_000,
                    buckets: up_to_128_us(3),
                    ..Calls::default()
                },
            ),
        ];
        assert_eq!(all.sorted(), expected);
    }

    #[test]
    fn the_costly_command_of_a_pipeline_gets_its_run_time() {
        let (mut usage, mut batch) = (Usage::default(), BatchUsage::default());
        for (command, calls) in [("get", 50), ("set", 49), ("sunionstore", 1)] {
            batch.of(command).calls += calls;
        }
        usage.take_batch(&mut batch, Duration::from_millis(40), 30_000_000);
        let ran_ns = ["get", "set", "sunionstore"].map(|command| usage.of(command).ran_ns);
        assert_eq!(ran_ns, [100_000, 98_000, 29_802_000]);
    }

    #[test]
    fn a_long_run_stays_with_its_command_and_is_nobodys_wait() {
        let (mut usage, mut batch) = (Usage::default(), BatchUsage::default());
        for (command, calls) in [("hgetall", 9), ("eval", 1)] {
            batch.of(command).calls += calls;
        }
        usage.on_long_run("eval", 280_000_000);
        usage.take_batch(&mut batch, Duration::from_millis(281), 0);
        assert_eq!(["hgetall", "eval"].map(|command| usage.of(command).ran_ns), [0, 280_000_000]);
        assert_eq!(usage.effort().waited_ns, 1_000_000);
    }

    #[test]
    fn buckets_are_cumulative_and_include_their_bound() {
        let (mut all, mut batch) = (Usage::default(), BatchUsage::default());
        for us in [0, 3, 4, 5, 60_000_000] {
            batch.of("get").calls += 1;
            all.take_batch(&mut batch, Duration::from_micros(us), 0);
        }
        let buckets: Vec<_> = all.of("get").cumulative().collect();
        assert_eq!(buckets, [(1, 1), (4, 3), (8, 4), (1 << 20, 5)]);
    }
}
