//! Whether what clients saw can have happened.
//!
//! A verdict is `valid` only if every key was checked to its end. A checker that gives up says `unknown`.

pub mod cycles;
pub mod deliveries;
pub mod doubles;
pub mod fifo;
pub mod layers;
pub mod register;
pub mod search;
pub mod watch_promises;

use std::fmt;
use std::time::Duration;

pub use search::Search;

use crate::history::{Error, FAILED, History, Keys, Outcome, SCRIPT_WORKLOADS, Timed};
use crate::workloads::Kind;

/// Failed scripts that are shown if none succeeded.
const SCRIPTS_SHOWN_MAX: usize = 3;

/// What is to be said of a workload.
#[derive(Clone, PartialEq, Debug)]
pub enum Verdict {
    /// All of it can have happened.
    Valid,
    /// Nobody knows, and why.
    Unknown(String),
    /// It cannot have happened.
    Invalid(Violation),
}

impl Verdict {
    /// In one word.
    pub fn word(&self) -> &'static str {
        match self {
            Verdict::Valid => "valid",
            Verdict::Unknown(_) => "unknown",
            Verdict::Invalid(_) => "invalid",
        }
    }
}

/// The smallest part that was found which cannot have happened.
#[derive(Clone, PartialEq, Debug)]
pub struct Violation {
    /// Key, or group of keys.
    pub key: String,
    /// In words.
    pub problem: String,
    /// Places of its operations in the history, by their calls.
    pub shown: Vec<usize>,
}

/// What became of a workload.
#[derive(Clone, PartialEq, Debug)]
pub struct Judgement {
    pub workload: Kind,
    /// See [`Verdict`].
    pub verdict: Verdict,
    /// Operations that were answered.
    pub ok: usize,
    /// Operations that were surely not applied.
    pub rejected: usize,
    /// Operations that may have been applied.
    pub unknown: usize,
    /// Scripts among the operations that were answered.
    pub scripts_ok: usize,
}

/// What a checker says of one key.
#[derive(Clone, PartialEq, Debug)]
pub enum Finding {
    /// It can have happened.
    Fine,
    /// No answer, and why.
    GaveUp(String),
    /// It cannot have happened: why, and the operations that show it.
    Wrong(String, Vec<usize>),
}

impl Finding {
    /// These operations cannot have happened.
    pub fn wrong<'a, S: 'a>(
        problem: impl Into<String>,
        shown: impl IntoIterator<Item = &'a Timed<S>>,
    ) -> Finding {
        let mut shown: Vec<(i64, usize)> =
            shown.into_iter().map(|one| (one.call, one.at)).collect();
        shown.sort_unstable();
        shown.dedup();
        Finding::Wrong(problem.into(), shown.into_iter().map(|(_, at)| at).collect())
    }

    /// What the next checker says, if this one found nothing.
    #[must_use]
    pub fn and(self, next: impl FnOnce() -> Finding) -> Finding {
        match self {
            Finding::Fine => next(),
            Finding::GaveUp(why) => match next() {
                Finding::Wrong(problem, shown) => Finding::Wrong(problem, shown),
                _ => Finding::GaveUp(why),
            },
            Finding::Wrong(..) => self,
        }
    }
}

/// Asks `check` about every key; the smallest violation counts.
pub fn judge<S>(keys: &Keys<S>, check: impl Fn(&[Timed<S>]) -> Finding) -> Verdict {
    let (mut worst, mut gave_up): (Option<Violation>, Option<String>) = (None, None);
    for (key, steps) in keys {
        match check(steps) {
            Finding::Fine => {}
            Finding::GaveUp(why) => {
                gave_up.get_or_insert_with(|| format!("{key}: {why}"));
            }
            Finding::Wrong(problem, shown) => {
                if worst.as_ref().is_none_or(|known| known.shown.len() > shown.len()) {
                    worst = Some(Violation { key: key.clone(), problem, shown });
                }
            }
        }
    }
    match (worst, gave_up) {
        (Some(violation), _) => Verdict::Invalid(violation),
        (None, Some(why)) => Verdict::Unknown(why),
        (None, None) => Verdict::Valid,
    }
}

/// Checks every workload of a history. The search for orders takes at most `limit` for each of them.
///
/// # Errors
/// If operations are not what their workload knows.
pub fn check(history: &History, limit: Duration) -> Result<Vec<Judgement>, Error> {
    history.workloads().into_iter().map(|kind| of_workload(history, kind, limit)).collect()
}

