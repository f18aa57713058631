//! Another checker, with models of its own, says the same of the stored histories: `LinearizabilityTester` of stateright,
//! which shares no code with porcupine-rs or with this crate's rules.

#![allow(clippy::unwrap_used, reason = "helpers of tests may panic as tests do")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::BufReader;

use raftcache_jepsen::history::{History, Operation, Outcome};
use raftcache_jepsen::workloads::Kind;
use serde_json::{Value, json};
use stateright::semantics::{ConsistencyTester, LinearizabilityTester, SequentialSpec};

/// What one key of a workload is to its callers. Operations and answers are those of `docs/guide/fault-tests.md`.
#[derive(Clone, Debug)]
enum Object {
    Register(Value),
    Set(BTreeSet<i64>),
    Lists([Vec<i64>; 3]),
    Counter(Value),
    Claimed(bool),
    Bank([i64; 4]),
}

impl Object {
    /// `None` for what depends on time, or promises less than this.
    fn of(kind: Kind) -> Option<Object> {
        match kind {
            Kind::Register | Kind::Batch => Some(Object::Register(Value::Null)),
            Kind::Set => Some(Object::Set(BTreeSet::new())),
            Kind::Append | Kind::List | Kind::CrossList | Kind::CrossFull => {
                Some(Object::Lists(Default::default()))
            }
            Kind::Counter => Some(Object::Counter(Value::Null)),
            Kind::Ids => Some(Object::Claimed(false)),
            Kind::Bank | Kind::CrossBank => Some(Object::Bank([0; 4])),
            Kind::Lock | Kind::Ttl | Kind::Scan | Kind::Fill | Kind::Bounded | Kind::Queue => None,
            Kind::Watch | Kind::Pipeline | Kind::Workers | Kind::CrossMove | Kind::CrossPop => None,
            Kind::Consumers | Kind::Order | Kind::CrossOrder | Kind::FullOrder => None,
            Kind::Subscribers => None,
            // Its search is that of `register`.
            Kind::Capacity | Kind::Follower => None,
            // It forbids a late write, which a register allows.
            Kind::GiveUp => None,
        }
    }
}

fn number(of: &Value) -> i64 {
    of.as_i64().unwrap()
}

impl SequentialSpec for Object {
    type Op = Value;
    type Ret = Value;

    fn invoke(&mut self, op: &Value) -> Value {
        match self {
            Object::Register(value) => match (op.as_str(), op.get("write"), op.get("swap")) {
                (Some("read"), ..) => value.clone(),
                (Some("delete"), ..) => json!(!std::mem::take(value).is_null()),
                (_, Some(new), _) => {
                    *value = new.clone();
                    Value::Null
                }
                (_, _, Some(swap)) => {
                    let is_there = *value == swap[0];
                    if is_there {
                        *value = swap[1].clone();
                    }
                    json!(is_there)
                }
                _ => {
                    let is_there = *value == *op.get("delete_if").unwrap();
                    if is_there {
                        *value = Value::Null;
                    }
                    json!(is_there)
                }
            },
            Object::Set(all) => match op.get("add") {
                Some(one) => {
                    all.insert(number(one));
                    Value::Null
                }
                None => json!(all),
            },
            Object::Lists(lists) => {
                let mut step = |step: &Value| match step.get("append") {
                    Some(append) => {
                        lists[number(&append[0]) as usize].push(number(&append[1]));
                        Value::Null
                    }
                    None => json!(lists[number(&step["read"]) as usize]),
                };
                op.as_array().unwrap().iter().map(&mut step).collect()
            }
            Object::Counter(sum) => {
                if op == "increment" {
                    *sum = json!(sum.as_i64().unwrap_or(0) + 1);
                }
                sum.clone()
            }
            Object::Claimed(claimed) => json!(!std::mem::replace(claimed, true)),
            Object::Bank(balances) => match op.get("move") {
                Some(of) => {
                    let (from, to) = (number(&of["from"]) as usize, number(&of["to"]) as usize);
                    balances[from] -= number(&of["amount"]);
                    balances[to] += number(&of["amount"]);
                    json!([balances[from], balances[to]])
                }
                None => json!(balances),
            },
        }
    }
}

/// Each operation is a thread of its own, so that one without an answer holds up nobody.
fn is_linearizable(object: Object, operations: &[&Operation]) -> bool {
    let mut events = Vec::new();
    for (thread, operation) in operations.iter().enumerate() {
        // What happens in the same microsecond is at the same time: calls come before answers.
        events.push((operation.call_us, 0, thread));
        if let Outcome::Ok(_) = operation.result {
            events.push((operation.return_us.unwrap(), 1, thread));
        }
    }
    events.sort_unstable();
    let mut tester = LinearizabilityTester::new(object);
    for (_, returns, thread) in events {
        match &operations[thread].result {
            Outcome::Ok(answer) if returns == 1 => {
                tester.on_return(thread, answer.clone()).unwrap();
            }
            _ => {
                tester.on_invoke(thread, operations[thread].op.clone()).unwrap();
            }
        }
    }
    tester.is_consistent()
}

#[test]
fn another_checker_says_the_same() {
    let mut seen = BTreeSet::new();
    let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/histories");
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let history = History::read(BufReader::new(File::open(&path).unwrap())).unwrap();
        let verdict = history.run["verdict"].as_str().unwrap().to_owned();
        if verdict == "unknown" {
            continue;
        }
        let mut keys: BTreeMap<(Kind, &str), Vec<&Operation>> = BTreeMap::new();
        for operation in &history.operations {
            if !matches!(operation.result, Outcome::Rejected(_)) {
                let key = (operation.workload, operation.key.as_str());
                keys.entry(key).or_default().push(operation);
            }
        }
        let judged = keys.into_iter().filter_map(|((kind, _), operations)| {
            Some((kind, is_linearizable(Object::of(kind)?, &operations)))
        });
        let judged: Vec<(Kind, bool)> = judged.collect();
        if judged.is_empty() {
            continue;
        }
        let is_valid = judged.iter().all(|(_, is_fine)| *is_fine);
        assert_eq!(verdict == "valid", is_valid, "{}: {judged:?}", path.display());
        seen.extend(judged.into_iter().map(|(kind, _)| (kind, is_valid)));
    }
    for kind in Kind::ALL.into_iter().filter(|kind| Object::of(*kind).is_some()) {
        for verdict in [true, false] {
            assert!(seen.contains(&(kind, verdict)), "no history of {kind} that is {verdict}");
        }
    }
}
