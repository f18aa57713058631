//! Batches that speculate on remote overlays, compared with their serial run on local ones.

mod whole_batches;

use std::cell::Cell;

use super::*;
use crate::acl::Denial;
use crate::redis::pubsub::{ChannelMessage, detach_messages};
use crate::shard::machine::ReplyHistory;
use crate::types::commands::StopCause;
use crate::types::script::{Abort, Halted, Interpreter, Invocation, ScriptHost};

const ROUND_US: u64 = 4_000;

/// Only round trips take time. If the node lacks replicas, it has only that of shard 0.
struct CountedShards {
    three: ThreeShards,
    lacks_replicas: bool,
    history: RefCell<ReplyHistory>,
    rounds: Cell<u64>,
    round_us: u64,
    finished: Cell<usize>,
    killed_after_ms: u64,
    /// The channels whose receivers were counted.
    counted: RefCell<Vec<Bytes>>,
    /// The objects of the logged ACL denials.
    denied: RefCell<Vec<String>>,
}

impl ScriptEnvironment for CountedShards {
    fn receivers(&self, message: &ChannelMessage) -> u64 {
        self.counted.borrow_mut().push(message.channel.clone());
        3
    }

    fn on_denied(&self, _: &str, denial: &Denial) {
        self.denied.borrow_mut().push(denial.reason_and_object().1.to_owned());
    }

    fn now_us(&self) -> u64 {
        self.rounds.get() * self.round_us
    }

    fn is_killed(&self, ran_ms: u64) -> bool {
        ran_ms >= self.killed_after_ms
    }

    fn on_finished(&self, _: ScriptOutcome, _: u64) {
        self.finished.set(self.finished.get() + 1);
    }

    fn report_fault(&self, detail: &str) {
        panic!("{detail}");
    }
}

impl HeldShards for CountedShards {
    fn owner(&self, slot: Slot) -> Option<ShardId> {
        self.three.owner(slot)
    }

    fn all_shards(&self) -> Vec<ShardId> {
        self.three.all_shards()
    }

    fn quota(&self, shard: ShardId) -> u64 {
        self.three.quota(shard)
    }

    fn is_local(&self, shard: ShardId) -> bool {
        !self.lacks_replicas || shard == SHARDS[0]
    }

    fn lacks_replicas(&self) -> bool {
        self.lacks_replicas
    }

    fn reply_history(&self) -> Option<&RefCell<ReplyHistory>> {
        Some(&self.history)
    }

    fn is_held(&self, _: ShardId) -> bool {
        true
    }

    fn ask(&self, requests: Vec<(ShardId, OverlayRequest)>) -> Vec<Option<OverlayAnswer>> {
        let is_remote = requests.iter().any(|(shard, _)| !self.is_local(*shard));
        self.rounds.set(self.rounds.get() + u64::from(is_remote));
        let heard =
            Vec::from_iter(requests.iter().map(|(shard, _)| self.three.silent != Some(*shard)));
        let answers = self.three.ask(requests).into_iter().zip(heard);
        answers.map(|(answer, is_heard)| answer.filter(|_| is_heard)).collect()
    }
}

type ScriptBody<'a> = &'a dyn Fn(&mut dyn ScriptHost) -> Result<RespValue, Halted>;

struct RustScript<'a>(ScriptBody<'a>);

impl Interpreter for RustScript<'_> {
    fn run(&mut self, _: Invocation<'_>, host: &mut dyn ScriptHost) -> Result<RespValue, Abort> {
        (self.0)(host).map_err(|Halted| Abort::Halted)
    }
}

impl CountedShards {
    fn new(lacks_replicas: bool) -> Self {
        CountedShards {
            three: ThreeShards::with_clocks([0; 3]),
            lacks_replicas,
            history: RefCell::default(),
            rounds: Cell::new(0),
            round_us: ROUND_US,
            finished: Cell::new(0),
            killed_after_ms: u64::MAX,
            counted: RefCell::default(),
            denied: RefCell::default(),
        }
    }

