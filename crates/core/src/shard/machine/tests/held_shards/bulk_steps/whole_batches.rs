//! The requests of a batch share their round trips, and leave the effects of a serial run.

use super::*;

/// Runs commands as `Commands` does. `#` stands for the last reply, and `?` before a command skips it after the reply 1.
struct ChainedCommands;

impl Interpreter for ChainedCommands {
    fn run(&mut self, own: Invocation<'_>, host: &mut dyn ScriptHost) -> Result<RespValue, Abort> {
        let mut replies = Vec::new();
        for line in std::str::from_utf8(&own.source.text).unwrap().split("; ") {
            let last = replies.last().cloned().map(words).unwrap_or_default().concat();
            if !(line.starts_with('?') && last == "1") {
                let line = line.trim_start_matches('?').replace('#', &last);
                replies.push(call(host, &line).map_err(|Halted| Abort::Halted)?);
            }
        }
        Ok(RespValue::Array(replies))
    }
}

fn eval_of(lines: &str) -> Command {
    script(0, lines).command
}

fn sequence_of(items: Vec<Command>) -> Command {
    let mut sequence = Transaction::default();
    for item in items {
        let steps = match item {
            Command::Transaction(own) => own.steps,
            other => vec![TransactionStep::Write(other)],
        };
        sequence.item_lengths.push(steps.len());
        sequence.steps.extend(steps);
    }
    Command::Transaction(sequence)
}

fn with_ids(commands: &[Command]) -> CrossBatch {
    let write = |(command, session): (&Command, u128)| Write {
        request_id: Some(RequestId { session, sequence: 1 }.into()),
        command: command.clone(),
    };
    batch_of(commands.iter().zip(1..).map(write).collect())
}

/// The round trips of a batch. Its outcomes and log entries must be the serial ones, and its retry must repeat them.
fn batch_rounds(setup: &dyn Fn(&mut ThreeShards), commands: &[Command]) -> u64 {
    let [(serial, _), (bulk, rounds)] = [false, true].map(|lacks_replicas| {
        // The 50 ms of a batch must not end it.
        let mut shards = CountedShards { round_us: 0, ..CountedShards::new(lacks_replicas) };
        setup(&mut shards.three);
        let mut run = with_ids(commands).run(None, &shards, &mut ChainedCommands);
        assert!(shards.three.commit(&run));
        let (rounds, finished) = (shards.rounds.get(), shards.finished.get());
        let retry = with_ids(commands).run(None, &shards, &mut ChainedCommands);
        let bodies =
            Vec::from_iter(run.shards.values_mut().map(|own| without_seeds(&mut own.body)));
        ((run.outcomes, retry.outcomes, bodies, finished), rounds)
    });
    assert_eq!(serial, bulk);
    rounds
}

fn without_seeds(body: &mut PrepareBody) -> PrepareBody {
    for write in body.requests.iter_mut().flat_map(|request| &mut request.writes) {
        if let Command::Call(call) = &mut write.command {
            Arc::make_mut(call).origin = CallOrigin::Script { seed: 0 };
        }
    }
    body.clone()
}

fn fill_queue(three: &mut ThreeShards) {
    for id in 100..120 {
        three.exec(&format!(
            "lpush {{a}}wait {id}; hset job{id} data {id}; lpush {{c}}active 1{id}"
        ));
    }
}

fn queue_scripts() -> Vec<Command> {
    let job = [
        "incr {a}id; hset job# data x; get {a}id; lpush {a}wait #",
        "rpoplpush {a}wait {c}active; hgetall job#",
        "rpop {c}active; zadd {a}done # #; xadd {b}events * done 1",
    ];
    job.iter().cycle().take(48).map(|lines| eval_of(lines)).collect()
}

fn transactions() -> Vec<Command> {
    let lines = |at| format!("hset job{at} f v; incr a; lpush c {at}; set key{at} {at}");
    (0..48).map(|at| write_of(&lines(at)).command).collect()
}

/// Each count includes one round trip for the rules, which only a coordinator's first batch needs.
#[test]
fn requests_and_items_share_their_rounds() {
    let timed = vec![eval_of("time; zadd a # #; incr b; incr c"); 48];
    let rounds = [queue_scripts(), transactions(), timed].map(|commands| {
        [batch_rounds(&fill_queue, &commands), batch_rounds(&fill_queue, &[sequence_of(commands)])]
    });
    assert!(rounds.as_flattened().iter().all(|rounds| *rounds <= 5), "{rounds:?}");
}

fn limit_room(three: &mut ThreeShards, policy: EvictionPolicy, free_bytes: u64) {
    three.exec(&Vec::from_iter((0..60).map(|at| format!("set old{at} {at:05000}"))).join("; "));
    for machine in &mut three.machines {
        machine.order.configure(SetEviction { policy, ..machine.eviction() });
        machine.bytes_max = machine.bytes() + free_bytes;
    }
}

#[test]
fn full_shards_share_their_rounds_too() {
    for policy in [EvictionPolicy::Lru, EvictionPolicy::NoEviction] {
        let fill = |three: &mut ThreeShards| {
            fill_queue(three);
            limit_room(three, policy, 0);
        };
        let rounds =
            [queue_scripts(), transactions()].map(|commands| batch_rounds(&fill, &commands));
        assert!(rounds.iter().all(|rounds| *rounds <= 10), "{policy:?}: {rounds:?}");
    }
}

