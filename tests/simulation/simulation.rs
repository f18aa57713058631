//! Whole nodes in one thread under virtual time, with faults from a seed; what clients saw is checked
//! against the promises (INV-1 to INV-7). See docs/internals/testing.md.
//!
//! `SEED=123 cargo test --workspace --test simulation replay -- --nocapture` replays one seed; with `RUST_LOG`
//! set it also shows what the nodes logged. `BUG=EchoLife` puts a bug of `mutants.rs` back.

#![recursion_limit = "256"]
#![allow(clippy::unwrap_used, reason = "helpers of tests may panic as tests do")]

mod book;
mod bounded;
mod busy_leaders;
mod capacity;
mod carried_reads;
mod choose;
mod client;
mod cluster;
mod commit_model;
mod consumer_groups;
mod control;
mod counters;
mod cross_shard;
mod cut_links;
mod disks;
mod documents;
mod failover;
mod feed_model;
mod field_lifetimes;
mod fills;
mod floor;
mod follower_cluster;
mod function_changes;
mod history;
mod intent;
mod interleavings;
mod job_queues;
mod lease_reads;
mod leaving_workers;
mod life_files;
mod lifetimes;
mod lists;
mod lock_waiters;
mod locks;
mod long_work;
mod masters;
mod mitigation;
mod model;
mod mutants;
mod nemesis;
mod pipelines;
mod plan;
mod promise_model;
mod record;
mod resizes;
mod run;
mod scans;
mod scenarios;
mod scripts;
mod sequences;
mod shrink;
mod slots;
mod slots_model;
mod slow_nodes;
mod source_link;
mod spans;
mod steps;
mod tiered;
mod trace;
mod upgrades;
mod users;
mod value_bytes;
mod watches;

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use mutants::{Bug, MUTANTS};
use plan::Plan;
use raftcache_core::testing::probe::Probe;
use run::{Outcome, run};

/// As the server has it.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const SEEDS: u64 = 200;
/// The first seeds, which CI runs. They must reach the probes too.
const CI_SEEDS: u64 = 40;
/// Every so many seeds one is run twice. Which one shifts, as the number of nodes follows from the seed too.
const TWICE_EVERY: u64 = 5;

/// States that only a fault reaches which waits for the safeguard of a bug.
const REACHED_BY: [(Probe, Bug); 1] = [(Probe::SessionForgotten, Bug::RetryBeforeExpiry)];

fn env(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("a number"))
}

fn failure(outcome: &Outcome) -> String {
    let (plan, violations) = (Plan::new(outcome.seed, Bug::None), outcome.violations.join("\n"));
    let [replay, story] = ["replay", "story"].map(|test| plan.command(test));
    format!("seed {} violates:\n{violations}\nreplay: {replay}\nshrink: {story}", plan.seed)
}

/// Runs seeds in `THREADS` (2) threads side by side and calls `done` for each, until it says no.
fn run_all(first: u64, count: u64, run: impl Fn(u64) -> bool + Sync) {
    let next = AtomicU64::new(first);
    std::thread::scope(|scope| {
        for _ in 0..env("THREADS").unwrap_or(2) {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::SeqCst);
                    if seed >= first + count || !run(seed) {
                        return;
                    }
                }
            });
        }
    });
}

/// Runs a seed, and some seeds twice: both runs must be one and the same.
fn run_seed(seed: u64) -> Outcome {
    if seed % TWICE_EVERY != seed / 25 % TWICE_EVERY {
        return run(Plan::new(seed, Bug::None), false);
    }
    let mut outcome = run(Plan::new(seed, Bug::None), true);
    let other = run(Plan::new(seed, Bug::None), true);
    if outcome.trace != other.trace {
        let at = outcome.lines.iter().zip(&other.lines).position(|(a, b)| a != b);
        let at = at.unwrap_or(outcome.lines.len().min(other.lines.len()));
        let line = |lines: &[String]| lines.get(at).cloned().unwrap_or_default();
        outcome.violations.push(format!(
            "two runs differ at line {at}:\n{}\n{}",
            line(&outcome.lines),
            line(&other.lines)
        ));
    }
    outcome.lines.clear();
    outcome
}

fn print(outcomes: &[Outcome], seconds: f64) {
    let sum = |of: fn(&Outcome) -> u64| outcomes.iter().map(of).sum::<u64>();
    println!(
        "{} seeds, one in {TWICE_EVERY} twice, in {seconds:.1} s: {} virtual s, {} operations checked ({} ok, {} unknown, {} rejected, {} tried again, {} sent again late), {} faults, {} elections",
        outcomes.len(),
        sum(|o| o.virtual_ms) / 1000,
        sum(|o| o.checked as u64),
        sum(|o| o.counts.ok),
        sum(|o| o.counts.unknown),
        sum(|o| o.counts.rejected),
        sum(|o| o.counts.retries),
        sum(|o| o.counts.late_retries),
        sum(|o| o.faults),
        sum(|o| o.elections),
    );
}

