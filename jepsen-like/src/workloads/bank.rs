//! Money that is moved between accounts: each move is one transaction or one script, so nobody
//! ever sees half of one, and the sum of all balances stays 0. Only in `cross-bank` they are in several shards (INV-9).

use porcupine_rs::Model;
use rand::RngExt as _;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Caller, Keys, Kind, Workload, number};
use crate::check::search::Shrink;
use crate::check::{Finding, Search, Verdict, judge};
use crate::history::{Error, History, Timed};
use crate::wire::{Command, Reply, Script, Wire};

/// Accounts of a bank.
pub const ACCOUNTS: usize = 4;
/// Steps of a bank before a new one takes its place.
const STEPS: u64 = 100;
/// Steps that a failed move takes from each bank in use. A move without an outcome doubles the search for an order, which
/// gives up at about 20 of them.
const FAILED_MOVE_STEPS: u64 = 4;

/// The target is the second key, or an argument: a key that the script does not declare.
pub const MOVE: &str = "
    local amount, target = tonumber(ARGV[1]), KEYS[2] or ARGV[2]
    local from = tonumber(redis.call('GET', KEYS[1]) or 0) - amount
    redis.call('SET', KEYS[1], from)
    local to = tonumber(redis.call('GET', target) or 0) + amount
    redis.call('SET', target, to)
    return {from, to}";
pub const READ: &str = "
    local balances = {}
    for at, key in ipairs(KEYS) do balances[at] = tonumber(redis.call('GET', key) or 0) end
    return balances";

/// What is asked for. `result` is the two balances after a move, from and to, and all balances of a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Op {
    /// `{"move": {"from": 0, "to": 1, "amount": 5}}`
    Move {
        /// Account, from 0.
        from: usize,
        /// Another one.
        to: usize,
        /// More than 0.
        amount: i64,
    },
    /// `"read"`
    Read,
}

/// One operation with its answer.
#[derive(Clone, PartialEq, Debug)]
pub enum Step {
    /// From, to, amount, and the balances after it if they are known.
    Move(usize, usize, i64, Option<[i64; 2]>),
    /// All balances.
    Read(Vec<i64>),
}

fn step(op: Op, answer: Option<&Value>) -> serde_json::Result<Option<Step>> {
    Ok(match op {
        Op::Move { from, to, .. } if from == to || from.max(to) >= ACCOUNTS => {
            return Err(serde::de::Error::custom(format!(
                "two of the accounts 0 to {}",
                ACCOUNTS - 1
            )));
        }
        Op::Move { from, to, amount } => {
            Some(Step::Move(from, to, amount, answer.map(Deserialize::deserialize).transpose()?))
        }
        Op::Read => answer.map(Vec::deserialize).transpose()?.map(Step::Read),
    })
}

/// All balances.
#[derive(Clone, Debug)]
struct Bank;

impl Model for Bank {
    type State = Vec<i64>;
    type Op = Step;
    type Metadata = ();

    fn init() -> Vec<i64> {
        vec![0; ACCOUNTS]
    }

    fn step(state: &Vec<i64>, step: &Step) -> (bool, Vec<i64>) {
        match step {
            Step::Read(seen) => (seen == state, state.clone()),
            Step::Move(from, to, amount, told) => {
                let mut next = state.clone();
                next[*from] = next[*from].saturating_sub(*amount);
                next[*to] = next[*to].saturating_add(*amount);
                (told.is_none_or(|told| told == [next[*from], next[*to]]), next)
            }
        }
    }
}

impl Shrink for Step {
    fn open(&self) -> Option<Step> {
        match *self {
            Step::Move(from, to, amount, _) => Some(Step::Move(from, to, amount, None)),
            Step::Read(_) => None,
        }
    }

    fn may_drop(steps: &[Timed<Step>], at: usize) -> bool {
        matches!(steps[at].step, Step::Read(_))
    }
}

/// The sum is always 0, and all of it is linearizable.
///
/// # Errors
/// Fails as [`History::by_key`] does.
pub fn check(history: &History, kind: Kind, search: &Search) -> Result<Verdict, Error> {
    Ok(judge(&history.by_key(kind, step)?, |steps| check_bank(steps, search)))
}

/// Checks one bank: its sum is always 0, and its history is linearizable.
pub fn check_bank(steps: &[Timed<Step>], search: &Search) -> Finding {
    sums(steps).and(|| search.order::<Bank>(steps))
}