#[test]
fn a_refused_request_leaves_the_others_their_effects() {
    let mut commands = transactions();
    commands[20] = eval_of("incr c; incr b; set {a}1 x; set {a}2 x; set {a}3 x");
    let Command::Script(own) = &mut commands[20] else { panic!("a script") };
    own.settings.limits.script_writes_max = 2;
    let run = with_ids(&commands).run(None, &CountedShards::new(true), &mut ChainedCommands);
    assert!(matches!(reply_of(&run.outcomes[20]), Reply::Refused(_)));
    batch_rounds(&|_| (), &commands);
}

#[test]
fn requests_that_each_need_the_last_one_run_serially() {
    let commands = vec![eval_of("get a; set a #1"); 40];
    let rounds = batch_rounds(&|_| (), &commands);
    assert!(rounds <= 4 * 40, "{rounds}");
}

#[test]
fn a_long_script_behind_a_serial_request_waits_for_the_next_batch() {
    let mut shards = CountedShards::new(true);
    let long = eval_of(&["incr a"; 200].join("; "));
    let batch = with_ids(&[eval_of("dbsize"), long.clone()]);
    let run = batch.run(None, &shards, &mut ChainedCommands);
    assert!(shards.three.commit(&run));
    assert_eq!(run.outcomes[1], CrossOutcome::Postponed(Postponed::NextEntry));
    shards.rounds.set(0);
    let run = batch_of(vec![long.into()]).run(None, &shards, &mut ChainedCommands);
    assert!(shards.three.commit(&run));
    assert_eq!(shards.rounds.get(), 1);
    assert_eq!(shards.three.exec("incr a"), numbers([201]));
}

#[test]
fn a_silent_shard_does_not_slow_the_other_requests() {
    let mut shards = CountedShards::new(true);
    shards.three.silent = Some(SHARDS[1]);
    let commands = Vec::from_iter((0..40).map(|at| eval_of(["incr a; incr c", "incr a"][at % 2])));
    let run = with_ids(&commands).run(None, &shards, &mut ChainedCommands);
    assert!(shards.three.commit(&run));
    assert!(shards.rounds.get() <= 4, "{:?}", shards.rounds);
    assert_eq!(shards.three.exec("incr a"), numbers([21]));
}

#[test]
fn a_script_that_is_killed_in_a_discarded_pass_stays_killed() {
    let shards = CountedShards { killed_after_ms: 50, ..CountedShards::new(true) };
    // Only the guess makes it slow.
    let body: ScriptBody<'_> = &|host| {
        if call(host, "scard a")? != RespValue::Integer(0) {
            shards.rounds.set(100);
        }
        call(host, "incr b")
    };
    let run = with_ids(&[eval_of("body")]).run(None, &shards, &mut RustScript(body));
    let killed = Refusal::ScriptStopped { cause: StopCause::Killed, limit: 0 };
    assert_eq!((reply_of(&run.outcomes[0]), shards.finished.get()), (Reply::Refused(killed), 1));
}

#[test]
fn a_rerun_gets_new_overlays() {
    let mut shards = CountedShards::new(true);
    fill_queue(&mut shards.three);
    let batch = with_ids(&queue_scripts());
    let first = batch.run(None, &shards, &mut ChainedCommands);
    assert_eq!(batch.run(Some(&first), &shards, &mut ChainedCommands).outcomes, first.outcomes);
}

#[test]
fn a_nested_series_is_refused() {
    // A header of zeros, and a series of one message or answer. The innermost is `Balance` or `Short`.
    for (depth, is_valid) in [(1, true), (2, false)] {
        let request = [[0, 0, 0, 0, 23, 1].repeat(depth), vec![0, 0, 0, 0, 21]].concat();
        assert_eq!(OverlayRequest::decode(&mut request.into()).is_ok(), is_valid);
        let answer = [[23, 1].repeat(depth), vec![20]].concat();
        assert_eq!(OverlayAnswer::decode(&mut answer.into()).is_ok(), is_valid);
    }
}

/// Most commands of `any_line` end speculation, and these do not.
const GUESSED: &str = "incr {K}T; get {K}T; del {K}T; set {K}T #; rpush {K}L #; lpop {K}L; exists {K}L; lrange {K}L 0 -1; \
    rpoplpush {K}L {a}L; incr key#; mget {a}T {c}T {K}T; time; pexpire {K}T 50; zadd {K}Z 1 #; zpopmin {K}Z; keys {K}T*";

fn any_request() -> impl Strategy<Value = Command> {
    let guessed = (select(Vec::from_iter(GUESSED.split("; "))), select(&TAGS[..]))
        .prop_map(|(line, tag)| line.replace('K', tag));
    let lines = prop::collection::vec(prop_oneof![20 => guessed, 1 => any_line()], 1..6);
    let item = (lines, 0..3).prop_map(|(mut lines, kind)| match kind {
        0 => eval_of(&lines.join("; ")),
        1 => eval_of(&lines.join("; ?")),
        _ => {
            lines.retain(|line| line != "time");
            lines.push("incr c".to_owned());
            write_of(&lines.join("; ")).command
        }
    });
    prop_oneof![3 => item.clone(), 1 => prop::collection::vec(item, 2..5).prop_map(sequence_of)]
}

proptest! {
    #[test]
    fn batches_equal_their_serial_run(
        commands in prop::collection::vec(any_request(), 1..8),
        policy in select(vec![None, Some(EvictionPolicy::Lru), Some(EvictionPolicy::NoEviction)]),
        free_bytes in 0..400u64,
    ) {
        let setup = |three: &mut ThreeShards| {
            three.exec("rpush {a}L x y; set {c}T 7; zadd {a}Z 1 x");
            policy.into_iter().for_each(|policy| limit_room(three, policy, free_bytes));
        };
        batch_rounds(&setup, &commands);
    }
}
