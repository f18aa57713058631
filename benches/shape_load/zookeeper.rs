//! One turn of `setData` against ZooKeeper, over its own protocol. The records are those of its `zookeeper.jute`.
//!
//! Callers share sessions, as gRPC callers share connections. A session has one thread, which sends a new request for each reply.

use std::io::{BufReader, Read, Write};
use std::net::TcpStream;
use std::num::NonZeroUsize;

use crate::Result;
use crate::connection::{TIMEOUT, dial};
use crate::turn::{Load, run_loops};

const CREATE: i32 = 1;
const SET_DATA: i32 = 5;
const NODE_EXISTS: i32 = -110;
const ANY_VERSION: i32 = -1;
const ALL_PERMISSIONS: i32 = 31;
const CREATES_IN_FLIGHT: usize = 500;
const REPLY_BYTES_MAX: usize = 1 << 10;
/// Offsets in a reply: its header has the request id, the transaction id and the error. The node's `Stat` follows.
const ERROR_AT: usize = 12;
const DATA_LENGTH_AT: usize = 16 + 52;

pub fn run(load: &Load, connections: NonZeroUsize, keys: NonZeroUsize) -> Result {
    let paths: Vec<String> = (0..keys.get()).map(|key| format!("/key-{key:08}")).collect();
    Session::open(load.port(0))?.create(&paths)?;
    let connections = connections.get().min(load.clients);
    let steps = (0..connections).map(|number| {
        let mut session = Session::open(load.port(number))?;
        let mut idle_callers = (number..load.clients).step_by(connections).count();
        let mut key = number * paths.len() / connections;
        let paths = paths.clone();
        let value = load.value.clone();
        Ok(move || {
            for _ in 0..idle_callers {
                key = (key + 1) % paths.len();
                session.request(SET_DATA, |record| {
                    record.bytes(paths[key].as_bytes()).bytes(value.as_bytes()).int(ANY_VERSION);
                });
            }
            session.flush()?;
            idle_callers = session.receive_set_data(value.len())?;
            Ok(u32::try_from(idle_callers)?)
        })
    });
    run_loops(load.length, steps.collect::<Result<_>>()?)?;
    Ok(())
}

/// Encoded requests.
#[derive(Default)]
struct Records(Vec<u8>);

impl Records {
    fn int(&mut self, number: i32) -> &mut Self {
        self.0.extend(number.to_be_bytes());
        self
    }

    fn long(&mut self, number: i64) -> &mut Self {
        self.0.extend(number.to_be_bytes());
        self
    }

    fn bytes(&mut self, bytes: &[u8]) -> &mut Self {
        self.int(bytes.len() as i32).0.extend_from_slice(bytes);
        self
    }

    /// Puts the length before the fields that `encode` appends.
    fn frame(&mut self, encode: impl FnOnce(&mut Self)) {
        let start = self.int(0).0.len();
        encode(self);
        let length = (self.0.len() - start) as i32;
        self.0[start - 4..start].copy_from_slice(&length.to_be_bytes());
    }
}

struct Session {
    stream: BufReader<TcpStream>,
    unsent: Records,
    reply: Vec<u8>,
    /// The ids of the last request and the last reply. A session answers in order.
    requested: i32,
    answered: i32,
}

impl Session {
    fn open(port: u16) -> Result<Self> {
        let mut unsent = Records::default();
        // The protocol's version, the last seen transaction, the timeout, the session and its password.
        unsent.frame(|record| {
            record.int(0).long(0).int(TIMEOUT.as_millis() as i32).long(0).bytes(&[0; 16]);
        });
        let mut session =
            Self { stream: dial(port)?, unsent, reply: Vec::new(), requested: 0, answered: 0 };
        session.flush()?;
        session.read_frame()?;
        let timeout_ms = session.int_at(4)?;
        if timeout_ms > 0 { Ok(session) } else { Err("ZooKeeper granted no session".into()) }
    }

    /// Creates the nodes that no earlier turn has created.
    fn create(&mut self, paths: &[String]) -> Result {
        for chunk in paths.chunks(CREATES_IN_FLIGHT) {
            for path in chunk {
                self.request(CREATE, |record| {
                    record.bytes(path.as_bytes()).bytes(b"");
                    // One entry of the access list, and the flags of a persistent node.
                    record.int(1).int(ALL_PERMISSIONS).bytes(b"world").bytes(b"anyone").int(0);
                });
            }
            self.flush()?;
            for path in chunk {
                match self.receive()? {
                    0 | NODE_EXISTS => {}
                    error => return Err(format!("create {path} got the error {error}").into()),
                }
            }
        }
        Ok(())
    }

    fn request(&mut self, operation: i32, encode: impl FnOnce(&mut Records)) {
        self.requested += 1;
        self.unsent.frame(|record| encode(record.int(self.requested).int(operation)));
    }

    fn flush(&mut self) -> Result {
        self.stream.get_mut().write_all(&self.unsent.0)?;
        self.unsent.0.clear();
        Ok(())
    }

    /// Waits for one reply, and takes those that arrived with it. Returns their number.
    fn receive_set_data(&mut self, value_bytes: usize) -> Result<usize> {
        let mut count = 0;
        while count == 0 || !self.stream.buffer().is_empty() {
            match self.receive()? {
                0 if usize::try_from(self.int_at(DATA_LENGTH_AT)?)? == value_bytes => count += 1,
                0 => return Err("setData stored another length".into()),
                error => return Err(format!("setData got the error {error}").into()),
            }
        }
        Ok(count)
    }

    /// Returns the error code of the next reply, which is 0 for a success.
    fn receive(&mut self) -> Result<i32> {
        self.read_frame()?;
        self.answered += 1;
        if self.int_at(0)? != self.answered {
            return Err("ZooKeeper answered another request".into());
        }
        self.int_at(ERROR_AT)
    }

    fn read_frame(&mut self) -> Result {
        let mut length = [0; 4];
        self.stream.read_exact(&mut length)?;
        let length = u32::from_be_bytes(length) as usize;
        if length > REPLY_BYTES_MAX {
            return Err(format!("a reply has {length} bytes").into());
        }
        self.reply.resize(length, 0);
        Ok(self.stream.read_exact(&mut self.reply)?)
    }

    fn int_at(&self, offset: usize) -> Result<i32> {
        let bytes = self.reply.get(offset..).and_then(<[u8]>::first_chunk);
        Ok(i32::from_be_bytes(*bytes.ok_or("a reply is too short")?))
    }
}
