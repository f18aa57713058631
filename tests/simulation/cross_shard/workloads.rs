//! Lists, banks and jobs without hash tags, judged by the checkers of `raftcache-jepsen`.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_base::runtime::clock::now;
use raftcache_core::types::{
    CallerRequestId, Condition, Fingerprint, Outcome, Refusal, Reply, RequestId, RespValue, Sent,
    ShardAnswer, UndoCause, Watch,
};
use raftcache_jepsen::check::cycles::{self, Part, Transaction};
use raftcache_jepsen::check::{Finding, Search, Verdict, judge};
use raftcache_jepsen::history::{self, Timed};
use raftcache_jepsen::workloads::bank::{self, ACCOUNTS, Step};
use raftcache_jepsen::workloads::pop_then_read::{JobStep, check_jobs};
use raftcache_jepsen::workloads::{Keys, Values};
use raftcache_service::{Multi, MultiKind, Operation, Response};
use tokio::time::sleep;

use super::requests::{command, pipeline, script, steps, transaction, values};
use crate::book::Span;
use crate::client::{Client, Tried};
use crate::intent::atomic;
use crate::record::found;

const LISTS: u32 = 5;
const ATTEMPTS_MAX: u32 = 4;
/// Each argument is a list and an element to append, or only a list to read.
const ON_LISTS: &str = "
    local replies = {}
    for at, part in ipairs(ARGV) do
        local key, element = string.match(part, '(%S+) ?(%S*)')
        replies[at] = element == '' and redis.call('LRANGE', key, 0, -1) or redis.call('RPUSH', key, element)
    end
    return replies";

/// An operation that was not rejected. Without a response, its outcome is unknown.
struct Performed {
    span: Span,
    response: Option<Response>,
}

/// Retries under one request id, if `may_retry`. Some answered requests are sent again too, and must not run twice.
async fn perform(client: &mut Client, operation: Operation, may_retry: bool) -> Option<Performed> {
    client.writes += 1;
    let id = RequestId { session: 0xc505_0000 + u128::from(client.id), sequence: client.writes };
    let (span, began, has_id) = (client.book.begin(), now(), may_retry && client.below(4) > 0);
    let fingerprint = Fingerprint::new((id.sequence % 2) as u32);
    let again = || Sent::First.again_after(now() - began);
    for attempt in 0..if has_id { ATTEMPTS_MAX } else { 1 } {
        let sent = if attempt == 0 { Sent::First } else { again() };
        let request_id = has_id.then_some(CallerRequestId { id, sent, fingerprint });
        match Box::pin(client.execute(operation.clone(), request_id)).await {
            Tried::Answered(_, Response::Shard(ShardAnswer::Written(Reply::Aborted { .. }))) => {
                return None;
            }
            Tried::Answered(_, Response::Multi(steps)) if steps.iter().any(Result::is_err) => {
                let mut outcomes =
                    steps.iter().map(|step| step.as_ref().err().map(|it| it.outcome()));
                let is_rejected = attempt == 0 && outcomes.all(|it| it == Some(Outcome::Rejected));
                return (!is_rejected).then_some(Performed { span, response: None });
            }
            Tried::Answered(_, response) => {
                let span = client.book.end(span);
                if has_id && client.below(8) == 0 {
                    let request_id = Some(CallerRequestId { id, sent: again(), fingerprint });
                    let repeated = Box::pin(client.execute(operation, request_id)).await;
                    if matches!(&repeated, Tried::Answered(_, second) if *second != response) {
                        client.book.violated(format!("INV-6: a retry did not get {response:?}"));
                    }
                }
                return Some(Performed { span, response: Some(response) });
            }
            Tried::Failed(error) if attempt == 0 && error.outcome() == Outcome::Rejected => {
                return None;
            }
            Tried::Failed(_) | Tried::Gone => sleep(Duration::from_millis(client.below(200))).await,
        }
    }
    Some(Performed { span, response: None })
}

/// An atomic batch whose debit fails. Any part of it that stays shows in the reads of the bank.
async fn failed_transfer(client: &mut Client, bank: &str) -> Option<()> {
    let credited = client.below(ACCOUNTS as u64);
    let debited = format!("{bank}:text{}", client.below(4));
    let steps = steps(&format!("incrby {bank}:{credited} 1; set {debited} x; decrby {debited} 1"));
    let batch = Multi { steps, kind: MultiKind::all_or_nothing(Vec::new()), ..Multi::default() };
    let response = perform(client, Operation::Multi(batch), true).await?.response?;
    let cause = UndoCause::Refused(Box::new(Refusal::NotInteger));
    if response != (Reply::Undone { step: 2, cause }).into() {
        client.book.violated(format!("INV-9: a batch that must fail got {response:?}"));
    }
    Some(())
}

/// Whether a transaction ran as a read. A read inside a log entry shows no index.
fn is_unlogged(response: &Response) -> bool {
    let Response::Multi(steps) = response else { return false };
    matches!(steps.first(), Some(Ok(ShardAnswer::Read { freshness, .. })) if freshness.index > 0)
}

