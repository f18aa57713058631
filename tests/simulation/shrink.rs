//! Makes a short story of a seed that fails: leaves out one part of its run after another, for as long as the same
//! kind of violation stays.

use crate::plan::{Bug, Plan};
use crate::run::{Outcome, run};

/// What stays the same of a violation when keys and times change: its first words, without numbers.
fn kind(violation: &str) -> String {
    if violation.contains("not linearizable") {
        return "not linearizable".to_owned();
    }
    let words = violation.split_whitespace().take(3).collect::<Vec<_>>().join(" ");
    words.replace(|c: char| c.is_ascii_digit(), "")
}

/// A plan of which no single part can be left out, and its run. `None` if `plan` does not fail.
pub fn shrink(mut plan: Plan) -> Option<(Plan, Outcome)> {
    let mut outcome = run(plan.clone(), true);
    let wanted = kind(outcome.violations.first()?);
    loop {
        let before = plan.without.len();
        for part in plan.parts() {
            let smaller = plan.clone().leave_out(&part);
            let tried = run(smaller.clone(), true);
            if tried.violations.iter().any(|violation| kind(violation) == wanted) {
                (plan, outcome) = (smaller, tried);
            }
        }
        if plan.without.len() == before {
            outcome.violations.retain(|violation| kind(violation) == wanted);
            return Some((plan, outcome));
        }
    }
}

/// What was done to the cluster, what was violated, and the command that repeats it.
pub fn story(plan: &Plan, outcome: &Outcome) -> String {
    let Plan { seed, nodes, shards, reads, .. } = plan;
    let durability = if plan.durable { "wal" } else { "memory" };
    let mut lines =
        vec![format!("seed {seed}: {nodes} nodes, {shards} shards, {durability}, {reads:?} reads")];
    for line in &outcome.lines {
        let (at_ns, what) = line.trim_start().split_once(' ').expect("a time and a text");
        if !["client ", "violated", "{"].iter().any(|detail| what.starts_with(detail)) {
            lines.push(format!("{:>8} ms  {what}", at_ns.parse::<u64>().unwrap() / 1_000_000));
        }
    }
    lines.extend(outcome.violations.first().cloned());
    lines.push(plan.command("replay"));
    lines.join("\n")
}

#[test]
fn a_failing_seed_shrinks_to_a_fault_or_two_and_fails_again() {
    let mut plans = (1..=20).map(|seed| Plan::new(seed, Bug::LeaseAfterRead));
    let (plan, outcome) = plans.find_map(shrink).expect("the bug is found");
    let story = story(&plan, &outcome);
    println!("{story}");
    assert!((1..=2).contains(&story.matches(": DeafHandOver").count()), "of five: {story}");
    let whole = Plan::new(plan.seed, plan.bug);
    let again = plan.without.iter().fold(whole, |plan, part| plan.leave_out(part));
    assert_eq!(run(again, false).trace, outcome.trace, "its command repeats it");
}
