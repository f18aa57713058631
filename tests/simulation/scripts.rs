//! Lua scripts among the other operations of the clients, and on the same keys. Each script writes what it computed from
//! its reads, so a run on an old state shows in the history (INV-1), and so does a second run (INV-6).

use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raftcache_core::redis::command_table;
use raftcache_core::redis::plan::{Context, Plan as CommandPlan};
use raftcache_core::redis::scripts::ScriptPlan;
use raftcache_core::types::commands::fields::Limits;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{
    Answer, Command, Consistency, Database, Increment, Reply, RespValue, ShardAnswer,
    TransactionStep,
};
use raftcache_service::{Operation, Response};
use tokio_util::sync::CancellationToken;

use crate::book::{Book, Counts, Span};
use crate::client::{Client, Ended};
use crate::cluster::Cluster;
use crate::counters::Seen;
use crate::intent::{Intent, atomic, operation, pair_of};
use crate::model::{If, Step, Wrote};
use crate::plan::{Bug, Plan};
use crate::record::{found, sum_of};
use crate::run::{beside_faults, first_seeds, started, try_all, with_seeded_sizes};
use crate::value_bytes::{decode, encode};

/// Or `SCRIPT_SEEDS`.
const SEEDS: u64 = 4;

/// Each has two accounts under one hash tag. A transfer moves 1 from the first to the second, so the second is a counter.
pub const BANKS: [&str; 2] = ["bank-0", "bank-1"];
const COUNTERS: [&str; 2] = ["count-0", "count-1"];

const ADD: &str = "
    local sum = tonumber(redis.call('GET', KEYS[1]) or 0) + 1
    redis.call('SET', KEYS[1], sum)
    return sum";
const DELETE_IF: &str = "
    local value = redis.call('GET', KEYS[1])
    if value == ARGV[1] then redis.call('DEL', KEYS[1]) end
    return value";
const TRANSFER: &str = "
    local target = KEYS[2] or ARGV[1]
    local from = tonumber(redis.call('GET', KEYS[1]) or 0) - 1
    redis.call('SET', KEYS[1], from)
    local to = tonumber(redis.call('GET', target) or 0) + 1
    redis.call('SET', target, to)
    return {from, to}";
/// The second half of a transfer. It must see the first half, an earlier step of its transaction.
const CREDIT: &str = "
    local to = tonumber(redis.call('GET', KEYS[2]) or 0) + 1
    redis.call('SET', KEYS[2], to)
    return {tonumber(redis.call('GET', KEYS[1]) or 0), to}";
const BALANCES: &str = "
    return {tonumber(redis.call('GET', KEYS[1]) or 0), tonumber(redis.call('GET', KEYS[2]) or 0)}";

/// An operation of the script workload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scripted {
    /// Increments a counter by one.
    Add,
    /// Deletes a plain key if it has this value, which the client has seen under this version.
    DeleteIf {
        value: u64,
        version: u64,
    },
    Transfer,
    /// The script does not declare the second account.
    TransferUndeclared,
    /// `MULTI`: a command debits the first account, and a script credits the second.
    TransferInMulti,
    /// Reads both accounts with `EVAL`.
    Balances,
    /// The same with `EVAL_RO`.
    BalancesReadOnly,
    /// The same with a transaction that has no script.
    BalancesPlain,
}

fn planned(all: &[&[u8]]) -> CommandPlan {
    let all: Vec<Bytes> = all.iter().copied().map(Bytes::copy_from_slice).collect();
    let context = Context {
        limits: &Limits::default(),
        now_ms: 0,
        consistency: Consistency::Linearizable,
        database: Database::ZERO,
    };
    command_table::resolve(&all).expect("it is a command").unwrap().plan(&all, &context).unwrap()
}

/// The only one of [`redis_steps`].
pub fn redis_step(line: &str) -> TransactionStep {
    let [step] = redis_steps(line).try_into().expect("a plan of one step");
    step
}

/// The step of a Redis command with any bytes in its arguments.
pub fn step_of(args: &[&[u8]]) -> TransactionStep {
    let CommandPlan::Step { step, .. } = planned(args) else { panic!("no plan of one step") };
    step
}

/// The steps of a Redis command whose arguments have no spaces.
pub fn redis_steps(line: &str) -> Vec<TransactionStep> {
    match planned(&Vec::from_iter(line.split(' ').map(str::as_bytes))) {
        CommandPlan::Step { step, .. } => vec![step],
        CommandPlan::Steps { steps, .. } => steps,
        other => panic!("no plan of steps: {other:?}"),
    }
}

/// The strings of a reply that are numbers, in order.
pub fn numbers(reply: RespValue) -> Vec<i64> {
    match reply.expanded() {
        RespValue::Array(items) => items.into_iter().flat_map(numbers).collect(),
        RespValue::Bulk(text) => Vec::from_iter(String::from_utf8_lossy(&text).parse().ok()),
        RespValue::Null | RespValue::NullArray | RespValue::Integer(_) | RespValue::Double(_) => {
            Vec::new()
        }
        other => panic!("no reply of a list: {other:?}"),
    }
}

