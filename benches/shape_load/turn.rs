//! One turn of a shape against an empty server: closed loops, with a thread for each client.
//!
//! The program prints `ready`, and starts at a line of input. It then prints the operations a second and the number of
//! all operations, and ends with its input. In both pauses, the caller reads counters and CPU times.

use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use crate::connection::{Connection, Request, TIMEOUT, strings};
use crate::shapes::{self, HASHES, KEYS, Shape, Work};
use crate::{Result, or_exit};

/// A client repeats this many operations, each with other keys.
const VARIANTS_MAX: usize = 16;
/// Larger values have fewer variants, so that the encoded requests and the server's data stay small.
const VARIANT_VALUES_BYTES: usize = 16 << 10;
const WAITERS: usize = 50;
const LISTS: [&str; 4] = ["queue:critical", "queue:high", "queue:default", "queue:low"];

pub struct Load {
    /// The clients take these loopback ports in turn. Not empty.
    pub ports: Vec<u16>,
    /// The measured time. A warm-up of a fifth precedes it.
    pub length: Duration,
    pub clients: usize,
    pub value: String,
    /// See [`Connection::open`].
    pub waits: bool,
}

impl Load {
    pub fn port(&self, client: usize) -> u16 {
        self.ports[client % self.ports.len()]
    }

    fn connect(&self, client: usize) -> Result<Connection> {
        Connection::open(self.port(client), self.waits)
    }
}

pub fn run(shape: &Shape, load: &Load) -> Result {
    let mut control = load.connect(0)?;
    let inputs = shapes::prepare(&mut control, &load.value)?;
    let clients = 0..load.clients;
    match shape.work {
        Work::Fixed(encode) => {
            let count = (VARIANT_VALUES_BYTES / load.value.len().max(1)).clamp(1, VARIANTS_MAX);
            let variants =
                |client| (0..count).map(|it| encode(&inputs, client * count + it)).collect();
            measure(load, clients.map(variants).map(repeat))?;
        }
        Work::Scan => {
            measure(load, clients.map(|_| scan))?;
        }
        Work::Watch => {
            control.send(&Request::default().write("SET balance 0", "+OK"))?;
            let commits = measure(load, clients.map(|_| increment))?;
            let balance = balance(&mut control)?;
            if balance != commits {
                return Err(format!("{commits} increments left a balance of {balance}").into());
            }
        }
        Work::Pops => pops(load, &mut control)?,
        Work::HashReads => hash_reads(load, &mut control)?,
    }
    Ok(())
}

fn pause(message: &str) -> Result {
    println!("{message}");
    std::io::stdin().read_line(&mut String::new())?;
    Ok(())
}

/// A client makes one attempt a call, and says whether it counts. Returns the count, with the warm-up.
fn measure<F>(load: &Load, clients: impl Iterator<Item = F>) -> Result<u32>
where
    F: FnMut(&mut Connection) -> Result<bool> + Send + 'static,
{
    let connected = clients.enumerate().map(|(number, mut client)| {
        let mut connection = load.connect(number)?;
        Ok(move || client(&mut connection).map(u32::from))
    });
    run_loops(load.length, connected.collect::<Result<_>>()?)
}

/// Repeats each step on its own thread. A step returns the operations that it completed. Returns their sum.
pub fn run_loops<F>(length: Duration, steps: Vec<F>) -> Result<u32>
where
    F: FnMut() -> Result<u32> + Send + 'static,
{
    pause("ready")?;
    let warm = Instant::now() + length / 5;
    let mut threads = Vec::new();
    for mut step in steps {
        threads.push(thread::spawn(move || {
            let mut attempt = || or_exit(step());
            let warm_up = count_until(warm, &mut attempt);
            // Each client times its own whole operations, so slow ones cause no rounding error.
            let start = Instant::now();
            let count = count_until(warm + length, &mut attempt);
            (f64::from(count) / start.elapsed().as_secs_f64(), warm_up + count)
        }));
    }
    let mut per_second = 0.0;
    let mut total = 0;
    for thread in threads {
        let (rate, count) = thread.join().map_err(|_| "a client panicked")?;
        per_second += rate;
        total += count;
    }
    pause(&format!("{per_second} {total}"))?;
    Ok(total)
}

fn count_until(end: Instant, attempt: &mut impl FnMut() -> u32) -> u32 {
    let mut count = attempt();
    while Instant::now() < end {
        count += attempt();
    }
    count
}

