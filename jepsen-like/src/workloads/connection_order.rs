//! Redis clients send scripts, transactions, plain commands and pops in one pipeline, and some leave before the replies.
//! The clients of other protocols send single scripts, which fall between those items.
//!
//! An item pushes its id to *logs*, which all clients share, and to its pipeline's own queue. Or it pops from that queue.
//! The last read of the logs shows which items were applied, how often, and in which order. The logs of every other group
//! are strings, and the rest are lists.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use rand::RngExt as _;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Caller, Keys, Kind, Values, Workload, number};
use crate::check::{Finding, Verdict, judge};
use crate::history::{Error, History, Timed};
use crate::wire::{Answered, Failure, Wire};

const LOGS: usize = 3;
/// The number of a pipeline's own queue, among the lists of an item.
const QUEUE: usize = LOGS;
const ITEMS_MAX: usize = 12;
/// Pipelines on one group of logs. The time of the check grows with its square.
const PIPELINES_PER_GROUP: u64 = 60;
/// A client leaves within about one commit, or during an election.
const PATIENCE_US_MAX: [u64; 2] = [5_000, 1_000_000];
/// Of an id in a log.
const DIGITS: usize = 16;

/// After the id come pairs of a command and its key.
const PUSH: &str = "local lengths = {}
    for at = 2, #ARGV, 2 do lengths[at / 2] = redis.call(ARGV[at], ARGV[at + 1], ARGV[1]) end
    return lengths";
const POP: &str = "return redis.call(ARGV[1], ARGV[2])";

/// The type of a group's logs.
#[derive(Clone, Copy, PartialEq)]
enum LogType {
    List,
    String,
}

impl LogType {
    fn of(group: &str, caller: &Caller) -> Self {
        let is_odd = group.ends_with(['1', '3', '5', '7', '9']);
        if is_odd && caller.is_at_level_6() { LogType::String } else { LogType::List }
    }

    /// The command that adds an id to a list of an item, and what that adds to its length.
    fn push(self, list: usize) -> (&'static str, i64) {
        match self {
            LogType::String if list != QUEUE => ("APPEND", DIGITS as i64),
            _ => ("RPUSH", 1),
        }
    }

    fn read(self) -> &'static str {
        if self == LogType::String { "GETRANGE" } else { "LRANGE" }
    }
}