    /// Commits a script whose anchor is at shard 2. Returns its reply, and the slots that it has locked.
    fn run(&mut self, body: ScriptBody<'_>) -> (Reply, Vec<SlotSet>) {
        self.rounds.set(0);
        let batch = batch_of(vec![script(0, "body").command.into()]);
        let run = batch.run(None, self, &mut RustScript(body));
        assert!(self.three.commit(&run));
        assert_eq!(self.finished.take(), 1, "the metrics count one run");
        let slots = run.shards.values().map(|effects| effects.body.slots.clone());
        (reply_of(&run.outcomes[0]), slots.collect())
    }
}

fn call(host: &mut dyn ScriptHost, line: &str) -> Result<RespValue, Halted> {
    let args: Vec<Bytes> = line.split(' ').map(|word| word.to_owned().into()).collect();
    host.poll()?;
    host.call(&args, false).map(RespValue::expanded)
}

fn calls(host: &mut dyn ScriptHost, lines: &str) -> Result<RespValue, Halted> {
    let replies: Result<Vec<_>, Halted> = lines.split("; ").map(|line| call(host, line)).collect();
    replies.map(RespValue::Array)
}

fn words(reply: RespValue) -> Vec<String> {
    match reply {
        RespValue::Array(items) | RespValue::Set(items) => {
            items.into_iter().flat_map(words).collect()
        }
        RespValue::Bulk(text) => vec![String::from_utf8_lossy(&text).into_owned()],
        RespValue::Integer(number) => vec![number.to_string()],
        _ => Vec::new(),
    }
}

fn all_data(host: &mut dyn ScriptHost) -> Result<RespValue, Halted> {
    let mut found = vec![call(host, "keys *")?];
    for key in words(found[0].clone()) {
        found.push(calls(host, &format!("get {key}; lrange {key} 0 -1; hlen {key}; scard {key}"))?);
    }
    Ok(RespValue::Array(found))
}

/// The round trips of a script. Its reply, locks and data must be the serial ones.
fn rounds_of(setup: &str, body: ScriptBody<'_>) -> u64 {
    let [(serial, _), (bulk, rounds)] = [false, true].map(|lacks_replicas| {
        let mut shards = CountedShards::new(false);
        assert!(matches!(shards.run(&|host| calls(host, setup)).0, Reply::Resp(_)));
        shards.lacks_replicas = lacks_replicas;
        let result = shards.run(body);
        assert!(matches!(result.0, Reply::Resp(_)), "{:?}", result.0);
        let rounds = shards.rounds.get();
        shards.lacks_replicas = false;
        ((result, shards.run(&all_data).0), rounds)
    });
    assert_eq!(serial, bulk);
    rounds
}

/// The set `a` names 1,500 keys.
fn named_keys() -> String {
    Vec::from_iter((0..1_500).map(|at| format!("set k{at} {}; sadd a k{at}", at % 3))).join("; ")
}

#[test]
fn listed_keys_are_deleted_in_a_few_rounds() {
    for listing in ["smembers a", "keys k*"] {
        let listing_rounds = rounds_of(&named_keys(), &|host| call(host, listing));
        let rounds = rounds_of(&named_keys(), &|host| {
            let mut replies = Vec::new();
            for key in words(call(host, listing)?) {
                replies.push(call(host, &format!("del {key}"))?);
            }
            Ok(RespValue::Array(replies))
        });
        assert!(rounds <= listing_rounds + 2, "{listing}: {rounds}");
    }
}

#[test]
fn writes_after_wrong_guesses_are_taken_back() {
    let rounds = rounds_of(&named_keys(), &|host| {
        for key in words(call(host, "smembers a")?) {
            if words(call(host, &format!("get {key}"))?) == ["1"] {
                call(host, &format!("del {key}"))?;
            }
        }
        Ok(RespValue::OK)
    });
    assert!(rounds <= 20, "{rounds}");
}

