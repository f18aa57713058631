//! The shapes: their requests, the replies that those must get, and their data. No key has a hash tag.

use crate::Result;
use crate::connection::{Connection, Request, strings};

/// The string keys that exist at the start of a turn.
pub const KEYS: usize = 200;
/// The hashes of `Work::HashReads`. A spam filter reads about so many for one mail.
pub const HASHES: usize = 1_200;

const COUNT: &str = "
    local count = redis.call('INCR', KEYS[1])
    redis.call('PEXPIRE', KEYS[1], 60000)
    return count";
// As in BullMQ, the scripts compute the key of a job, and do not declare it.
const QUEUE_KEYS: &str = "5 jobs:id jobs:wait jobs:active jobs:completed jobs:events";
const ADD: &str = "
    local id = redis.call('INCR', KEYS[1])
    redis.call('HSET', 'jobs:' .. id, 'name', 'job', 'data', ARGV[1])
    redis.call('LPUSH', KEYS[2], id)
    redis.call('XADD', KEYS[5], 'MAXLEN', '~', 1000, '*', 'event', 'waiting', 'job', id)
    return id";
const TAKE: &str = "
    local id = redis.call('RPOPLPUSH', KEYS[2], KEYS[3])
    redis.call('SET', 'jobs:' .. id .. ':lock', 'worker', 'PX', 30000)
    redis.call('HINCRBY', 'jobs:' .. id, 'attempts', 1)
    redis.call('XADD', KEYS[5], 'MAXLEN', '~', 1000, '*', 'event', 'active', 'job', id)
    return redis.call('HGET', 'jobs:' .. id, 'data')";
const FINISH: &str = "
    local id = redis.call('RPOP', KEYS[3])
    redis.call('ZADD', KEYS[4], id, id)
    redis.call('HSET', 'jobs:' .. id, 'result', 'done')
    redis.call('XADD', KEYS[5], 'MAXLEN', '~', 1000, '*', 'event', 'completed', 'job', id)
    return redis.call('DEL', 'jobs:' .. id .. ':lock')";

pub struct Shape {
    pub name: &'static str,
    pub title: &'static str,
    pub clients: usize,
    pub work: Work,
}

/// Makes the requests of one operation, which are sent in turn. The number selects the keys.
pub type Encode = fn(&Inputs, usize) -> Vec<Request>;

#[derive(Clone, Copy)]
pub enum Work {
    /// No request depends on a reply, so all are encoded before the turn.
    Fixed(Encode),
    Watch,
    Pops,
    Scan,
    HashReads,
}

pub const ALL: [Shape; 18] = [
    fixed("scripts", "50 one-key scripts in a pipeline", 1, scripts),
    fixed("queue-scripts", "50 queue scripts in a pipeline", 1, queue_scripts),
    fixed("scripts-gets", "10 scripts among 90 `GET`s", 1, scripts_among_gets),
    fixed("multis", "25 `MULTI`s in a pipeline", 1, multis),
    fixed("large-sets", "100 `SET`s of 10 KB in a pipeline", 1, large_sets),
    fixed("hset-expire", "50 `HSET`s with `EXPIRE` in a pipeline", 8, hset_expire),
    fixed("gets-hincrby", "nine `GET`s and a `HINCRBY`", 8, gets_hincrby),
    fixed("multi", "`MULTI` of four writes", 50, multi),
    shape("watch", "`WATCH`, `GET`, `MULTI` on one key", 8, Work::Watch),
    fixed("job", "a job of three scripts", 16, job),
    shape("brpop", "a push to 50 `BRPOP`s on four keys", 8, Work::Pops),
    shape("scan", "`SCAN` without `COUNT`, 200 keys", 1, Work::Scan),
    shape("hgets", "`MULTI` of 1,200 `HGET`s", 1, Work::HashReads),
    fixed("web", "20 `GET`s and 2 `SET`s, one after the other", 3, web),
    fixed("set", "one `SET`", 8, |inputs, key| vec![set(inputs, Request::default(), key)]),
    fixed("get", "one `GET`", 8, |inputs, key| vec![get(inputs, Request::default(), key)]),
    fixed("own-set", "one `SET` of a client's own keys", 50, own_sets::<1>),
    fixed("sets", "16 `SET`s in a pipeline", 50, own_sets::<16>),
];

const fn shape(name: &'static str, title: &'static str, clients: usize, work: Work) -> Shape {
    Shape { name, title, clients, work }
}

const fn fixed(name: &'static str, title: &'static str, clients: usize, encode: Encode) -> Shape {
    shape(name, title, clients, Work::Fixed(encode))
}

impl Shape {
    pub fn writes(&self) -> bool {
        match self.work {
            Work::Fixed(encode) => encode(&Inputs::default(), 0).iter().any(|it| it.writes),
            Work::Watch | Work::Pops => true,
            Work::Scan | Work::HashReads => false,
        }
    }
}