fn repeat(operations: Vec<Vec<Request>>) -> impl FnMut(&mut Connection) -> Result<bool> {
    let mut next = 0;
    move |connection| {
        for request in &operations[next] {
            connection.send(request)?;
        }
        next = (next + 1) % operations.len();
        Ok(true)
    }
}

fn scan(connection: &mut Connection) -> Result<bool> {
    let mut seen = [false; KEYS];
    let mut request = Request::default().read("SCAN 0", "*2");
    loop {
        let mut page = strings(connection.send(&request)?);
        let cursor = page.next().ok_or("SCAN returned no cursor")?;
        for key in page {
            let number: usize = key.trim_start_matches("key:").parse()?;
            *seen.get_mut(number).ok_or("SCAN returned an unknown key")? = true;
        }
        if cursor == "0" {
            return if seen.contains(&false) { Err("SCAN missed a key".into()) } else { Ok(true) };
        }
        request = Request::default().command(&["SCAN", cursor], "*2");
    }
}

/// Reads one field of each hash, in one transaction.
fn hash_reads(load: &Load, control: &mut Connection) -> Result {
    let fill = |request: Request, key| request.write(&format!("HSET token:{key} count 1"), ":");
    control.send(&(0..HASHES).fold(Request::default(), fill))?;
    let read = |request: Request, key| request.read(&format!("HGET token:{key} count"), "+QUEUED");
    let clients = (0..load.clients).map(|_| {
        let opened = Request::default().read("MULTI", "+OK");
        let request = (0..HASHES).fold(opened, read).read("EXEC", "*");
        move |connection: &mut Connection| {
            if strings(connection.send(&request)?).count() != HASHES {
                return Err("HGET missed a field".into());
            }
            Ok(true)
        }
    });
    measure(load, clients)?;
    Ok(())
}

fn balance(connection: &mut Connection) -> Result<u32> {
    let reply = connection.send(&Request::default().read("GET balance", "$"))?;
    Ok(strings(reply).next().ok_or("the balance is missing")?.parse()?)
}

/// All clients compete for one key, and write a receipt with it. Only a commit counts.
fn increment(connection: &mut Connection) -> Result<bool> {
    connection.send(&Request::default().read("WATCH balance", "+OK"))?;
    let next = balance(connection)? + 1;
    let writes = [format!("SET balance {next}"), format!("SET receipt:{} {next}", next % 100)];
    Ok(connection.send(&Request::default().multi(&writes, "*"))? != "*-1\r\n")
}

/// A client pushes its number, and goes on once a waiter has popped it. So the lists never fill.
fn pops(load: &Load, control: &mut Connection) -> Result {
    let (senders, receivers): (Vec<_>, Vec<_>) = (0..load.clients).map(|_| sync_channel(1)).unzip();
    let mut waiters = Vec::new();
    for waiter in 0..WAITERS {
        let connection = load.connect(waiter)?;
        let senders = senders.clone();
        waiters.push(thread::spawn(move || or_exit(pop_until_stopped(connection, &senders))));
    }
    let clients = receivers.into_iter().enumerate().map(|(client, popped)| {
        let list = LISTS[client % LISTS.len()];
        let push = Request::default().write(&format!("LPUSH {list} {client}"), ":");
        move |connection: &mut Connection| {
            connection.send(&push)?;
            popped.recv_timeout(TIMEOUT).map_err(|_| "no waiter got a pushed element")?;
            Ok(true)
        }
    });
    measure(load, clients)?;
    let stop = format!("LPUSH {}{}", LISTS[0], " stop".repeat(WAITERS));
    control.send(&Request::default().write(&stop, ":"))?;
    waiters.into_iter().try_for_each(|waiter| waiter.join().map_err(|_| "a waiter panicked".into()))
}

fn pop_until_stopped(mut connection: Connection, clients: &[SyncSender<()>]) -> Result {
    let pop = Request::default().write(&format!("BRPOP {} 0", LISTS.join(" ")), "*2");
    loop {
        let element = strings(connection.send(&pop)?).nth(1).ok_or("BRPOP returned no element")?;
        if element == "stop" {
            return Ok(());
        }
        let client = clients.get(element.parse::<usize>()?).ok_or("an unknown element")?;
        client.try_send(()).map_err(|_| "an element was popped twice")?;
    }
}
