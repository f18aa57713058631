//! Numbers that each go to one caller: whoever sets the absent key of a number has it.

use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Caller, Kind, Workload};
use crate::check::layers::out_of_order;
use crate::check::{Finding, Verdict, judge};
use crate::history::{Error, History, Timed};

/// What is asked for. `result` says whether the number is the caller's now.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Op {
    /// `"claim"`
    Claim,
}

fn step(_: Op, answer: Option<&Value>) -> serde_json::Result<Option<Option<bool>>> {
    answer.map(bool::deserialize).transpose().map(Some)
}

/// One caller a number, and nobody was refused before somebody had asked for it.
///
/// # Errors
/// Fails as [`History::by_key`] does.
pub fn check(history: &History) -> Result<Verdict, Error> {
    Ok(judge(&history.by_key(Kind::Ids, step)?, of_key))
}

fn of_key(steps: &[Timed<Option<bool>>]) -> Finding {
    let with = |answer| steps.iter().filter(move |one| one.step == answer);
    let mut won = with(Some(true));
    let winner = won.next();
    if let (Some(one), Some(other)) = (winner, won.next()) {
        return Finding::wrong("two callers have it", [one, other]);
    }
    // If nobody was told that it is his, one who was told nothing has it.
    let Some(winner) = winner.or_else(|| with(None).min_by_key(|one| one.call)) else {
        return match with(Some(false)).next() {
            Some(refused) => Finding::wrong("nobody can have it, and it was refused", [refused]),
            None => Finding::Fine,
        };
    };
    let layers = with(Some(false)).map(|one| (1, one)).chain([(0, winner)]);
    match out_of_order(layers) {
        Some((winner, refused)) => {
            Finding::wrong("refused before anybody can have had it", [refused, winner])
        }
        None => Finding::Fine,
    }
}

#[derive(Debug)]
pub struct Clients {
    name: String,
    /// The lowest that nobody is known to have.
    next: AtomicU64,
}

impl Clients {
    /// On keys that begin so.
    pub fn new(name: &str) -> Clients {
        Clients { name: name.to_owned(), next: AtomicU64::new(0) }
    }

    async fn claim(&self, caller: &mut Caller, number: u64) {
        let key = format!("{}:{number}", self.name);
        let call = caller.begin(&key, &Op::Claim);
        let claimed = caller.wire.claim(&key, &caller.process.to_string()).await;
        if claimed.is_ok() {
            self.next.fetch_max(number + 1, Ordering::Relaxed);
        }
        call.end(&claimed);
    }
}

/// Numbers that are asked for again at the end, spread over the whole run: each costs a write.
const LAST_MAX: u64 = 1_000;

impl Workload for Clients {
    async fn step(&self, caller: &mut Caller) {
        let next = self.next.load(Ordering::Relaxed);
        // A number that somebody has is refused for ever.
        let back = if caller.chance(20) { 3 } else { 0 };
        self.claim(caller, next.saturating_sub(back)).await;
    }

    async fn last(&self, caller: &mut Caller) {
        let next = self.next.load(Ordering::Relaxed);
        let stride = usize::try_from(next / LAST_MAX + 1).unwrap_or(usize::MAX);
        for number in (0..next).rev().step_by(stride) {
            self.claim(caller, number).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(steps: &[(Option<bool>, i64, i64)]) -> Finding {
        let one = |(at, (step, call, returned)): (usize, &(Option<bool>, i64, i64))| Timed {
            step: *step,
            call: *call,
            returned: *returned,
            process: 0,
            at,
        };
        of_key(&steps.iter().enumerate().map(one).collect::<Vec<_>>())
    }

    #[test]
    fn a_number_has_one_owner() {
        let (won, refused) = ((Some(true), 0, 10), (Some(false), 5, 9));
        assert_eq!(run(&[won, refused]), Finding::Fine);
        assert_eq!(run(&[(None, 0, i64::MAX), refused]), Finding::Fine);
        assert!(matches!(run(&[won, won]), Finding::Wrong(..)));
        assert!(matches!(run(&[refused]), Finding::Wrong(..)));
        assert!(matches!(run(&[refused, (Some(true), 20, 30)]), Finding::Wrong(..)));
        assert!(matches!(run(&[refused, (None, 20, i64::MAX)]), Finding::Wrong(..)));
    }
}