/// The command of `EVAL`, `EVAL_RO` or `FCALL`, as the command table plans it.
pub fn eval(name: &str, text: &str, keys: &[&str], args: &[&[u8]]) -> Command {
    let key_count = keys.len().to_string();
    let mut all = vec![name.as_bytes(), text.as_bytes(), key_count.as_bytes()];
    all.extend(keys.iter().map(|key| key.as_bytes()));
    all.extend_from_slice(args);
    match planned(&all) {
        CommandPlan::Script(ScriptPlan::Eval(script) | ScriptPlan::Fcall(script)) => {
            Command::Script(script)
        }
        other => panic!("no plan of a script: {other:?}"),
    }
}

impl Scripted {
    /// Whether it may change something.
    pub fn writes(self) -> bool {
        !matches!(self, Scripted::Balances | Scripted::BalancesReadOnly | Scripted::BalancesPlain)
    }

    pub fn operation(self, client: u32, key: &str) -> Operation {
        let [from, to] = pair_of(key);
        let both = [from.as_str(), to.as_str()];
        Operation::from(match self {
            Scripted::Add => eval("eval", ADD, &[key], &[]),
            Scripted::DeleteIf { value, .. } => {
                eval("eval", DELETE_IF, &[key], &[&encode(value)[..]])
            }
            Scripted::Transfer => eval("eval", TRANSFER, &both, &[]),
            Scripted::TransferUndeclared => eval("eval", TRANSFER, &both[..1], &[to.as_bytes()]),
            Scripted::TransferInMulti => {
                let key = Bytes::copy_from_slice(from.as_bytes());
                let debit = Command::Increment(Increment { key, delta: -1, new_ttl_ms: None });
                let steps = [debit, eval("eval", CREDIT, &both, &[])].map(TransactionStep::Write);
                return atomic(steps.into(), Vec::new());
            }
            Scripted::Balances => eval("eval", BALANCES, &both, &[]),
            Scripted::BalancesReadOnly => eval("eval_ro", BALANCES, &both, &[]),
            Scripted::BalancesPlain => return operation(client, key, &Intent::GetPair),
        })
    }
}

/// The reply of a script that ran alone, or last in a transaction.
pub fn reply(response: &Response) -> RespValue {
    let answer = match response {
        Response::Shard(answer) => Some(answer),
        Response::Multi(results) => results.last().and_then(|result| result.as_ref().ok()),
        _ => None,
    };
    match answer {
        Some(
            ShardAnswer::Written(Reply::Resp(packed))
            | ShardAnswer::Read { answer: Answer::Resp(packed, _), .. },
        ) => packed.unpack(),
        _ => panic!("no reply of a script: {response:?}"),
    }
}

fn integer(value: &RespValue) -> i64 {
    match value {
        RespValue::Integer(number) => *number,
        other => panic!("a script replied with no integer: {other:?}"),
    }
}

fn balances(scripted: Scripted, response: &Response) -> [i64; 2] {
    let balances: Vec<i64> = match (scripted, response) {
        (Scripted::BalancesPlain, Response::Multi(results)) => {
            results.iter().flatten().map(|read| sum_of(found(read))).collect()
        }
        _ => match reply(response) {
            RespValue::Array(values) => values.iter().map(integer).collect(),
            other => panic!("a script replied with no balances: {other:?}"),
        },
    };
    balances.try_into().expect("a bank has two accounts")
}

impl Client {
    pub(crate) fn choose_script(&mut self) -> (String, Intent) {
        let at = self.below(2) as usize;
        let (key, scripted) = match self.below(12) {
            0..=2 => (COUNTERS[at], Scripted::Add),
            3..=6 => return self.choose_delete_if(),
            7 => (BANKS[at], Scripted::Transfer),
            8 => (BANKS[at], Scripted::TransferUndeclared),
            9 => (BANKS[at], Scripted::TransferInMulti),
            10 => (BANKS[at], Scripted::Balances),
            _ => (BANKS[at], Scripted::BalancesReadOnly),
        };
        (key.to_owned(), Intent::Script(scripted))
    }

    /// Releases a value that this client has seen, as the owner of a lock does. If it knows none, it sets one.
    fn choose_delete_if(&mut self) -> (String, Intent) {
        if let Some((key, value, version)) = self.last_value.take() {
            return (key, Intent::Script(Scripted::DeleteIf { value, version }));
        }
        let key = format!("key-{}", self.below(self.cluster.plan.keys));
        (key, Intent::Set { value: self.value(), ttl_ms: None, condition: If::Always })
    }