#[test]
fn a_queue_script_needs_a_round_only_where_it_uses_a_reply() {
    let rounds = rounds_of("set {a}id 41", &|host| {
        let id = words(call(host, "incr {a}id")?).concat();
        let add = format!("hexists {{c}}meta paused; hset job{id} f v; lpush {{a}}wait {id}");
        let take = format!("rpoplpush {{a}}wait {{c}}active; hgetall job{id}");
        let finish = format!("lrem {{c}}active -1 {id}; hincrby {{c}}stats done 1; del job{id}");
        calls(host, &[add, take, finish].join("; "))
    });
    assert!(rounds <= 5, "{rounds}");
}

#[test]
fn a_loop_on_a_guess_ends() {
    let popping = rounds_of("rpush a x y z", &|host| {
        while call(host, "rpop a")? != RespValue::Null {
            call(host, "incr b")?;
        }
        call(host, "get b")
    });
    let computing = rounds_of("set a 2", &|host| {
        if words(call(host, "get a")?) != ["2"] {
            loop {
                host.poll()?;
            }
        }
        Ok(RespValue::OK)
    });
    assert_eq!((popping, computing), (3, 3));
}

#[test]
fn a_chain_of_replies_falls_back_to_a_serial_run() {
    let links = Vec::from_iter((0..60).map(|at| format!("set {{a}}n{at} n{}", at + 1)));
    let rounds = rounds_of(&links.join("; "), &|host| {
        let mut name = "n0".to_owned();
        for _ in 0..60 {
            name = words(call(host, &format!("getdel {{a}}{name}"))?).concat();
        }
        Ok(RespValue::Bulk(name.into()))
    });
    assert_eq!(rounds, 2 + 60, "the serial run begins with the answers of the passes");
}

#[test]
fn other_tasks_see_exactly_the_steps_before_them() {
    for line in ["rename a c", "dbsize", "keys *", "spop {c}s", "msetnx c 1 b 1", "flushdb"] {
        rounds_of("set a 5; sadd {c}s x", &|host| {
            let count = words(call(host, "incr a")?).concat();
            calls(host, &format!("incr {{c}}{count}; incr {{b}}{count}; {line}; incr c"))
        });
    }
}

#[test]
fn a_silent_shard_stops_only_a_script_that_needs_it() {
    let body: ScriptBody<'_> = &|host| match call(host, "exists a")? {
        RespValue::Integer(0) => Ok(RespValue::OK),
        _ => call(host, "incr c"),
    };
    for (setup, needs_it) in [("set b 1", false), ("set a 1", true)] {
        let mut shards = CountedShards::new(true);
        shards.three.exec(setup);
        shards.three.silent = Some(SHARDS[1]);
        let run = batch_of(vec![script(0, "body").command.into()]).run(
            None,
            &shards,
            &mut RustScript(body),
        );
        assert_eq!(
            run.outcomes[0] == CrossOutcome::Postponed(Postponed::Silent(SHARDS[1])),
            needs_it
        );
        assert_eq!(matches!(run.outcomes[0], CrossOutcome::Replied(Reply::Resp(_))), !needs_it);
    }
}

#[test]
fn an_endless_script_gets_three_more_seconds_and_can_be_killed() {
    let cases = [(u64::MAX, StopCause::Time, 8_000..8_100), (50, StopCause::Killed, 50..500)];
    for (killed_after_ms, expected, held_ms) in cases {
        let mut shards = CountedShards { killed_after_ms, ..CountedShards::new(true) };
        let (reply, _) = shards.run(&|host| {
            call(host, "set c 1")?;
            loop {
                call(host, "exists a")?;
            }
        });
        let Reply::Refused(Refusal::ScriptStopped { cause, .. }) = reply else {
            panic!("{reply:?}")
        };
        assert_eq!(cause, expected);
        assert!(held_ms.contains(&(shards.now_us() / 1_000)), "{}", shards.now_us());
        assert_eq!(shards.three.exec("exists c"), numbers([0]));
    }
}