/// Operations by their group of keys.
struct Recorded<S>(Mutex<history::Keys<S>>);

impl<S: Debug> Recorded<S> {
    fn push(&self, client: &Client, group: &str, span: Span, step: S) {
        client.book.note(format_args!("client {} {group} {step:?} {span:?}", client.id));
        let (call, returned) = (span.call, span.returned);
        let timed = Timed { step, call, returned, process: client.id, at: call as usize };
        self.0.lock().entry(group.to_owned()).or_default().push(timed);
    }

    /// The groups that have survived all losses.
    fn groups(&self, client: &Client) -> Vec<String> {
        self.0.lock().keys().filter(|name| name.starts_with(&in_era(client, ""))).cloned().collect()
    }

    fn violation(&self, check: impl Fn(&[Timed<S>]) -> Finding) -> Option<String> {
        let groups = self.0.lock();
        match judge(&groups, check) {
            Verdict::Valid => None,
            Verdict::Unknown(why) => Some(why),
            Verdict::Invalid(wrong) => {
                let shown = groups[&wrong.key].iter().filter(|one| wrong.shown.contains(&one.at));
                Some(format!(
                    "INV-9: {}: {}: {:?}",
                    wrong.key,
                    wrong.problem,
                    Vec::from_iter(shown)
                ))
            }
        }
    }
}

/// Clients take new keys after all shards have lost their data.
fn in_era(client: &Client, name: &str) -> String {
    format!("{}:{name}", client.book.era_number())
}

/// The ways to send an operation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Form {
    Transaction,
    Script,
    /// A script that declares only its first key.
    Undeclared,
    /// One command on a list; `MGET` and `WATCH` in a bank.
    Plain,
}

pub const FORMS: [Form; 4] = [Form::Transaction, Form::Script, Form::Undeclared, Form::Plain];

pub struct Workloads {
    list_names: Keys,
    /// A bank is short-lived: each unknown transfer doubles the search for an order.
    bank_names: Keys,
    values: Values,
    lists: Recorded<Transaction>,
    banks: Recorded<Step>,
    jobs: Recorded<JobStep>,
    /// The forms in which a transaction on lists, a read of a bank and a transfer have succeeded. A transaction that has
    /// read a bank without a log entry counts once more.
    pub answered: Mutex<BTreeSet<(&'static str, Form)>>,
}

impl Workloads {
    pub fn new() -> Self {
        Workloads {
            list_names: Keys::new("lists", 1, 60),
            bank_names: Keys::new("bank", 1, 16),
            values: Values::default(),
            lists: Recorded(Mutex::default()),
            banks: Recorded(Mutex::default()),
            jobs: Recorded(Mutex::default()),
            answered: Mutex::default(),
        }
    }

    /// One random operation.
    pub async fn step(&self, client: &mut Client) {
        let form = FORMS[client.below(4) as usize];
        match client.below(12) {
            0..=4 => {
                let (group, mut parts) = (in_era(client, &self.list_names.next()), Vec::new());
                for _ in 0..if form == Form::Plain { 1 } else { 2 + client.below(3) } {
                    let list = client.below(LISTS.into()) as u32;
                    parts.push(match client.below(2) {
                        0 => Part::Read(list, None),
                        _ => Part::Append(list, self.values.next()),
                    });
                }
                self.on_lists(client, &group, parts, form).await
            }
            choice @ 5..=9 => {
                let bank = in_era(client, &self.bank_names.next());
                match choice {
                    5 | 6 => self.read_bank(client, &bank, form).await.map(drop),
                    7 if form == Form::Transaction => failed_transfer(client, &bank).await,
                    _ => self.transfer(client, &bank, form).await,
                }
            }
            10 => self.push_job(client).await,
            _ => self.pop_job(client).await,
        };
    }

    async fn on_lists(
        &self,
        client: &mut Client,
        group: &str,
        mut parts: Transaction,
        form: Form,
    ) -> Option<()> {
        let (mut keys, mut lines, mut args) = (Vec::new(), Vec::new(), Vec::new());
        for part in &parts {
            let (Part::Append(list, _) | Part::Read(list, _)) = part;
            let key = format!("{group}:{list}");
            let (line, arg) = match part {
                Part::Append(_, value) => {
                    (format!("rpush {key} {value}"), format!("{key} {value}"))
                }
                Part::Read(..) => (format!("lrange {key} 0 -1"), key.clone()),
            };
            keys.push(key);
            lines.push(line);
            args.push(arg);
        }
        let operation = match form {
            Form::Transaction => transaction(&lines.join("; ")),
            Form::Script => script(ON_LISTS, &keys, &args),
            Form::Undeclared => script(ON_LISTS, &keys[..1], &args),
            Form::Plain => command(&lines[0]),
        };
        let writes = parts.iter().any(|part| matches!(part, Part::Append(..)));
        let Performed { span, response } = perform(client, operation, writes).await?;
        if let Some(response) = &response {
            let replies = match form {
                Form::Transaction | Form::Plain => values(response),
                Form::Script | Form::Undeclared => match crate::scripts::reply(response) {
                    RespValue::Array(all) => all.into_iter().map(crate::scripts::numbers).collect(),
                    other => panic!("no reply of the script: {other:?}"),
                },
            };
            assert_eq!(replies.len(), parts.len(), "{response:?}");
            for (part, reply) in parts.iter_mut().zip(replies) {
                if let Part::Read(_, seen) = part {
                    *seen = Some(reply);
                }
            }
            self.answered.lock().insert(("lists", form));
        }
        self.lists.push(client, group, span, parts);
        response.map(drop)
    }

