//! What a history says of throughput, latency and availability.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::history::{Fault, History, Operation, Outcome, Protocol, UPGRADED_US, WORK_UNTIL_US};

/// How operations ended.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Ends {
    /// Answered.
    pub ok: u64,
    /// Surely not applied.
    pub rejected: u64,
    /// Perhaps applied.
    pub unknown: u64,
}

impl Ends {
    fn add(&mut self, outcome: &Outcome) {
        match outcome {
            Outcome::Ok(_) => self.ok += 1,
            Outcome::Rejected(_) => self.rejected += 1,
            Outcome::Unknown(_) => self.unknown += 1,
        }
    }
}

/// A stretch of time.
#[derive(Clone, Default, Debug)]
pub struct Slice {
    /// The outcomes of the operations that ended in this slice.
    pub ends: Ends,
    /// Half of the answers came within this, microseconds; nothing if there was none.
    pub half_us: Option<u64>,
    /// The p99 latency.
    pub most_us: Option<u64>,
}

/// The longest time that a shard answered nothing although it was asked.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Gap {
    /// First call that was not answered at once.
    pub from_us: u64,
    /// The next answer to anybody.
    pub until_us: u64,
    /// The time between the two in which nobody wanted the shard.
    pub idle_us: u64,
}

impl Gap {
    /// How long somebody waited.
    pub fn length_us(&self) -> u64 {
        self.until_us - self.from_us - self.idle_us
    }

    /// Whether the fault stood in a part of it.
    pub fn during(&self, fault: &Fault) -> bool {
        fault.from_us <= self.until_us && self.from_us <= fault.until_us
    }
}

/// One shard.
#[derive(Clone, Default, Debug)]
pub struct Shard {
    /// From the beginning on.
    pub slices: Vec<Slice>,
    /// See [`Gap`].
    pub gap: Gap,
}

/// All of it.
#[derive(Clone, Debug)]
pub struct Numbers {
    /// When the last thing happened.
    pub end_us: u64,
    /// Length of a slice.
    pub slice_us: u64,
    /// From the beginning on.
    pub slices: Vec<Slice>,
    /// By number.
    pub shards: BTreeMap<u32, Shard>,
    /// The longest gap of any shard during each fault.
    pub faults: Vec<Gap>,
    /// Why operations failed, how often, and how often nothing was known.
    pub errors: BTreeMap<(String, String), Ends>,
}

/// Slices of a page: more cannot be told apart.
const SLICES: u64 = 150;
/// Shortest slice: below it there are too few operations in each.
const SLICE_US_MIN: u64 = 250_000;
/// A client wants a shard for this long after a failure, so the pauses in a series of refusals count as waiting.
const RETRY_US: u64 = 1_000_000;

/// When it ended for its caller.
fn ended(operation: &Operation) -> u64 {
    operation.return_us.unwrap_or(operation.call_us)
}

/// Until when its caller wanted the shard.
fn wanted_until(operation: &Operation) -> u64 {
    let retry_us = if matches!(operation.result, Outcome::Ok(_)) { 0 } else { RETRY_US };
    operation.return_us.map_or(u64::MAX, |return_us| return_us.saturating_add(retry_us))
}

impl Numbers {
    pub fn new(history: &History) -> Numbers {
        let ends = history.operations.iter().map(ended);
        let end_us =
            ends.chain(history.faults.iter().map(|fault| fault.until_us)).max().unwrap_or(0);
        let slice_us = (end_us / SLICES).max(SLICE_US_MIN);
        let mut numbers = Numbers {
            end_us,
            slice_us,
            slices: slices(&history.operations, slice_us, end_us),
            shards: BTreeMap::new(),
            faults: vec![Gap::default(); history.faults.len()],
            errors: BTreeMap::new(),
        };
        let mut by_shard: BTreeMap<u32, Vec<&Operation>> = BTreeMap::new();
        for operation in &history.operations {
            if let Some(number) = operation.shard {
                by_shard.entry(number).or_default().push(operation);
            }
            if let Outcome::Rejected(why) | Outcome::Unknown(why) = &operation.result {
                let protocol = operation.protocol.as_ref().map_or("".into(), Protocol::to_string);
                numbers.errors.entry((protocol, why.clone())).or_default().add(&operation.result);
            }
        }
        // Nobody asks between the work and the last reads: one failure before would make all of that a gap.
        let work_until_us = history.run.get(WORK_UNTIL_US).and_then(Value::as_u64);
        for (number, operations) in by_shard {
            let gaps = gaps(&operations, end_us.min(work_until_us.unwrap_or(end_us)));
            for (fault, longest) in history.faults.iter().zip(&mut numbers.faults) {
                let during = |gap: &&Gap| gap.during(fault);
                *longest = longest_of(gaps.iter().filter(during).chain([&*longest]));
            }
            let slices = slices(operations, slice_us, end_us);
            numbers.shards.insert(number, Shard { slices, gap: longest_of(&gaps) });
        }
        numbers
    }
}