fn of_workload(history: &History, kind: Kind, limit: Duration) -> Result<Judgement, Error> {
    let (mut ok, mut rejected, mut unknown, mut scripts_ok) = (0, 0, 0, 0);
    for operation in history.operations.iter().filter(|one| one.workload == kind) {
        match operation.result {
            Outcome::Ok(_) => {
                ok += 1;
                scripts_ok += usize::from(operation.script);
            }
            Outcome::Rejected(_) => rejected += 1,
            Outcome::Unknown(_) => unknown += 1,
        }
    }
    let mut verdict = kind.check(history, &Search::new(limit))?;
    if ok == 0 && verdict == Verdict::Valid {
        verdict = Verdict::Unknown("no operation was answered".to_owned());
    }
    if history.run.contains_key(FAILED) && verdict == Verdict::Valid {
        verdict = Verdict::Unknown("the run failed".to_owned());
    }
    if scripts_ok == 0 && expects_scripts(history, kind) && verdict == Verdict::Valid {
        verdict = Verdict::Invalid(no_script_succeeded(history, kind));
    }
    Ok(Judgement { workload: kind, verdict, ok, rejected, unknown, scripts_ok })
}

fn expects_scripts(history: &History, kind: Kind) -> bool {
    let names = history.run.get(SCRIPT_WORKLOADS).and_then(|names| names.as_array());
    names.is_some_and(|names| names.contains(&kind.to_string().into()))
}

/// A cluster that refuses every script passes every other check.
fn no_script_succeeded(history: &History, kind: Kind) -> Violation {
    let operations = history.operations.iter().enumerate();
    let failed = operations.filter(|(_, one)| one.workload == kind && one.script);
    Violation {
        key: "scripts".to_owned(),
        problem: "no script succeeded".to_owned(),
        shown: failed.map(|(at, _)| at).take(SCRIPTS_SHOWN_MAX).collect(),
    }
}

/// The verdict on a whole history: the worst of its workloads.
pub fn overall(judgements: &[Judgement]) -> &'static str {
    let any = |word| judgements.iter().any(|one| one.verdict.word() == word);
    match (any("invalid"), any("unknown") || judgements.is_empty()) {
        (true, _) => "invalid",
        (false, true) => "unknown",
        (false, false) => "valid",
    }
}

/// A judgement for people: a line, and the failing part below it.
#[derive(Debug)]
pub struct Told<'a>(pub &'a History, pub &'a Judgement);

impl fmt::Display for Told<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Told(history, Judgement { workload, verdict, ok, rejected, unknown, scripts_ok }) =
            self;
        let (name, word) = (workload.to_string(), verdict.word());
        write!(f, "{name:<11} {word:<8} {ok:>7} ok {rejected:>6} rejected {unknown:>6} unknown")?;
        if workload.has_scripts() {
            write!(f, " {scripts_ok:>6} scripts ok")?;
        }
        match verdict {
            Verdict::Valid => Ok(()),
            Verdict::Unknown(why) => write!(f, "\n  {why}"),
            Verdict::Invalid(Violation { key, problem, shown }) => {
                write!(f, "\n  {key}: {problem}\n  {} operations show it:", shown.len())?;
                shown.iter().try_for_each(|at| write!(f, "\n    {}", line(history, *at)))
            }
        }
    }
}

/// One operation for people.
pub fn line(history: &History, at: usize) -> String {
    let one = &history.operations[at];
    let ms = |us: u64| format!("{:.3}", us as f64 / 1_000.0);
    let returned = one.return_us.map_or("?".to_owned(), ms);
    let result = match &one.result {
        Outcome::Ok(answer) => format!("{answer}"),
        Outcome::Rejected(why) => format!("rejected: {why}"),
        Outcome::Unknown(why) => format!("unknown: {why}"),
    };
    let script = if one.script { ", script" } else { "" };
    let protocol =
        one.protocol.map_or_else(String::new, |protocol| format!("  ({protocol}{script})"));
    format!(
        "{:>12} ms .. {returned:>12} ms  process {:>3}  {} -> {result}{protocol}",
        ms(one.call_us),
        one.process,
        one.op
    )
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_workload_with_scripts_is_invalid_if_none_succeeded() {
        let judge = |workloads: Value, result: Value| {
            let increment = |script: bool, result: Value| {
                json!({
                    "process": 1, "workload": "counter", "key": "a", "op": "increment",
                    "call_us": 0, "return_us": 1, "result": result, "script": script
                })
            };
            let run = json!({ "run": { "script_workloads": workloads } });
            let (plain, script) = (increment(false, json!({ "ok": 1 })), increment(true, result));
            let history = History::read(format!("{run}\n{plain}\n{script}").as_bytes()).unwrap();
            let judgements = check(&history, Duration::from_secs(60)).unwrap();
            (overall(&judgements), judgements[0].scripts_ok)
        };
        assert_eq!(judge(json!(["counter"]), json!({ "ok": 2 })), ("valid", 1));
        assert_eq!(judge(json!(["counter"]), json!({ "rejected": "ERR" })), ("invalid", 0));
        assert_eq!(judge(json!(["bank"]), json!({ "rejected": "ERR" })), ("valid", 0));
    }
}
