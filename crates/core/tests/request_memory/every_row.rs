//! The property: no row of the command table takes more than `PEAK_BYTES_MAX`, however it is sent.
//!
//! The lines come from each row's syntax, so a new row is covered. The test fails if none of its lines succeeds.
//! `SEED=N` replays a run, and `ROWS=name,name` selects rows.

use std::env;

use raftcache_core::redis::command_table::{commands, subcommands};
use raftcache_core::redis::row::{Row, Run};
use raftcache_core::types::commands::TransactionMode::{Atomic, Pipeline};
use raftcache_core::types::{Command, Level, Reply};

use crate::lines::{Generator, Template, add_source};
use crate::node::{Line, Node, script, steps_of, transaction};
use crate::{PEAK_BYTES_MAX, alone, peak_of};

/// Successful lines of a row, among which the greediest is chosen.
const CANDIDATES: usize = 6;
const ATTEMPTS_MAX: usize = 400;
/// Commands in one request, and requests in one entry.
const COMMANDS: usize = 42;

/// Server rows and `HELP` do not reach a shard. Scripts are one of the ways below, with a memory limit of their own.
fn reaches_shard(row: &Row) -> bool {
    !matches!(row.run, Run::Server(_))
        && row.subcommands.is_empty()
        && row.group != "scripting"
        && !row.name.ends_with("|help")
}

fn full_node(row: &Row, shards: usize) -> Node {
    let mut node = Node::empty(Level::MAX);
    for shard in 0..shards {
        node.fill(shard);
        add_source(&mut node, row, shard);
    }
    node
}

/// Builds the node again only after a request has changed it.
struct Bench {
    row: &'static Row,
    shards: usize,
    node: Option<Node>,
    failures: Vec<String>,
}

impl Bench {
    /// Returns the peak and the result of `run`.
    fn measure<T>(
        &mut self,
        way: &str,
        template: &Template,
        run: impl FnOnce(&mut Node) -> T,
    ) -> (usize, T) {
        let mut node = self.node.take().unwrap_or_else(|| full_node(self.row, self.shards));
        let before = node.contents();
        let (peak, result) = peak_of(|| run(&mut node));
        if peak > PEAK_BYTES_MAX {
            self.failures.push(format!("{} MiB {way}: {}", peak >> 20, template.describe()));
        }
        self.node = Some(node).filter(|node| node.contents() == before);
        (peak, result)
    }

    /// Measures a request that must change nothing if it is refused.
    fn atomic(&mut self, way: &str, template: &Template, run: impl FnOnce(&mut Node) -> Reply) {
        let is_refused = |node: &mut Node| matches!(run(node), Reply::Refused(_));
        if self.measure(way, template, is_refused).1 && self.node.is_none() {
            self.failures.push(format!("refused after a change {way}: {}", template.describe()));
        }
    }

    /// Runs lines alone, and returns the one with the highest peak.
    fn greediest(&mut self, seed: u64) -> Option<Template> {
        let mut generator = Generator::new(self.row, seed);
        let mut found = Vec::new();
        for _ in 0..ATTEMPTS_MAX {
            let template = generator.template();
            let line = template.line(0, 0, 0);
            if let (peak, true) = self.measure("alone", &template, |node| node.alone(&line)) {
                found.push((peak, template));
            }
            if found.len() == CANDIDATES {
                break;
            }
        }
        found.into_iter().max_by_key(|(peak, _)| *peak).map(|(_, template)| template)
    }

    fn on_one_shard(&mut self, template: &Template) {
        let lines = Vec::from_iter((0..COMMANDS).map(|n| template.line(n, 0, 0)));
        self.atomic("in a script", template, |node| {
            node.script.clone_from(&lines);
            node.write(script())
        });
        let multi = transaction(&lines, Atomic);
        if multi.has_script() {
            return self.atomic("in MULTI", template, |node| node.span(multi));
        }
        self.atomic("in MULTI", template, |node| node.write(multi));
        let pipeline = transaction(&lines, Pipeline);
        self.measure("in a pipeline", template, |node| node.write(pipeline));
        let single = |line: &Line| steps_of(std::slice::from_ref(line))[0].write().cloned();
        let writes: Vec<Command> = lines.iter().filter_map(single).collect();
        if !writes.is_empty() {
            let entry = writes.into_iter().map(Into::into).collect();
            self.measure("in parallel", template, |node| node.apply(0, entry, false));
        }
    }

    fn over_shards(&mut self, template: &Template) {
        (self.shards, self.node) = (3, None);
        for (way, distance) in [("over shards", 0), ("between shards", 1)] {
            let line = |n| template.line(n, n % 3, (n + distance) % 3);
            let lines = Vec::from_iter((0..COMMANDS).map(line));
            let multi = transaction(&lines, Atomic);
            self.atomic(&format!("in MULTI {way}"), template, |node| node.span(multi));
            if distance == 0 {
                self.atomic("in a script over shards", template, |node| {
                    node.script = lines;
                    node.span(script())
                });
            }
        }
    }
}

#[test]
fn no_row_exceeds_the_memory_of_a_request() {
    let _alone = alone();
    let seed = env::var("SEED").map_or(1, |seed| seed.parse().unwrap());
    let selected = env::var("ROWS").ok();
    let is_selected =
        |row: &Row| selected.as_ref().is_none_or(|names| names.split(',').any(|it| it == row.name));
    let mut failures = Vec::new();
    for row in commands().iter().copied().chain(subcommands()) {
        if !reaches_shard(row) || !is_selected(row) {
            continue;
        }
        let mut bench = Bench { row, shards: 1, node: None, failures: Vec::new() };
        match bench.greediest(seed) {
            Some(template) => {
                bench.on_one_shard(&template);
                bench.over_shards(&template);
            }
            None => bench.failures.push(format!("no line of {} has succeeded", row.name)),
        }
        println!("{}: {:?}", row.name, bench.failures);
        failures.append(&mut bench.failures);
    }
    assert!(failures.is_empty(), "SEED={seed}: {failures:#?}");
}
