//! A TCP proxy on loopback that delays each direction.
//!
//! Threads sleep until a chunk is due, because the timers of event loops have steps of a millisecond.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use crate::{Result, or_exit};

const CHUNK_BYTES: usize = 256 << 10;
const CHUNKS_IN_FLIGHT_MAX: usize = 256;

struct Chunk {
    due: Instant,
    bytes: Vec<u8>,
}

/// Prints `ready` once it listens, and runs until it is killed.
pub fn serve(port: u16, target: u16, one_way: Duration) -> Result {
    // By default, Linux adds up to 50 us to a sleep. New threads inherit the setting.
    if let Err(error) = std::fs::write("/proc/self/timerslack_ns", "1") {
        eprintln!("the proxy keeps the default timer slack: {error}");
    }
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
    println!("ready");
    loop {
        let (client, _) = listener.accept()?;
        unless_disconnected(TcpStream::connect((Ipv4Addr::LOCALHOST, target)).and_then(
            |server| {
                relay(client.try_clone()?, server.try_clone()?, one_way)?;
                relay(server, client, one_way)
            },
        ))?;
    }
}

fn relay(from: TcpStream, to: TcpStream, one_way: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (sender, receiver) = sync_channel(CHUNKS_IN_FLIGHT_MAX);
    thread::spawn(move || or_exit(unless_disconnected(receive(from, &sender, one_way))));
    thread::spawn(move || or_exit(unless_disconnected(deliver(receiver, to))));
    Ok(())
}

fn receive(mut from: TcpStream, chunks: &SyncSender<Chunk>, one_way: Duration) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let length = from.read(&mut buffer)?;
        let chunk = Chunk { due: Instant::now() + one_way, bytes: buffer[..length].to_vec() };
        if length == 0 || chunks.send(chunk).is_err() {
            return Ok(());
        }
    }
}

fn deliver(chunks: Receiver<Chunk>, mut to: TcpStream) -> io::Result<()> {
    for chunk in chunks {
        thread::sleep(chunk.due.saturating_duration_since(Instant::now()));
        to.write_all(&chunk.bytes)?;
    }
    to.shutdown(Shutdown::Write)
}

/// Nodes start and stop while the proxy runs. The other node then sees a closed connection.
fn unless_disconnected(result: io::Result<()>) -> Result {
    use ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, NotConnected};
    match result.as_ref().map_err(io::Error::kind) {
        Err(BrokenPipe | ConnectionRefused | ConnectionReset | NotConnected) => Ok(()),
        _ => Ok(result?),
    }
}