#[test]
fn only_the_pass_that_counts_publishes() {
    let mut shards = CountedShards::new(true);
    shards.three.exec("set a real");
    let (reply, _) = shards.run(&|host| {
        call(host, "publish first once")?;
        let name = words(call(host, "get a")?).concat();
        let receivers = words(call(host, &format!("publish {name} {name}"))?).concat();
        call(host, &format!("incrby c {receivers}"))
    });
    let Reply::Resp(packed) = reply else { panic!("{reply:?}") };
    let mut messages = Vec::new();
    assert_eq!(detach_messages(packed.unpack(), &mut messages), RespValue::Integer(3));
    let published = Vec::from_iter(messages.into_iter().flat_map(|one| [one.channel, one.payload]));
    assert_eq!(published, ["first", "once", "real", "real"]);
    let mut counted = shards.counted.take();
    counted.sort();
    counted.dedup();
    assert_eq!(counted, ["first", "real"]);
}

#[test]
fn only_a_real_denial_is_logged_and_only_once() {
    // The guessed name is always denied.
    let body: ScriptBody<'_> = &|host| {
        let name = words(call(host, "get a")?).concat();
        let reply = call(host, &format!("incr {name}"))?;
        call(host, "incr c")?;
        Ok(RespValue::Integer(matches!(reply, RespValue::Error(_)).into()))
    };
    for (name, is_denied) in [("b", false), ("secret", true)] {
        let mut shards = CountedShards::new(true);
        shards.three.exec(&format!("set a {name}"));
        let mut command = script(0, "body").command;
        let Command::Script(own) = &mut command else { panic!("a script") };
        own.user = Some(ScriptUser { name: "app".into(), rules: "+@all ~a ~b ~c".into() });
        let run = batch_of(vec![command.into()]).run(None, &shards, &mut RustScript(body));
        assert!(shards.three.commit(&run));
        assert_eq!(rendered(Vec::new(), reply_of(&run.outcomes[0])), numbers([is_denied.into()]));
        assert_eq!(shards.denied.take(), Vec::from_iter(is_denied.then_some(name)));
        assert_eq!(shards.three.exec("exists 1 secret; incr c"), numbers([0, 2]));
    }
}

#[test]
fn a_guessed_pop_reaches_neither_the_log_nor_the_next_request() {
    let body: ScriptBody<'_> = &|host| match call(host, "exists a")? {
        RespValue::Integer(0) => Ok(RespValue::OK),
        _ => calls(host, "lpop b; lpop c"),
    };
    let mut shards = CountedShards::new(true);
    shards.three.exec("rpush b x; rpush c x");
    let (after, pending) = multi("llen b; llen c", None);
    let writes = vec![write_of("rpush b y; rpush c y"), script(1, "body"), after];
    let run = batch_of(writes).run(None, &shards, &mut RustScript(body));
    assert!(shards.three.commit(&run));
    assert_eq!(rendered(pending, reply_of(&run.outcomes[2])), numbers([2, 2]));
    assert_eq!(shards.three.exec("llen b; llen c"), numbers([2, 2]));
    let remembered = run.shards[&SHARDS[2]].body.requests[0].reply.as_ref();
    assert!(remembered.is_some_and(|reply| !reply.is_pop));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Each reply decides whether the next command is skipped.
    #[test]
    fn branching_scripts_equal_their_serial_run(lines in prop::collection::vec(any_line(), 1..24)) {
        rounds_of("rpush {a}L x y; sadd {c}S x 7; set {b}T 7; zadd {a}Z 1 x", &|host| {
            let (mut replies, mut skips) = (Vec::new(), false);
            for line in &lines {
                if !std::mem::take(&mut skips) {
                    let reply = call(host, line)?;
                    skips = words(reply.clone()).concat() == "1";
                    replies.push(reply);
                }
            }
            Ok(RespValue::Array(replies))
        });
    }
}
