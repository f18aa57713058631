//! What clients did and saw, and which faults there were: one JSON object a line. `docs/guide/fault-tests.md`
//! describes the format.

use std::collections::BTreeMap;
use std::fmt;
use std::io::BufRead;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::workloads::Kind;

/// Through which protocol an operation was asked for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Protocol {
    /// The Rust client, which speaks gRPC to the leader of the key's shard.
    Grpc,
    /// Redis's protocol.
    Resp,
    /// HTTP.
    Http,
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Protocol::Grpc => "grpc",
            Protocol::Resp => "resp",
            Protocol::Http => "http",
        })
    }
}

/// How an operation ended.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// Answered so. What an answer looks like depends on the operation.
    Ok(Value),
    /// Surely not applied, and why.
    Rejected(String),
    /// It may have been applied, or may be later, and why nothing is known.
    Unknown(String),
}

/// One operation of one process.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Operation {
    /// Who asked.
    pub process: u32,
    /// What it belongs to: decides what `op` and `result` look like, and what they are checked for.
    pub workload: Kind,
    /// Key, or name of the group of keys, that is checked by itself.
    pub key: String,
    /// What was asked for.
    pub op: Value,
    /// When it was called, microseconds since the run began.
    pub call_us: u64,
    /// When the caller went on; absent if it never did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub return_us: Option<u64>,
    /// How it ended.
    pub result: Outcome,
    /// Through which protocol.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protocol: Option<Protocol>,
    /// Address that was asked; absent where the client chooses among the nodes by itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Shard of the key when the run began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shard: Option<u32>,
    /// A Lua script performed it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub script: bool,
}

/// Something that was done to the cluster.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fault {
    pub fault: String,
    /// To whom.
    pub target: String,
    /// When it began, microseconds since the run began.
    pub from_us: u64,
    /// When it was undone.
    pub until_us: u64,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.fault, self.target)
    }
}

/// What is to be known of a run, for people: names and values.
pub type Facts = BTreeMap<String, Value>;

/// The fact that says why a run did not come to its end. Its history is never `valid`.
pub const FAILED: &str = "failed";

/// The fact that says when clients stopped working, microseconds since the run began. Only the last reads follow.
pub const WORK_UNTIL_US: &str = "work_until_us";

/// The fact that says when an upgrade was finished, microseconds since the run began. Only its checks follow.
pub const UPGRADED_US: &str = "upgraded_us";

/// The fact that says for how long a shard may answer nobody, microseconds.
pub const OUTAGE_MAX_US: &str = "outage_max_us";

/// The fact that lists the workloads in which a script must succeed.
pub const SCRIPT_WORKLOADS: &str = "script_workloads";

/// One line.
#[derive(Clone, PartialEq, Debug, Serialize)]
#[serde(untagged)]
pub enum Line {
    /// `{"run": {...}}`, the first one; later ones add to it.
    Run {
        /// See [`Facts`].
        run: Facts,
    },
    /// `{"fault": ...}`.
    Fault(Fault),
    /// All others.
    Operation(Operation),
}

/// A history that cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file cannot.
    #[error("line {line}: {source}")]
    Read {
        /// From 1.
        line: usize,
        source: std::io::Error,
    },
    /// A line is not what the format says.
    #[error("line {line}: {problem}")]
    Line {
        /// From 1.
        line: usize,
        /// What is wrong, with the member's name.
        problem: String,
    },
}

impl Line {
    fn parse(text: &str) -> Result<Line, String> {
        let value: Value = serde_json::from_str(text).map_err(|error| error.to_string())?;
        let Value::Object(mut object) = value else {
            return Err("is no JSON object".to_owned());
        };
        if let Some(run) = object.remove("run") {
            let run = serde_json::from_value(run).map_err(|error| format!("run: {error}"))?;
            return Ok(Line::Run { run });
        }
        let value = Value::Object(object);
        if value.get("fault").is_some() {
            let fault: Fault = serde_json::from_value(value).map_err(|error| error.to_string())?;
            if fault.until_us < fault.from_us {
                return Err("until_us: is before from_us".to_owned());
            }
            return Ok(Line::Fault(fault));
        }
        let operation: Operation =
            serde_json::from_value(value).map_err(|error| error.to_string())?;
        match (operation.return_us, &operation.result) {
            (Some(returned), _) if returned < operation.call_us => {
                Err("return_us: is before call_us".to_owned())
            }
            (None, Outcome::Ok(_)) => Err("return_us: is missing, but there is an answer".into()),
            _ => Ok(Line::Operation(operation)),
        }
    }
}

/// An operation as a checker wants it.
#[derive(Clone, PartialEq, Debug)]
pub struct Timed<S> {
    /// What was done and answered.
    pub step: S,
    /// When it was called.
    pub call: i64,
    /// When it ended; `i64::MAX` if nobody knows whether it has.
    pub returned: i64,
    /// Who asked.
    pub process: u32,
    /// Its place among the operations of the history.
    pub at: usize,
}