    /// Records an operation that was not rejected.
    pub(crate) fn record_script(
        &mut self,
        key: &str,
        scripted: Scripted,
        span: Span,
        ended: &Ended,
    ) {
        let response = match ended {
            Ended::Answered(_, response) => Some(response),
            Ended::Unknown | Ended::Rejected => None,
        };
        let seen = match (scripted, response) {
            (Scripted::DeleteIf { value, version }, _) => {
                return self.record_delete_if(key, (value, version), span, response);
            }
            (_, None) if scripted.writes() => Seen::Unknown,
            (_, None) => return,
            (Scripted::Add, Some(response)) => {
                self.book.counts.lock().script_increments += 1;
                Seen::Added(integer(&reply(response)))
            }
            (_, Some(response)) => self.check_balances(key, scripted, response),
        };
        let returned = if seen == Seen::Unknown { i64::MAX } else { span.returned };
        self.book.era.lock().counters.push(key, Span { returned, ..span }, seen);
    }

    /// Checks that the sum is 0. Returns what was seen of the second account.
    fn check_balances(&self, key: &str, scripted: Scripted, response: &Response) -> Seen {
        let [from, to] = balances(scripted, response);
        if from + to != 0 {
            self.book.violated(format!(
                "INV-1: half of a transfer was seen by {scripted:?} of {key}: {from} and {to}"
            ));
        }
        let mut counts = self.book.counts.lock();
        if scripted.writes() {
            counts.script_transfers += 1;
            return Seen::Added(to);
        }
        counts.script_reads += u64::from(scripted != Scripted::BalancesPlain);
        Seen::Read(to)
    }

    /// Each write has a value of its own, so a condition on the value is one on its version.
    fn record_delete_if(
        &mut self,
        key: &str,
        (value, version): (u64, u64),
        span: Span,
        response: Option<&Response>,
    ) {
        let delete = |wrote| Step::Delete { condition: If::Version(version), wrote };
        let step = match response.map(reply) {
            None => delete(Wrote::Unknown),
            Some(RespValue::Null) => Step::Get(None),
            Some(RespValue::Bulk(bytes)) if decode(&bytes) == value => {
                self.book.counts.lock().script_deletes += 1;
                delete(Wrote::Done(version))
            }
            Some(RespValue::Bulk(bytes)) => Step::Value(decode(&bytes)),
            Some(other) => panic!("a script replied with no value: {other:?}"),
        };
        self.push(key, step, span);
    }
}

/// How often one of these keys changes its shard, until it is stopped.
pub async fn count_moves(
    cluster: &Cluster,
    names: impl Iterator<Item = String>,
    stop: &CancellationToken,
) -> usize {
    let slots = Vec::from_iter(names.map(|name| slot_of(name.as_bytes())));
    let (mut owners, mut moves) = (vec![None; slots.len()], 0);
    while !stop.is_cancelled() {
        tokio::time::sleep(Duration::from_millis(100)).await;
        let Some(table) = cluster.table() else { continue };
        for (slot, known) in slots.iter().zip(&mut owners) {
            let Some(owner) = table.owner(*slot) else { continue };
            moves += usize::from(known.replace(owner).is_some_and(|before| before != owner));
        }
    }
    moves
}

/// Gives what was violated, and how often a key moved.
async fn under_faults(plan: Plan) -> (Vec<String>, usize) {
    let (cluster, book) = (started(plan).await.unwrap(), Book::new());
    let plain = (0..cluster.plan.keys).map(|slot| format!("key-{slot}"));
    let names = plain.chain(BANKS.into_iter().chain(COUNTERS).map(str::to_owned));
    let work = async |stop: &CancellationToken| count_moves(&cluster, names, stop).await;
    let (mut violations, moves) = beside_faults(&cluster, &book, work).await;
    let counts: Counts = *book.counts.lock();
    let ran = [
        counts.script_increments,
        counts.script_deletes,
        counts.script_transfers,
        counts.script_reads,
    ];
    if ran.contains(&0) {
        violations.push(format!("a kind of script never succeeded: {counts:?}"));
    }
    if cluster.digest_mismatches() > 0 {
        violations.push("INV-3: a replica differed from its leader".to_owned());
    }
    (violations, moves)
}

#[test]
fn scripts_are_linearizable_while_slots_move() {
    let (seeds, moves) = (first_seeds("SCRIPT_SEEDS", SEEDS), Mutex::new(0));
    try_all(&seeds, |seed| {
        let plan = Plan::new(seed, Bug::None);
        let plan = Plan { durable: true, reshards: true, scripts_percent: 70, ..plan };
        let ((violations, moved), panics) = with_seeded_sizes(seed, Box::pin(under_faults(plan)));
        *moves.lock() += moved;
        (violations, panics)
    });
    assert!(moves.into_inner() > 0 || seeds.len() == 1, "no key of a script changed its shard");
}
