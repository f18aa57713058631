//! Compares a client's transcript with its keys at the end.
//!
//! - An acknowledged item is applied once, a refused one never, and any other at most once. A `MULTI` is whole.
//! - An acknowledged item takes effect before all later items, also for other connections. An unknown one may apply late.
//! - No item gets the error of another.
//! - Each job is delivered or still queued, once. Only a script loses one with its node, and only a pop at the moment of
//!   its node's failure doubles one.

use std::collections::BTreeSet;

use raftcache_core::types::commands::StopCause;

use super::items::{DIGITS, Item, JOBS, JOURNALS, LISTS, Transcript};
use super::redis_client::{RedisClient, is_error};

/// What the faults of a run excuse.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Excused {
    Nothing,
    /// Items may be refused or unknown.
    Errors,
    /// Each unknown script that has popped may also lose its job. So many jobs were delivered just as their node failed.
    ErrorsAndJobs {
        in_doubt: usize,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    Acknowledged,
    /// The item had no effect, as it must.
    Aborted,
    Refused,
    Unknown,
    /// The item cannot have this reply.
    Wrong,
}

/// Whether the last failure that an error's message reports is the stop of a script.
fn reports_stop(message: &str) -> bool {
    let parts = message.rsplit_once("the script had no effect: ");
    parts.is_some_and(|(_, detail)| StopCause::described_by(detail).is_some())
}

pub fn verdict(item: Item, reply: Option<&[String]>) -> Verdict {
    let Some(values) = reply else { return Verdict::Unknown };
    let only_if = |is_own: bool, verdict| if is_own { verdict } else { Verdict::Wrong };
    match values.iter().find(|value| is_error(value)) {
        Some(error) if error.starts_with("-UNKNOWN") => Verdict::Unknown,
        Some(error) if error.split_whitespace().next() == Some("-DELIBERATE") => {
            only_if(matches!(item, Item::Failing(_)), Verdict::Acknowledged)
        }
        Some(error) if reports_stop(error) => {
            only_if(matches!(item, Item::Stopped(_)), Verdict::Aborted)
        }
        Some(_) => only_if(values.iter().all(|value| is_error(value)), Verdict::Refused),
        None => match item {
            Item::Failing(_) | Item::Stopped(_) => Verdict::Wrong,
            Item::Doomed(_) => only_if(values.is_empty(), Verdict::Aborted),
            _ => {
                let count = item.observed().len() + usize::from(item.pops());
                only_if(values.len() == count, Verdict::Acknowledged)
            }
        },
    }
}

fn numbers(values: &[String]) -> Vec<usize> {
    values.iter().map(|value| value.parse().unwrap()).collect()
}

/// Reads the keys through `client`, and returns the first violation of each kind.
pub async fn violations(
    transcript: &Transcript,
    client: &mut RedisClient,
    excused: Excused,
) -> Vec<String> {
    let mut journals = Vec::new();
    for key in &transcript.journals[..LISTS] {
        journals.push(numbers(&client.must(&[format!("LRANGE {key} 0 -1")]).await));
    }
    for key in &transcript.journals[LISTS..] {
        let text = client.must(&[format!("GET {key}")]).await.concat();
        let starts = (0..text.len()).step_by(DIGITS);
        journals.push(starts.map(|at| text[at..at + DIGITS].parse::<usize>().unwrap()).collect());
    }
    let queued = numbers(&client.must(&[format!("LRANGE {} 0 -1", transcript.queue)]).await);
    let verdicts = transcript.items.iter().map(|(item, reply)| verdict(*item, reply.as_deref()));
    let checker = Checker { transcript, verdicts: verdicts.collect(), journals, excused };
    let all = || 0..transcript.items.len();
    let results: [Result<(), String>; 5] = [
        all().try_for_each(|number| checker.outcome(number)),
        checker.journals.iter().try_for_each(|journal| checker.order(journal)),
        all().try_for_each(|number| checker.lengths(number)),
        transcript.snapshots.iter().try_for_each(|lengths| checker.snapshot(lengths)),
        checker.jobs(&queued),
    ];
    results.into_iter().filter_map(Result::err).collect()
}

struct Checker<'a> {
    transcript: &'a Transcript,
    verdicts: Vec<Verdict>,
    /// The numbers in each journal.
    journals: Vec<Vec<usize>>,
    excused: Excused,
}