    async fn read_bank(&self, client: &mut Client, bank: &str, form: Form) -> Option<Response> {
        let keys = Vec::from_iter((0..ACCOUNTS).map(|at| format!("{bank}:{at}")));
        let gets = format!("get {}", keys.join("; get "));
        let operation = match form {
            Form::Transaction => transaction(&gets),
            Form::Script => script(bank::READ, &keys, &[]),
            Form::Undeclared => script(&bank::READ.replace("KEYS", "ARGV"), &keys[..1], &keys),
            Form::Plain => pipeline(&gets),
        };
        let Performed { span, response } = perform(client, operation, false).await?;
        self.banks.push(client, bank, span, Step::Read(values(response.as_ref()?).concat()));
        self.answered.lock().insert(("read", form));
        if form == Form::Transaction && response.as_ref().is_some_and(is_unlogged) {
            self.answered.lock().insert(("read without a log entry", form));
        }
        response
    }

    async fn transfer(&self, client: &mut Client, bank: &str, form: Form) -> Option<()> {
        let from = client.below(ACCOUNTS as u64) as usize;
        let to = (from + 1 + client.below(ACCOUNTS as u64 - 1) as usize) % ACCOUNTS;
        let (keys, amount) = ([from, to].map(|at| format!("{bank}:{at}")), self.values.next());
        let [source, target] = &keys;
        let operation = match form {
            Form::Transaction => {
                transaction(&format!("decrby {source} {amount}; incrby {target} {amount}"))
            }
            Form::Script => script(bank::MOVE, &keys, &[amount.to_string()]),
            Form::Undeclared => {
                script(bank::MOVE, &keys[..1], &[amount.to_string(), target.clone()])
            }
            Form::Plain => {
                let read = self.read_bank(client, bank, form).await?;
                let Response::Multi(answers) = &read else { panic!("no balances: {read:?}") };
                let watch = |at: usize| Watch {
                    key: format!("{bank}:{at}").into(),
                    condition: found(answers[at].as_ref().unwrap())
                        .map_or(Condition::IfAbsent, |found| Condition::IfVersion(found.version)),
                    since: None,
                    is_observed: false,
                };
                let balances = values(&read).concat();
                let (less, more) = (balances[from] - amount, balances[to] + amount);
                let sets = format!("mset {source} {less} {target} {more}; mget {source} {target}");
                atomic(steps(&sets), vec![watch(from), watch(to)])
            }
        };
        let Performed { span, response } = perform(client, operation, true).await?;
        let balances: Option<[i64; 2]> =
            response.map(|it| values(&it).concat().try_into().unwrap());
        self.banks.push(client, bank, span, Step::Move(from, to, amount, balances));
        self.answered.lock().extend(balances.map(|_| ("transfer", form)));
        balances.map(drop)
    }

    async fn push_job(&self, client: &mut Client) -> Option<()> {
        let (queue, job) = (in_era(client, "jobs"), self.values.next());
        let push = pipeline(&format!("hset {queue}:{job} payload 1; lpush {queue} {job}"));
        let Performed { span, response } = perform(client, push, false).await?;
        self.jobs.push(client, "jobs", span, JobStep::Push(job));
        response.map(drop)
    }

    async fn pop_job(&self, client: &mut Client) -> Option<()> {
        let queue = in_era(client, "jobs");
        let popped = perform(client, command(&format!("lpop {queue}")), true).await?;
        let job = values(&popped.response?).concat().pop()?;
        let read = perform(client, command(&format!("hget {queue}:{job} payload")), false).await?;
        let has_payload = values(&read.response?).concat() == [1];
        self.jobs.push(client, "jobs", popped.span, JobStep::Popped { job, has_payload });
        Some(())
    }

    /// Reads every list and bank. `None` if a read failed.
    pub async fn read_all(&self, client: &mut Client) -> Option<()> {
        for group in self.lists.groups(client) {
            let reads = (0..LISTS).map(|list| Part::Read(list, None)).collect();
            self.on_lists(client, &group, reads, Form::Transaction).await?;
        }
        for bank in self.banks.groups(client) {
            self.read_bank(client, &bank, Form::Transaction).await?;
        }
        self.push_job(client).await?;
        self.pop_job(client).await
    }

    pub fn violations(&self) -> Vec<String> {
        let search = Search::new(Duration::from_secs(60));
        let violations = [
            self.lists.violation(cycles::check),
            self.banks.violation(|steps| bank::check_bank(steps, &search)),
            self.jobs.violation(check_jobs),
        ];
        violations.into_iter().flatten().collect()
    }
}
