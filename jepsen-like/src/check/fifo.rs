//! Whether a list behaved as a queue: no element is invented, taken twice, overtaken or lost.
//!
//! Every element is pushed once, so no search is needed. An element must be gone when a later one is taken, or the queue is
//! found empty. If no reply holds it, it needs a take without a reply of its own. A moved element must be in the destination
//! even then. An element that was passed over needs a pop of its own that may have been put back.

use std::collections::BTreeMap;

use super::Finding;
use crate::history::Timed;

/// An operation on one queue. The consumers of a queue either all pop, or all move to one destination.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum QueueStep {
    /// Appends an element, with or without a reply.
    Push(i64),
    /// Popped or moved the first element.
    Took(i64),
    /// A pop or a move found no element.
    Empty,
    /// A pop or a move with an unknown outcome.
    MayHaveTaken,
    /// A pop with an unknown outcome, whose element its node may return to the queue.
    MayHavePutBack,
    /// Read the destination of the moves.
    Moved(Vec<i64>),
}

type QueueEvent = Timed<QueueStep>;

/// The operations of one element.
struct Job<'a> {
    push: &'a QueueEvent,
    take: Option<&'a QueueEvent>,
    /// The first operation to return that shows that it has left the queue.
    gone_by: Option<&'a QueueEvent>,
}

impl<'a> Job<'a> {
    fn is_gone_by(&mut self, event: &'a QueueEvent) {
        self.gone_by =
            self.gone_by.filter(|known| known.returned <= event.returned).or(Some(event));
    }
}

type Jobs<'a> = BTreeMap<i64, Job<'a>>;

/// Checks the history of one queue. It must end with a drain.
pub fn check(all: &[QueueEvent]) -> Finding {
    let checked = elements(all).and_then(|elements| {
        all.iter().try_for_each(|event| check_destination(event, &elements))?;
        check_takes(all, &elements)?;
        match elements.iter().find(|(_, one)| one.push.returned < i64::MAX && one.gone_by.is_none())
        {
            Some((value, _)) => {
                Err(Finding::GaveUp(format!("no drain followed the push of {value}")))
            }
            None => Ok(()),
        }
    });
    checked.err().unwrap_or(Finding::Fine)
}

fn elements(all: &[QueueEvent]) -> Result<Jobs<'_>, Finding> {
    let mut elements = Jobs::new();
    for push in all {
        if let QueueStep::Push(value) = push.step
            && elements.insert(value, Job { push, take: None, gone_by: None }).is_some()
        {
            return Err(Finding::GaveUp(format!("two operations push {value}")));
        }
    }
    for event in all {
        // Every element that was acknowledged before this time has left the queue.
        let (seen, mut passed) = match &event.step {
            QueueStep::Took(value) => (std::slice::from_ref(value), i64::MIN),
            QueueStep::Moved(values) => (&values[..], i64::MIN),
            QueueStep::Empty => (&[][..], event.call),
            QueueStep::Push(_) | QueueStep::MayHaveTaken | QueueStep::MayHavePutBack => continue,
        };
        for value in seen {
            let Some(element) = elements.get_mut(value).filter(|one| !event.before(one.push))
            else {
                return Err(Finding::wrong(format!("nobody had pushed {value}"), [event]));
            };
            if matches!(event.step, QueueStep::Took(_))
                && let Some(other) = element.take.replace(event)
            {
                return Err(Finding::wrong(format!("{value} was taken twice"), [other, event]));
            }
            element.is_gone_by(event);
            passed = passed.max(element.push.call);
        }
        let earlier = elements.values_mut().filter(|one| one.push.returned < passed);
        earlier.for_each(|element| element.is_gone_by(event));
    }
    Ok(elements)
}

/// Every element that is gone was taken in time.
fn check_takes(all: &[QueueEvent], elements: &Jobs<'_>) -> Result<(), Finding> {
    let mut missing = Vec::new();
    let put_backs = Vec::from_iter(all.iter().filter(|one| one.step == QueueStep::MayHavePutBack));
    for (value, &Job { push, take, gone_by }) in elements {
        match (take, gone_by) {
            (Some(take), Some(proof)) if proof.before(take) => {
                if put_backs.iter().any(|pop| !proof.before(pop)) {
                    missing.push((value, push, proof));
                    continue;
                }
                return Err(Finding::wrong(
                    format!("{value} was passed over"),
                    [push, proof, take],
                ));
            }
            (None, Some(proof)) => missing.push((value, push, proof)),
            _ => {}
        }
    }
    // An unknown take may act at any time after its call, so the earliest one explains the most urgent element.
    let mut unknown = Vec::from_iter(all.iter().filter(|one| one.step == QueueStep::MayHaveTaken));
    unknown.extend(put_backs);
    unknown.sort_by_key(|take| take.call);
    missing.sort_by_key(|(.., proof)| proof.returned);
    for (at, (value, push, proof)) in missing.into_iter().enumerate() {
        if unknown.get(at).is_none_or(|take| proof.before(take)) {
            let problem = format!("{value} is lost, and no take without a reply explains it");
            return Err(Finding::wrong(problem, [push, proof]));
        }
    }
    Ok(())
}