impl Checker<'_> {
    fn name(&self, number: usize) -> String {
        format!("item {number} {:?}", self.transcript.items[number])
    }

    fn is_acknowledged(&self, number: usize) -> bool {
        self.verdicts[number] == Verdict::Acknowledged
    }

    fn outcome(&self, number: usize) -> Result<(), String> {
        let item = self.transcript.items[number].0;
        let allowed = match self.verdicts[number] {
            Verdict::Wrong => return Err(format!("wrong reply: {}", self.name(number))),
            Verdict::Refused | Verdict::Unknown if self.excused == Excused::Nothing => {
                return Err(format!("needless error: {}", self.name(number)));
            }
            Verdict::Acknowledged => 1..=1,
            Verdict::Unknown if !matches!(item, Item::Stopped(_) | Item::Doomed(_)) => 0..=1,
            Verdict::Aborted | Verdict::Refused | Verdict::Unknown => 0..=0,
        };
        let count = |at: usize| self.journals[at].iter().filter(|it| **it == number).count();
        let counts = BTreeSet::from_iter(item.written().into_iter().map(count));
        if counts.len() > 1 || counts.iter().any(|count| !allowed.contains(count)) {
            return Err(format!("applied {counts:?} times: {}", self.name(number)));
        }
        Ok(())
    }

    fn order(&self, journal: &[usize]) -> Result<(), String> {
        let mut latest = 0;
        for &number in journal {
            if number < latest && self.is_acknowledged(number) {
                return Err(format!("order: {} passed {}", self.name(latest), self.name(number)));
            }
            latest = latest.max(number);
        }
        Ok(())
    }

    /// For a reader of these lengths: the latest item that it saw, and the first acknowledged item that it missed.
    fn view(&self, journals: &[usize], lengths: &[String]) -> Result<(usize, usize), String> {
        let (mut latest, mut missed) = (0, usize::MAX);
        for (&journal, length) in journals.iter().zip(numbers(lengths)) {
            let length = if journal >= LISTS { length / DIGITS } else { length };
            let Some((seen, unseen)) = self.journals[journal].split_at_checked(length) else {
                return Err(format!("lost writes: journal {journal} once had {length}"));
            };
            latest = seen.iter().copied().fold(latest, usize::max);
            let unseen = unseen.iter().copied().filter(|number| self.is_acknowledged(*number));
            missed = unseen.fold(missed, usize::min);
        }
        Ok((latest, missed))
    }

    fn lengths(&self, number: usize) -> Result<(), String> {
        let (item, Some(values)) = &self.transcript.items[number] else { return Ok(()) };
        if !self.is_acknowledged(number) || matches!(item, Item::Failing(_)) {
            return Ok(());
        }
        let (latest, missed) = self.view(&item.observed(), values)?;
        if latest > number {
            return Err(format!("order: {} saw {}", self.name(number), self.name(latest)));
        }
        if missed <= number {
            return Err(format!("order: {} missed {}", self.name(number), self.name(missed)));
        }
        Ok(())
    }

    fn snapshot(&self, lengths: &[String]) -> Result<(), String> {
        let (latest, missed) = self.view(&Vec::from_iter(0..JOURNALS), lengths)?;
        if missed < latest {
            return Err(format!(
                "order: {} showed before {}",
                self.name(latest),
                self.name(missed)
            ));
        }
        Ok(())
    }

    fn jobs(&self, queued: &[usize]) -> Result<(), String> {
        let mut jobs: Vec<usize> = Vec::new();
        let (mut unknown, mut in_scripts) = (0, 0);
        let (excuses_scripts, in_doubt) = match self.excused {
            Excused::ErrorsAndJobs { in_doubt } => (true, in_doubt),
            Excused::Nothing | Excused::Errors => (false, 0),
        };
        for (number, (item, reply)) in self.transcript.items.iter().enumerate() {
            match (self.verdicts[number], reply) {
                (Verdict::Acknowledged, Some(values)) if item.pops() => {
                    jobs.extend(numbers(values).pop())
                }
                (Verdict::Unknown, _) if item.pops() => {
                    // A script that has popped is in its journal.
                    let has_number = |at: usize| self.journals[at].contains(&number);
                    let may_have_popped = item.written().into_iter().all(has_number);
                    unknown += usize::from(may_have_popped);
                    in_scripts += usize::from(may_have_popped && !matches!(item, Item::Pop));
                }
                _ => continue,
            }
            // An unknown pop may put its job back later.
            if unknown + in_doubt == 0 && !jobs.is_sorted() {
                return Err(format!("order: {} popped an earlier job", self.name(number)));
            }
        }
        jobs.extend_from_slice(queued);
        let distinct = BTreeSet::from_iter(&jobs).len();
        let (lost, doubled) = (JOBS - distinct, jobs.len() - distinct);
        let lost_max = if excuses_scripts { in_scripts } else { 0 };
        if lost > lost_max || doubled > in_doubt {
            return Err(format!("jobs: {lost} lost, {lost_max} excused, {doubled} doubled"));
        }
        Ok(())
    }
}