/// The longest that a client waited, microseconds: for the end of one operation, or for any answer of a shard that
/// refused its operations meanwhile. The last reads do not count, nor do the checks that follow an upgrade.
pub fn longest_wait_us(history: &History) -> u64 {
    let fact = |name| history.run.get(name).and_then(Value::as_u64);
    let last_us = || history.operations.iter().map(ended).max().unwrap_or(0);
    let until_us = fact(UPGRADED_US).or_else(|| fact(WORK_UNTIL_US)).unwrap_or_else(last_us);
    let mut by_shard: BTreeMap<Option<u32>, Vec<&Operation>> = BTreeMap::new();
    for operation in history.operations.iter().filter(|one| one.call_us < until_us) {
        by_shard.entry(operation.shard).or_default().push(operation);
    }
    let calls = by_shard.values().flatten().map(|one| ended(one) - one.call_us);
    let outages = by_shard.values().map(|all| longest_of(&gaps(all, until_us)).length_us());
    calls.chain(outages).max().unwrap_or(0)
}

fn slices<'a>(
    operations: impl IntoIterator<Item = &'a Operation>,
    slice_us: u64,
    end_us: u64,
) -> Vec<Slice> {
    let at = |us: u64| usize::try_from(us / slice_us).unwrap_or(usize::MAX);
    let mut all = vec![(Ends::default(), Vec::new()); at(end_us) + 1];
    for operation in operations {
        let (ends, latencies) = &mut all[at(ended(operation))];
        ends.add(&operation.result);
        if matches!(operation.result, Outcome::Ok(_)) {
            latencies.push(ended(operation) - operation.call_us);
        }
    }
    let slice = |(ends, mut latencies): (Ends, Vec<u64>)| {
        latencies.sort_unstable();
        let share = |percent: usize| latencies.get(latencies.len() * percent / 100).copied();
        Slice { ends, half_us: share(50), most_us: share(99) }
    };
    all.into_iter().map(slice).collect()
}

fn longest_of<'a>(gaps: impl IntoIterator<Item = &'a Gap>) -> Gap {
    gaps.into_iter().copied().max_by_key(Gap::length_us).unwrap_or_default()
}

