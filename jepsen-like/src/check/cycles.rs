//! Transactions that append to lists and read them: whether they can have happened one after the other, in
//! an order that real time allows (strict serializability).
//!
//! Nobody removes anything and every element is appended once, so what a read saw tells what had happened
//! before it and what had not. Transactions that would each have to come before the next, in a circle, are
//! the proof that there is no order (Kingsbury and Alvaro, "Elle", VLDB 2020).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::Finding;
use crate::history::Timed;

/// A part of a transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Part {
    /// Puts an element behind a list.
    Append(u32, i64),
    /// What a list was; nothing if the answer got lost.
    Read(u32, Option<Vec<i64>>),
}

/// A transaction, in order.
pub type Transaction = Vec<Part>;

type One = Timed<Transaction>;

/// What is known of one list.
#[derive(Default)]
struct List<'a> {
    key: u32,
    /// The elements that the longest read saw. `seen_by` is that read.
    elements: Vec<i64>,
    seen_by: Option<&'a One>,
    /// Who appended what.
    writers: BTreeMap<i64, usize>,
    /// What others had appended when a transaction read it: its place, and how many.
    reads: Vec<(usize, usize)>,
}

/// Whether there is an order.
pub fn check(all: &[One]) -> Finding {
    let mut lists = match lists(all) {
        Ok(lists) => lists,
        Err(finding) => return finding,
    };
    for list in lists.values_mut() {
        if let Err(finding) = list.read_all(all) {
            return finding;
        }
    }
    // A transaction of which nothing is known has happened if somebody saw what it did.
    let mut happened: BTreeSet<usize> =
        (0..all.len()).filter(|i| all[*i].returned != i64::MAX).collect();
    for list in lists.values() {
        happened.extend(list.elements.iter().map(|element| list.writers[element]));
    }
    let mut graph = Graph::of_time(all, &happened);
    for list in lists.values() {
        list.edges(&happened, &mut graph);
    }
    let Some(circle) = graph.circle() else { return Finding::Fine };
    // Two who appended to one list are in the order in which somebody saw it.
    let wrote = |list: &List<'_>, at: usize| list.writers.values().any(|writer| *writer == at);
    let witnesses = lists
        .values()
        .filter(|list| circle.iter().filter(|at| wrote(list, **at)).count() > 1)
        .filter_map(|list| list.seen_by);
    let shown = circle.iter().map(|at| &all[*at]).chain(witnesses);
    Finding::wrong(
        "each of these transactions would have to happen before the next, in a circle",
        shown,
    )
}

/// Who appended what, and the longest read of each list.
fn lists(all: &[One]) -> Result<BTreeMap<u32, List<'_>>, Finding> {
    let mut lists: BTreeMap<u32, List<'_>> = BTreeMap::new();
    for (at, one) in all.iter().enumerate() {
        for part in &one.step {
            match part {
                Part::Append(key, element) => {
                    let writers = &mut lists.entry(*key).or_default().writers;
                    if let Some(other) = writers.insert(*element, at) {
                        let why = format!("two appended {element}: each must have its own");
                        return Err(Finding::wrong(why, [one, &all[other]]));
                    }
                }
                Part::Read(key, Some(seen)) => {
                    let list = lists.entry(*key).or_default();
                    if list.seen_by.is_none() || seen.len() > list.elements.len() {
                        (list.elements, list.seen_by) = (seen.clone(), Some(one));
                    }
                }
                Part::Read(_, None) => {}
            }
        }
    }
    for (key, list) in &mut lists {
        list.key = *key;
        let Some(by) = list.seen_by else { continue };
        let mut before = BTreeSet::new();
        for element in &list.elements {
            let Some(writer) = list.writers.get(element) else {
                return Err(Finding::wrong(format!("nobody appended {element}"), [by]));
            };
            if !before.insert(element) {
                return Err(Finding::wrong(
                    format!("{element} was appended twice"),
                    [by, &all[*writer]],
                ));
            }
        }
    }
    Ok(lists)
}

