//! Ports for the servers of a test.

use std::fs::File;
use std::net::TcpListener;
use std::os::unix::fs::FileExt as _;

/// Takes the next `span` ports from a counter that all test processes of this build share. A port that is free now
/// may belong to another test, whose node has not started yet or is down.
fn reserve(span: u16) -> u16 {
    let path = crate::binary().with_file_name("next-port");
    let file = File::options().read(true).write(true).create(true).truncate(false).open(path);
    let file = file.unwrap();
    file.lock().unwrap();
    // A new counter starts anywhere, so that two checkouts rarely meet.
    let mut next: [u8; 2] = rand::random();
    if file.metadata().unwrap().len() > 0 {
        file.read_exact_at(&mut next, 0).unwrap();
    }
    let offset = u16::from_le_bytes(next) % 20_000;
    file.write_all_at(&(offset + span).to_le_bytes(), 0).unwrap();
    10_240 + offset
}

/// A run of `count` ports nobody listens on, `step` apart. Below the range from which the system
/// takes ports of outgoing connections, so that none of those gets in the way later.
pub fn free_ports(count: usize, step: u16) -> Vec<u16> {
    for _ in 0..1_000 {
        let first = reserve(step * u16::try_from(count).unwrap());
        let ports: Vec<u16> =
            (0..count).map(|i| first + step * u16::try_from(i).unwrap()).collect();
        let held: Vec<_> =
            ports.iter().map_while(|port| TcpListener::bind(("127.0.0.1", *port)).ok()).collect();
        if held.len() == count {
            return ports;
        }
    }
    panic!("no {count} free ports");
}