fn gaps(operations: &[&Operation], end_us: u64) -> Vec<Gap> {
    // Each call, and until when it or an earlier one wanted the shard.
    let mut calls: Vec<(u64, u64)> =
        operations.iter().map(|one| (one.call_us, wanted_until(one))).collect();
    calls.sort_unstable();
    let mut latest = 0;
    for (_, wanted) in &mut calls {
        latest = latest.max(*wanted);
        *wanted = latest;
    }
    let calls_before = |us: u64| calls.partition_point(|(call, _)| *call < us);
    let answered = operations.iter().filter(|one| matches!(one.result, Outcome::Ok(_)));
    let mut answers: Vec<u64> = answered.map(|one| ended(one)).collect();
    answers.sort_unstable();
    let from = std::iter::once(0).chain(answers.iter().copied());
    let until = answers.iter().copied().chain([end_us]);
    let gaps = from.zip(until).filter_map(|(from, until)| {
        let until_us = until.min(end_us);
        let within = calls.get(calls_before(from)..calls_before(until_us))?;
        let ((from_us, _), later) = within.split_first()?;
        let next = later.iter().map(|(call, _)| *call).chain([until_us]);
        let idle = within.iter().zip(next).map(|((_, wanted), next)| next.saturating_sub(*wanted));
        Some(Gap { from_us: *from_us, until_us, idle_us: idle.sum() })
    });
    gaps.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn history(lines: &[(u64, u64, bool)]) -> History {
        let line = |(call, returned, ok): &(u64, u64, bool)| {
            let result =
                if *ok { json!({ "ok": null }) } else { json!({ "rejected": "no_leader" }) };
            json!({
                "process": 1, "workload": "register", "key": "a", "op": "read", "call_us": call,
                "return_us": returned, "result": result, "protocol": "http", "shard": 3
            })
            .to_string()
        };
        let text: Vec<String> = lines.iter().map(line).collect();
        History::read(text.join("\n").as_bytes()).unwrap()
    }

    #[test]
    fn a_gap_counts_from_the_first_who_waited() {
        let calm = [(0, 10, true), (1_000, 1_010, true)];
        assert_eq!(Numbers::new(&history(&calm)).shards[&3].gap.length_us(), 10);
        let fault = [calm[0], (500, 600, false), (700, 800, false), (900, 2_000, true)];
        let numbers = Numbers::new(&history(&fault));
        assert_eq!(numbers.shards[&3].gap, Gap { from_us: 500, until_us: 2_000, idle_us: 0 });
        let kind = ("http".to_owned(), "no_leader".to_owned());
        assert_eq!(numbers.errors[&kind], Ends { rejected: 2, ..Ends::default() });
        let mut faults = history(&fault);
        for (from_us, until_us) in [(20, 400), (600, 700)] {
            let (fault, target) = ("kill".to_owned(), "node 1".to_owned());
            faults.faults.push(Fault { fault, target, from_us, until_us });
        }
        let during = Numbers::new(&faults).faults;
        assert_eq!(during.iter().map(Gap::length_us).collect::<Vec<_>>(), [0, 1_500]);
        // Nobody was answered again.
        let dead = [calm[0], (500, 600, false), (700, 5_000, false)];
        assert_eq!(Numbers::new(&history(&dead)).shards[&3].gap.length_us(), 4_500);
    }

    #[test]
    fn each_shard_has_its_own_throughput_and_latency() {
        let mut run = history(&[(0, 10, true), (0, 20, false), (0, 900, true), (0, 900, true)]);
        run.operations[2..].iter_mut().for_each(|operation| operation.shard = Some(4));
        let numbers = Numbers::new(&run);
        let first = |slices: &[Slice]| (slices[0].ends.ok, slices[0].most_us);
        assert_eq!(first(&numbers.shards[&3].slices), (1, Some(10)));
        assert_eq!(first(&numbers.shards[&4].slices), (2, Some(900)));
        assert_eq!(first(&numbers.slices), (3, Some(900)));
    }

    #[test]
    fn the_longest_wait_is_a_slow_call_or_an_outage_before_the_upgrade_is_finished() {
        let slow = [(0, 700, true), (100, 110, true), (400, 410, true)];
        assert_eq!(longest_wait_us(&history(&slow)), 700);
        let mut refused = history(&[(0, 10, false), (800, 900, true), (2_000, 9_000, true)]);
        assert_eq!(longest_wait_us(&refused), 7_000);
        refused.run.insert(UPGRADED_US.to_owned(), 1_000.into());
        assert_eq!(longest_wait_us(&refused), 900);
    }

    #[test]
    fn the_time_in_which_nobody_asks_is_no_wait() {
        let mut run = history(&[(0, 10, true), (500, 600, false), (7_500_000, 7_500_010, true)]);
        assert_eq!(longest_wait_us(&run), 100 + RETRY_US + 10);
        // Nobody asks again before the upgrade is finished.
        run.run.insert(UPGRADED_US.to_owned(), 7_000_000.into());
        assert_eq!(longest_wait_us(&run), 100 + RETRY_US);
    }

    #[test]
    fn a_series_of_fast_refusals_is_one_wait() {
        let refused_every = |pause_us: u64| {
            let refusals = (0..7_000_000 / pause_us).map(|n| (n * pause_us, n * pause_us, false));
            let lines: Vec<_> = refusals.chain([(7_000_000, 7_000_000, true)]).collect();
            longest_wait_us(&history(&lines))
        };
        assert_eq!(refused_every(50_000), 7_000_000);
        assert_eq!(refused_every(RETRY_US), 7_000_000);
        // A longer pause does not end the outage.
        assert_eq!(refused_every(1_400_000), 5 * RETRY_US);
    }

    #[test]
    fn a_call_under_way_waits_while_nobody_else_asks() {
        let lines = [(0, 7_000_000, false), (10, 20, false), (7_000_000, 7_000_010, true)];
        let mut run = history(&lines);
        assert_eq!(Numbers::new(&run).shards[&3].gap.length_us(), 7_000_010);
        run.operations[0].return_us = None;
        assert_eq!(Numbers::new(&run).shards[&3].gap.length_us(), 7_000_010);
    }

    #[test]
    fn the_wait_for_the_last_reads_is_no_gap() {
        let mut run = history(&[(0, 10, true), (500, 600, false), (9_000, 9_010, true)]);
        run.run.insert(WORK_UNTIL_US.to_owned(), 700.into());
        assert_eq!(
            Numbers::new(&run).shards[&3].gap,
            Gap { from_us: 500, until_us: 700, idle_us: 0 }
        );
    }
}