/// How an item is sent.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum ItemForm {
    Plain,
    Multi,
    Script,
    /// A script that declares only the first log, whichever lists it uses.
    Undeclared,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum PipelineItem {
    /// Answers the new length of each list.
    Push { id: i64, lists: Vec<usize>, form: ItemForm },
    /// Answers one id, or none.
    Pop(ItemForm),
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum ItemOutcome {
    Ok(Vec<i64>),
    Rejected,
    Unknown,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Op {
    /// Answers an outcome for each item.
    Send(Vec<PipelineItem>),
    /// Answers all logs, after the last pipeline.
    Read,
}

enum OrderStep {
    Sent(Vec<(PipelineItem, ItemOutcome)>),
    Logs([Vec<i64>; LOGS]),
}

impl OrderStep {
    fn items(&self) -> &[(PipelineItem, ItemOutcome)] {
        match self {
            OrderStep::Sent(items) => items,
            OrderStep::Logs(_) => &[],
        }
    }

    /// The id, lists and outcome of each push that may have been applied.
    fn pushes(&self) -> impl Iterator<Item = (i64, &[usize], &ItemOutcome)> {
        self.items().iter().filter_map(|(item, outcome)| match item {
            PipelineItem::Push { id, lists, .. } if *outcome != ItemOutcome::Rejected => {
                Some((*id, lists.as_slice(), outcome))
            }
            _ => None,
        })
    }
}

fn step(op: Op, answer: Option<&Value>) -> serde_json::Result<Option<OrderStep>> {
    let Op::Send(items) = op else {
        return Ok(answer.map(Deserialize::deserialize).transpose()?.map(OrderStep::Logs));
    };
    let outcomes = match answer {
        Some(answer) => Vec::<ItemOutcome>::deserialize(answer)?,
        None => vec![ItemOutcome::Unknown; items.len()],
    };
    if outcomes.len() != items.len() {
        return Err(serde::de::Error::custom("each item needs one outcome"));
    }
    Ok(Some(OrderStep::Sent(items.into_iter().zip(outcomes).collect())))
}

/// # Errors
/// Fails as [`History::by_key`] does.
pub fn check(history: &History, kind: Kind) -> Result<Verdict, Error> {
    Ok(judge(&history.by_key(kind, step)?, check_group))
}

fn check_group(all: &[Timed<OrderStep>]) -> Finding {
    let queues = all.iter().fold(Finding::Fine, |found, sent| found.and(|| check_queue(sent)));
    queues.and(|| match all.last().map(|read| (read, &read.step)) {
        Some((read, OrderStep::Logs(logs))) => {
            check_applied_once(all, read, logs).and(|| check_order(all, read, logs))
        }
        _ => Finding::GaveUp("the logs were not read at the end".to_owned()),
    })
}

/// The replies about the queue are exact up to the first unknown item, which may apply late or be put back. After that, a
/// pop still returns only an earlier push, once.
fn check_queue(sent: &Timed<OrderStep>) -> Finding {
    let mut queue = VecDeque::new();
    let mut is_exact = true;
    for (at, (item, outcome)) in sent.step.items().iter().enumerate() {
        is_exact &= *outcome != ItemOutcome::Unknown;
        let is_possible = match (item, outcome) {
            (_, ItemOutcome::Rejected) | (PipelineItem::Pop(_), ItemOutcome::Unknown) => true,
            (PipelineItem::Push { id, lists, .. }, _) => {
                let Some(place) = lists.iter().position(|list| *list == QUEUE) else { continue };
                queue.push_back(*id);
                let length = queue.len() as i64;
                !is_exact
                    || matches!(outcome, ItemOutcome::Ok(of) if of.get(place) == Some(&length))
            }
            (PipelineItem::Pop(_), ItemOutcome::Ok(popped)) if is_exact => {
                *popped == Vec::from_iter(queue.pop_front())
            }
            (PipelineItem::Pop(_), ItemOutcome::Ok(popped)) => {
                let before = queue.len();
                queue.retain(|id| !popped.contains(id));
                queue.len() + popped.len() == before
            }
        };
        if !is_possible {
            return Finding::wrong(format!("item {at} saw an impossible queue"), [sent]);
        }
    }
    Finding::Fine
}

/// An answered push is where its reply says. An unknown one is in all of its logs or in none. Nothing else is in a log.
fn check_applied_once(
    all: &[Timed<OrderStep>],
    read: &Timed<OrderStep>,
    logs: &[Vec<i64>],
) -> Finding {
    let mut positions = BTreeMap::new();
    for (list, log) in logs.iter().enumerate() {
        for (id, position) in log.iter().zip(1_i64..) {
            if positions.insert((*id, list), position).is_some() {
                return Finding::wrong(format!("{id} was applied twice"), [read]);
            }
        }
    }
    for sent in all {
        for (id, lists, outcome) in sent.step.pushes() {
            let mut is_present = BTreeSet::new();
            for (place, list) in lists.iter().enumerate().filter(|(_, list)| **list != QUEUE) {
                let position = positions.remove(&(id, *list));
                is_present.insert(position.is_some());
                if let ItemOutcome::Ok(lengths) = outcome
                    && (position.is_none() || lengths.get(place).copied() != position)
                {
                    let problem = format!("{id} is lost, or is not where its reply says");
                    return Finding::wrong(problem, [sent, read]);
                }
            }
            if is_present.len() > 1 {
                return Finding::wrong(format!("{id} was applied in part"), [sent, read]);
            }
        }
    }
    match positions.keys().next() {
        Some((id, _)) => Finding::wrong(format!("{id} was rejected, or never sent"), [read]),
        None => Finding::Fine,
    }
}

/// One order of the pushes agrees with each log, each pipeline and real time. An unknown push follows the answered pushes
/// before it, but may apply after those behind it.
fn check_order(all: &[Timed<OrderStep>], read: &Timed<OrderStep>, logs: &[Vec<i64>]) -> Finding {
    let mut predecessors: BTreeMap<i64, Vec<i64>> = BTreeMap::new();
    for pair in logs.iter().flat_map(|log| log.windows(2)) {
        predecessors.entry(pair[1]).or_default().push(pair[0]);
    }
    let last_answered = |sent: &Timed<OrderStep>| {
        let answered = sent.step.pushes().filter(|push| matches!(push.2, ItemOutcome::Ok(_)));
        answered.last().map(|(id, ..)| id)
    };
    for sent in all {
        let ended = all.iter().filter(|other| other.before(sent));
        let mut earlier = Vec::from_iter(ended.filter_map(last_answered));
        for (id, _, outcome) in sent.step.pushes() {
            predecessors.entry(id).or_default().extend_from_slice(&earlier);
            if matches!(outcome, ItemOutcome::Ok(_)) {
                earlier = vec![id];
            }
        }
    }
    let Some(cycle) = find_cycle(predecessors) else { return Finding::Fine };
    let shown = all.iter().filter(|sent| sent.step.pushes().any(|(id, ..)| cycle.contains(&id)));
    Finding::wrong(format!("{cycle:?} were applied out of order"), shown.chain([read]))
}

/// Searches depth first, and removes each edge that it follows.
fn find_cycle(mut edges: BTreeMap<i64, Vec<i64>>) -> Option<Vec<i64>> {
    while let Some(&start) = edges.keys().next() {
        let mut path = vec![start];
        while let Some(&id) = path.last() {
            let Some(next) = edges.get_mut(&id).and_then(Vec::pop) else {
                edges.remove(&id);
                path.pop();
                continue;
            };
            if let Some(at) = path.iter().position(|visited| *visited == next) {
                return Some(path.split_off(at));
            }
            path.push(next);
        }
    }
    None
}

fn words(line: &str) -> Vec<String> {
    line.split(' ').map(str::to_owned).collect()
}

/// The ids of a log, whose parts are its elements or its whole string.
fn ids_of(parts: &[String]) -> Vec<i64> {
    let digits = parts.concat().into_bytes();
    digits.chunks(DIGITS).map(|id| number(&String::from_utf8_lossy(id))).collect()
}

impl PipelineItem {
    /// `keys` has the key of each log, and then that of the queue.
    fn commands(&self, keys: &[String], logs: LogType) -> Vec<Vec<String>> {
        let (script, id, calls, form) = match self {
            PipelineItem::Push { id, lists, form } => {
                let calls = Vec::from_iter(lists.iter().map(|list| (logs.push(*list).0, *list)));
                (PUSH, vec![format!("{id:0DIGITS$}")], calls, *form)
            }
            PipelineItem::Pop(form) => (POP, Vec::new(), vec![("LPOP", QUEUE)], *form),
        };
        let used = Vec::from_iter(calls.iter().map(|(_, list)| keys[*list].clone()));
        let calls = Vec::from_iter(
            calls.iter().map(|(name, list)| words(&format!("{name} {}", keys[*list]))),
        );
        let plain = calls.iter().map(|call| [&call[..], &id[..]].concat());
        let eval = |declared: &[String]| {
            let head = ["EVAL".to_owned(), script.to_owned(), declared.len().to_string()];
            vec![[&head[..], declared, &id[..], &calls.concat()].concat()]
        };
        match form {
            ItemForm::Plain => plain.collect(),
            ItemForm::Multi => {
                [words("MULTI")].into_iter().chain(plain).chain([words("EXEC")]).collect()
            }
            ItemForm::Script => eval(&used),
            ItemForm::Undeclared => eval(&keys[..1]),
        }
    }

    /// The numbers of a reply. A length counts ids.
    fn numbers(&self, texts: &[String], logs: LogType) -> Vec<i64> {
        let unit = |place: usize| match self {
            PipelineItem::Push { lists, .. } => {
                lists.get(place).map_or(1, |list| logs.push(*list).1)
            }
            PipelineItem::Pop(_) => 1,
        };
        texts.iter().enumerate().map(|(place, text)| number(text) / unit(place)).collect()
    }
}

/// A pipeline without any answered item counts as failed, so that the report shows an outage.
fn outcomes(
    items: &[PipelineItem],
    replies: &[Answered<Vec<String>>],
    logs: LogType,
) -> Answered<Vec<ItemOutcome>> {
    let failures = replies.iter().filter_map(|reply| reply.as_ref().err());
    if let Some(failure) = failures.max_by_key(|failure| failure.unknown)
        && replies.iter().all(Result::is_err)
    {
        return Err(failure.clone());
    }
    let outcome = |(item, reply): (&PipelineItem, &Answered<Vec<String>>)| match reply {
        Ok(texts) => ItemOutcome::Ok(item.numbers(texts, logs)),
        Err(failure) if failure.unknown => ItemOutcome::Unknown,
        Err(_) => ItemOutcome::Rejected,
    };
    Ok(items.iter().zip(replies).map(outcome).collect())
}

#[derive(Debug)]
pub struct Clients {
    kind: Kind,
    groups: Keys,
    ids: Values,
}

impl Clients {
    /// On keys that begin so.
    pub fn new(name: &str, kind: Kind) -> Clients {
        Clients { kind, groups: Keys::new(name, 1, PIPELINES_PER_GROUP), ids: Values::default() }
    }

    fn logs(&self, group: &str) -> Vec<String> {
        (0..LOGS).map(|list| self.kind.key(group, list)).collect()
    }

    fn draw_items(&self, caller: &mut Caller) -> Vec<PipelineItem> {
        let forms = [ItemForm::Plain, ItemForm::Multi, ItemForm::Script, ItemForm::Undeclared];
        // Plain pushes to the logs alone travel as one request, without anything else that would keep their order.
        let is_plain = caller.chance(25);
        let (forms, last_list) =
            if is_plain { (&forms[..1], LOGS - 1) } else { (&forms[..], QUEUE) };
        let mut items = Vec::new();
        let mut list = 0;
        // A pipeline that seldom changes its list goes to the shards, and the others go to the coordinator.
        let change_percent = if caller.chance(50) { 10 } else { 50 };
        for _ in 0..caller.random.random_range(2..=ITEMS_MAX) {
            let form = forms[caller.random.random_range(0..forms.len())];
            if !is_plain && caller.chance(change_percent / 2) {
                items.push(PipelineItem::Pop(form));
                continue;
            }
            if caller.chance(change_percent) {
                list = caller.random.random_range(0..=last_list);
            }
            let lists = Vec::from_iter((0..=QUEUE).filter(|other| {
                *other == list || form != ItemForm::Plain && caller.chance(change_percent)
            }));
            items.push(PipelineItem::Push { id: self.ids.next(), lists, form });
        }
        items
    }

    /// Pushes to all logs at once, which relates their orders to each other.
    async fn push_to_all(&self, caller: &mut Caller, group: &str) {
        let id = self.ids.next();
        let item = PipelineItem::Push { id, lists: (0..LOGS).collect(), form: ItemForm::Script };
        let logs = LogType::of(group, caller);
        let push = |log: &String| words(&format!("{} {log} {id:0DIGITS$}", logs.push(0).0));
        let pushes = Vec::from_iter(self.logs(group).iter().map(push));
        let call = caller.begin(group, &Op::Send(vec![item.clone()]));
        let lengths = caller.wire.atomic_calls(&pushes).await;
        call.end(&outcomes(&[item], &[lengths.map(|lengths| lengths.concat())], logs));
    }
}

impl Workload for Clients {
    async fn step(&self, caller: &mut Caller) {
        let group = self.groups.next();
        if !matches!(caller.wire, Wire::Resp(_)) {
            return self.push_to_all(caller, &group).await;
        }
        let mut keys = self.logs(&group);
        keys.push(self.kind.key(&group, format!("queue:{}", self.ids.next())));
        let items = self.draw_items(caller);
        let logs = LogType::of(&group, caller);
        let commands = Vec::from_iter(items.iter().map(|item| item.commands(&keys, logs)));
        let patience_us_max = PATIENCE_US_MAX[usize::from(caller.chance(50))];
        let patience = Duration::from_micros(caller.random.random_range(0..patience_us_max));
        let patience = caller.chance(30).then_some(patience);
        let call = caller.begin(&group, &Op::Send(items.clone()));
        if let Wire::Resp(wire) = &mut caller.wire {
            let replies = wire.pipeline_or_leave(&commands, patience).await;
            call.end(&replies.and_then(|replies| outcomes(&items, &replies, logs)));
        }
    }

    async fn last(&self, caller: &mut Caller) {
        for group in self.groups.all() {
            let (logs, name) = (self.logs(&group), LogType::of(&group, caller).read());
            let reads = Vec::from_iter(logs.iter().map(|log| words(&format!("{name} {log} 0 -1"))));
            let call = caller.begin(&group, &Op::Read);
            let read = caller.wire.atomic_calls(&reads).await.map_err(Failure::of_read);
            call.end(&read.map(|logs| Vec::from_iter(logs.iter().map(|log| ids_of(log)))));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::ItemOutcome::{Rejected, Unknown};
    use super::*;

    type Items = Vec<(PipelineItem, ItemOutcome)>;

    fn ok(numbers: &[i64]) -> ItemOutcome {
        ItemOutcome::Ok(numbers.to_vec())
    }

    fn push(id: i64, lists: &[usize], outcome: ItemOutcome) -> (PipelineItem, ItemOutcome) {
        (PipelineItem::Push { id, lists: lists.to_vec(), form: ItemForm::Script }, outcome)
    }

    fn pop(outcome: ItemOutcome) -> (PipelineItem, ItemOutcome) {
        (PipelineItem::Pop(ItemForm::Plain), outcome)
    }

    /// Each pipeline overlaps only its neighbours in time. Returns an empty text for a valid history.
    fn problem(pipelines: Vec<Items>, first: &[i64], second: &[i64]) -> String {
        let logs = OrderStep::Logs([first.to_vec(), second.to_vec(), Vec::new()]);
        let steps = pipelines.into_iter().map(OrderStep::Sent).chain([logs]);
        let all = Vec::from_iter(steps.enumerate().map(|(at, step)| Timed {
            step,
            call: at as i64,
            returned: at as i64 + 1,
            process: 0,
            at,
        }));
        match check_group(&all) {
            Finding::Fine => String::new(),
            Finding::GaveUp(why) | Finding::Wrong(why, _) => why,
        }
    }

    #[test]
    fn an_item_is_applied_as_its_outcome_says() {
        let one = |outcome| vec![vec![push(1, &[0, 1], outcome)]];
        assert_eq!(problem(one(ok(&[1, 1])), &[1], &[1]), "");
        assert_eq!(problem(one(Unknown), &[1], &[1]), "");
        assert_eq!(problem(one(Unknown), &[], &[]), "");
        assert_eq!(problem(one(Rejected), &[], &[]), "");
        assert!(problem(one(ok(&[1, 1])), &[], &[]).contains("lost"));
        assert!(problem(one(ok(&[1, 2])), &[1], &[1]).contains("its reply"));
        assert!(problem(one(Unknown), &[1, 1], &[1, 1]).contains("twice"));
        assert!(problem(one(Unknown), &[1], &[]).contains("in part"));
        assert!(problem(one(Rejected), &[1], &[1]).contains("rejected"));
    }

    #[test]
    fn only_an_unknown_item_may_be_passed() {
        let swapped = |first, second| {
            problem(vec![vec![push(1, &[0], first), push(2, &[0], second)]], &[2, 1], &[])
        };
        assert_eq!(swapped(Unknown, ok(&[1])), "");
        assert!(swapped(ok(&[2]), ok(&[1])).contains("out of order"));
        assert!(swapped(ok(&[2]), Unknown).contains("out of order"));
    }

    #[test]
    fn another_client_shows_the_order_over_shards() {
        let between = |first: i64, second: i64| {
            let pipeline = vec![push(1, &[0], ok(&[first])), push(2, &[1], ok(&[second]))];
            vec![pipeline, vec![push(3, &[0, 1], Unknown)]]
        };
        assert_eq!(problem(between(1, 2), &[1, 3], &[3, 2]), "");
        assert!(problem(between(2, 1), &[3, 1], &[2, 3]).contains("out of order"));
    }

    #[test]
    fn a_pipeline_follows_those_that_have_ended() {
        let mut pipelines = vec![vec![push(1, &[0], ok(&[2]))], vec![push(2, &[0], ok(&[1]))]];
        assert_eq!(problem(pipelines.clone(), &[2, 1], &[]), "");
        pipelines.insert(1, Vec::new());
        assert!(problem(pipelines, &[2, 1], &[]).contains("out of order"));
    }

    #[test]
    fn a_pop_takes_an_earlier_push_once() {
        let is_valid = |items: Items| problem(vec![items], &[], &[]).is_empty();
        let queued = |outcome| push(1, &[QUEUE], outcome);
        assert!(is_valid(vec![queued(ok(&[1])), pop(Rejected), pop(ok(&[1])), pop(ok(&[]))]));
        assert!(is_valid(vec![queued(Unknown), pop(ok(&[])), pop(ok(&[1]))]));
        assert!(is_valid(vec![queued(ok(&[1])), pop(Unknown), pop(ok(&[]))]));
        assert!(!is_valid(vec![queued(ok(&[2]))]));
        assert!(!is_valid(vec![queued(ok(&[1])), pop(ok(&[]))]));
        assert!(!is_valid(vec![pop(ok(&[1])), queued(ok(&[1]))]));
        assert!(!is_valid(vec![queued(Rejected), pop(ok(&[1]))]));
        assert!(!is_valid(vec![queued(Unknown), pop(ok(&[1])), pop(ok(&[1]))]));
    }
}