/// The destination has every element that had left the queue, once and in order.
fn check_destination(read: &QueueEvent, elements: &Jobs<'_>) -> Result<(), Finding> {
    let QueueStep::Moved(moved) = &read.step else { return Ok(()) };
    for (at, value) in moved.iter().enumerate() {
        let push = elements[value].push;
        if moved[..at].contains(value) {
            return Err(Finding::wrong(format!("{value} was moved twice"), [push, read]));
        }
        let mut ahead = moved[..at].iter().map(|other| elements[other].push);
        if let Some(later) = ahead.find(|other| push.before(other)) {
            return Err(Finding::wrong(format!("{value} was overtaken"), [push, later, read]));
        }
    }
    for (value, element) in elements.iter().filter(|(value, _)| !moved.contains(value)) {
        if let Some(proof) = element.gone_by.filter(|proof| proof.before(read)) {
            let problem = format!("{value} is lost by a move");
            return Err(Finding::wrong(problem, [element.push, proof, read]));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use raftcache_client::shared::random::Random;

    use super::QueueStep::{Empty, MayHavePutBack, MayHaveTaken, Moved, Push, Took};
    use super::*;

    /// One operation after the other.
    fn timed(steps: Vec<QueueStep>) -> Vec<QueueEvent> {
        let event = |(at, step): (usize, QueueStep)| {
            let call = 10 * at as i64;
            let returned =
                if matches!(step, MayHaveTaken | MayHavePutBack) { i64::MAX } else { call + 1 };
            Timed { step, call, returned, process: 1, at }
        };
        steps.into_iter().enumerate().map(event).collect()
    }

    #[test]
    fn each_anomaly_is_named() {
        for (steps, problem) in [
            (vec![Took(3)], "nobody had pushed 3"),
            (vec![Took(1), Took(2), Took(3), Push(3)], "nobody had pushed 3"),
            (vec![Took(1), Took(1), Took(2)], "1 was taken twice"),
            (vec![Took(2), Took(1)], "1 was passed over"),
            (vec![Took(1), Empty, Took(2)], "2 was passed over"),
            (vec![MayHaveTaken, Took(2), Took(1)], "1 was passed over"),
            (vec![Took(2), MayHavePutBack, Took(1)], "1 was passed over"),
            (vec![MayHavePutBack, Empty, Took(1), Took(2)], "2 is lost,"),
            (vec![Took(1), Empty], "2 is lost,"),
            (vec![MayHaveTaken, Empty], "2 is lost,"),
            (vec![Took(2), MayHaveTaken, Empty], "1 is lost,"),
            (vec![MayHaveTaken, Took(2), Moved(vec![2])], "1 is lost by a move"),
            (vec![Took(1), Took(2), Moved(vec![1])], "2 is lost by a move"),
            (vec![Took(1), Took(2), Moved(vec![1, 1, 2])], "1 was moved twice"),
            (vec![MayHaveTaken, MayHaveTaken, Moved(vec![2, 1])], "1 was overtaken"),
        ] {
            let finding = check(&timed([vec![Push(1), Push(2)], steps].concat()));
            let is_named = matches!(&finding, Finding::Wrong(why, _) if why.starts_with(problem));
            assert!(is_named, "{problem}: {finding:?}");
        }
        assert_eq!(check(&timed(vec![Push(1), MayHavePutBack, Empty, Took(1)])), Finding::Fine);
        assert!(matches!(check(&timed(vec![Empty, Push(1)])), Finding::GaveUp(_)));
    }

    #[test]
    fn a_true_queue_passes_with_overlaps_and_lost_replies() {
        for seed in 0..200 {
            let mut random = Random::new(seed);
            let (mut queue, mut moved, mut steps) = (VecDeque::new(), Vec::new(), Vec::new());
            for value in 0..60 {
                if value < 30 && random.bits().is_multiple_of(2) {
                    queue.push_back(value);
                    steps.push(Push(value));
                    continue;
                }
                let taken = queue.pop_front();
                moved.extend(taken);
                let is_lost = random.bits().is_multiple_of(5);
                steps.push(if is_lost { MayHaveTaken } else { taken.map_or(Empty, Took) });
            }
            steps.extend([Empty, Moved(moved)]);
            let mut history = timed(steps);
            for event in &mut history {
                event.call -= (random.bits() % 30) as i64;
                event.returned = event.returned.saturating_add((random.bits() % 30) as i64);
            }
            assert_eq!(check(&history), Finding::Fine, "seed {seed}");
        }
    }
}