/// The value that requests write, the reply that returns it, and the start of each script's `EVALSHA` command.
#[derive(Default)]
pub struct Inputs {
    value: String,
    value_reply: String,
    count: String,
    add: String,
    take: String,
    finish: String,
}

/// Writes the keys, and loads the inputs.
pub fn prepare(connection: &mut Connection, value: &str) -> Result<Inputs> {
    let mut load = |source: &str, keys: &str| -> Result<String> {
        let request = Request::default().command(&["SCRIPT", "LOAD", source], "$40");
        let digest = strings(connection.send(&request)?).next().ok_or("no digest")?;
        Ok(format!("EVALSHA {digest} {keys}"))
    };
    let inputs = Inputs {
        value: value.to_owned(),
        value_reply: format!("${}\r\n{value}", value.len()),
        count: load(COUNT, "1")?,
        add: load(ADD, QUEUE_KEYS)?,
        take: load(TAKE, QUEUE_KEYS)?,
        finish: load(FINISH, QUEUE_KEYS)?,
    };
    connection
        .send(&(0..KEYS).fold(Request::default(), |request, key| set(&inputs, request, key)))?;
    Ok(inputs)
}

/// One request of `length` items. Each gets another key number.
fn pipeline(number: usize, length: usize, add: impl Fn(Request, usize) -> Request) -> Vec<Request> {
    vec![(number * length..(number + 1) * length).fold(Request::default(), add)]
}

fn set(inputs: &Inputs, request: Request, key: usize) -> Request {
    request.write(&format!("SET key:{} {}", key % KEYS, inputs.value), "+OK")
}

fn get(inputs: &Inputs, request: Request, key: usize) -> Request {
    request.read(&format!("GET key:{}", key % KEYS), &inputs.value_reply)
}

fn count(inputs: &Inputs, request: Request, key: usize) -> Request {
    request.write(&format!("{} counter:{key}", inputs.count), ":")
}

fn add_job(inputs: &Inputs, request: Request) -> Request {
    request.write(&format!("{} {}", inputs.add, inputs.value), ":")
}

fn scripts(inputs: &Inputs, number: usize) -> Vec<Request> {
    pipeline(number, 50, |request, key| count(inputs, request, key))
}

fn queue_scripts(inputs: &Inputs, number: usize) -> Vec<Request> {
    pipeline(number, 50, |request, _| add_job(inputs, request))
}

fn scripts_among_gets(inputs: &Inputs, number: usize) -> Vec<Request> {
    pipeline(number, 100, |request, key| match key % 10 {
        5 => count(inputs, request, key),
        _ => get(inputs, request, key),
    })
}

fn multis(_: &Inputs, number: usize) -> Vec<Request> {
    pipeline(number, 25, |request, key| {
        request.multi(&[format!("INCR counter:{key}"), format!("EXPIRE counter:{key} 60")], "*2")
    })
}

fn own_sets<const LENGTH: usize>(inputs: &Inputs, number: usize) -> Vec<Request> {
    pipeline(number, LENGTH, |request, key| {
        request.write(&format!("SET own:{key} {}", inputs.value), "+OK")
    })
}

fn large_sets(_: &Inputs, number: usize) -> Vec<Request> {
    let value = "x".repeat(10_000);
    pipeline(number, 100, |request, key| {
        request.write(&format!("SET large:{} {value}", key % KEYS), "+OK")
    })
}

fn hset_expire(inputs: &Inputs, number: usize) -> Vec<Request> {
    pipeline(number, 50, |request, key| {
        request
            .write(&format!("HSET session:{key} data {}", inputs.value), ":")
            .write(&format!("EXPIRE session:{key} 60"), ":1")
    })
}

fn gets_hincrby(inputs: &Inputs, number: usize) -> Vec<Request> {
    pipeline(number, 10, |request, key| match key % 10 {
        9 => request.write(&format!("HINCRBY stats:{number} views 1"), ":"),
        _ => get(inputs, request, key),
    })
}

fn multi(inputs: &Inputs, number: usize) -> Vec<Request> {
    let writes = [
        format!("HSET job:{number} data {}", inputs.value),
        format!("EXPIRE job:{number} 60"),
        format!("ZADD scheduled {number} {number}"),
        format!("LPUSH queue {number}"),
    ];
    vec![Request::default().multi(&writes, "*4")]
}

fn web(inputs: &Inputs, number: usize) -> Vec<Request> {
    let command = |key: usize| match key % 11 {
        10 => set(inputs, Request::default(), key),
        _ => get(inputs, Request::default(), key),
    };
    (number * 22..(number + 1) * 22).map(command).collect()
}

/// Each client adds a job before it takes one, so no list is empty when a script pops it.
fn job(inputs: &Inputs, _: usize) -> Vec<Request> {
    vec![
        add_job(inputs, Request::default()),
        Request::default().write(&inputs.take, &inputs.value_reply),
        Request::default().write(&inputs.finish, ":1"),
    ]
}