impl<'a> List<'a> {
    /// Looks at every read of this list: each saw a beginning of the longest.
    fn read_all(&mut self, all: &'a [One]) -> Result<(), Finding> {
        let Some(longest) = self.seen_by else { return Ok(()) };
        for (at, one) in all.iter().enumerate() {
            let mut own: Vec<i64> = Vec::new();
            for part in &one.step {
                match part {
                    Part::Append(key, element) if *key == self.key => own.push(*element),
                    Part::Read(key, Some(seen)) if *key == self.key => {
                        if !self.elements.starts_with(seen) {
                            let why = "they saw two lists of which neither begins as the other";
                            return Err(Finding::wrong(why, [one, longest]));
                        }
                        let Some(others) = seen.strip_suffix(own.as_slice()) else {
                            let why =
                                format!("it did not see what it had appended itself: {own:?}");
                            return Err(Finding::wrong(why, [one]));
                        };
                        if others.iter().any(|element| self.writers[element] == at) {
                            let why = "it saw what it appended only afterwards";
                            return Err(Finding::wrong(why, [one]));
                        }
                        self.reads.push((at, others.len()));
                    }
                    Part::Append(..) | Part::Read(..) => {}
                }
            }
        }
        Ok(())
    }

    fn edges(&self, happened: &BTreeSet<usize>, graph: &mut Graph) {
        let order: Vec<usize> = self.elements.iter().map(|element| self.writers[element]).collect();
        // Whatever nobody saw, and happened all the same, came after all that somebody saw.
        let unseen: Vec<usize> = self
            .writers
            .iter()
            .filter(|(element, at)| !self.elements.contains(element) && happened.contains(at))
            .map(|(_, at)| *at)
            .collect();
        for pair in order.windows(2) {
            graph.edge(pair[0], pair[1]);
        }
        if let Some(last) = order.last() {
            unseen.iter().for_each(|late| graph.edge(*last, *late));
        }
        for (reader, seen) in &self.reads {
            if let Some(last) = seen.checked_sub(1) {
                graph.edge(order[last], *reader);
            }
            let next = order[*seen..].iter().find(|writer| *writer != reader);
            match next {
                Some(next) => graph.edge(*reader, *next),
                None => unseen.iter().for_each(|late| graph.edge(*reader, *late)),
            }
        }
    }
}

/// What must come before what. Behind the transactions there is a point in time for each return, so that
/// real time takes no edge for every pair.
struct Graph {
    transactions: usize,
    next: Vec<Vec<usize>>,
}

impl Graph {
    fn of_time(all: &[One], happened: &BTreeSet<usize>) -> Graph {
        let mut returned: Vec<usize> =
            happened.iter().copied().filter(|at| all[*at].returned != i64::MAX).collect();
        returned.sort_by_key(|at| all[*at].returned);
        let first = all.len();
        let mut graph =
            Graph { transactions: first, next: vec![Vec::new(); first + returned.len()] };
        for (point, at) in returned.iter().enumerate() {
            graph.edge(*at, first + point);
            if point > 0 {
                graph.edge(first + point - 1, first + point);
            }
        }
        for at in happened {
            let before = returned.partition_point(|other| all[*other].returned < all[*at].call);
            if before > 0 {
                graph.edge(first + before - 1, *at);
            }
        }
        graph
    }

    fn edge(&mut self, from: usize, to: usize) {
        if from != to {
            self.next[from].push(to);
        }
    }

    /// The shortest way that ends where it began, without the points in time.
    fn circle(&self) -> Option<Vec<usize>> {
        let left = self.behind_circles();
        let surely = self.on_a_circle(&left)?;
        let others = (0..self.transactions).filter(|at| left[*at]).take(STARTS_MAX);
        let ways = std::iter::once(surely).chain(others);
        ways.filter_map(|start| self.back_to(start, &left)).min_by_key(Vec::len)
    }

    /// What is left when everything is taken away, again and again, that nothing must come before: circles,
    /// and what comes after them.
    fn behind_circles(&self) -> Vec<bool> {
        let mut before = vec![0_usize; self.next.len()];
        self.next.iter().flatten().for_each(|to| before[*to] += 1);
        let mut free: Vec<usize> = (0..before.len()).filter(|at| before[*at] == 0).collect();
        let mut left = vec![true; before.len()];
        while let Some(at) = free.pop() {
            left[at] = false;
            for to in &self.next[at] {
                before[*to] -= 1;
                if before[*to] == 0 {
                    free.push(*to);
                }
            }
        }
        left
    }