impl<S> Timed<S> {
    /// Whether it had surely ended before the other one was called. What happens in the same
    /// microsecond is at the same time.
    pub fn before<T>(&self, other: &Timed<T>) -> bool {
        self.returned < other.call
    }
}

/// Operations of one workload, key by key.
pub type Keys<S> = BTreeMap<String, Vec<Timed<S>>>;

/// A whole run.
#[derive(Clone, Default, Debug)]
pub struct History {
    /// What is to be known of it.
    pub run: Facts,
    /// In the order of their ends, as they were written.
    pub operations: Vec<Operation>,
    /// Line of each operation, from 1.
    lines: Vec<usize>,
    /// In order.
    pub faults: Vec<Fault>,
}

impl History {
    /// Reads all lines; empty ones are passed over.
    ///
    /// # Errors
    /// At the first line that is not as the format says.
    pub fn read(input: impl BufRead) -> Result<History, Error> {
        let mut history = History::default();
        for (at, text) in input.lines().enumerate() {
            let line = at + 1;
            let text = text.map_err(|source| Error::Read { line, source })?;
            if text.trim().is_empty() {
                continue;
            }
            match Line::parse(&text).map_err(|problem| Error::Line { line, problem })? {
                Line::Run { run } => history.run.extend(run),
                Line::Fault(fault) => history.faults.push(fault),
                Line::Operation(operation) => {
                    history.operations.push(operation);
                    history.lines.push(line);
                }
            }
        }
        Ok(history)
    }

    /// The workloads that it has operations of.
    pub fn workloads(&self) -> Vec<Kind> {
        let there = |kind: &Kind| self.operations.iter().any(|one| one.workload == *kind);
        Kind::ALL.into_iter().filter(there).collect()
    }

    /// Operations of a workload by key. `step` makes one of what was asked for and of the answer, if
    /// there is one; it answers nothing for an operation that says nothing. What was rejected is left
    /// out: it changed nothing, and if it did all the same, its effect has no cause in the history.
    ///
    /// # Errors
    /// If `op` or `result` of an operation are none of this workload.
    pub fn by_key<O: for<'a> Deserialize<'a>, S>(
        &self,
        kind: Kind,
        step: impl Fn(O, Option<&Value>) -> serde_json::Result<Option<S>>,
    ) -> Result<Keys<S>, Error> {
        let mut keys = Keys::new();
        for (at, operation) in self.operations.iter().enumerate() {
            if operation.workload != kind {
                continue;
            }
            let wrong = |name: &str, error: serde_json::Error| Error::Line {
                line: self.lines[at],
                problem: format!("{name} of workload {kind}: {error}"),
            };
            let answer = match &operation.result {
                Outcome::Ok(answer) => Some(answer),
                Outcome::Rejected(_) => continue,
                Outcome::Unknown(_) => None,
            };
            let asked = O::deserialize(&operation.op).map_err(|error| wrong("op", error))?;
            let Some(step) = step(asked, answer).map_err(|error| wrong("result", error))? else {
                continue;
            };
            let returned = match (answer, operation.return_us) {
                (Some(_), Some(returned)) => i64::try_from(returned).unwrap_or(i64::MAX),
                _ => i64::MAX,
            };
            let call = i64::try_from(operation.call_us).unwrap_or(i64::MAX);
            let timed = Timed { step, call, returned, process: operation.process, at };
            keys.entry(operation.key.clone()).or_default().push(timed);
        }
        Ok(keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(text: &str) -> String {
        History::read(text.as_bytes()).unwrap_err().to_string()
    }

    const GOOD: &str = r#"{"process":1,"workload":"register","key":"a","op":{"write":5},"call_us":10,"return_us":20,"result":{"ok":null},"protocol":"grpc"}"#;

    #[test]
    fn lines_are_read_as_they_were_written() {
        let text = format!(
            "{}\n\n{}\n{GOOD}\n",
            r#"{"run":{"seed":7}}"#,
            r#"{"fault":"kill","target":"node 2","from_us":1,"until_us":9}"#
        );
        let history = History::read(text.as_bytes()).unwrap();
        assert_eq!(history.run["seed"], 7);
        assert_eq!(history.faults[0].target, "node 2");
        assert_eq!(history.workloads(), [Kind::Register]);
        let line = Line::Operation(history.operations[0].clone());
        assert_eq!(serde_json::to_string(&line).unwrap(), GOOD);
    }

    #[test]
    fn what_is_wrong_is_named_with_its_line() {
        let two = |text: &str| problem(&format!("{GOOD}\n{text}"));
        assert!(two("{").starts_with("line 2: EOF"));
        assert_eq!(two("[]"), "line 2: is no JSON object");
        assert!(two(&GOOD.replace("register", "registry")).contains("unknown variant `registry`"));
        assert!(two(&GOOD.replace("\"key\"", "\"kei\"")).contains("unknown field `kei`"));
        assert!(two(&GOOD.replace("20", "2")).contains("return_us: is before call_us"));
        assert!(two(&GOOD.replace("\"return_us\":20,", "")).contains("return_us: is missing"));
    }
}