/// What a run of many seeds must have met.
fn check_reached(outcomes: &[Outcome]) {
    let mut missing = Vec::new();
    for probe in Probe::ALL {
        let times: u64 = outcomes.iter().filter_map(|o| o.reached.get(&probe)).sum();
        println!("{times:>8} {probe:?}");
        let late = REACHED_BY.iter().find(|(other, _)| *other == probe);
        if times == 0 && late.is_none_or(|(_, bug)| Bug::None.looks_for(*bug)) {
            missing.push(format!("{probe:?}"));
        }
    }
    type Count = fn(&Outcome) -> u64;
    let counts: [(&str, Count); 8] = [
        ("bounded reads with an age", |o| o.counts.bounded),
        ("locks whose time was over", |o| o.counts.locks_ended),
        ("callers told that another one fills", |o| o.counts.busy),
        ("writes sent again late", |o| o.counts.late_retries),
        ("increments by scripts", |o| o.counts.script_increments),
        ("deletes by scripts", |o| o.counts.script_deletes),
        ("transfers by scripts", |o| o.counts.script_transfers),
        ("reads by scripts", |o| o.counts.script_reads),
    ];
    for (name, of) in counts {
        let times: u64 = outcomes.iter().map(of).sum();
        println!("{times:>8} {name}");
        if times == 0 {
            missing.push(name.to_owned());
        }
    }
    assert!(missing.is_empty(), "never reached: {missing:?}");
}

#[test]
fn seeds() {
    #[expect(clippy::disallowed_methods, reason = "what is measured is the machine's own time")]
    let start = std::time::Instant::now();
    let outcomes = Mutex::new(Vec::new());
    let (first, count) = (env("FIRST").unwrap_or(1), env("SEEDS").unwrap_or(SEEDS));
    run_all(first, count, |seed| {
        let outcome = run_seed(seed);
        if !outcome.violations.is_empty() {
            println!("{}", failure(&outcome));
        }
        outcomes.lock().unwrap().push(outcome);
        true
    });
    let outcomes = outcomes.into_inner().unwrap();
    print(&outcomes, start.elapsed().as_secs_f64());
    let failures: Vec<String> =
        outcomes.iter().filter(|o| !o.violations.is_empty()).map(failure).collect();
    assert!(failures.is_empty(), "{} seeds fail:\n{}", failures.len(), failures.join("\n\n"));
    for outcome in &outcomes {
        // The elections of a shard that was removed are not counted.
        let elected = outcome.elections > 0 || Plan::new(outcome.seed, Bug::None).reshards;
        assert!(outcome.faults > 0 && elected, "nothing happened: {outcome:?}");
        assert!(outcome.checked > 50, "hardly anything was checked: {outcome:?}");
    }
    if count >= SEEDS || first == 1 && count >= CI_SEEDS {
        check_reached(&outcomes);
    }
}

/// One range of a long run: each seed once, and sums for the ledger of `seeds.sh`.
#[test]
#[ignore = "make test-seeds runs it"]
fn range() {
    let sums = Mutex::new((0, 0, 0, Vec::new()));
    run_all(env("FIRST").unwrap_or(1), env("SEEDS").unwrap_or(SEEDS), |seed| {
        let outcome = run(Plan::new(seed, Bug::None), false);
        let own_failure = (!outcome.violations.is_empty()).then(|| failure(&outcome));
        let any_failure = own_failure.or_else(|| cross_shard::failure_of_seed(seed));
        let (operations, faults, elections, failing) = &mut *sums.lock().unwrap();
        *operations += outcome.checked;
        *faults += outcome.faults;
        *elections += outcome.elections;
        if let Some(failure) = any_failure {
            println!("{failure}");
            failing.push(seed.to_string());
        } else {
            // So that the log of a range that aborts shows where.
            println!("seed {seed} passes in {} virtual s", outcome.virtual_ms / 1_000);
        }
        true
    });
    let (operations, faults, elections, failing) = sums.into_inner().unwrap();
    let listed = if failing.is_empty() { "none".to_owned() } else { failing.join(",") };
    println!("ledger: {operations} {faults} {elections} {listed}");
    assert!(failing.is_empty(), "seeds fail: {listed}");
}

/// Its one node runs at twice the rate, and so ends a lock after half of its time.
#[test]
fn a_node_that_is_alone_is_not_blamed_for_its_fast_clock() {
    let outcome = run(Plan { scripts_percent: 0, ..Plan::new(633_435, Bug::None) }, false);
    assert!(outcome.violations.is_empty(), "{}", failure(&outcome));
}

/// The leader outlasts a restart of both followers, sets log time back, grants a lock, and is paused.
#[test]
fn a_lock_keeps_its_time_after_the_leader_has_set_log_time_back() {
    let outcome = run(Plan::new(7_001_941, Bug::None).leave_out("4").leave_out("5"), false);
    assert!(outcome.violations.is_empty(), "{}", failure(&outcome));
}

/// The plan that `SEED`, `BUG` and `WITHOUT` ask for.
fn asked() -> Option<Plan> {
    let seed = env("SEED")?;
    let name = std::env::var("BUG").unwrap_or_default();
    let mut bugs = MUTANTS.iter().map(|mutant| mutant.bug);
    let bug = bugs.find(|bug| format!("{bug:?}") == name).unwrap_or(Bug::None);
    assert!(name.is_empty() || bug != Bug::None, "no bug is called {name}");
    let without = std::env::var("WITHOUT").unwrap_or_default();
    Some(without.split_terminator(',').fold(Plan::new(seed, bug), Plan::leave_out))
}

/// `SEED=123 cargo test --workspace --test simulation replay -- --nocapture`
#[test]
fn replay() {
    let Some(plan) = asked() else { return };
    let outcome = run(plan, true);
    for line in &outcome.lines {
        println!("{line}");
    }
    assert!(outcome.violations.is_empty(), "{}", outcome.violations.join("\n"));
}

/// `SEED=123 cargo test --workspace --test simulation story -- --nocapture`
#[test]
fn story() {
    if let Some((plan, outcome)) = asked().and_then(shrink::shrink) {
        panic!("{}", shrink::story(&plan, &outcome));
    }
}