    /// Something comes before everything that is left: who goes back long enough meets somebody again.
    fn on_a_circle(&self, left: &[bool]) -> Option<usize> {
        let mut before = vec![None; left.len()];
        for from in (0..left.len()).filter(|at| left[*at]) {
            self.next[from].iter().for_each(|to| before[*to] = Some(from));
        }
        let mut at = left.iter().position(|left| *left)?;
        let mut met = vec![false; left.len()];
        while !met[at] {
            met[at] = true;
            at = before[at]?;
        }
        Some(at)
    }

    fn back_to(&self, start: usize, left: &[bool]) -> Option<Vec<usize>> {
        let mut came_from: Vec<Option<usize>> = vec![None; self.next.len()];
        let mut queue = VecDeque::from([start]);
        while let Some(at) = queue.pop_front() {
            for to in self.next[at].iter().filter(|to| left[**to]) {
                if *to == start {
                    let mut way = vec![at];
                    while let Some(before) = came_from[way[way.len() - 1]] {
                        way.push(before);
                    }
                    way.retain(|at| *at < self.transactions);
                    return Some(way);
                }
                if came_from[*to].is_none() {
                    came_from[*to] = Some(at);
                    queue.push_back(*to);
                }
            }
        }
        None
    }
}

/// Transactions from which a way back is looked for: any circle proves it, a short one is easier to read.
const STARTS_MAX: usize = 2_000;

#[cfg(test)]
mod tests {
    use super::*;

    fn run(all: &[(&[Part], i64, i64)]) -> Finding {
        let one = |(at, (parts, call, returned)): (usize, &(&[Part], i64, i64))| Timed {
            step: parts.to_vec(),
            call: *call,
            returned: *returned,
            process: 0,
            at,
        };
        check(&all.iter().enumerate().map(one).collect::<Vec<_>>())
    }

    fn saw(key: u32, seen: &[i64]) -> Part {
        Part::Read(key, Some(seen.to_vec()))
    }

    fn wrong(finding: &Finding) -> (&str, &[usize]) {
        match finding {
            Finding::Wrong(why, shown) => (why, shown),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn one_after_the_other_is_fine_whatever_got_lost() {
        let fine = run(&[
            (&[Part::Append(0, 1), saw(0, &[1])], 0, 10),
            (&[Part::Append(0, 2), Part::Append(1, 3)], 0, i64::MAX),
            (&[Part::Append(0, 4)], 0, i64::MAX),
            (&[saw(0, &[1]), saw(1, &[])], 20, 30),
            (&[saw(0, &[1, 2]), saw(1, &[3])], 40, 50),
        ]);
        assert_eq!(fine, Finding::Fine);
    }

    #[test]
    fn half_of_a_transaction_is_seen() {
        let half = run(&[
            (&[Part::Append(0, 1), Part::Append(1, 2)], 0, 100),
            (&[saw(0, &[1]), saw(1, &[])], 5, 90),
            (&[saw(1, &[2])], 200, 210),
        ]);
        assert_eq!(wrong(&half).1, [0, 1]);
    }

    #[test]
    fn two_who_each_did_not_see_the_other() {
        let skew = run(&[
            (&[saw(0, &[]), Part::Append(1, 1)], 0, 100),
            (&[saw(1, &[]), Part::Append(0, 2)], 0, 100),
        ]);
        assert_eq!(wrong(&skew).1, [0, 1]);
    }

    #[test]
    fn an_append_that_was_acknowledged_is_seen() {
        let lost = run(&[
            (&[Part::Append(0, 1)], 0, 10),
            (&[Part::Append(0, 2)], 20, 30),
            (&[saw(0, &[1])], 40, 50),
        ]);
        assert_eq!(wrong(&lost).1, [1, 2]);
    }

    #[test]
    fn lists_that_fork_and_elements_that_double() {
        let append = |element| [Part::Append(0, element)];
        let (one, two) = (append(1), append(2));
        let fork = run(&[
            (&one, 0, 10),
            (&two, 0, 10),
            (&[saw(0, &[1, 2])], 20, 30),
            (&[saw(0, &[2])], 20, 30),
        ]);
        assert!(wrong(&fork).0.contains("neither begins as the other"));
        let twice = run(&[(&one, 0, 10), (&[saw(0, &[1, 1])], 20, 30)]);
        assert_eq!(wrong(&twice), ("1 was appended twice", &[0, 1][..]));
        let nobody = run(&[(&[saw(0, &[7])], 20, 30)]);
        assert_eq!(wrong(&nobody), ("nobody appended 7", &[0][..]));
    }
}