pub(super) fn sums(steps: &[Timed<Step>]) -> Finding {
    for one in steps {
        if let Step::Read(seen) = &one.step {
            let sum: i64 = seen.iter().fold(0, |sum, balance| sum.saturating_add(*balance));
            if sum != 0 {
                return Finding::wrong(format!("the balances make {sum} and not 0"), [one]);
            }
        }
    }
    Finding::Fine
}

/// Reads with `MGET`, and moves with `WATCH`, `MGET` and a transaction of `MSET`.
async fn run_optimistic(caller: &mut Caller, bank: &str, op: Op) {
    let (kind, call) = (caller.kind, caller.begin(bank, &op));
    let Wire::Resp(wire) = &mut caller.wire else { unreachable!("only Redis clients watch") };
    let balances = match op {
        Op::Move { from, to, amount } => {
            wire.add_watched(&[from, to].map(|at| kind.key(bank, at)), &[-amount, amount]).await
        }
        Op::Read => {
            let keys = Vec::from_iter((0..ACCOUNTS).map(|at| kind.key(bank, at)));
            wire.get_numbers(&keys).await
        }
    };
    call.end(&balances);
}

async fn run_script(caller: &mut Caller, bank: &str, op: Op) {
    let call = caller.begin_script(bank, &op);
    match op {
        Op::Move { from, to, amount } => {
            let (mut keys, mut args) =
                (vec![caller.kind.key(bank, from)], vec![amount.to_string()]);
            let list = if caller.chance(50) { &mut keys } else { &mut args };
            list.push(caller.kind.key(bank, to));
            let script = Script { text: MOVE, keys, args, read_only: false };
            call.end(&caller.script::<2>(&script).await);
        }
        Op::Read => {
            let keys = (0..ACCOUNTS).map(|at| caller.kind.key(bank, at)).collect();
            let script =
                Script { text: READ, keys, args: Vec::new(), read_only: caller.chance(50) };
            call.end(&caller.script::<ACCOUNTS>(&script).await);
        }
    }
}

#[derive(Debug)]
pub struct Clients {
    keys: Keys,
}

impl Clients {
    /// On keys that begin so.
    pub fn new(name: &str) -> Clients {
        Clients { keys: Keys::new(name, 4, STEPS) }
    }
}

/// One transaction in a bank of so many accounts. Returns the balances of its answer.
pub(super) async fn transact(
    caller: &mut Caller,
    (bank, accounts): (&str, usize),
    op: Op,
) -> Option<Vec<i64>> {
    let account = |at: usize| caller.kind.key(bank, at);
    let commands = match op {
        Op::Move { from, to, amount } => vec![
            Command::Increment(account(from), -amount),
            Command::Increment(account(to), amount),
        ],
        Op::Read => (0..accounts).map(|at| Command::Get(account(at))).collect(),
    };
    let call = caller.begin(bank, &op);
    let replies = caller.wire.atomic(&commands).await;
    let balance = |reply| match reply {
        Reply::Number(sum) => sum,
        // Nobody has moved anything from or to it yet.
        other => other.text().as_deref().map_or(0, number),
    };
    let balances = replies.map(|replies| replies.into_iter().map(balance).collect::<Vec<_>>());
    call.end(&balances);
    balances.ok()
}

impl Workload for Clients {
    async fn step(&self, caller: &mut Caller) {
        let bank = self.keys.next();
        let op = if caller.chance(40) {
            Op::Read
        } else {
            let from = caller.random.random_range(0..ACCOUNTS);
            let to = (from + caller.random.random_range(1..ACCOUNTS)) % ACCOUNTS;
            Op::Move { from, to, amount: caller.random.random_range(1..100) }
        };
        let failures = caller.failures();
        if caller.kind.spans_shards() && matches!(caller.wire, Wire::Resp(_)) && caller.chance(40) {
            run_optimistic(caller, &bank, op).await;
        } else if caller.chooses_script(60) {
            run_script(caller, &bank, op).await;
        } else {
            transact(caller, (&bank, ACCOUNTS), op).await;
        }
        if op != Op::Read && caller.failures() > failures {
            self.keys.skip(FAILED_MOVE_STEPS);
        }
    }

    async fn last(&self, caller: &mut Caller) {
        for bank in self.keys.all() {
            transact(caller, (&bank, ACCOUNTS), Op::Read).await;
        }
    }
}
